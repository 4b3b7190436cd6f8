"""Validates the output of `covey … -o json` against its published schema in all tests of real daemons."""

import json
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import cache
from typing import Any

import covey.testing
from covey.cli.core.options import wants_json
from covey.cli.core.schemas import schemas
from jsonschema import Draft202012Validator, FormatChecker
from jsonschema.exceptions import best_match

GLOBAL_OPTIONS = {"-o", "--output", "--state", "--timeout", "--cluster"}
"""Options that may precede the command's name. Each takes a value."""

FORMATS = FormatChecker(formats=())


@FORMATS.checks("date-time", ValueError)
def is_time(value: Any) -> bool:
    return not isinstance(value, str) or datetime.fromisoformat(value).tzinfo is not None


@cache
def validator(name: str) -> Draft202012Validator:
    return Draft202012Validator(schemas()[name], format_checker=FORMATS)


def schema_name(arguments: Sequence[str]) -> str:
    """Return the name of the schema for a command line's output, or "" if there is no such command."""
    remaining = list(arguments)
    while remaining and remaining[0].partition("=")[0] in GLOBAL_OPTIONS:
        del remaining[: 1 if "=" in remaining[0] else 2]
    names = [f"covey/{'.'.join(remaining[:count])}/1" for count in (3, 2, 1)]
    return next((name for name in names if name in schemas()), "")


def check(arguments: Sequence[str], out: str) -> None:
    """Raise AssertionError when a line of the output is neither an error nor what the command's schema describes."""
    name = schema_name(arguments)
    for line in out.splitlines() if name and wants_json(arguments) else ():
        document = json.loads(line)
        expected = "covey/error/1" if document.get("schema") == "covey/error/1" else name
        error = best_match(validator(expected).iter_errors(document))
        assert error is None, (
            f"`covey {' '.join(arguments)}` does not print what cli/core/schemas.yaml says of {expected}, "
            f"at {error.json_path}: {error.message}\n{line[:2000]}"
        )


def checked(run: Callable[..., covey.testing.Answer]) -> Callable[..., covey.testing.Answer]:
    """Wrap `run_covey` so that it validates every output."""

    def run_and_check(arguments: Sequence[str], *positional: Any, **options: Any) -> covey.testing.Answer:
        result = run(arguments, *positional, **options)
        check(arguments, result.out)
        return result

    return run_and_check


covey.testing.run_covey = checked(covey.testing.run_covey)
