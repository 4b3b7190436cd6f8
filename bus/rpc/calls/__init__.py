"""The sending side of a client: batches, calls in flight, and calls that take several messages."""
