"""Applying and dumping a cluster file."""
