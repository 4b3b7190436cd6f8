"""Publishing and exchanging classes."""
