"""Describes maps, records and lists, and how their entries differ.

The values must be ones that a discovery can show, so their sensitive parts are redacted already.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

from covey.bus.text.text_diff import differing_excerpts
from covey.config.secrets.known_secrets import scrub

from .values import format_value

MAX_WHOLE_TEXT_CHARACTERS = 75
"""Of a longer text, a message quotes only the part that differs."""

MAX_STRUCTURE_CHARACTERS = 500
MAX_LISTED_CHANGES = 10


class _Kind(IntEnum):
    """What becomes of an entry, with the worst first."""

    LOST = 1
    CHANGED = 2
    GAINED = 3


class _Change(NamedTuple):
    kind: _Kind
    text: str


def format_visible(value: Any) -> str:
    """Like `format_value`, but with the entries of a structure."""
    text = _format_whole(value)
    return text if len(text) <= MAX_STRUCTURE_CHARACTERS else text[: MAX_STRUCTURE_CHARACTERS - 1] + "…"


def describe_change(name: str, actual: Any, wanted: Any) -> str:
    """Say how a value differs from the wanted one. For a structure, name the entries that go, change and come."""
    changes = sorted(_find_changes(name, actual, wanted), key=lambda change: change.kind)
    texts = [change.text for change in changes[:MAX_LISTED_CHANGES]]
    if omitted := len(changes) - len(texts):
        texts.append(f"{name} differs in {omitted} more")
    return "; ".join(texts)


def is_abridged(actual: Any, wanted: Any) -> bool:
    """Return whether `describe_change` omits entries."""
    return len(list(_find_changes("", actual, wanted))) > MAX_LISTED_CHANGES


def list_entries(name: str, value: Any) -> Iterator[str]:
    """Yield a line for each entry of a structure, for a diff."""
    if isinstance(value, Mapping) and value:
        for key in sorted(value):
            yield from list_entries(f"{name}.{_format_key(key)}", value[key])
    elif isinstance(value, list) and value:
        yield from (f"{name} has {format_visible(item)}" for item in value)
    else:
        yield f"{name}: {format_visible(value)}"


def _find_changes(path: str, actual: Any, wanted: Any) -> Iterator[_Change]:
    if actual == wanted:
        return
    if isinstance(actual, Mapping) and isinstance(wanted, Mapping):
        yield from _compare_maps(path, actual, wanted)
    elif isinstance(actual, list) and isinstance(wanted, list):
        yield from _compare_lists(path, actual, wanted)
    else:
        yield _Change(_Kind.CHANGED, _describe_replacement(path, actual, wanted))


def _compare_maps(path: str, actual: Mapping[str, Any], wanted: Mapping[str, Any]) -> Iterator[_Change]:
    for key in sorted({*actual, *wanted}):
        name = _format_key(key)
        if key not in wanted:
            yield _Change(_Kind.LOST, f"{path} loses {name}: {format_visible(actual[key])}")
        elif key not in actual:
            yield _Change(_Kind.GAINED, f"{path} gains {name}: {format_visible(wanted[key])}")
        else:
            yield from _find_changes(f"{path}.{name}", actual[key], wanted[key])


def _compare_lists(path: str, actual: list[Any], wanted: list[Any]) -> Iterator[_Change]:
    lost = list(_subtract(actual, wanted))
    gained = list(_subtract(wanted, actual))
    yield from (_Change(_Kind.LOST, f"{path} loses {format_visible(item)}") for item in lost)
    yield from (_Change(_Kind.GAINED, f"{path} gains {format_visible(item)}") for item in gained)
    if not lost and not gained:
        yield _Change(_Kind.CHANGED, _describe_replacement(path, actual, wanted))  # Only the order differs.


def _subtract(items: list[Any], others: list[Any]) -> Iterator[Any]:
    """Yield the items that `others` lacks, or has less often."""
    remaining = Counter(map(_identify, others))
    for item in items:
        identity = _identify(item)
        remaining[identity] -= 1
        if remaining[identity] < 0:
            yield item


def _identify(item: Any) -> str:
    return json.dumps(item, sort_keys=True, default=repr)


def _describe_replacement(path: str, actual: Any, wanted: Any) -> str:
    if isinstance(actual, str) and isinstance(wanted, str):
        actual, wanted = scrub(actual), scrub(wanted)
        if max(len(actual), len(wanted)) > MAX_WHOLE_TEXT_CHARACTERS:
            return "{} has {!r}, not {!r}".format(path, *differing_excerpts(actual, wanted))
    return f"{path} is {format_visible(actual)}, not {format_visible(wanted)}"


def _format_whole(value: Any) -> str:
    if isinstance(value, Mapping):
        entries = (f"{_format_key(key)}: {_format_whole(item)}" for key, item in value.items())
        return f"{{{', '.join(entries)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_format_whole, value))}]"
    return format_value(scrub(value) if isinstance(value, str) else value)


def _format_key(key: str) -> str:
    return scrub(key) if re.fullmatch(r"[\w/-]{1,80}", key) else _format_whole(key)
