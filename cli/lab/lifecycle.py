"""Starts and stops a lab. Startup is idempotent: completed steps are skipped."""

import asyncio
import math
from collections.abc import Callable
from itertools import batched
from typing import Any

from covey.bus.polling import Poll
from covey.cli.cluster.readiness import poll_until_ready
from covey.cli.core.options import Settings
from covey.cli.core.session import Session, open_session
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.lock import lock_holder
from covey.components.interfaces.health import ClusterStatus
from covey.components.interfaces.registry import RegistryStatus
from covey.components.operations.waiting import poll_until
from covey.errors import CoveyError, LabFailed, NoDaemon, Refused, Timeout

from . import etcd
from .defining import define_nodes, for_each
from .layout import NODES_PER_INTERVAL_SECOND, Lab, Node
from .processes import Daemon, find_daemon, kill, log_tail, lower_priority, start, stop_all, write_pid_file
from .progress import Progress

Report = Callable[[str], None]

STOP_TIMEOUT_SECONDS = 25.0
"""Graceful shutdown timeout. The daemon kills its own components after 20 s, unless one asks for more time."""

MAX_CONCURRENT_STARTS = 8
"""Daemons that start at a time."""

NODES_PER_STOP = 32
"""Nodes that stop together. With many more, the host is too busy for the primary to record that they leave."""

MIN_NICE, MAX_NICE = 10, 19
WEIGHT_RATIO_PER_NICE = 1.25
"""Linux gives a process this many times the CPU share of one whose nice value is higher by one."""

MAX_NAMED_NODES = 8
"""The maximum number of nodes that a status line names."""

EXIT_CODE_WAIT_SECONDS = 2.0
"""How long to wait for the exit code of a process that has exited."""


def nice_value(nodes: int) -> int:
    """Return the nice value of a large lab's nodes that are not registry servers.

    Together they get the same share of a busy host in a lab of any size. Otherwise their number would leave the primary
    less CPU time than it needs when the cluster is idle.
    """
    growth = nodes / NODES_PER_INTERVAL_SECOND
    return min(MIN_NICE + round(math.log(growth, WEIGHT_RATIO_PER_NICE)), MAX_NICE)


async def bring_up(lab: Lab, progress: Progress, report: Report, started: list[Daemon]) -> None:
    """Start and define any missing nodes, then wait until all are ready.

    Each new daemon is appended to `started` immediately, so the caller can clean up after an interruption.
    """

    async def start_node(node: Node) -> None:
        daemon = ensure_started(node, report, started)
        await wait_until_responding(daemon, asyncio.get_running_loop().time() + progress.remaining_seconds)
        if lab.nodes > NODES_PER_INTERVAL_SECOND and node.number > lab.servers:
            # The primary works for all nodes, so with an equal CPU share it would fall behind first.
            await asyncio.to_thread(lower_priority, daemon, nice_value(lab.nodes))
        progress.step()

    await _start_etcd(lab, asyncio.get_running_loop().time() + progress.remaining_seconds, report)
    progress.stage("starting nodes", lab.nodes)
    await for_each(lab, MAX_CONCURRENT_STARTS, start_node)
    member = await _find_member(lab, progress)
    async with progress.session(member or next(iter(lab))) as session:
        if member is None:
            await _define_cluster(lab, session, report)
        await define_nodes(lab, await _undefined_nodes(lab, session, report), session, progress, report)
        await _wait_all_online(lab, session, progress, report)
        await _define_servers(lab, session, progress, report)
        await _wait_all_ready(session, progress, report)


async def _start_etcd(lab: Lab, deadline: float, report: Report) -> None:
    for member in lab.members:
        if find_daemon(member) is None:
            report(f"{member.name} started at {member.url}, process {etcd.start(member, lab.members).pid}")
    await asyncio.to_thread(etcd.wait_healthy, lab.members, _seconds_until(deadline))


def ensure_started(node: Node, report: Report, started: list[Daemon]) -> Daemon:
    """Return a node's daemon, starting it and appending it to `started` if it is not running."""
    daemon = find_daemon(node)
    if daemon is not None:
        report(f"{node.name} is already running, process {daemon.pid}")
        return daemon
    started.append(start(node))
    report(f"{node.name} started, process {started[-1].pid}, log {node.log}")
    return started[-1]


