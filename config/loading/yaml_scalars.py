"""YAML 1.2 core schema scalars and `${env:NAME}` expansion.

`no`, `on`, `1:30` and dates are strings, and `012` is 12. Variables are expanded after parsing, so they cannot inject
structure. Unquoted scalars are typed after expansion, except that an empty result stays a string.
`${env:NAME:-default}` applies when NAME is unset or empty, and `$${env:` is a literal `${env:`.
"""

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple

ScalarValue = str | bool | int | float | None

_KEYWORDS: dict[str, bool | None] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
# Python refuses to convert more than 4,300 digits, so longer input stays a string.
_MAX_DIGITS = 1000
_NUMBERS: list[tuple[re.Pattern[str], Callable[[str], int | float]]] = [
    (re.compile(r"[-+]?[0-9]+"), int),
    (re.compile(r"0o[0-7]+"), lambda text: int(text[2:], 8)),
    (re.compile(r"0x[0-9a-fA-F]+"), lambda text: int(text[2:], 16)),
    (re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?"), float),
    (re.compile(r"[-+]?\.(inf|Inf|INF)"), lambda text: float(text.replace(".", ""))),
    (re.compile(r"\.(nan|NaN|NAN)"), lambda _: float("nan")),
]
BOOLEANS = {**dict.fromkeys(("true", "yes", "on"), True), **dict.fromkeys(("false", "no", "off"), False)}
"""The words that are accepted, in any case, where only a boolean is valid."""
SHELL_VARIABLE = re.compile(r"\$(?:\{([A-Za-z_]\w*(?::-[^}]*)?)\}|([A-Za-z_]\w*))", re.ASCII)
"""`${NAME}` or `$NAME`, which covey does not expand."""
_VARIABLE = re.compile(r"(\$?)\$\{env:([^}]*)(\}?)")
_NAME_AND_DEFAULT = re.compile(r"([A-Za-z_][A-Za-z0-9_]*)(?::-(.*))?", re.DOTALL)


class VariableProblem(NamedTuple):
    """A failed variable expansion. `written` is the source text and `replacement` a suggested replacement."""

    written: str
    code: str
    message: str
    hint: str
    replacement: str = ""


def resolve(text: str) -> ScalarValue:
    """Convert an unquoted scalar according to the YAML 1.2 core schema."""
    if text in _KEYWORDS:
        return _KEYWORDS[text]
    if len(text) <= _MAX_DIGITS and not text[:1].isalpha():  # No number starts with a letter.
        for pattern, convert in _NUMBERS:
            if pattern.fullmatch(text):
                return convert(text)
    return text


def octal_warning(text: str) -> str:
    """Name both readings of an integer that looks octal, such as 0644. Return "" for any other text."""
    if not re.fullmatch(r"0+[1-7][0-7]{1,20}", text):
        return ""
    decimal, octal = int(text), int(text, 8)
    return f"{text} is read as decimal {decimal}, not as octal, which is {octal}: write {decimal} or {octal}"


def shell_variable_text(match: re.Match[str]) -> tuple[str, str]:
    """Return the message for a match of `SHELL_VARIABLE`, and what to write instead."""
    replacement = f"${{env:{match[1] or match[2]}}}"
    return f"'{match[0]}' is taken literally; the environment variable is {replacement}", replacement


def substitute(text: str, env: Mapping[str, str]) -> tuple[str, list[VariableProblem]]:
    """Expand the variables in a scalar. Return the result and any problems."""
    problems: list[VariableProblem] = []

    def replace(match: re.Match[str]) -> str:
        escaped, inside, closed = match.groups()
        written = match.group()
        if escaped:
            return written[1:]
        parts = _NAME_AND_DEFAULT.fullmatch(inside)
        if not closed or not parts:
            replacement = re.sub(r"[^A-Za-z0-9_]+", "_", inside.strip(" }")).strip("_") or "NAME"
            replacement = f"${{env:{replacement}}}" if _NAME_AND_DEFAULT.fullmatch(replacement) else ""
            message = f"'{written}' is not a valid variable reference"
            problems.append(
                VariableProblem(written, "bad_variable", message, f"write {replacement or '${env:NAME}'}", replacement)
            )
            return ""
        name, default = parts.groups()
        value = env.get(name)
        if default is not None and not value:
            value = default
        if value is None:
            replacement, message = f"${{env:{name}:-value}}", f"environment variable {name} is not set"
            hint = f"set it, or give a default: {replacement}"
            problems.append(VariableProblem(written, "unset_variable", message, hint, replacement))
            return ""
        if any("\ud800" <= char <= "\udfff" for char in value):
            problems.append(
                VariableProblem(
                    written,
                    "bad_variable",
                    f"environment variable {name} is not valid UTF-8",
                    "set it again, as UTF-8",
                )
            )
            return ""
        return value

    return _VARIABLE.sub(replace, text), problems
