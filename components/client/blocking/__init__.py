"""`covey.connect_sync`: the blocking form of a connection, and of all that it returns."""
