"""Fences other nodes."""
