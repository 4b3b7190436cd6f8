"""What is installed on this node: the plugins' declarations, dependencies and status."""
