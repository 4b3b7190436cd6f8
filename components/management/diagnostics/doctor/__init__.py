"""`covey doctor`: collecting facts from all nodes, and checking them."""
