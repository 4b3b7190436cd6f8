"""Makes one node's resources match its assignment."""
