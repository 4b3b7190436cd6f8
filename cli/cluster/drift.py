"""`covey cluster drift`: what differs between nodes, or between a node's file and what it runs."""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from covey.cli.core.command_types import standalone_command
from covey.cli.core.output import Block
from covey.cli.core.session import run_query

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import Drift

DRIFT_EXIT_CODE = 3


@standalone_command("drift", examples=["covey cluster drift", "covey cluster drift -o json"])
def command() -> int:
    """Show what differs between nodes, or between a node's file and what it runs.

    Compares covey's version, the plugins' versions, files and libraries, the shared secret, the liveness interval,
    `cluster.servers` with the registry servers, and each node with the cluster's controller settings and declared
    resources. Also reports a node file that has changed since it was loaded, or with which the node could not start
    again.

    Exits with code 3 if anything differs or is unknown, as for a node that does not respond. A node that is in
    another cluster is left out.
    """
    return run_query(
        lambda session: session.dcm().cluster_drift(),
        _render,
        timeout=30,
        code=lambda data: 0 if data.clean else DRIFT_EXIT_CODE,
    )


def _render(data: Drift) -> Iterator[Block]:
    for each in data.corrected:
        yield f"corrected: {each.node_name}: resources/{each.name}: {each.message} (at {each.at})"
    for row in data.differences:
        yield f"{row.state}: {row.node_name}: {row.message}"
        if row.hint:
            yield f"    = {row.hint}"
    for name, cluster in (data.other_clusters or {}).items():
        yield f"not compared: {name} is in the cluster {cluster}"
    counts = Counter(row.state for row in data.differences)
    if counts:
        yield f"{counts['differs']} different, {counts['unknown']} unknown"
    else:
        yield f"no drift on {data.nodes} node{'s' * (data.nodes > 1)}"
