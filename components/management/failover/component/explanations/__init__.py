"""Describes the services for `covey failover ls`, `why` and `covey doctor`."""
