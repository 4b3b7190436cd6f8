"""Lets a model make required keys optional, depending on the rest of the file."""

from pathlib import Path
from typing import Any


class ConditionalDefaults:
    """Base for models whose defaults depend on other settings."""

    @staticmethod
    def with_defaults(data: Any, directory: Path) -> Any:
        """Return the plain data, of any shape, of a file in `directory`, with the omitted values added."""
        return data

    @staticmethod
    def suggest_default(path: tuple[str | int, ...]) -> str:
        """Return a hint on how to change the file so that the missing key at `path` gets a default, or ""."""
        return ""
