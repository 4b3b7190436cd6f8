"""Plans the plugins that the cluster ships, before any section is planned, and checks what uses them afterwards."""
