"""Map command output to attribute values. Without `map`, undeclared names pass through, for validation to report."""

import os
import re
from collections.abc import Mapping
from typing import Any

from covey.config.secrets.known_secrets import scrub
from covey.controllers.api.base import Failed, Retry
from covey.controllers.commands.subprocesses import CommandResult
from covey.controllers.schema.classes import Action, ClassDescription
from covey.controllers.schema.conformance import check_key, must_report

from . import formats, nagios
from .conversion import convert_value
from .description import ExecSection
from .placeholders import substitute

_PATH_SEPARATOR = re.compile(r"(?<!\{key)\.")
_RETRY_AFTER = re.compile(r"^Retry-After: *([0-9]{1,9}(?:\.[0-9]+)?)\s*$", re.IGNORECASE | re.MULTILINE)


def parse_attributes(
    section: ExecSection, cls: ClassDescription, key: Mapping[str, Any], result: CommandResult
) -> dict[str, Any]:
    """Parse a resource's attributes. Raises Failed if the command failed or its output is invalid."""
    program = (section.command or ("",))[0]
    if result.code < 0 or not (result.code == 0 or section.exit or _is_nagios_status(section, cls, result)):
        summary = scrub(result.output).strip().partition("\n")[0][:200] if section.format == "nagios" else ""
        raise Failed(f"{program}: {result.reason}" + (f": {summary}" if summary else ""))
    dynamic = [attribute for attribute in cls.attributes if attribute.kind == "dynamic"]
    if not result.output.strip() and not section.exit and section.format != "nagios" and any(map(must_report, dynamic)):
        raise Failed(f"{program} printed nothing")
    try:
        values = _parse_values(section, cls, key, result)
    except ValueError as error:
        if not (section.exit and result.code):
            raise Failed(f"{program}: cannot parse output as {section.format}: {error}") from None
        values = {}  # The output is an error message, but the exit code is still a result.
    if section.exit:
        values[section.exit] = result.code
    if section.map:  # The output is another program's, and has more than the class needs.
        values = {name: value for name, value in values.items() if cls.attribute(name) is not None}
    if result.code:  # A default must not replace a value that a failing command left out.
        values = dict.fromkeys(attribute.name for attribute in dynamic) | values
    return _convert_values(values, cls)


def _is_nagios_status(section: ExecSection, cls: ClassDescription, result: CommandResult) -> bool:
    """Whether a non-zero exit code is a Nagios status that the attributes can show, rather than a failed read."""
    if section.format != "nagios" or result.code >= len(nagios.STATUS_NAMES):
        return False
    if cls.attribute("Status") is not None:
        return True
    has_values = "|" in result.output or cls.attribute("Output") is not None
    return has_values and nagios.STATUS_NAMES[result.code] != "UNKNOWN"


def raise_requested_pause(result: CommandResult, program: str) -> None:
    """Raise Retry if a command has exited with EX_TEMPFAIL and printed `Retry-After: SECONDS`."""
    if result.code != os.EX_TEMPFAIL:
        return
    if match := _RETRY_AFTER.search(f"{result.errors}\n{result.output}"):
        raise Retry(f"{program}: {result.reason}", after=float(match[1]))


def parse_other_key(cls: ClassDescription, given: Mapping[str, Any], result: CommandResult) -> dict[str, Any] | None:
    """Return the key that `define` has printed in the format of `get`, if that is not the given one."""
    try:
        printed = parse_persistent(cls, result, "") or {}
    except Failed:  # The command may print anything else.
        return None
    key, _ = check_key(cls, {name: printed.get(name, given[name]) for name in cls.key})
    return None if key == given else key


def parse_discovery(cls: ClassDescription, section: ExecSection, result: CommandResult) -> list[dict[str, Any]]:
    """Parse the output of a discovery command. Raises Failed."""
    command = section.discover or ("",)
    if result.code != 0:
        raise Failed(f"{command[0]}: {result.reason}")
    try:
        return [_convert_values(values, cls) for values in formats.parse_resources(result.output)]
    except ValueError as error:
        raise Failed(f"{command[0]}: cannot parse output as resources of {cls.name}: {error}") from None


