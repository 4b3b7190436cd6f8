"""The processes of a node: starting and supervising them, hosting plugins, and wiring up the services."""
