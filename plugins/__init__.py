"""Hook specifications, plugin discovery and isolated loading. `builtin/` has plugins to learn from."""
