"""`covey explain`: offline reference for error codes, exit codes and JSON output schemas."""

from __future__ import annotations

import inspect
from typing import Any

import click

from ... import errors
from ...config.loading.finding_codes import FINDINGS
from ...config.suggestions import closest_match
from ..core.command_types import standalone_command
from ..core.output import Block, Table, to_json
from ..core.session import print_local_result


def entries() -> dict[str, dict[str, Any]]:
    """Return all explanations by code."""
    explanations: dict[str, dict[str, Any]] = {}
    for code, error_class in errors.by_code.items():
        explanations[code] = {
            "code": code,
            "exit_code": error_class.exit_code,
            "meaning": inspect.cleandoc(error_class.__doc__ or ""),
        }
    for code, meaning in FINDINGS.items():
        explanations.setdefault(
            code, {"code": code, "exit_code": 3 if code.startswith("doctor.") else 10, "meaning": meaning}
        )
    for number, meaning in errors.EXIT_CODES.items():
        explanations[str(number)] = {"code": str(number), "exit_code": number, "meaning": meaning}
    return explanations


@standalone_command(
    "explain", examples=["covey explain registry.read_only", "covey explain 6", "covey explain covey/node.ls/1"]
)
@click.argument(
    "code", required=False, shell_complete=lambda _, __, prefix: [c for c in entries() if c.startswith(prefix)]
)
def command(code: str | None) -> int:
    """Explain an error code, an exit code or a JSON output schema.

    Errors and findings show their code in square brackets. Without CODE, lists all codes. Does not need a running node.

    Pass the `schema` field of -o json output, such as covey/node.ls/1 or covey/error/1, to print its JSON Schema. Later
    releases may add fields, so validate output against the schemas of the release that produced it.
    """
    known = entries()
    if code is None:
        return print_local_result(list(known.values()), _render_list)
    key = code.strip("[]")
    if key.startswith("covey/"):
        from ..core.schemas import schemas

        entry = _look_up(schemas(), key, "schema")
        return print_local_result(entry, lambda schema: [to_json(schema, indent=2)])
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
