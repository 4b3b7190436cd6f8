"""`covey cluster`: create, inspect and manage clusters."""

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.file_arguments import input_name, read_text
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.imports import permanent_imports
from covey.cli.core.options import Converter
from covey.cli.core.output import Block, Fields, Table
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import confirm_subject, ignored_wait_option, wait_option, yes_option
from covey.cli.registry.commands import render_registry_status
from covey.components.operations.hazards import IfSafe, check_safety, guarding
from covey.components.operations.operation import NOT_IN_CLUSTER_HINT
from covey.components.operations.waiting import poll_until
from covey.errors import CoveyError

from . import check, drift, history, resume, rollout, secret
from .balance import parse_local_time, run_balance
from .confirmation import create_change, if_reversible_option, if_version_option
from .node_changes import undefine_option
from .settings_file import dump_file, run_change

if TYPE_CHECKING:
    from covey.components.interfaces.health import ClusterStatus, NodeStatus
    from covey.components.interfaces.liveness import PastView
    from covey.components.interfaces.nodes import (
        ClusterDefinition,
        DefinedCluster,
        ListedCluster,
        NodeOutcome,
        UndefinedCluster,
    )

USES_TIMEOUT_SECONDS = 5.0

command = CommandGroup(
    "cluster",
    help="Create, inspect and manage clusters.\n\n"
    "A node can be defined in (registered with) several clusters, but is online in at most one. Members agree "
    "on a numbered sequence of membership lists, called views. Changing the view requires a quorum.",
)

for subcommand in (check.check, drift.command, history.history, history.diff, history.rollback, secret.command):
    command.add_command(subcommand)
command.add_command(rollout.command)
command.add_command(resume.command)


@command.subcommand("status", examples=["covey cluster status", "covey --state covey-lab/n2 cluster status -o json"])
def status() -> int:
    """Show the cluster's nodes, registry, failover services, active alerts and failed plugins.

    Exits with code 3 if this node has no quorum; the output may then be stale. What cannot be read is shown as unknown,
    with the reason.
    """
    with permanent_imports():
        from covey.components.operations.overview import Overview, fetch_overview

        from .overview import render_overview

    async def request(session: Session) -> Overview:
        status = await session.dcm().cluster_status()
        if status.node_state == "failed":
            session.warnings.append(f"this node has failed: {status.reason}")
        elif session.bus.node.number == 0:
            reason = _enrolment_obstacle(status) or NOT_IN_CLUSTER_HINT
            session.warnings.append(f"this node is not in a cluster: {reason}")
        elif status.node_state == "offline":
            session.warnings.append("this node is offline: the state of other nodes is unknown")
        elif not status.quorate:
            session.warnings.append("this node has no quorum: the state of other nodes may be stale")
        elif status.registry.phase in ("offline", "stale"):
            reason = status.registry.closed_because or "its servers are not responding"
            session.warnings.append(f"the registry is unavailable ({reason}): node states may be stale")
        if status.node_state == "checking" and status.reason:
            session.warnings.append(f"this node cannot join yet: {status.reason}; see `covey node verdict`")
        return await fetch_overview(session, status)

    def render(data: Overview) -> list[Block]:
        return [*render_status(data), *render_overview(data)]

    return run_query(request, render, code=lambda data: 0 if data.quorate else 3)


def _enrolment_obstacle(status: ClusterStatus) -> str:
    """Return what this node's enrolment is waiting for, or an empty string."""
    return status.reason if status.enrolling else ""


def render_status(status: ClusterStatus) -> list[Block]:
    names = status.node_names()
    members = ", ".join(names.get(number, str(number)) for number in status.view.members) or "none"
    view = f"{'.'.join(map(str, status.view.id))}, members {members}" if status.view.id else "none yet"
    states = [node.describe_state() for node in status.nodes]
    rows = [(node.number, node.name, node.describe_state(), node.addresses, node.id) for node in status.nodes]
    others = "".join(f", {states.count(state)} {state}" for state in ("down", "unknown") if state in states)
    if elsewhere := len(status.nodes) - len(status.resident_nodes()):
        others += f", {elsewhere} in another cluster"
    summary = [
        ("quorate", status.quorate),
        ("nodes", f"{states.count('online')} of {len(states)} online{others}"),
        ("view", "none: this node is offline" if status.node_state == "offline" else view),
    ]
    return [
        Fields(summary),
        "",
        Table(("number", "name", "state", "addresses", "id"), rows, "no nodes", fit=[4], more="see `covey node show`"),
        "",
        "registry",
        *render_registry_status(status.registry),
    ]


