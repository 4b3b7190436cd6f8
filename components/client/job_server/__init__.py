"""The processes that a worker with `isolate=True` starts. `queues.isolation.runner` explains how they work."""
