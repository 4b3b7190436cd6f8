"""Validates the JSON output of commands against its schema in these tests too."""

from support.nodes import output_schema  # noqa: F401
