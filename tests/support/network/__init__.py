"""A cluster with a slow line between its sites, and the traffic and checks of `make long-test SUITE=network`."""
