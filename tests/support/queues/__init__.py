"""Job queues on real daemons, for `make long-test SUITE=queue`."""
