"""Description files with an `exec` section: their model and validation."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

from covey.config.fields.field_types import is_file_reference
from covey.config.fields.quantities import Duration, between
from covey.config.loading.error_messages import suggestion_hint, validation_error
from covey.config.loading.expected_types import BOOLEAN, Expected
from covey.config.loading.findings import Finding, quoted
from covey.config.loading.loader import Part, Problem, read, read_bytes
from covey.config.loading.verbatim import Verbatim, VerbatimAt
from covey.controllers.schema.classes import NUMERIC
from covey.controllers.schema.description import check_description
from covey.controllers.schema.description_schema import ClassSection, DescriptionFile, Name, Section
from covey.controllers.schema.field_reader import as_list, as_mapping, iter_sections
from pydantic import AfterValidator, BaseModel, Field

from . import placeholders
from .code_words import code_positions

MANAGING_KEYS = ("get", "define", "set", "undefine")
"""The commands that need format 4. They receive keys and values from declarations, which therefore need an admin."""

MANAGED_CLASS_DEFAULTS = {"change_role": "admin", "change_deadline": "1m"}

_SCRIPT_OPTION = re.compile(r"(^|[ /])((ba|da|a|k|z)?sh|su|runuser|python[\d.]*)( .*)? -[a-z]*c( --?)?$", re.DOTALL)
"""Matches the beginning of a command whose next argument is a script.

Classes with a placeholder there in one of `MANAGING_KEYS` have never loaded. Others have, so they get only a warning.
"""


def is_free_text(type_name: Any, enum: Any) -> bool:
    """Return whether a value of this type can be any text, as opposed to a number or one of the class's choices."""
    return not enum and type_name not in (*NUMERIC, "bool", "duration", "timestamp")


def _require_program(command: tuple[str, ...]) -> tuple[str, ...]:
    if not command or not command[0]:
        raise validation_error("bad_value", "a command must start with a program", "write [PROGRAM, ARGUMENT]")
    return command


Command = Annotated[tuple[Verbatim, ...], AfterValidator(_require_program)]
"""A program and its arguments, run without a shell. Found in PATH or relative to the file (`./check`)."""


class ExecSection(Section):
    """The commands that discover, read and act on resources."""

    resources: list[dict[str, Any]] = Field(
        default=[], description="Static resources: key and persistent attributes. A sensitive one may be {file: PATH}."
    )
    discover: Command | None = Field(
        default=None,
        description="Command that lists resources instead: a JSON list of objects, or one `Name=value …` line each.",
    )
    command: Command | None = Field(
        default=None, description="Command that prints a resource's dynamic attributes. {key.NAME} is substituted."
    )
    format: Literal["values", "nagios", "openmetrics", "json"] = Field(
        default="values",
        description="Output format of `command`. values: NAME=VALUE pairs. nagios: plugin output with performance "
        "data, which also sets Status and Output. openmetrics: text exposition format. json: one object.",
    )
    map: dict[str, Verbatim] = Field(
        default={},
        description="Maps attributes to names in the output: a label, a metric with labels, or a JSON path a.b. "
        "{key.NAME} is substituted. With openmetrics, only mapped metrics are read.",
    )
    exit: str = Field(
        default="", description="Attribute that stores the exit code. If unset, a non-zero code is a failure."
    )
    timeout: Annotated[Duration, between("100ms", "1h")] = Field(
        default=4.0,
        description="Timeout for `discover` and `command`, 100ms to 1h, after which the process group is killed. "
        "Default 4s.",
    )
    actions: dict[str, Command] = Field(
        default={}, description="Command for each action. {ARGUMENT} is substituted. The action's deadline applies."
    )
    get: Command | None = Field(
        default=None,
        description="Command that prints one resource's persistent attributes, as one NAME=VALUE line each "
        "or as a JSON object, and nothing if it does not exist. Declared resources then need not be listed.",
    )
    define: Command | None = Field(default=None, description="Command that creates one. Default: `set`.")
    set: Command | None = Field(
        default=None,
        description="Command that changes one. As in `define`, {ATTRIBUTE} is substituted, and the values "
        "are in the environment as COVEY_VALUE_ATTRIBUTE.",
    )
    undefine: Command | None = Field(default=None, description="Command that removes one.")


class ExecClass(ClassSection):
    """A resource class backed by commands."""

    exec: ExecSection = Field(description="The commands.", examples=["{resources: [{Name: a}], command: [./check]}"])


class ExecFile(DescriptionFile):
    """A description file for the `exec` controller."""

    controller: Literal["exec"] = Field(description="exec", examples=["exec"])
    classes: dict[Name, ExecClass] = Field(  # type: ignore[assignment]
        min_length=1, description="The classes by name."
    )


