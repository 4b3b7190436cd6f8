"""What the registry keeps beside the declarations: contents, units and pending removals."""
