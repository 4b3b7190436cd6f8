"""Labels on the command line, in the form in which covey prints them."""

import re
from collections.abc import Iterable

from covey.config.labels import MAX_LABELS, key_problem, value_problem
from covey.errors import UsageError

_SEPARATOR = re.compile(r", ?(?=[^,= ]+=)")
"""A comma before another key. Any other comma is part of a value."""


def parse_labels(arguments: Iterable[str]) -> dict[str, str]:
    """Return the labels in arguments such as `role=web` and `role=web,site=a`. Raises UsageError."""
    labels: dict[str, str] = {}
    for argument in arguments:
        for pair in _SEPARATOR.split(argument):
            key, equals, value = pair.partition("=")
            if not equals:
                raise UsageError(f"expected a label as KEY=VALUE, got {pair!r}")
            if problem := key_problem(key) or value_problem(key, value):
                raise UsageError(problem)
            if labels.setdefault(key, value) != value:
                raise UsageError(f"the label {key!r} has two values", "a node has only one value for each key")
    if len(labels) > MAX_LABELS:
        raise UsageError(f"at most {MAX_LABELS} labels are allowed, not {len(labels)}")
    return labels