def parse_persistent(cls: ClassDescription, result: CommandResult, program: str) -> dict[str, Any] | None:
    """Parse the output of `get`, which is empty if the resource does not exist. Raises Failed."""
    if result.code != 0:
        raise Failed(f"{program}: {result.reason}")
    if not result.output.strip():
        return None
    try:
        parse = formats.parse_json_object if result.output.lstrip().startswith("{") else formats.parse_lines
        return _convert_values(parse(result.output), cls)
    except ValueError as error:
        raise Failed(f"{program}: cannot parse output as attributes of {cls.name}: {error}") from None


def parse_result(action: Action, result: CommandResult, program: str) -> dict[str, Any]:
    """Parse an action's result, if it declares one, from NAME=VALUE pairs or a JSON object."""
    if not action.result:
        return {}
    try:
        parse = formats.parse_json_object if result.output.lstrip().startswith("{") else formats.parse_pairs
        values = parse(result.output)
    except ValueError as error:
        raise Failed(f"{program}: cannot parse output as the result of {action.name}: {error}") from None
    declared = {field.name: field for field in action.result}
    return {name: convert_value(value, declared[name]) if name in declared else value for name, value in values.items()}


def _parse_values(
    section: ExecSection, cls: ClassDescription, key: Mapping[str, Any], result: CommandResult
) -> dict[str, Any]:
    match section.format:
        case "openmetrics":
            return _parse_metrics(section, cls, key, result.output)
        case "json":
            document = formats.parse_json_object(result.output)
            paths = {
                name: [substitute(part, key) for part in _PATH_SEPARATOR.split(path)]
                for name, path in section.map.items()
            }
            mapped_roots = {path[0] for path in paths.values()}
            mapped = {name: formats.follow_path(document, path) for name, path in paths.items()}
            return {name: value for name, value in document.items() if name not in mapped_roots} | mapped
        case "nagios":
            text, data = nagios.parse(result.output)
            status_values: dict[str, Any] = {"Output": text, "Status": nagios.STATUS_NAMES[min(result.code, 3)]}
            status = cls.attribute("Status")
            if status is not None and status.type != "string":
                status_values["Status"] = result.code == 0 if status.type == "bool" else result.code
            declared_status = {name: value for name, value in status_values.items() if cls.attribute(name) is not None}
            return _apply_map(data, section, key) | declared_status
        case _:
            return _apply_map(formats.parse_pairs(result.output), section, key)


def _parse_metrics(section: ExecSection, cls: ClassDescription, key: Mapping[str, Any], output: str) -> dict[str, Any]:
    from . import openmetrics  # It imports prometheus-client, which other formats do not need.

    selectors = {name: openmetrics.parse_selector(source, key) for name, source in section.map.items()}
    string_attributes = {attribute.name for attribute in cls.attributes if attribute.type == "string"}
    values = openmetrics.select_values(output, selectors)
    return {
        name: str(value) if name in string_attributes and value is not None else value for name, value in values.items()
    }


def _apply_map(values: Mapping[str, Any], section: ExecSection, key: Mapping[str, Any]) -> dict[str, Any]:
    """Give the values that `map` selects the names of their attributes."""
    sources = {name: substitute(source, key) for name, source in section.map.items()}
    unmapped = [name for name in values if name not in sources.values()]
    return {name: values[name] for name in unmapped} | {
        name: values[source] for name, source in sources.items() if source in values
    }


def _convert_values(values: Mapping[str, Any], cls: ClassDescription) -> dict[str, Any]:
    converted = {}
    for name, value in values.items():
        declared = cls.attribute(name)
        converted[name] = value if declared is None else convert_value(value, declared)
    return converted
