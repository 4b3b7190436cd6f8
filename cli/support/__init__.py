"""`covey support-bundle`."""
