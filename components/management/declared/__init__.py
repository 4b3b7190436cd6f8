"""Declared resources: the section `resources` of the cluster file, and its enforcement on each node."""
