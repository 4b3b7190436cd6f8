"""The sockets for programs on the broker's own host."""
