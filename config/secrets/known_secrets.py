"""The secret values that this process has seen, and their removal from text.

Secret options and `sensitive` values are registered where they enter a process. Text is scrubbed where it leaves: in
errors on the bus, log lines and failure reasons. Scrub text before truncating it, or part of a secret may survive.
"""

import base64
import json
import re
import threading
from collections.abc import Iterator, Mapping
from typing import Any, Literal
from urllib.parse import quote, quote_plus

from .secret_text import hide_private_keys

REDACTED = "<redacted>"
"""The placeholder for a hidden value."""

MIN_SECRET_LENGTH = 4
"""Shorter values are ignored, because they occur in ordinary text."""

MIN_LINE_LENGTH = 8
"""Each line of a multi-line secret is a secret of its own if it has at least this many characters."""

MAX_SECRETS = 10_000
"""Secrets kept from each source. The least recently seen are forgotten first."""

MAX_CHARACTERS = 4_000_000
"""Total length of the secrets kept from each source, in all their spellings."""

INDEX_THRESHOLD = 1000
"""With more spellings and characters than this, a text is indexed before it is searched."""

_SHORTENED_INPUT = re.compile(r"(?<=input_value=)(.{1,25})\.\.\.(.{1,24})(?=, input_type=)")
"""The start and the end of a long value, as an error of pydantic quotes them."""

Source = Literal["option", "caller", "controller"]
"""Each source has its own quota, so that a large discovery cannot displace a password from the node file."""


class _Pool:
    """The spellings of the secrets from one source, least recently seen first."""

    def __init__(self) -> None:
        self.spellings: dict[str | bytes, frozenset[str]] = {}
        self._characters = 0

    def add(self, secret: str | bytes) -> None:
        spellings = self.spellings.pop(secret, None)
        if spellings is None:
            spellings = spellings_of(secret)
            self._characters += sum(map(len, spellings))
        self.spellings[secret] = spellings
        while len(self.spellings) > MAX_SECRETS or (self._characters > MAX_CHARACTERS and len(self.spellings) > 1):
            self._characters -= sum(map(len, self.spellings.pop(next(iter(self.spellings)))))


_pools: dict[Source, _Pool] = {}
_lock = threading.RLock()  # Reentrant, because a finalizer or signal handler may log.


def register_secret(value: str | bytes) -> None:
    """Redact this value from the errors, log lines and progress text of this process from now on.

    `covey.Secret` options and `sensitive` values are registered automatically. Use this for a secret that a plugin
    obtains itself, such as a session token. Values shorter than four characters are ignored.
    """
    remember_secret(value, "controller")


def remember_secret(value: Any, source: Source) -> None:
    """Register a secret. Of a list or mapping, each value is registered."""
    for secret in _scalars(value):
        if len(secret) >= MIN_SECRET_LENGTH:
            with _lock:
                _pools.setdefault(source, _Pool()).add(secret)


def forget_all() -> None:
    """Forget all secrets, so that tests in one process do not affect each other."""
    with _lock:
        _pools.clear()


def scrub(text: str) -> str:
    """Replace each known secret, and each private key, with a placeholder. Scrubbing the result changes nothing."""
    if "PRIVATE KEY" in text:
        text = hide_private_keys(text)
    if not _pools:
        return text
    with _lock:
        known = [
            spelling for pool in _pools.values() for spellings in pool.spellings.values() for spelling in spellings
        ]
    if "input_value=" in text:
        text = _SHORTENED_INPUT.sub(lambda match: _redact_shortened(match, known), text)
    if len(known) > INDEX_THRESHOLD and len(text) > INDEX_THRESHOLD:
        starts = {text[index : index + MIN_SECRET_LENGTH] for index in range(len(text))}
        known = [spelling for spelling in known if spelling[:MIN_SECRET_LENGTH] in starts]
    present = [spelling for spelling in known if spelling in text]
    if not present:
        return text
    return REDACTED.join(_redact(part, present) for part in text.split(REDACTED))


def scrub_data(value: Any) -> Any:
    """Scrub the strings in plain data. An object that shows a secret is replaced by its scrubbed `repr`."""
    if not _pools:
        return value
    if isinstance(value, str):
        return scrub(value)
    if isinstance(value, Mapping):
        return {name: scrub_data(item) for name, item in value.items()}
    if isinstance(value, list):
        return [scrub_data(item) for item in value]
    if value is None or isinstance(value, (int, float)):
        return value
    text = repr(value)
    return value if (scrubbed := scrub(text)) == text else scrubbed


def _redact_shortened(match: re.Match[str], secrets: list[str]) -> str:
    """Hide a shortened value if its gap may be inside a secret, whose remains no search would find."""
    before_gap = match[1][-MIN_SECRET_LENGTH:]
    after_gap = match[2][:MIN_SECRET_LENGTH]
    is_cut = any(before_gap in secret or after_gap in secret for secret in secrets)
    return REDACTED if is_cut else match[0]


def _redact(text: str, secrets: list[str]) -> str:
    """Replace all occurrences at once, so that overlapping secrets leave no fragment."""
    spans = []
    for secret in secrets:
        start = text.find(secret)
        while start >= 0:
            spans.append((start, start + len(secret)))
            start = text.find(secret, start + 1)
    parts, covered = [], 0
    for start, end in sorted(spans):
        if start >= covered:
            parts += [text[covered:start], REDACTED]
        covered = max(covered, end)
    return "".join(parts) + text[covered:]


def _scalars(value: Any) -> Iterator[str | bytes]:
    if isinstance(value, (str, bytes)):
        yield value
    elif isinstance(value, (bytearray, memoryview)):
        yield bytes(value)
    elif isinstance(value, (int, float)) and not isinstance(value, bool):
        yield str(value)
    elif isinstance(value, (Mapping, list, tuple, set, frozenset)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _scalars(item)


def spellings_of(secret: str | bytes) -> frozenset[str]:
    """Return the forms that Python, JSON, a shell or a URL give to a secret."""
    data = secret if isinstance(secret, bytes) else secret.encode(errors="replace")
    text = secret if isinstance(secret, str) else secret.decode(errors="replace")
    plain = {text, text.strip(), " ".join(text.split())}
    plain |= {line for line in map(str.strip, text.splitlines()) if len(line) >= MIN_LINE_LENGTH}
    plain |= {text.replace("'", "'\"'\"'"), text.replace("'", "''"), text.replace('"', '""')}
    escaped = {form for spelling in plain for form in _escaped(spelling)}
    escaped |= {repr(data)[2:-1], repr(data + b'"')[2:-2]}
    twice = {form for spelling in escaped - plain for form in _escaped(spelling)}
    encoded = {quote(data), quote(data, safe=""), quote_plus(data), base64.b64encode(data).decode(), data.hex()}
    return frozenset(
        spelling for spelling in plain | escaped | twice | encoded if len(spelling.strip()) >= MIN_SECRET_LENGTH
    )


def _escaped(text: str) -> set[str]:
    """Return the text as it appears inside a string literal. `repr` escapes `'` only if the string also has a `"`."""
    literals = {repr(text), ascii(text), json.dumps(text), json.dumps(text, ensure_ascii=False)}
    return {literal[1:-1] for literal in literals} | {repr(text + '"')[1:-2]}
