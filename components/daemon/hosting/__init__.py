"""Supervision of plugin components: those that may fail without taking their node offline."""
