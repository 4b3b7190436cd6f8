"""What the console shows of the cluster's settings beyond the output of commands."""

from typing import Any

from covey.cli.cluster.settings_file import render_changes
from covey.cli.core.session import Session


async def describe_version(session: Session, version: int) -> dict[str, Any]:
    """Return the changes that led to a version, each with the lines that `covey cluster diff` prints for it."""
    diff = await session.dcm().cluster_diff(old=version - 1, new=version)
    session.warnings += diff.warnings or ()
    rows = []
    for change in diff.changes:
        _, *fields = render_changes([change])
        lines = [str(line).removeprefix("    ") for line in fields]
        rows.append({"section": change.section, "name": change.name, "action": change.action, "lines": lines})
    return session.envelope("web.changes").wrap(rows)
