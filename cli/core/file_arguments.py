"""Arguments that name a file, or standard input or output as `-`."""

from __future__ import annotations

from typing import Any

import click

from ...errors import InvalidFile

MAX_TEXT_BYTES = 16 * 1024 * 1024
"""A text is sent in one bus message, whose size is limited."""


class NamedPath(click.Path):
    """Like `click.Path`, but refuses `-` instead of using a file of that name."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value == "-":
            self.fail("standard input or output cannot be used here; pass a path (./- if it is named -)", param, ctx)
        return super().convert(value, param, ctx)


class FileName(click.Path):
    """A file or `-`. Refuses a trailing slash, which `Path` would drop: `backups/` would create the file `backups`."""

    def __init__(self, hint: str = "add a file name") -> None:
        super().__init__(readable=False, allow_dash=True)
        self._hint = hint

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value.endswith("/"):
            self.fail(f"{value!r} names a directory; {self._hint}", param, ctx)
        return super().convert(value, param, ctx)


def input_name(file: str) -> str:
    """Return what messages call a file that a command reads."""
    return "standard input" if file == "-" else file


def read_text(file: str) -> str:
    """Read a text file, or standard input for `-`; raises InvalidFile."""
    from ...config.loading.yaml_text import encoding_of

    name = input_name(file)
    try:
        # A command may still ask a question, so standard input must stay open. `open_file` closes only real files.
        with click.open_file(file, "rb") as source:
            data: bytes = source.read(MAX_TEXT_BYTES + 1)
        if len(data) > MAX_TEXT_BYTES:
            raise InvalidFile(f"{name} is larger than {MAX_TEXT_BYTES >> 20} MiB", "split it into smaller files")
        mark, encoding = encoding_of(data)
        return data.removeprefix(mark).decode(encoding)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or "not valid UTF-8"
        raise InvalidFile(f"cannot read {name}: {reason}", "pass a file, or - for standard input") from None
