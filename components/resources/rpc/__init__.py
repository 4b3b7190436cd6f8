"""The resource manager's RPC handlers and cluster-wide queries."""
