"""Interfaces, which give types to a service's methods and results."""
