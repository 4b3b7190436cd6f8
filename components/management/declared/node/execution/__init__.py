"""Carries the decisions out: writes the journal, calls the controllers, and runs the actions and checks."""
