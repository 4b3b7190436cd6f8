"""The option --header, and the NAME=VALUE pairs in which headers and a call's arguments are written."""

from collections.abc import Callable
from functools import wraps
from typing import Any

import click
from covey.errors import UsageError


def header_option(command: Callable[..., int]) -> Callable[..., int]:
    """Add the option --header to a command, whose messages then carry those headers."""

    @click.option(
        "--header", "header_pairs", multiple=True, metavar="NAME=VALUE", help="Send this header. Can be repeated."
    )
    @wraps(command)
    def run_with_headers(header_pairs: tuple[str, ...], **parameters: Any) -> int:
        from covey.bus.rpc.header_context import headers

        with headers(parse_pairs(header_pairs, "header")):
            return command(**parameters)

    return run_with_headers


def parse_pairs(pairs: tuple[str, ...], noun: str) -> dict[str, str]:
    """Return the values by name. Raises UsageError, which calls a pair a `noun`."""
    values: dict[str, str] = {}
    for pair in pairs:
        name, equals, text = pair.partition("=")
        if not (name and equals):
            raise UsageError(f"expected NAME=VALUE, got {pair!r}")
        if name in values:
            raise UsageError(f"duplicate {noun} {name!r}")
        values[name] = text
    return values
