"""Reusable field types and units."""
