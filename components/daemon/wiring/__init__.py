"""The entry points of the services `dcm` and `resources`, each of which combines several packages."""
