"""The etcd engine: the registry's data lives in an external etcd cluster.

Only `options`, `faults`, `layout`, `mirror`, `progress` and `status` may be imported without the extra `etcd`. The
rest loads gRPC, whose threads do not survive a fork, so it is imported on first use.
"""
