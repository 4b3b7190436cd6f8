"""The client side of leases and locks. It uses only the registry's public RPC methods."""
