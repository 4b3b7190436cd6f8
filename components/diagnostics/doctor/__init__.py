"""Health and preflight checks."""
