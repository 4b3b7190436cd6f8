"""Tells plans, `covey cluster drift`, failover and the controllers where this node stands."""
