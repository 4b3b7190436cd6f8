"""How the bus and the layers above it show times, sizes, nodes, traces and untrusted text to people."""
