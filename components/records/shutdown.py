"""The key of a shutdown: the part of `covey cluster offline` in which failover stops its services."""

SHUTDOWN_KEY = "/shutdown"
"""While this key exists, failover stops its services where they run, and starts none. It has a short lease."""

SHUTDOWN = "the cluster was taken offline"
