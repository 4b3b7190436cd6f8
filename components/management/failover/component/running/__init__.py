"""This node's part in running the services: its decisions, its plans for the guard, and its checks of the host."""
