"""Commands for health checks, logs and reference information."""
