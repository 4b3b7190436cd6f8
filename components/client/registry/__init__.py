"""`bus.registry`: reads, writes and watches."""
