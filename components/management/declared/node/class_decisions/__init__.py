"""Decides what to change or undo within one class. No module here does I/O."""
