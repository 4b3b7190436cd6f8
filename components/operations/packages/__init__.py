"""Builds the packages that a cluster file names, on the caller's machine. Start with `builder.py`."""