@command.subcommand("define", examples=["covey --state ./n1 cluster define lab"])
@click.argument("name")
@click.option("--if-absent", is_flag=True, help="Succeed without changes if this node is defined in a cluster NAME.")
@wait_option
def define(name: str, if_absent: bool, wait: bool) -> int:
    """Create a cluster with this node as its first node and registry server.

    Run this as a local administrator on a running node that is not in a cluster. Each cluster gets a new id, so reusing
    a name creates a different cluster. Add nodes with `covey node define`, once this node is online.
    """

    async def request(session: Session) -> DefinedCluster:
        defined = await session.dcm().cluster_define(name=name, if_absent=if_absent)
        if wait and defined.created is not False:
            await _wait_for_own_state(session, "online")
        return defined

    def render(data: DefinedCluster) -> list[Block]:
        pairs = [("name", data.name), ("id", data.id)]
        first = data.node
        fields = Fields([*pairs, ("node", f"{first.name} ({first.number})")] if first else pairs)
        return [fields] if data.created is not False else [fields, "no changes: the cluster is already defined"]

    return run_query(request, render, timeout=30)


@command.subcommand("undefine", examples=["covey cluster undefine lab --yes"])
@click.argument("name", metavar="CLUSTER")
@click.option("--force", is_flag=True, help="Take online nodes offline first.")
@if_safe_option
@yes_option
@ignored_wait_option
def undefine(name: str, force: bool, if_safe: IfSafe, yes: bool) -> int:
    """Delete this cluster, including its registry and every node's local data for it.

    Run this on a registry server; that node is removed last. Without --force, the other nodes must be offline, with
    their daemons running. An unreachable node keeps its data until you run `covey node forget` on it. If the offline
    servers leave no quorum, so does a node that is in another cluster.

    It is refused if a service would outlive the cluster, as a paused one does. Stopping the others is its purpose, so
    only an explicit --if-safe refuses that.
    """

    async def read_members(session: Session) -> dict[str, str]:
        return {node.definition_id: node.name for node in await session.dcm().node_ls()}

    prompt = f"Delete cluster {name} and its registry from all nodes?"
    confirm_subject(prompt, yes, read_members, lambda members: f"The nodes are {', '.join(members.values())}.")

    def render(data: UndefinedCluster) -> list[Block]:
        rows = [(node.number, node.name, "erased" if node.erased else "kept") for node in data.nodes]
        blocks: list[Block] = [Table(("number", "name", "local data"), rows)]
        if kept := ", ".join(node.name for node in data.nodes if not node.erased):
            blocks.append(f"run `covey node forget {data.id}` on {kept}")
        return blocks

    async def request(session: Session) -> UndefinedCluster:
        numbers = await _node_numbers(session)
        hazards = await _find_abandoned_services(session, numbers)
        check_safety(hazards, if_safe)
        session.warnings += hazards
        async with guarding(session, bool(if_safe), "services", numbers), session.extending_timeout_for_stops(*numbers):
            undefined = await session.dcm().cluster_undefine(which=name, force=force)
        session.warnings += undefined.warnings or ()
        return undefined

    return run_query(request, render, timeout=120)


async def _find_abandoned_services(session: Session, numbers: list[int]) -> list[str]:
    """Describe the services that would outlive their cluster. Without a quorum, the daemon checks that on each host."""
    hazards: list[str] = []
    if (await session.dcm().cluster_status()).quorate:
        try:
            for number in numbers:
                hazards += (await session.dcm(timeout=USES_TIMEOUT_SECONDS).node_uses(number=number)).hazards
        except CoveyError as error:
            hazards.append(f"it is unknown whether a service would keep running: {error.message}")
    return hazards