class LoadedFile(NamedTuple):
    """A loaded file: the commands and description of each class."""

    directory: Path
    sections: dict[str, ExecSection]
    classes: dict[str, Any]
    format: int


class _InlineClasses(BaseModel):
    """The option `classes`, among other options."""

    classes: dict[Name, ExecClass] = {}


def read_exec_file(path: Path) -> tuple[LoadedFile | None, list[Finding]]:
    """Return the parsed file (None on error) and its findings."""
    return _load(partial(read, path, ExecFile, env={}, prefix="description."), path.parent)


def read_inline_classes(classes: Mapping[str, Any], directory: Path) -> tuple[LoadedFile | None, list[Finding]]:
    """Like `read_exec_file`, for the option `classes`."""
    text = json.dumps({"covey": inline_format(classes), "controller": "exec", "classes": classes}, ensure_ascii=False)
    return _load(partial(read_bytes, text.encode(), ExecFile, file="options", literal=True), directory)


def inline_format(classes: Any) -> int:
    """Return the description format of the option `classes`: the oldest from 3 on that has all of its keys."""
    results = _check_classes({"covey": 3, "classes": classes})
    codes = {result.code for result in results if isinstance(result, Problem)}
    if "needs_format_6" in codes:
        return 6
    if "needs_format_5" in codes:
        return 5
    if "needs_format_4" in codes:
        return 4
    return 3


def check_inline_classes(options: Mapping[str, Any]) -> Iterator[Problem | Part | VerbatimAt | Expected]:
    """Yield the checks of the option `classes`, for the file that contains it."""
    yield Part((), _InlineClasses)
    for result in _check_classes({"covey": inline_format(options["classes"]), "classes": options["classes"]}):
        if isinstance(result, Problem) and "." not in result.code:
            yield result._replace(code=f"description.{result.code}")
        else:
            yield result


def literal_secrets(classes: Any) -> Iterator[tuple[str | int, ...]]:
    """Yield the paths of the sensitive values in classes that are not read from a file."""
    for name, section in iter_sections(classes):
        yield from _sensitive_defaults(("classes", name), section)
        sensitive = [key for key, body in iter_sections(section.get("attributes")) if _has_sensitive_part(body)]
        for position, resource in enumerate(as_list(as_mapping(section.get("exec")).get("resources"))):
            for attribute, value in as_mapping(resource).items():
                if attribute in sensitive and value not in (None, "") and not is_file_reference(value):
                    yield "classes", name, "exec", "resources", position, attribute


def _has_sensitive_part(field: Any) -> bool:
    return isinstance(field, Mapping) and (
        field.get("sensitive") is True or any(map(_has_sensitive_part, field.values()))
    )


def _sensitive_defaults(path: tuple[str | int, ...], section: Mapping[str, Any]) -> Iterator[tuple[str | int, ...]]:
    if "type" in section and section.get("default") not in (None, "") and _has_sensitive_part(section):
        yield *path, "default"
    for name, inner in iter_sections(section):
        yield from _sensitive_defaults((*path, name), inner)


def _load(
    read_model: Callable[..., tuple[ExecFile | None, list[Finding]]], directory: Path
) -> tuple[LoadedFile | None, list[Finding]]:
    raw_classes: dict[str, Any] = {}

    def check(data: Any, _: Mapping[str, Any]) -> Iterator[Problem | VerbatimAt | Expected]:
        raw_classes.update(as_mapping(as_mapping(data).get("classes")))
        return _check_classes(data)

    model, findings = read_model(check=check)
    if model is None:
        return None, findings
    classes = {name: {part: body for part, body in cls.items() if part != "exec"} for name, cls in raw_classes.items()}
    sections = {name: cls.exec for name, cls in model.classes.items()}
    for name, section in sections.items():
        if any(getattr(section, key) for key in MANAGING_KEYS):
            classes[name] |= {key: classes[name].get(key) or value for key, value in MANAGED_CLASS_DEFAULTS.items()}
    return LoadedFile(directory, sections, classes, model.covey), findings


def _check_classes(data: Any) -> Iterator[Problem | VerbatimAt | Expected]:
    yield from check_description(data, {})
    for name, section in as_mapping(as_mapping(data).get("classes")).items():
        yield from _check_class(("classes", name), as_mapping(section))
        yield from _check_managing_commands(("classes", name), as_mapping(section), data.get("covey"))
        yield from _check_code_words(("classes", name), as_mapping(section))
        yield from _typed_values(("classes", name), as_mapping(section))


