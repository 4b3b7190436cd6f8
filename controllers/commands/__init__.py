"""Running external commands."""