async def _node_numbers(session: Session) -> list[int]:
    return [node.number for node in await session.dcm().node_ls()]


@command.subcommand("modify", examples=["covey cluster modify --name night"])
@click.option("--name", required=True, help="New cluster name.")
@ignored_wait_option
def modify(name: str) -> int:
    """Rename this cluster.

    The id does not change. Online nodes are updated immediately, others when they next join.
    """

    def render(data: ClusterDefinition) -> list[Block]:
        return [Fields([("name", data.name), ("id", data.id)])]

    return run_query(lambda session: session.dcm().cluster_modify(name=name), render)


@command.subcommand("online", examples=["covey cluster online --wait"])
@wait_option
def online(wait: bool) -> int:
    """Bring all defined nodes online.

    Prints each node's result. A node that is in another cluster stays there. Exits with code 1 if the request failed
    for any other node.
    """
    from msgspec.structs import replace

    def describe(nodes: list[NodeStatus]) -> str:
        return ", ".join(f"{node.name} {node.state}" for node in nodes)

    async def request(session: Session) -> list[NodeOutcome]:
        results = await session.dcm().cluster_online()
        if not wait:
            return results
        requested = {result.number for result in results if not (result.error or result.other_cluster)}

        def are_online(nodes: list[NodeStatus]) -> bool:
            return requested <= {node.number for node in nodes if node.state == "online"}

        await poll_until(session, session.dcm().node_ls, describe, are_online, "the nodes to be online")
        return [replace(result, state="online") if result.number in requested else result for result in results]

    return run_query(request, _render_node_results, timeout=60, code=_node_results_exit_code)


@command.subcommand("offline", examples=["covey cluster offline --wait"])
@if_safe_option
@wait_option
def offline(if_safe: IfSafe, wait: bool) -> int:
    """Stop the failover services where they run, and then take all nodes offline.

    The services start again about 10 s after the quorum has returned. Paused services and the daemons keep running.
    Without a quorum, the services are not stopped first, and a warning says so.

    Prints each node's result. Exits with code 1 if the request or the stop of a service failed on any node. It is safe
    to repeat, on any node. The outage is its purpose, so only an explicit --if-safe refuses it.
    """
    from msgspec import UNSET
    from msgspec.structs import replace

    async def request(session: Session) -> list[NodeOutcome]:
        numbers = await _node_numbers(session)
        guard = guarding(session, bool(if_safe), "services", numbers, reports_stops=True)
        async with guard, session.extending_timeout_for_stops(*numbers):
            results = await session.dcm().cluster_offline()
            session.warnings += [warning for result in results for warning in result.warnings or ()]
            results = [replace(result, warnings=UNSET) for result in results]
            if wait:
                await _wait_for_own_state(session, "offline")
                results[-1] = replace(results[-1], state="offline")
        return results

    return run_query(request, _render_node_results, timeout=60, code=_node_results_exit_code)


async def _wait_for_own_state(session: Session, state: str) -> None:
    await poll_until(
        session,
        session.dcm().cluster_status,
        lambda status: f"this node is {status.node_state}",
        lambda status: status.node_state == state,
        f"this node to be {state}",
    )


def _render_node_results(data: list[NodeOutcome]) -> list[Block]:
    rows = [(result.number, result.name, result.state, result.error and result.error.message) for result in data]
    return [Table(("number", "name", "state", "error"), rows)]


def _node_results_exit_code(data: list[NodeOutcome]) -> int:
    return 1 if any(result.error for result in data) else 0


@command.subcommand(
    "balance", examples=["covey cluster balance pools.yaml --plan", "covey cluster balance pools.yaml --apply"]
)
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True))
@click.option("--plan/--apply", "plan", default=True, help="Print the moves (default) or run them.")
@click.option(
    "--at",
    callback=parse_local_time,
    metavar="TIME",
    help="Evaluate the schedule at this local time, e.g. '2026-11-23 20:00'.",
)
@if_safe_option
def balance(file: str, plan: bool, at: Any, if_safe: IfSafe) -> int:
    """Move nodes between clusters according to the rules and schedule in FILE.

    A pool is a list of nodes that are defined in several clusters. FILE sets the minimum number of them that each
    cluster needs, and when. Nodes move only from a cluster with a surplus to one with a shortfall. Offline nodes and
    registry servers never move. Use - to read standard input.

    Run this in a cluster in which all pool nodes are defined; they may currently be online elsewhere. --apply moves one
    node at a time and stops at the first failure (exit code 1) without undoing earlier moves. It is safe to repeat.
    A move that would leave a service nowhere to run is refused, in whichever cluster that is.
    """
    return run_balance(file, not plan, at, if_safe)


