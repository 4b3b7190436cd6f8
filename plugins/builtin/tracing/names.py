"""Keeps the number of span names small, because backends index spans and durations by name.

A topic's *template* is the topic with `{id}` in place of each id. Some ids look like words, such as a user's name, so
the number of templates is limited too.
"""

import re
from collections import defaultdict

from covey import Message

MAX_NAMES = 1000
"""Maximum number of templates that a process uses for each kind of message."""

MIN_ID_DIGITS = 3
"""Words such as `s3` or `base64` have fewer digits."""

_SEGMENT = re.compile(r"[^./:]+")

_names_by_kind: defaultdict[str, set[str]] = defaultdict(set)


def find_template(message: Message) -> str | None:
    """Return the template of a message's topic, or None if it would be one too many."""
    if message.kind in ("call", "send"):
        service, _, method = message.topic.rpartition(".")
        template = f"{_replace_ids(service)}.{method}"
    else:
        template = _replace_ids(message.topic)
    names = _names_by_kind[message.kind]
    if len(names) < MAX_NAMES:
        names.add(template)
    return template if template in names else None


def _replace_ids(name: str) -> str:
    return _SEGMENT.sub(lambda segment: "{id}" if _is_id(segment[0]) else segment[0], name)


def _is_id(segment: str) -> bool:
    return segment.isdigit() or sum(map(str.isdigit, segment)) >= MIN_ID_DIGITS
