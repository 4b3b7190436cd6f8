"""Numbered versions of the cluster's settings."""
