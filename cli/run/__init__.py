"""`covey run`."""
