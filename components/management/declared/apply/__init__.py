"""Checks and plans the section `resources` of a cluster file."""
