"""Map command output to attribute values. Undeclared names pass through, to be reported by later validation."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from ....config.known_secrets import scrub
from ...api.base import Failed
from ...commands.subprocesses import CommandResult
from ...schema.classes import Action, ClassDescription
from ...schema.conformance import must_report
from . import formats, nagios
from .conversion import fitted
from .description import ExecSection
from .placeholders import filled

_PATH_SEPARATOR = re.compile(r"(?<!\{key)\.")


def attributes(
    section: ExecSection, described: ClassDescription, key: Mapping[str, Any], done: CommandResult
) -> dict[str, Any]:
    """Parse a resource's attributes. Raises Failed if the command failed or its output is invalid."""
    program = (section.command or ("",))[0]
    if done.code < 0 or not (done.code == 0 or section.exit or _is_verdict(section, described, done)):
        said = scrub(done.output).strip().partition("\n")[0][:200] if section.format == "nagios" else ""
        raise Failed(f"{program}: {done.reason}" + (f": {said}" if said else ""))
    dynamic = [one for one in described.attributes if one.kind == "dynamic"]
    if not done.output.strip() and not section.exit and section.format != "nagios" and any(map(must_report, dynamic)):
        raise Failed(f"{program} printed nothing")
    try:
        values = _values(section, described, key, done)
    except ValueError as error:
        if not (section.exit and done.code):
            raise Failed(f"{program}: cannot parse output as {section.format}: {error}") from None
        values = {}  # an error message in place of the values; the exit code is still a result
    if section.exit:
        values[section.exit] = done.code
    if done.code:  # a default must not stand in for what a failing command left out
        values = dict.fromkeys(one.name for one in dynamic) | values
    return _fitted(values, described)


def _is_verdict(section: ExecSection, described: ClassDescription, done: CommandResult) -> bool:
    """Whether a non-zero exit code is a plugin's verdict that the attributes can show, and not a failure to read."""
    if section.format != "nagios" or done.code >= len(nagios.STATUS):
        return False
    if described.attribute("Status") is not None:
        return True
    return nagios.STATUS[done.code] != "UNKNOWN" and ("|" in done.output or described.attribute("Output") is not None)


def listed(described: ClassDescription, section: ExecSection, done: CommandResult) -> list[dict[str, Any]]:
    """Parse the output of a discovery command. Raises Failed."""
    command = section.discover or ("",)
    if done.code != 0:
        raise Failed(f"{command[0]}: {done.reason}")
    try:
        return [_fitted(one, described) for one in formats.many(done.output)]
    except ValueError as error:
        raise Failed(f"{command[0]}: cannot parse output as resources of {described.name}: {error}") from None


def result(action: Action, done: CommandResult, program: str) -> dict[str, Any]:
    """Parse an action's result, if it declares one, from NAME=VALUE pairs or a JSON object."""
    if not action.result:
        return {}
    try:
        read = formats.parse_json_object if done.output.lstrip().startswith("{") else formats.words
        found = read(done.output)
    except ValueError as error:
        raise Failed(f"{program}: cannot parse output as the result of {action.name}: {error}") from None
    declared = {one.name: one for one in action.result}
    return {name: fitted(value, declared[name]) if name in declared else value for name, value in found.items()}


def _values(
    section: ExecSection, described: ClassDescription, key: Mapping[str, Any], done: CommandResult
) -> dict[str, Any]:
    match section.format:
        case "openmetrics":
            return _metrics(section, described, key, done.output)
        case "json":
            document = formats.parse_json_object(done.output)
            paths = {
                name: [filled(part, key) for part in _PATH_SEPARATOR.split(path)] for name, path in section.map.items()
            }
            taken = {path[0] for path in paths.values()}
            mapped = {name: formats.inside(document, path) for name, path in paths.items()}
            return {name: value for name, value in document.items() if name not in taken} | mapped
        case "nagios":
            text, data = nagios.parse(done.output)
            verdict: dict[str, Any] = {"Output": text, "Status": nagios.STATUS[min(done.code, 3)]}
            status = described.attribute("Status")
            if status is not None and status.type != "string":
                verdict["Status"] = done.code == 0 if status.type == "bool" else done.code
            said = {name: value for name, value in verdict.items() if described.attribute(name) is not None}
            return _renamed(data, section, described, key) | said
        case _:
            return _renamed(formats.words(done.output), section, described, key)


def _metrics(section: ExecSection, described: ClassDescription, key: Mapping[str, Any], printed: str) -> dict[str, Any]:
    from . import openmetrics  # imports prometheus-client, which other formats do not need

    selectors = {name: openmetrics.selector(written, key) for name, written in section.map.items()}
    texts = {one.name for one in described.attributes if one.type == "string"}
    found = openmetrics.selected(printed, selectors)
    return {name: str(value) if name in texts and value is not None else value for name, value in found.items()}


def _renamed(
    found: Mapping[str, Any], section: ExecSection, described: ClassDescription, key: Mapping[str, Any]
) -> dict[str, Any]:
    """Apply `map`. Where it selects by key, the other names belong to other resources and are not reported."""
    sources = {name: filled(written, key) for name, written in section.map.items()}
    by_key = sources != section.map
    rest = [name for name in found if name not in sources.values() and not (by_key and not described.attribute(name))]
    return {name: found[name] for name in rest} | {name: found[its] for name, its in sources.items() if its in found}


def _fitted(values: Mapping[str, Any], described: ClassDescription) -> dict[str, Any]:
    found = {}
    for name, value in values.items():
        declared = described.attribute(name)
        found[name] = value if declared is None else fitted(value, declared)
    return found
