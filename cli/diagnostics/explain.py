"""`covey explain`: offline reference for error codes, exit codes and JSON output schemas."""

import inspect
from collections.abc import Mapping
from typing import Any

import click
from covey import errors
from covey.cli.core.command_types import standalone_command
from covey.cli.core.output import Block, Table, to_json
from covey.cli.core.session import print_local_result
from covey.config.hints.suggestions import closest_match
from covey.config.loading.finding_codes import FINDINGS

FINDINGS_EXIT_CODE = 3


def entries(component_findings: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Return the explanations by code. A component cannot replace one of covey's own."""
    explanations: dict[str, dict[str, Any]] = {}
    for code, error_class in errors.by_code.items():
        explanations[code] = {
            "code": code,
            "exit_code": error_class.exit_code,
            "meaning": inspect.cleandoc(error_class.__doc__ or ""),
        }
    for code, meaning in (*FINDINGS.items(), *component_findings.items()):
        explanations.setdefault(
            code,
            {"code": code, "exit_code": FINDINGS_EXIT_CODE if code.startswith("doctor.") else 10, "meaning": meaning},
        )
    for number, meaning in errors.EXIT_CODES.items():
        explanations[str(number)] = {"code": str(number), "exit_code": number, "meaning": meaning}
    return explanations


def installed_findings() -> dict[str, str]:
    """Return the finding codes that the installed components declare, with their texts."""
    import asyncio

    from covey.components.dcm.plugins.inspector import inspect_installed

    components = asyncio.run(inspect_installed())
    return {code: text for component in reversed(components) for code, text in component.findings.items()}


def _complete_code(_context: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
    known = entries(installed_findings() if prefix.startswith("doctor.") else {})
    return [code for code in known if code.startswith(prefix)]


@standalone_command(
    "explain", examples=["covey explain registry.read_only", "covey explain 6", "covey explain covey/node.ls/1"]
)
@click.argument("code", required=False, shell_complete=_complete_code)
def command(code: str | None) -> int:
    """Explain an error code, an exit code or a JSON output schema.

    Errors and findings show their code in square brackets. Without CODE, lists all codes. Does not need a running node.

    Pass the `schema` field of -o json output, such as covey/node.ls/1 or covey/error/1, to print its JSON Schema. Later
    releases may add fields, so validate output against the schemas of the release that produced it.
    """
    if code is None:
        return print_local_result(list(entries(installed_findings()).values()), _render_list)
    key = code.strip("[]")
    if key.startswith("covey/"):
        from covey.cli.core.schemas import schemas

        entry = _look_up(schemas(), key, "schema")
        return print_local_result(entry, lambda schema: [to_json(schema, indent=2)])
    known = entries({})
    # The components are loaded only if the code may be theirs, or if their codes are listed.
    if key not in known or key == str(FINDINGS_EXIT_CODE):
        known = entries(installed_findings())
    entry = _look_up(known, key, "error or exit code")
    if key.isdecimal():
        entry = {**entry, "errors": sorted(c for c, e in known.items() if "." in c and e["exit_code"] == int(key))}
    return print_local_result(entry, _render_entry)


def _look_up(known: dict[str, dict[str, Any]], key: str, noun: str) -> dict[str, Any]:
    if key not in known:
        similar = closest_match(key, known)
        hint = f"did you mean {similar}?" if similar else "`covey explain` lists every code"
        raise errors.NotFound(f"unknown {noun} {key!r}", hint)
    return known[key]


def _render_list(data: list[dict[str, Any]]) -> list[Block]:
    rows = [(entry["code"], entry["exit_code"], _first_sentence(entry["meaning"])) for entry in data]
    schemas = "For the JSON Schema of a command's -o json output, pass its schema name"
    return [Table(("code", "exit", "meaning"), rows), "", f"{schemas}: `covey explain covey/node.ls/1`"]


def _first_sentence(text: str) -> str:
    """Return the first sentence, on one line and without its full stop."""
    return " ".join(text.split("\n\n", maxsplit=1)[0].split()).split(". ")[0].removesuffix(".")


def _render_entry(data: dict[str, Any]) -> list[Block]:
    if "errors" in data:
        blocks: list[Block] = [f"exit code {data['code']}: {data['meaning']}"]
        return [*blocks, "", "errors with this exit code: " + ", ".join(data["errors"])] if data["errors"] else blocks
    return [f"{data['code']} (exit code {data['exit_code']})", "", data["meaning"]]
