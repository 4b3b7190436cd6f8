"""`covey doctor`: diagnose problems in a node and its cluster."""

from typing import TYPE_CHECKING

from covey.cli.core.command_types import standalone_command
from covey.cli.core.options import settings
from covey.cli.core.output import Block
from covey.cli.core.session import Session, print_local_result, run_query
from covey.errors import NoDaemon, Overloaded

if TYPE_CHECKING:
    from covey.components.interfaces.health import Finding

ERROR_EXIT_CODE = 3
"""Exit code when any finding is an error."""


@standalone_command("doctor", examples=["covey doctor", "covey --state ./n2 doctor -o json"])
def command() -> int:
    """Diagnose problems on this node, the other nodes and the network between them.

    Checks each node's identity, state, local files, disk space, crashes, plugins, libraries, clock, version, listening
    addresses and connectivity, and includes `covey cluster drift`. Each finding has a code (see `covey explain CODE`),
    a severity and a suggested fix. On a node of the previous release, it also lists the upgrade steps that it can see.

    Makes no changes, and also works on an offline or stopped node. Exits with code 3 on errors, and 0 if there are only
    warnings.
    """

    try:
        return run_query(_fetch_findings, _render, timeout=30, code=_exit_code)
    except NoDaemon:
        findings = _check_without_daemon()
    except Overloaded as error:
        if "open_files" not in error.details:
            raise
        from covey.components.interfaces.health import Finding

        findings = [Finding("doctor.open_files", "error", None, error.message, error.hint)]
    return print_local_result(findings, _render, code=_exit_code(findings))


def _check_without_daemon() -> list[Finding]:
    from covey.components.management.diagnostics.doctor.requirements import check_own_requirements

    # The other checks import the libraries that may be the reason why the node does not start.
    if unmet := check_own_requirements(None, "this host"):
        return unmet
    from covey.components.management.diagnostics.doctor.probes import check_stopped_node

    return check_stopped_node(settings().state_directory)


async def _fetch_findings(session: Session) -> list[Finding]:
    session.timeout_hint = "a node may be overloaded; use --timeout to wait longer"
    return await session.dcm().doctor()


def _exit_code(data: list[Finding]) -> int:
    return ERROR_EXIT_CODE if any(finding.severity == "error" for finding in data) else 0


def _render(data: list[Finding]) -> list[Block]:
    lines: list[Block] = []
    for finding in data:
        name = finding.node_name or f"node {finding.node}"
        prefix = f"{name}: " if finding.node and name not in finding.message.replace(":", " ").split() else ""
        lines.append(f"{finding.severity}[{finding.code}]: {prefix}{finding.message}")
        lines += [f"    = {finding.hint}"] if finding.hint else []
    errors = sum(finding.severity == "error" for finding in data)
    counts = [_pluralize(errors, "error"), _pluralize(len(data) - errors, "warning")]
    lines.append(" and ".join(count for count in counts if count) or "no problems found")
    return lines


def _pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' if number > 1 else ''}" if number else ""
