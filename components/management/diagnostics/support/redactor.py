"""Keeps secrets and users' values out of the text in a support bundle.

Text that may quote anything is left out: the details of an error in a YAML file, and by default what plugins and
external programs have written. What remains is searched for the values that the bundle withholds elsewhere.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from covey.components.dcm.join_token import TOKEN_PATTERN
from covey.config.secrets.known_secrets import REDACTED, spellings_of

MIN_VALUE_LENGTH = 6
"""Shorter values are not searched for, because they occur in ordinary text."""

FRAGMENT_LENGTH = 16
"""A longer value is searched for in overlapping fragments, so that a message that truncates it is covered too."""

_ENUMERATED_FIELDS = frozenset({"at", "code", "component", "how", "level", "logger", "phase", "severity", "state"})
"""Fields that hold one of covey's own words, which a withheld value may happen to equal."""

_EXIT = r"(?:exit code|terminated by signal) \d+(?: \([\w ,-]+\))?"
_EXCEPTION = r"\b(?:[A-Z]\w*)?(?:Error|Exception|Exit)\b"
_FINDING = r":\d+:\d+: (?:error|warning)\[[\w.]+\]"

_QUOTES_FILE = re.compile(rf"{_FINDING}: |\.ya?ml:\d+(?::\d+)?: (?!error\[|warning\[)")
_QUOTES_PROGRAM = re.compile(rf"{_EXIT}: |{_EXCEPTION}: |Traceback \(most recent call last\):")
_LOCATIONS = re.compile(
    rf'File "[^"\n]+", line \d+, in [\w<>]+|^[\w./-]+{_FINDING}|^covey\.errors\.\w+'
    rf"|{_EXCEPTION}(?=:|$)|{_EXIT}|Errno \d+",
    re.MULTILINE,
)
"""What is kept of text that is left out: where and how something failed."""

_PLUGIN_HOSTS = ("covey.controllers.", "covey.components.daemon.hosting.", "covey.components.dcm.hosting.")
"""Loggers whose messages end with an error of a plugin. The last one occurs in logs written before 0.5.0."""

_WORD = re.compile(r"""[^\s"'=/?&:@,;{}\[\]]{8,}""")
_TOKEN = re.compile(TOKEN_PATTERN, re.IGNORECASE)


class Redactor:
    """Cleans plain data. With `keeps_output`, the text of plugins and programs is only searched, not left out."""

    def __init__(self, keeps_output: bool = False) -> None:
        self._keeps_output = keeps_output
        self._fragments: dict[str, set[str]] = {}  # By their first `MIN_VALUE_LENGTH` characters.
        self._public: set[str] = set()

    def allow(self, names: Iterable[str]) -> None:
        """Do not search for later values that equal one of these names, which the bundle shows anyway."""
        self._public.update(names)

    def withhold(self, value: Any) -> None:
        """Search for a value from now on. Of a list or mapping, each value is searched for."""
        if isinstance(value, Mapping | list | tuple):
            for item in value.values() if isinstance(value, Mapping) else value:
                self.withhold(item)
        elif isinstance(value, bytes):
            self._add(value)
        elif value is not None:
            self._add(str(value))
            self.withhold_words(str(value))

    def withhold_words(self, text: str) -> None:
        """Search for the words of a text that are not ordinary ones, such as a token inside a command line."""
        for word in _WORD.findall(text):
            if not (word.isalpha() and word[1:].islower()):
                self._add(word)

    def clean(self, data: Any) -> Any:
        """Return plain data with each string cleaned."""
        if isinstance(data, str):
            return self._scrub(self._cut(data))
        if isinstance(data, list | tuple):
            return [self.clean(item) for item in data]
        if not isinstance(data, Mapping):
            return data
        if not self._keeps_output and {"logger", "message"} <= data.keys():
            data = _without_plugin_text(data)
        return {
            name: value if name in _ENUMERATED_FIELDS and _is_word(value) else self.clean(value)
            for name, value in data.items()
        }

    def _add(self, value: str | bytes) -> None:
        if len(value) < MIN_VALUE_LENGTH or (isinstance(value, str) and value in self._public):
            return
        for spelling in spellings_of(value):
            for fragment in _split(spelling) if len(spelling) >= MIN_VALUE_LENGTH else ():
                self._fragments.setdefault(fragment[:MIN_VALUE_LENGTH], set()).add(fragment)

    def _cut(self, text: str) -> str:
        patterns = (_QUOTES_FILE,) if self._keeps_output else (_QUOTES_FILE, _QUOTES_PROGRAM)
        ends = [match.end() for pattern in patterns if (match := pattern.search(text))]
        return _cut_at(text, min(ends)) if ends else text

    def _scrub(self, text: str) -> str:
        text = _TOKEN.sub(REDACTED, text)
        parts, covered = [], 0
        for start in range(len(text)):
            for fragment in self._fragments.get(text[start : start + MIN_VALUE_LENGTH], ()):
                if text.startswith(fragment, start):
                    if start >= covered:
                        parts += [text[covered:start], REDACTED]
                    covered = max(covered, start + len(fragment))
        return "".join(parts) + text[covered:]


def _is_word(value: Any) -> bool:
    return isinstance(value, str) and len(value.split()) == 1


def _split(text: str) -> Iterator[str]:
    for start in range(0, len(text) - FRAGMENT_LENGTH, FRAGMENT_LENGTH // 2):
        yield text[start : start + FRAGMENT_LENGTH]
    yield text[-FRAGMENT_LENGTH:]


def _cut_at(text: str, index: int) -> str:
    """Replace the text from `index` on with the placeholder, followed by the locations in it."""
    return "\n".join([text[:index] + REDACTED, *_LOCATIONS.findall(text[index:])])


def _without_plugin_text(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a log entry without what a plugin has logged, printed or raised."""
    result, logger, message = dict(entry), entry["logger"], entry["message"]
    if logger.partition(".")[0] != "covey":
        result["message"] = _cut_at(message, 0)
    elif logger.startswith(_PLUGIN_HOSTS) and ": " in message:
        result["message"] = _cut_at(message, message.index(": ") + 2)
    if "trace" in entry:
        result["trace"] = _cut_at(entry["trace"], 0)
    return result
