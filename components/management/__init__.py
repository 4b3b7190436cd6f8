"""The features for managing a cluster. The core runs without them, and never imports them. See `README.md`."""

HOOK_MODULES = ("alerts.hooks", "declared.hooks", "cluster_file.hooks", "diagnostics.hooks", "failover.hooks")
"""The modules that implement the hooks of `plugins/management.py`, in the order in which they are called."""