def _typed_values(path: tuple[str | int, ...], section: Mapping[str, Any]) -> Iterator[VerbatimAt | Expected]:
    """Read values under `resources` by their attribute's type: a string `1.10` as written, a bool `yes` as true."""
    attributes = as_mapping(section.get("attributes"))
    for position, resource in enumerate(as_list(as_mapping(section.get("exec")).get("resources"))):
        for name, value in as_mapping(resource).items():
            declared = as_mapping(attributes.get(name)).get("type")
            if declared in ("string", ["string"]) and (value is not None or name in as_list(section.get("key"))):
                yield VerbatimAt((*path, "exec", "resources", position, name))
            elif declared == "bool":
                yield Expected((*path, "exec", "resources", position, name), BOOLEAN)


# --- cross-field checks -------------------------------------------------------------------------------------


def _check_class(path: tuple[str | int, ...], section: Mapping[str, Any]) -> Iterator[Problem]:
    commands, exec_path = as_mapping(section.get("exec")), (*path, "exec")
    attributes = {name: as_mapping(body) for name, body in as_mapping(section.get("attributes")).items()}
    keys = [name for name in as_list(section.get("key")) if isinstance(name, str)]
    dynamic = [name for name, body in attributes.items() if body.get("kind") == "dynamic"]
    if "exec" not in section:
        return
    listings = [name for name in ("resources", "discover") if commands.get(name)]
    if len(listings) > 1 or not (listings or commands.get("get")):
        text = "exactly one of 'resources' and 'discover' is required" + ("" if listings else ", or else 'get'")
        example = ", ".join(f"{key}: …" for key in keys)
        yield Problem(exec_path, "missing", text, f"write resources: [{{{example}}}]", at_key=True)
    if dynamic and "command" not in commands:
        text = f"{quoted(dynamic[0])} is dynamic, so 'command' is required"
        yield Problem(exec_path, "missing", text, "write command: [PROGRAM, ARGUMENT]", at_key=True)
    yield from _check_resources((*exec_path, "resources"), commands, keys, attributes)
    yield from _check_words((*exec_path, "discover"), commands.get("discover"), [], [])
    yield from _check_words((*exec_path, "command"), commands.get("command"), keys, [])
    for name, source in as_mapping(commands.get("map")).items():
        yield from _check_word((*exec_path, "map", name), source, [f"key.{key}" for key in keys])
        if name not in attributes:
            yield _undeclared_problem((*exec_path, "map", name), name, attributes)
        elif commands.get("format") == "openmetrics" and isinstance(source, str):
            from .openmetrics import parse_selector

            try:
                parse_selector(source, dict.fromkeys(keys, "x"))
            except ValueError as error:
                yield Problem((*exec_path, "map", name), "bad_value", str(error), 'write name or name{label="value"}')
    exit_attribute = commands.get("exit")
    if isinstance(exit_attribute, str) and exit_attribute and exit_attribute not in dynamic:
        text = f"{quoted(exit_attribute)} is not a dynamic attribute"
        yield Problem((*exec_path, "exit"), "undeclared_attribute", text, suggestion_hint(exit_attribute, dynamic))
    yield from _check_actions(path, as_mapping(commands.get("actions")), keys, as_mapping(section.get("actions")))


def _check_managing_commands(
    path: tuple[str | int, ...], section: Mapping[str, Any], file_format: Any
) -> Iterator[Problem]:
    commands, attributes = as_mapping(section.get("exec")), dict(iter_sections(section.get("attributes")))
    used = [name for name in MANAGING_KEYS if name in commands]
    keys = [name for name in as_list(section.get("key")) if isinstance(name, str)]
    persistent = [name for name, body in attributes.items() if body.get("kind") != "dynamic" and name not in keys]
    if used and section.get("change_role") == "operator":
        text = f"a class with {quoted(used[0])} requires the role admin"
        yield Problem((*path, "change_role"), "bad_value", text, "remove it")
    for name in used:
        command_path, words = (*path, "exec", name), as_list(commands[name])
        if file_format in (1, 2, 3):
            hint = "write covey: 4" + (", and format: 1 in the class to keep its rules" if file_format == 1 else "")
            yield Problem(command_path, "needs_format_4", f"{quoted(name)} needs format 4", hint, at_key=True)
        if not commands.get("get") and not commands.get("discover"):
            text = f"{quoted(name)} needs 'get' or 'discover', to read the result from the host"
            yield Problem(command_path, "missing", text, "write get: [PROGRAM, ARGUMENT]", at_key=True)
        yield from _check_words(command_path, words, keys, persistent if name in ("define", "set") else [])
        for position, word in enumerate(words):
            for placeholder in placeholders.placeholder_names(word) if isinstance(word, str) else ():
                if _has_sensitive_part(attributes.get(placeholder)):
                    text = f"{quoted(placeholder)} is sensitive, and every local user can see a command's arguments"
                    yield Problem((*command_path, position), "bad_value", text, _environment_hint(placeholder))


