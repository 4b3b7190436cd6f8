"""The secret values that this process has seen, and their removal from text.

Secret options and `sensitive` values are registered where they enter a process. Text is scrubbed where it leaves: in
errors on the bus, log lines and failure reasons. Scrub text before truncating it, or part of a secret may survive.
"""

from __future__ import annotations

import base64
import json
import threading
from collections.abc import Iterator, Mapping
from typing import Any, Literal
from urllib.parse import quote, quote_plus

REDACTED = "<redacted>"
"""The placeholder for a hidden value."""

SHORTEST = 4
"""Shorter values are ignored, because they occur in ordinary text."""

SHORTEST_LINE = 8
"""Each line of a multi-line secret is a secret of its own if it has at least this many characters."""

MOST_VALUES = 10_000
"""Secrets kept from each source. The least recently seen are forgotten first."""

MOST_CHARACTERS = 4_000_000
"""Total length of the secrets kept from each source, in all their spellings."""

MANY = 1000
"""With more spellings and characters than this, a text is indexed before it is searched."""

Source = Literal["option", "caller", "controller"]
"""Each source has its own quota, so that a large discovery cannot displace a password from the node file."""


class _Pool:
    """The spellings of the secrets from one source, least recently seen first."""

    def __init__(self) -> None:
        self.spellings: dict[str | bytes, frozenset[str]] = {}
        self._characters = 0

    def add(self, secret: str | bytes) -> None:
        known = self.spellings.pop(secret, None)
        if known is None:
            known = _spellings(secret)
            self._characters += sum(map(len, known))
        self.spellings[secret] = known
        while len(self.spellings) > MOST_VALUES or (self._characters > MOST_CHARACTERS and len(self.spellings) > 1):
            self._characters -= sum(map(len, self.spellings.pop(next(iter(self.spellings)))))


_pools: dict[Source, _Pool] = {}
_lock = threading.RLock()  # reentrant: a finalizer or signal handler may log


def register_secret(value: str | bytes) -> None:
    """Redact this value from the errors, log lines and progress text of this process from now on.

    `covey.Secret` options and `sensitive` values are registered automatically. Use this for a secret that a plugin
    obtains itself, such as a session token. Values shorter than four characters are ignored.
    """
    remember_secret(value, "controller")


def remember_secret(value: Any, source: Source) -> None:
    """Register a secret. Of a list or mapping, each value is registered."""
    for secret in _scalars(value):
        if len(secret) >= SHORTEST:
            with _lock:
                _pools.setdefault(source, _Pool()).add(secret)


def forget_all() -> None:
    """Forget all secrets, so that tests in one process do not affect each other."""
    with _lock:
        _pools.clear()


def scrub(text: str) -> str:
    """Replace each known secret with the placeholder. Scrubbing the result again does not change it."""
    if not _pools:
        return text
    with _lock:
        known = [each for pool in _pools.values() for spellings in pool.spellings.values() for each in spellings]
    if len(known) > MANY and len(text) > MANY:
        starts = {text[index : index + SHORTEST] for index in range(len(text))}
        known = [each for each in known if each[:SHORTEST] in starts]
    found = [each for each in known if each in text]
    if not found:
        return text
    return REDACTED.join(_without(part, found) for part in text.split(REDACTED))


def scrub_data(value: Any) -> Any:
    """Scrub the strings in plain data. An object that shows a secret is replaced by its scrubbed `repr`."""
    if not _pools:
        return value
    if isinstance(value, str):
        return scrub(value)
    if isinstance(value, Mapping):
        return {name: scrub_data(each) for name, each in value.items()}
    if isinstance(value, list):
        return [scrub_data(each) for each in value]
    if value is None or isinstance(value, (int, float)):
        return value
    shown = repr(value)
    return value if (scrubbed := scrub(shown)) == shown else scrubbed


def _without(text: str, secrets: list[str]) -> str:
    """Replace all occurrences at once, so that overlapping secrets leave no fragment."""
    spans = []
    for secret in secrets:
        start = text.find(secret)
        while start >= 0:
            spans.append((start, start + len(secret)))
            start = text.find(secret, start + 1)
    parts, done = [], 0
    for start, end in sorted(spans):
        if start >= done:
            parts += [text[done:start], REDACTED]
        done = max(done, end)
    return "".join(parts) + text[done:]


def _scalars(value: Any) -> Iterator[str | bytes]:
    if isinstance(value, (str, bytes)):
        yield value
    elif isinstance(value, (bytearray, memoryview)):
        yield bytes(value)
    elif isinstance(value, (int, float)) and not isinstance(value, bool):
        yield str(value)
    elif isinstance(value, (Mapping, list, tuple, set, frozenset)):
        for each in value.values() if isinstance(value, Mapping) else value:
            yield from _scalars(each)


def _spellings(secret: str | bytes) -> frozenset[str]:
    """Return the forms that Python, JSON, a shell or a URL give to a secret."""
    data = secret if isinstance(secret, bytes) else secret.encode(errors="replace")
    text = secret if isinstance(secret, str) else secret.decode(errors="replace")
    plain = {text, text.strip(), " ".join(text.split())}
    plain |= {line for line in map(str.strip, text.splitlines()) if len(line) >= SHORTEST_LINE}
    plain |= {text.replace("'", "'\"'\"'"), text.replace("'", "''"), text.replace('"', '""')}
    escaped = {form for each in plain for form in _escaped(each)}
    escaped |= {repr(data)[2:-1], repr(data + b'"')[2:-2]}
    twice = {form for each in escaped - plain for form in _escaped(each)}
    encoded = {quote(data), quote(data, safe=""), quote_plus(data), base64.b64encode(data).decode(), data.hex()}
    return frozenset(each for each in plain | escaped | twice | encoded if len(each.strip()) >= SHORTEST)


def _escaped(text: str) -> set[str]:
    """Return the text as it appears inside a string literal. `repr` escapes `'` only if the string also has a `"`."""
    literals = {repr(text), ascii(text), json.dumps(text), json.dumps(text, ensure_ascii=False)}
    return {literal[1:-1] for literal in literals} | {repr(text + '"')[1:-2]}
