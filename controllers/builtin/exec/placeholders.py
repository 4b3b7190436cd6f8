"""Placeholders in commands and in `map`: `{key.NAME}` and `{ARGUMENT}`.

Other braces are literal. A pair of doubled braces stands for a single pair, so `{{NAME}}` gives `{NAME}`, while the
`}}` that ends nested JSON is unchanged. Go templates such as `{{.State}}` keep their doubled braces.
"""

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from covey.controllers.commands.subprocesses import as_text
from covey.errors import BadAttribute, Denied

from .code_words import code_positions, is_shell_script

_PLACEHOLDER = r"\{(?P<name>(?:key\.)?[A-Za-z][A-Za-z0-9_]*)\}"
_TOKEN = re.compile(rf"\{{\{{|{_PLACEHOLDER}|\{{|\}}+|[^{{}}]+")

_GO_TEMPLATE = re.compile(r"(?<!\{)\{\{-? *(?:[a-z]+ +)?\.[A-Za-z }]")
_GO_TOKEN = re.compile(rf"\{{\{{(?!(?:end|else)\}})(?P<escaped>[A-Za-z][\w.]*)\}}\}}|\{{\{{|{_PLACEHOLDER}|(?s:.)")

_OPEN_OPTION_NAME = re.compile(r"(-|--[\w-]*)\{")
"""Matches a word in which a placeholder chooses the option, as opposed to its value."""


class Placeholder(NamedTuple):
    """The name between the braces: `key.Path` or `Days`."""

    name: str


def placeholder_names(word: str) -> list[str]:
    """Return the names of the placeholders in a word."""
    return [part.name for part in _split_word(word) if isinstance(part, Placeholder)]


def substitute(
    word: str,
    key: Mapping[str, Any],
    arguments: Mapping[str, Any] | None = None,
    quote: Callable[[str], str] = str,
) -> str:
    """Substitute the placeholders in one word. `quote` is applied to each value."""
    values = {**{f"key.{name}": value for name, value in key.items()}, **(arguments or {})}
    return "".join(
        quote(format_argument(values.get(part.name))) if isinstance(part, Placeholder) else part
        for part in _split_word(word)
    )


def refuse_options(command: Sequence[str], key: Mapping[str, Any], values: Mapping[str, Any]) -> None:
    """Raise BadAttribute if a value would turn an argument into an option."""
    for word in command:
        if word == "--":
            return
        if not word.startswith("-") and substitute(word, key, values).startswith("-"):
            message = f"{word} begins with '-', so {command[0]} would take it for an option"
            raise BadAttribute(message, "if the value is right, put `--` before it in the class's command")


def refuse_free_text(
    command: Sequence[str], key: Mapping[str, Any], arguments: Mapping[str, Any], free_text: Collection[str]
) -> None:
    """Raise Denied if one of the arguments named in `free_text` would be run as code or taken for an option."""
    code = code_positions(command)
    for position, word in enumerate(command):
        if not (names := [name for name in placeholder_names(word) if name in free_text]):
            continue
        if position in code:
            hint = 'nothing was run; the class must pass it to its script as an argument, such as "$1"'
            raise Denied(f"the argument {names[0]} would be run as code, which requires the role admin", hint)
        # A `--` before a program or a script ends the options of the program that runs it, and not its own.
        runner = max(each for each in code if each < position)
        is_script = is_shell_script(command, runner)
        is_operand = "--" in command[runner + (2 if is_script else 1) : position]
        becomes_option = not word.startswith("-") and substitute(word, key, arguments).startswith("-")
        if not is_operand and (becomes_option or _OPEN_OPTION_NAME.match(word)):
            remedy = "write a file as ./NAME" if is_script else "put `--` before it in the class's command"
            hint = f"nothing was run; if the value is right, {remedy}"
            raise Denied(f"the argument {names[0]} would be taken for an option, which requires the role admin", hint)


def format_argument(value: Any) -> str:
    """Return the text that a command receives for a value."""
    structured = isinstance(value, dict) or (isinstance(value, list) and any(isinstance(item, dict) for item in value))
    return json.dumps(value) if structured else as_text(value)


def _split_word(word: str) -> list[str | Placeholder]:
    if _GO_TEMPLATE.search(word) and "jsonpath" not in word:  # kubectl's JSONPath `{.status}` is written doubled.
        return [
            Placeholder(token["name"]) if token["name"] else token[0][1:-1] if token["escaped"] else token[0]
            for token in _GO_TOKEN.finditer(word)
        ]
    try:
        return list(_split_paired_braces(word))
    except IndexError:  # More braces close than open, so the closing ones were doubled on purpose.
        return [
            Placeholder(token["name"]) if token["name"] else _halve_braces(token[0]) for token in _TOKEN.finditer(word)
        ]


def _split_paired_braces(word: str) -> Iterator[str | Placeholder]:
    """Let each closing brace be as wide as the one it closes. Raises IndexError if there is none to close."""
    widths = []
    for token in _TOKEN.finditer(word):
        text = token[0]
        if token["name"]:
            yield Placeholder(token["name"])
        elif text.startswith("{"):
            widths.append(len(text))
            yield "{"
        elif text.startswith("}"):
            remaining = len(text)
            while remaining > 0:
                remaining -= widths.pop()
                yield "}"
        else:
            yield text


def _halve_braces(text: str) -> str:
    return text.replace("{{", "{").replace("}}", "}")
