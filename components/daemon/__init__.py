"""The processes of a node: starting and supervising them, hosting plugins, and the DCM's entry point."""
