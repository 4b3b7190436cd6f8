"""Configuration files: YAML parsing with source positions, validation, and JSON Schema.

Every command imports this package, so this file imports none of its modules.
"""
