"""The processes, control groups and watchdog of this host."""
