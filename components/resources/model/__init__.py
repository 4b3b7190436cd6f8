"""The resource manager's data types, which depend on nothing else in it."""
