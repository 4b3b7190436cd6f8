"""A covey controller for Redis servers."""
