"""The sections `failover` and `fencing` of the cluster file, and their validation."""
