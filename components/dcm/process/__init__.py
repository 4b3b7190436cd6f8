"""Only a module name that a running supervisor of release 0.4.0 or earlier starts. See `daemon/process/`."""
