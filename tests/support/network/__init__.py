"""A cluster with a slow line between its sites, and the traffic and checks of `make network-test`."""
