"""The delivery of events, and those that the broker retains."""
