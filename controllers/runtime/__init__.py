"""Loading and serving a controller."""
