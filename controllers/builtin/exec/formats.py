"""Parsers for command output as NAME=VALUE pairs or JSON. Bad syntax raises ValueError."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import Any


def words(printed: str) -> dict[str, Any]:
    """Read `Count=10 Model="two words"`; a word without `=` has no value. Raises ValueError."""
    found: dict[str, Any] = {}
    for word in shlex.split(printed):
        name, equals, value = word.partition("=")
        found[name] = value if equals else None
    return found


def parse_json_object(printed: str) -> dict[str, Any]:
    """Read one JSON object. Raises ValueError."""
    found = _json(printed)
    if not isinstance(found, dict):
        raise ValueError("expected a JSON object")
    return found


def many(printed: str) -> Iterator[dict[str, Any]]:
    """Parse discovery output: a JSON list of objects, or one line of pairs per resource. Raises ValueError."""
    if not printed.lstrip().startswith("["):
        yield from (words(line) for line in printed.splitlines() if line.strip())
        return
    for found in _json(printed):
        if not isinstance(found, dict):
            raise ValueError("expected a JSON list of objects")
        yield found


def inside(values: Mapping[str, Any], path: Sequence[str]) -> Any:
    """Follow a path of names and list positions. Returns None if it leads nowhere."""
    found: Any = values
    for part in path:
        if isinstance(found, list):
            found = found[int(part)] if part.isdecimal() and int(part) < len(found) else None
        else:
            found = found.get(part) if isinstance(found, Mapping) else None
    return found


def _json(printed: str) -> Any:
    try:
        return json.loads(printed)
    except RecursionError:
        raise ValueError("JSON is nested too deeply") from None
    except json.JSONDecodeError:
        raise
    except ValueError:  # Python speaks of a switch of its own here
        raise ValueError("a number has too many digits") from None
