"""Labels of nodes, and the selectors that match them. Pure: no I/O.

A label is a key and a value, both text, that a node's file gives to the node. A selector is a mapping of the same form.
It matches the nodes that have all of its labels.
"""

import re
import unicodedata
from collections.abc import Iterable, Mapping

from .hints.suggestions import closest_match, format_some

NO_NODE = "(selector)"
"""Is stored in `nodes` beside a selector.

No node has this name, so the list selects none, whereas an empty one would select all.
"""

MAX_LABELS = 32
MAX_LABEL_CHARACTERS = 63
"""The longest key, and the longest value."""

_KEY = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_./-]*")


def matches(selector: Mapping[str, str], labels: Mapping[str, str]) -> bool:
    """Return whether a node with these labels has all those of the selector."""
    return all(key in labels and _is_same_text(labels[key], value) for key, value in selector.items())


def _is_same_text(first: str, second: str) -> bool:
    """Editors differ in whether they write a letter with an accent as one character or as two."""
    return unicodedata.normalize("NFC", first) == unicodedata.normalize("NFC", second)


def format_labels(labels: Mapping[str, str]) -> str:
    """Format labels or a selector as `role=web,site=a`."""
    return ",".join(f"{key}={value}" for key, value in sorted(labels.items()))


def key_problem(key: object) -> str | None:
    """Return why this cannot be the key of a label, or None if it can."""
    if not isinstance(key, str):
        return "the key of a label must be text"
    if len(key) > MAX_LABEL_CHARACTERS:
        return f"the key of a label can have at most {MAX_LABEL_CHARACTERS} characters, not {len(key)}"
    if not _KEY.fullmatch(key):
        return f"the label key {key!r} must consist of letters, digits, '_', and after the first one '-', '.' and '/'"
    return None


def value_problem(key: str, value: object) -> str | None:
    """Return why this cannot be the value of a label, or None if it can."""
    if value is None or value == "":
        return f"the label {key!r} has no value"
    if not isinstance(value, str):
        return f"the label {key!r} must have a single value, as text"
    if len(value) > MAX_LABEL_CHARACTERS:
        return f"the value of the label {key!r} can have at most {MAX_LABEL_CHARACTERS} characters, not {len(value)}"
    if not value.isprintable():
        return f"the value of the label {key!r} has a line break or another unprintable character"
    if value != value.strip():
        return f"the value of the label {key!r} begins or ends with a space"
    return None


def explain_no_match(selector: Mapping[str, str], labels_of_nodes: Iterable[Mapping[str, str]]) -> tuple[str, str]:
    """Return the message and the hint for a selector that matches none of the nodes."""
    noun = "label" if len(selector) == 1 else "labels"
    return f"no node has the {noun} {format_labels(selector)}", _suggest_label(selector, labels_of_nodes)


def _suggest_label(selector: Mapping[str, str], labels_of_nodes: Iterable[Mapping[str, str]]) -> str:
    values_by_key: dict[str, set[str]] = {}
    for labels in labels_of_nodes:
        for key, value in labels.items():
            values_by_key.setdefault(key, set()).add(value)
    for key, value in selector.items():
        if value in values_by_key.get(key, ()):
            continue
        known_key = key if key in values_by_key else closest_match(key, values_by_key)
        if known_key is None:
            return f"add `{key}` to `node.labels` in a node's file, and run `covey reload` there"
        values = values_by_key[known_key]
        if known_value := closest_match(value, values):
            return f"did you mean {known_key}={known_value}?"
        return f"the values of `{known_key}` are {format_some(sorted(values))}"
    return "a node must have all of them; `covey node ls` shows each node's labels"
