"""The health of the cluster as resource classes, which are computed on demand and never stored."""