@command.subcommand("apply", examples=["covey cluster apply cluster.yaml --plan", "covey cluster apply cluster.yaml"])
@click.argument("file")
@click.option("--plan", is_flag=True, help="Only show the changes.")
@click.option("--prune", is_flag=True, help="Delete the objects of FILE's owner that a section of FILE omits.")
@click.option("--take-over", is_flag=True, help="Give FILE's entries its owner, or none, even if they have another.")
@undefine_option
@if_version_option
@rollout.rollout_wait_option
@if_safe_option
@if_reversible_option
@yes_option
def apply(
    file: str,
    plan: bool,
    prune: bool,
    take_over: bool,
    undefine: bool,
    if_version: int | None,
    wait: bool,
    if_safe: IfSafe,
    if_reversible: bool,
    yes: bool,
) -> int:
    """Apply networks, conditions, declared resources and other settings from a YAML file.

    Use - to read standard input. All changes are made in one transaction, and a second run changes nothing. An invalid
    file changes nothing either, and exits with code 10 after listing all errors.

    Each entry replaces the object of that name. Objects that FILE omits are kept, unless you pass --prune; sections
    that it omits are never changed. `covey cluster dump` prints the current settings in this format.

    With `owner: NAME`, the entries of FILE belong to that owner, and other files can neither change nor prune them.

    On a terminal, it asks before it interrupts a running service. In a script or with -o json, it warns and proceeds.
    """
    with permanent_imports():
        from covey.components.operations.questions import deletion_question
        from covey.components.operations.settings_change import prepare_apply

    send = prepare_apply(read_text(file), file, input_name(file), prune=prune, take_over=take_over, undefine=undefine)
    change = create_change(
        send, ["deletion"] if prune else [], deletion_question, yes, if_version, if_safe, if_reversible
    )
    return run_change(change, plan, undefine, wait)


@command.subcommand(
    "dump", examples=["covey cluster dump > cluster.yaml", "covey cluster dump --files files > cluster.yaml"]
)
@click.option("--version", type=history.VERSION, metavar="N", help="Print this version; see `covey cluster history`.")
@click.option(
    "--files",
    type=click.Path(file_okay=False, readable=False, path_type=Path),
    metavar="DIR",
    help="Write the declared contents into DIR, and refer to them as sources.",
)
@history.owner_option
def dump(version: int | None, owner: str | None, files: Path | None) -> int:
    """Print the cluster's settings as a file for `covey cluster apply`.

    It has the networks, subnets, priorities, conditions and responses, and the sections that plugins add.
    """
    return dump_file(version, owner, files)


@command.subcommand("ls", examples=["covey cluster ls", "covey cluster ls -o json"])
def ls() -> int:
    """List the clusters in which this node is defined.

    CURRENT marks the cluster the node is online in or will join. TARGET differs from it only during a move.
    """

    def render(data: list[ListedCluster]) -> list[Block]:
        rows = [(cluster.name, cluster.id, cluster.current, cluster.target) for cluster in data]
        return [Table(("name", "id", "current", "target"), rows, "this node is not defined in any cluster")]

    return run_query(lambda session: session.dcm().cluster_ls(), render)


@command.subcommand("views", examples=["covey cluster views --last 5", "covey cluster views -o json"])
@click.option("--last", type=click.IntRange(min=1), default=20, show_default=True, metavar="N", help="Number of views.")
def views(last: int) -> int:
    """Show recent membership views, with the nodes that joined and left.

    All members see the same sequence. Nodes that fail together are removed in one view change.
    """

    def row(view: PastView) -> list[Any]:
        names = view.names or {}
        nodes = [[names.get(str(number), number) for number in each] for each in (view.members, view.joined, view.left)]
        return [".".join(map(str, view.id)), *nodes, view.at]

    def render(data: list[PastView]) -> list[Block]:
        rows = [row(view) for view in data]
        return [Table(("view", "members", "joined", "left", "at"), rows, "no views yet")]

    return run_query(lambda session: session.liveness().views(last=last), render)


