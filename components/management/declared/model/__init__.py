"""Declarations and assignments, as the other packages share them."""
