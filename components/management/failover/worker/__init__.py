"""The processes that run a service's controllers."""
