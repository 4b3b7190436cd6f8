"""Conditions on resources and their responses, evaluated on each node and recorded in the registry."""
