"""From YAML text to a model, with positions and fixes."""
