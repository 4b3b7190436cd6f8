"""Parsers for command output as NAME=VALUE pairs or JSON. Bad syntax raises ValueError."""

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any


def parse_pairs(output: str) -> dict[str, Any]:
    """Read `Count=10 Model="two words"`; a word without `=` has no value. Raises ValueError."""
    pairs: dict[str, Any] = {}
    for word in shlex.split(output):
        name, equals, value = word.partition("=")
        pairs[name] = value if equals else None
    return pairs


def parse_lines(output: str) -> dict[str, Any]:
    """Read one `NAME=VALUE` from each line, without quoting. Raises ValueError."""
    lines = [line.partition("=") for line in output.split("\n") if line]
    if not all(equals for _, equals, _ in lines):
        raise ValueError("expected NAME=VALUE on each line")
    return {name: value for name, _, value in lines}


def parse_json_object(output: str) -> dict[str, Any]:
    """Read one JSON object. Raises ValueError."""
    value = _parse_json(output)
    if not isinstance(value, dict):
        raise ValueError("expected a JSON object")
    return value


def parse_resources(output: str) -> Iterator[dict[str, Any]]:
    """Parse discovery output: a JSON list of objects, or one line of pairs per resource. Raises ValueError."""
    if not output.lstrip().startswith("["):
        yield from (parse_pairs(line) for line in output.splitlines() if line.strip())
        return
    for value in _parse_json(output):
        if not isinstance(value, dict):
            raise ValueError("expected a JSON list of objects")
        yield value


def follow_path(values: Mapping[str, Any], path: Sequence[str]) -> Any:
    """Follow a path of names and list positions. Returns None if it leads nowhere."""
    value: Any = values
    for part in path:
        if isinstance(value, list):
            value = value[int(part)] if part.isdecimal() and int(part) < len(value) else None
        else:
            value = value.get(part) if isinstance(value, Mapping) else None
    return value


def _parse_json(output: str) -> Any:
    try:
        return json.loads(output)
    except RecursionError:
        raise ValueError("JSON is nested too deeply") from None
    except json.JSONDecodeError:
        raise
    except ValueError:  # Python's own message refers to an interpreter setting.
        raise ValueError("a number has too many digits") from None
