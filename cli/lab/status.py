"""Collects and displays a lab's status."""

import asyncio
import sys
import time
from typing import Any

from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.cli.core.options import Settings
from covey.cli.core.output import Block, Fields, Stream, Table, to_rich_table
from covey.cli.core.session import open_session
from covey.errors import CoveyError

from .layout import Lab, Member, Node
from .processes import find_daemon

STATUS_TIMEOUT_SECONDS = 2.0
"""Timeout for one node's status before the next node is tried."""

_COLUMNS = ("node", "pid", "running", "state", "addresses", "log")


async def collect_status(lab: Lab) -> dict[str, Any]:
    """Return the data for `covey lab status`; `state` is None if no node responds."""
    daemons = {node.number: find_daemon(node) for node in lab}
    states = await _fetch_states([node for node in lab if daemons[node.number]])
    nodes = []
    for node in lab:
        daemon = daemons[node.number]
        nodes.append(
            {
                "node": node.number,
                "name": node.name,
                "pid": daemon.pid if daemon else None,
                "running": daemon is not None,
                "state": states.get(node.number),
                "addresses": node.addresses,
                "state_dir": str(node.state),
                "log": str(node.log),
            }
        )
    data = {"dir": str(lab.directory), "cluster": lab.cluster, "port": lab.port, "nodes": nodes}
    return data | ({"etcd": [_member_status(member) for member in lab.members]} if lab.etcd else {})


def _member_status(member: Member) -> dict[str, Any]:
    daemon = find_daemon(member)
    pid = daemon.pid if daemon else None
    return {"name": member.name, "pid": pid, "running": daemon is not None, "url": member.url, "log": str(member.log)}


async def _fetch_states(nodes: list[Node]) -> dict[int, str]:
    for node in nodes:
        try:
            async with open_session(Settings(state=str(node.state)), STATUS_TIMEOUT_SECONDS) as session:
                status = await session.dcm().cluster_status()
        except CoveyError:
            continue
        return {listed.number: listed.state for listed in status.nodes}
    return {}


def render_status(data: dict[str, Any]) -> list[Block]:
    """Render a lab's status."""
    head = Fields([("lab", data["dir"]), ("cluster", data["cluster"]), ("port", data["port"])])
    members = [tuple(member.values()) for member in data.get("etcd", ())]
    etcd: list[Block] = ["", Table(("etcd", "pid", "running", "url", "log"), members)] if members else []
    return [head, "", _node_table(data), *etcd]


def _node_table(data: dict[str, Any]) -> Table:
    rows = [
        (node["name"], node["pid"], node["running"], node["state"], node["addresses"], node["log"])
        for node in data["nodes"]
    ]
    return Table(_COLUMNS, rows, "no nodes")


async def show_until(lab: Lab, stop: asyncio.Event, stream: Stream) -> None:
    """Show the live table until `stop` is set: redrawn on a terminal, a line for every change in a pipe."""
    if sys.stdout.isatty() and stream.output_format == "table":
        from rich.live import Live

        with Live(auto_refresh=False) as live:
            while not stop.is_set():
                live.update(to_rich_table(_node_table(await collect_status(lab))), refresh=True)
                await wait_for_event(stop, 1.0)
        return
    last: dict[str, Any] = {}
    while not stop.is_set():
        data = await collect_status(lab)
        if data != last:
            states = ", ".join(
                f"{node['name']} {node['state'] or ('running' if node['running'] else 'stopped')}"
                for node in data["nodes"]
            )
            stream.line(data, f"{time.strftime('%H:%M:%S')} {states}")
            last = data
        await wait_for_event(stop, 1.0)
    await asyncio.sleep(0)