PREDICATES = ("ready", "converged", "online", "quorate", "writable")
"""The states that `wait-for` accepts, apart from `members=N` and `servers=N`."""


class ClusterPredicate(Converter):
    """The argument of `wait-for`."""

    name = "predicate"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value not in PREDICATES and not re.fullmatch(r"(members|servers)=\d+", value):
            self.fail(f"{value!r} is not one of {', '.join(PREDICATES)}, members=N, servers=N", param, ctx)
        return value


def _satisfies(status: ClusterStatus, predicate: str) -> bool:
    """Evaluate any predicate except `ready` and `converged`, which need more than the status."""
    name, _, count = predicate.partition("=")
    if name == "writable":
        return status.registry.writable
    if not status.quorate:
        return False
    if name == "online":
        return bool(status.nodes) and all(node.state == "online" for node in status.resident_nodes())
    if name == "members":
        return len(status.view.members) == int(count)
    if name == "servers":
        working = [each for each in status.registry.servers if each.voter and each.is_caught_up]
        return len(working) == int(count)
    return True


def _complete_predicate(_: click.Context, __: click.Parameter, prefix: str) -> list[str]:
    return [word for word in (*PREDICATES, "members=", "servers=") if word.startswith(prefix)]


@command.subcommand(
    "wait-for",
    examples=[
        "covey cluster wait-for ready",
        "covey cluster wait-for online --timeout 30s",
        "covey cluster wait-for members=3",
    ],
)
@click.argument(
    "predicate",
    type=ClusterPredicate(),
    metavar="ready|converged|online|quorate|writable|members=N|servers=N",
    shell_complete=_complete_predicate,
)
def wait_for(predicate: str) -> int:
    """Wait for the cluster to reach a state, then print its status.

    \b
    ready      every defined node is online and can be used (see below)
    converged  the rollout has ended, and the online nodes match their declarations
    online     every defined node is online (requires a quorum)
    quorate    this node is in contact with a quorum
    writable   the registry accepts writes
    members=N  the view has exactly N members (requires a quorum)
    servers=N  exactly N registry servers vote and work (requires a quorum)

    `ready` and `online` do not wait for nodes that are in another cluster.

    A node is ready when the registry is writable, its registry server (if any) votes, its plugins run with the
    cluster's settings, its resources are stored, it knows the classes of all nodes, and it has probed every failover
    service. A node with a failed controller or component is not ready, unless that plugin is blocked or disabled.
    Neither is a node with an app that is starting or keeps crashing.

    Exits with code 7 after --timeout (default: 60s), and says what it was waiting for. Only `ready` also waits
    for the local daemon to start; it exits with code 9 if there still is none.
    """
    if predicate == "converged":
        from covey.components.operations.rollouts import wait_until_converged

        return run_query(wait_until_converged, render_status, timeout=60)
    if predicate == "ready":
        return run_query(_wait_for_ready, render_status, timeout=60, await_daemon=True)

    def describe(data: ClusterStatus) -> str:
        if not data.nodes and (reason := _enrolment_obstacle(data)):
            return f"this node is {reason}"
        nodes = (
            ", ".join(f"{node.name} {node.describe_state()}" for node in data.nodes) or "this node is not in a cluster"
        )
        return f"{nodes}; registry {data.registry.phase}; {'' if data.quorate else 'not '}quorate"

    def request(session: Session) -> Any:
        fetch = session.dcm().cluster_status
        return poll_until(session, fetch, describe, lambda status: _satisfies(status, predicate), predicate)

    return run_query(request, render_status, timeout=60)


async def _wait_for_ready(session: Session) -> ClusterStatus:
    with permanent_imports():
        from .readiness import poll_until_ready

    return (await poll_until_ready(session)).status