async def wait_until_responding(daemon: Daemon, deadline: float) -> None:
    """Wait until a daemon responds; raises LabFailed with the tail of its log if it exits."""
    node = daemon.node
    async for _ in Poll(0.05, timeout=_seconds_until(deadline)):
        try:
            async with open_session(Settings(state=str(node.state)), _seconds_until(deadline)) as session:
                await session.bus.wait_for_service("dcm", timeout=_seconds_until(deadline))
            break
        except NoDaemon as error:
            alive = find_daemon(node) is not None
            code = daemon.wait_exit_code(0.0 if alive else EXIT_CODE_WAIT_SECONDS)
            if code is not None or not alive:
                outcome = "exited" if code is None else f"exited with code {code}"
                raise LabFailed(
                    f"{node.name} {outcome} during startup; last log lines:\n{log_tail(node.log)}",
                    f"check the log {node.log} and the configuration {node.file}",
                ) from None
            reason = error.message
    else:
        raise Timeout(
            f"{node.name} is running but not responding: {reason}; last log lines:\n{log_tail(node.log)}",
            "it may still be starting; use --timeout to wait longer",
        )
    holder_pid = lock_holder(Layout(node.state).lock)
    if holder_pid.isdecimal() and int(holder_pid) != daemon.pid:  # A concurrent command started it first.
        if daemon.child is not None:  # Ours waits for the directory's lock, and would take it when the other stops.
            daemon.child.kill()
            daemon.child.wait()
        write_pid_file(node, int(holder_pid))
        raise Refused(f"{node.name} is already running, process {holder_pid}", "see `covey lab status`")


async def _find_member(lab: Lab, progress: Progress) -> Node | None:
    """Return the first online node, or else the first defined one. Any node, even n1, may have been undefined."""
    defined = None
    for node in lab:
        async with progress.session(node) as session:
            status = await session.dcm().cluster_status()
        if status.node_state == "online":
            return node
        if status.id is not None:
            defined = defined or node
    return defined


async def _define_cluster(lab: Lab, session: Session, report: Report) -> None:
    cluster = await session.dcm().cluster_define(name=lab.cluster)
    report(f"cluster {lab.cluster} defined on n1, id {cluster.id}")


async def _undefined_nodes(lab: Lab, session: Session, report: Report) -> list[Node]:
    """Wait until nodes can be defined, and return those that are not yet."""
    status = await poll_until(
        session,
        session.dcm().cluster_status,
        lambda data: f"registry: {data.registry.phase}",
        lambda data: data.registry.writable and "online" in (defined.state for defined in data.nodes),
        "a writable registry and an online node",
        report,
    )
    return _missing_nodes(lab, status)


def _missing_nodes(lab: Lab, status: ClusterStatus) -> list[Node]:
    known = {defined.number for defined in status.nodes}
    return [node for node in lab if node.number not in known]


async def _wait_all_online(lab: Lab, session: Session, progress: Progress, report: Report) -> None:
    async def status() -> ClusterStatus:
        data = await session.dcm().cluster_status()
        progress.reach(sum(node.state == "online" for node in data.nodes))
        return data

    def describe(data: ClusterStatus) -> str:
        return ", ".join([_describe_states(data), *(f"{node.name} undefined" for node in _missing_nodes(lab, data))])

    progress.stage("waiting for nodes", lab.nodes)
    await poll_until(
        session,
        status,
        describe,
        lambda data: all(node.state == "online" for node in data.nodes) and not _missing_nodes(lab, data),
        "all nodes to be online",
        report,
    )


async def _define_servers(lab: Lab, session: Session, progress: Progress, report: Report) -> None:
    """Add the first nodes as registry servers, waiting for each to become a voter."""
    progress.stage("adding registry servers", lab.servers)
    for node in list(lab)[: lab.servers]:
        progress.reach(node.number - 1)
        status = await session.registry().status()
        if all(server.number != node.number for server in status.servers):
            await session.dcm().registry_define_server(number=node.number)
            await _wait_until_voting(session, node, report)