def _check_code_words(path: tuple[str | int, ...], section: Mapping[str, Any]) -> Iterator[Problem]:
    """Report the placeholders whose values would be run as code."""
    commands, attributes = as_mapping(section.get("exec")), as_mapping(section.get("attributes"))
    keys = {f"key.{name}": body for name, body in attributes.items()}
    for name in ("command", *MANAGING_KEYS):
        yield from _check_command_code((*path, "exec"), (name,), commands.get(name), {**keys, **attributes})
    for name, command in as_mapping(commands.get("actions")).items():
        arguments = as_mapping(as_mapping(as_mapping(section.get("actions")).get(name)).get("arguments"))
        yield from _check_command_code((*path, "exec"), ("actions", name), command, {**keys, **arguments})


def _check_command_code(
    path: tuple[str | int, ...], place: tuple[str, ...], command: Any, fields: Mapping[str, Any]
) -> Iterator[Problem]:
    words, is_managing = [str(word) for word in as_list(command)], place[0] in MANAGING_KEYS
    code = code_positions(words)
    for position, word in enumerate(words):
        is_refused = is_managing and (position == 0 or _SCRIPT_OPTION.search(" ".join(words[:position])))
        for name in dict.fromkeys(placeholders.placeholder_names(word)):
            text, field = f"the value of {{{name}}} would be run as code", as_mapping(fields.get(name))
            is_argument = place[0] == "actions" and "." not in name
            hint = 'pass it after the script, and write "$1" there' if is_argument else _environment_hint(name)
            if is_refused:
                yield Problem((*path, *place, position), "bad_value", text, hint)
            elif position in code and field and is_free_text(field.get("type"), field.get("enum")):
                text += ", so only an admin can pass it" if is_argument else ""
                yield Problem((*path, *place, position), "bad_value", text, hint, "warning")


def _environment_hint(placeholder: str) -> str:
    variable = f"COVEY_KEY_{placeholder[4:]}" if "." in placeholder else f"COVEY_VALUE_{placeholder}"
    return f'read it from the environment: "${variable}"'


def _check_actions(
    path: tuple[str | int, ...], commands: Mapping[str, Any], keys: list[str], actions: Mapping[str, Any]
) -> Iterator[Problem]:
    for name, words in commands.items():
        if name not in actions:
            text = f"{quoted(name)} is not declared under 'actions' of the class"
            yield Problem(
                (*path, "exec", "actions", name), "unknown_key", text, suggestion_hint(name, actions), at_key=True
            )
        else:
            arguments = list(as_mapping(as_mapping(actions[name]).get("arguments")))
            yield from _check_words((*path, "exec", "actions", name), words, keys, arguments)
    for name in actions:
        if name not in commands:
            text = f"the action {quoted(name)} has no command under 'actions' of 'exec'"
            yield Problem((*path, "actions", name), "missing", text, f"write {name}: [PROGRAM] there", at_key=True)


def _check_resources(
    path: tuple[str | int, ...],
    commands: Mapping[str, Any],
    keys: list[str],
    attributes: Mapping[str, Mapping[str, Any]],
) -> Iterator[Problem]:
    persistent = [name for name, body in attributes.items() if body.get("kind") != "dynamic"]
    for position, resource in enumerate(as_list(commands.get("resources"))):
        values = as_mapping(resource)
        missing = [key for key in keys if key not in values]
        if isinstance(resource, Mapping) and missing:
            text = f"key attribute {quoted(missing[0])} is missing"
            yield Problem((*path, position), "missing", text, f"write {missing[0]}: …")
        for name in values:
            if name not in persistent:
                yield _undeclared_problem((*path, position, name), name, persistent)


def _check_words(path: tuple[str | int, ...], command: Any, keys: list[str], arguments: list[str]) -> Iterator[Problem]:
    known = [*(f"key.{key}" for key in keys), *arguments]
    for position, word in enumerate(as_list(command)):
        yield from _check_word((*path, position), word, known)


def _check_word(path: tuple[str | int, ...], word: Any, known: list[str]) -> Iterator[Problem]:
    for name in placeholders.placeholder_names(word) if isinstance(word, str) else ():
        if name not in known:
            text = f"unknown placeholder {{{name}}}; for literal braces write {{{{{name}}}}}"
            yield Problem(path, "bad_value", text, suggestion_hint(name, known))


def _undeclared_problem(path: tuple[str | int, ...], name: str, known: Any) -> Problem:
    text = f"{quoted(name)} is not declared under 'attributes'"
    return Problem(path, "undeclared_attribute", text, suggestion_hint(name, known), at_key=True)
