"""Lets a model make required keys optional, depending on the rest of the file."""

from typing import Any


class ConditionalDefaults:
    """Base for models whose defaults depend on other settings."""

    @staticmethod
    def with_defaults(data: Any) -> Any:
        """Return a file's plain data, which may have any shape, with the omitted values added."""
        return data

    @staticmethod
    def suggest_default(path: tuple[str | int, ...]) -> str:
        """Return a hint on how to change the file so that the missing key at `path` gets a default, or ""."""
        return ""
