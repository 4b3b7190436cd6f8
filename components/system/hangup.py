"""What SIGHUP means to covey's servers: the daemon, the console and the exporter."""

import os


def sighup_reloads() -> bool:
    """Return whether SIGHUP means reload. On a terminal it means hangup."""
    return not os.isatty(0)
