"""What a node knows and remembers about its declared resources. No module here does I/O."""
