"""`covey doctor`: diagnose problems in a node and its cluster."""

from __future__ import annotations

from typing import Any

from ...errors import NoDaemon, Overloaded
from ..core.command_types import standalone_command
from ..core.options import settings
from ..core.output import Block
from ..core.session import Session, print_local_result, run_query

UNWELL = 3
"""Exit code when any finding is an error."""


@standalone_command("doctor", examples=["covey doctor", "covey --state ./n2 doctor -o json"])
def command() -> int:
    """Diagnose problems on this node, the other nodes and the network between them.

    Checks each node's identity, state, local files, disk space, crashes, plugins, clock, version, listening addresses
    and connectivity. Each finding has a code (see `covey explain CODE`), a severity and a suggested fix.

    Makes no changes, and also works on an offline or stopped node. Exits with code 3 on errors, and 0 if there are only
    warnings.
    """

    def ask(session: Session) -> Any:
        return session.call("dcm", "doctor")

    try:
        return run_query(ask, _findings, timeout=30, code=_code)
    except NoDaemon:
        from ...components.dcm.health.probes import at_rest_plain

        found = at_rest_plain(settings().state_directory)
    except Overloaded as why:
        if "open_files" not in why.details:
            raise
        found = [
            {"code": "doctor.open_files", "severity": "error", "node": None, "message": why.message, "hint": why.hint}
        ]
    return print_local_result(found, _findings, code=_code(found))


def _code(data: list[dict[str, Any]]) -> int:
    return UNWELL if any(found["severity"] == "error" for found in data) else 0


def _findings(data: list[dict[str, Any]]) -> list[Block]:
    lines: list[Block] = []
    for found in data:
        where = f"node {found['node']}: " if found["node"] else ""
        lines.append(f"{found['severity']}[{found['code']}]: {where}{found['message']}")
        lines += [f"    = {found['hint']}"] if found["hint"] else []
    errors = sum(found["severity"] == "error" for found in data)
    counts = [_count(errors, "error"), _count(len(data) - errors, "warning")]
    lines.append(" and ".join(count for count in counts if count) or "no problems found")
    return lines


def _count(number: int, what: str) -> str:
    return f"{number} {what}{'s' if number > 1 else ''}" if number else ""
