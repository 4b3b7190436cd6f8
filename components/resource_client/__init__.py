"""`bus.resources`: the client side of the Resource Manager."""
