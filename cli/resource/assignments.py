"""The values of `covey resource set`, `define` and `run`: from the command line, from files and from prompts."""

import sys
from collections.abc import Callable
from typing import Any

import click
from covey.cli.core.file_arguments import input_name, read_text
from covey.errors import UsageError


def assignment_parameters(function: Callable[..., Any]) -> Callable[..., Any]:
    """Add the parameters that `read_assignments` takes."""
    prompt = click.option(
        "--prompt", "prompts", metavar="NAME", multiple=True, help="Ask for a value without showing it. Repeatable."
    )
    from_file = click.option(
        "--from-file",
        "files",
        metavar="NAME=FILE",
        multiple=True,
        help="Read a value from a file, or from standard input for -, without its final newline. Repeatable.",
    )
    return click.argument("values", metavar="NAME=VALUE …", nargs=-1)(from_file(prompt(function)))


def read_assignments(values: tuple[str, ...], files: tuple[str, ...], prompts: tuple[str, ...]) -> dict[str, str]:
    """Return the values by name. Raises UsageError before anything is read, or InvalidFile."""
    given, paths = [_split(word, "VALUE") for word in values], [_split(word, "FILE") for word in files]
    names = [*(name for name, _ in given + paths), *prompts]
    if repeated := next((name for name in names if names.count(name) > 1), None):
        raise UsageError(f"{repeated} is given twice", "pass each name once")
    if not all(name.isidentifier() for name in prompts):
        raise UsageError("--prompt takes only a name", "use --prompt NAME, and type the value when asked")
    if [path for _, path in paths].count("-") + bool(prompts) > 1:
        raise UsageError("standard input can be read only once", "put the other values in files")
    if prompts and not sys.stdin.isatty():
        raise UsageError("--prompt needs a terminal", f"use --from-file {prompts[0]}=- to read standard input")
    read = {name: _read_value(name, path) for name, path in paths}
    return dict(given) | read | {name: click.prompt(name, hide_input=True, err=True) for name in prompts}


def _split(word: str, meaning: str) -> tuple[str, str]:
    name, sign, value = word.partition("=")
    if not sign or not name:
        example = f"{name}={meaning}" if name.isidentifier() else f"NAME={word.lstrip('=')}"
        hint = f"use {example}; `covey resource class CLASS` lists the names"
        raise UsageError(f"{word!r} is not NAME={meaning}", hint)
    return name, value


def _read_value(name: str, path: str) -> str:
    """An empty file is refused, because it usually means that the command which was to supply a password failed."""
    text = read_text(path)
    value = text[:-1].removesuffix("\r") if text.endswith("\n") else text
    if not value:
        raise UsageError(f"{input_name(path)} is empty", f"pass {name}= for an empty value")
    return value
