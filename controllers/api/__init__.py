"""What the author of a controller uses."""
