"""Decides across classes: the order, the actions and checks, and the outcome of a turn. No module here does I/O."""
