"""Markers in every place of a cluster that holds data, and the users who search for them."""
