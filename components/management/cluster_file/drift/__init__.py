"""Finding what differs between nodes, and between a node's file and what it runs."""
