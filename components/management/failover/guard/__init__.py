"""The process that outlives the daemon: it starts, monitors and stops services, and enforces their deadlines."""
