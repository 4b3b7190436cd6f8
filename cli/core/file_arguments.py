"""Arguments that name a file, or standard input or output as `-`."""

import os
import sys
from typing import Any

import click
from covey.errors import InvalidFile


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


def read_input(file: str, size: int = -1) -> bytes:
    """Read up to `size` bytes of a file, or of standard input for `-`. Raises InvalidFile.

    A person who pipes a file into a command must still be asked its questions. So after `-`, if the questions would
    appear on a terminal, that terminal replaces the exhausted standard input.
    """
    try:
        path = os.path.expanduser(file)  # noqa: PTH111 (Not every shell expands `NAME=~/FILE`.)
        with click.open_file(path, "rb") as source:  # This leaves standard input open.
            data: bytes = source.read(size)
    except OSError as error:
        message = f"cannot read {input_name(file)}: {error.strerror or error}"
        raise InvalidFile(message, "pass a file, or - for standard input") from None
    if file == "-" and sys.stderr.isatty():
        sys.stdin = os.fdopen(sys.stderr.fileno(), closefd=False)
    return data


def read_text(file: str) -> str:
    """Like `read_input`, for a text."""
    from covey.config.loading.yaml_text import MAX_TEXT_BYTES, decode_text

    return decode_text(read_input(file, MAX_TEXT_BYTES + 1), input_name(file))