async def _wait_until_voting(session: Session, node: Node, report: Report) -> None:
    def describe(status: RegistryStatus) -> str:
        servers = (f"{server.name or server.number} {server.state}" for server in status.servers)
        return f"registry servers: {', '.join(servers)}"

    def is_voting(status: RegistryStatus) -> bool:
        return any(
            server.number == node.number and server.state in ("primary", "follower") for server in status.servers
        )

    await poll_until(
        session, session.registry().status, describe, is_voting, f"registry server {node.name} to vote", report
    )


async def _wait_all_ready(session: Session, progress: Progress, report: Report) -> None:
    """Report failed plugins instead of waiting for them, since a lab is the place to try those out."""
    progress.stage("waiting for plugins", 1)
    readiness = await poll_until_ready(
        session, lambda obstacles: report(f"not ready yet: {obstacles}"), allow_failed=True
    )
    report(readiness.describe())
    progress.step()


def _describe_states(data: ClusterStatus) -> str:
    """Describe the state of each node; in a large lab, only of the first few that are not online."""
    nodes = data.nodes
    named = nodes if len(nodes) <= MAX_NAMED_NODES else [node for node in nodes if node.state != "online"]
    parts = [f"{node.name} {node.state}" for node in named[:MAX_NAMED_NODES]]
    if len(nodes) > MAX_NAMED_NODES:
        parts.insert(0, f"{len(nodes) - len(named)} of {len(nodes)} nodes online")
    return ", ".join(parts)


async def bring_down(lab: Lab, report: Report, only: set[int] | None = None) -> list[dict[str, Any]]:
    """Stop all daemons, or those in `only`, with registry servers last. etcd stops once no node is left."""
    nodes = [node for node in lab if only is None or node.number in only]
    daemons = [daemon for node in nodes if (daemon := find_daemon(node)) is not None]
    results = []
    servers = range(lab.servers, 0, -1)
    others = [daemon for daemon in daemons if daemon.node.number not in servers]
    batches = [list(batch) for batch in batched(others, NODES_PER_STOP)]
    batches += [[daemon for daemon in daemons if daemon.node.number == number] for number in servers]
    for batch in batches:
        results += await asyncio.to_thread(_stop_daemons, batch, report, STOP_TIMEOUT_SECONDS)
    if not any(find_daemon(node) for node in lab):
        for member in lab.members:
            if (daemon := find_daemon(member)) is not None:
                results.append(await asyncio.to_thread(stop_daemon, daemon, report))
    return results


def stop_daemon(daemon: Daemon, report: Report, seconds: float = STOP_TIMEOUT_SECONDS) -> dict[str, Any]:
    """Stop one daemon and wait; kill it when it does not stop in time."""
    return _stop_daemons([daemon], report, seconds)[0]


def _stop_daemons(daemons: list[Daemon], report: Report, seconds: float) -> list[dict[str, Any]]:
    """Stop daemons together, so that they leave in few views and none has to follow the departure of the others."""
    late = stop_all(daemons, seconds, _is_stop_extended)
    return [_finish_stop(daemon, daemon in late, report, seconds) for daemon in daemons]


def _is_stop_extended(daemons: list[Daemon], timeout: float) -> bool:
    """Return whether a component of one of these daemons has asked for more time to stop. Blocks."""

    async def ask(node: Node) -> bool:
        try:
            async with asyncio.timeout(timeout), open_session(Settings(state=str(node.state)), timeout) as session:
                return bool(await session.dcm().stop_extensions())
        except CoveyError, TimeoutError:
            return False

    async def ask_all() -> list[bool]:
        return await asyncio.gather(*(ask(daemon.node) for daemon in daemons))

    return any(asyncio.run(ask_all()))


def _finish_stop(daemon: Daemon, late: bool, report: Report, seconds: float) -> dict[str, Any]:
    outcome = "stopped"
    if late:
        report(f"{daemon.node.name} did not stop within {seconds:g} s; killing it")
        if find_daemon(daemon.node) is not None:
            kill(daemon)
        outcome = "killed"
    report(f"{daemon.node.name} {outcome}")
    daemon.node.pid_file.unlink(missing_ok=True)
    return {"node": daemon.node.number, "name": daemon.node.name, "pid": daemon.pid, "how": outcome}


def _seconds_until(deadline: float) -> float:
    return max(deadline - asyncio.get_running_loop().time(), 0.0)
