"""The part that runs in the daemon's process tree: it holds the locks, and decides where each service runs."""
