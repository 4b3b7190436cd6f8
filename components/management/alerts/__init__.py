"""Conditions, the health classes, silences, and the delivery of alerts. Part of the Resource Manager's process."""
