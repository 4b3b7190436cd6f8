"""Configuration files: YAML parsing with source positions, validation, and JSON Schema."""
