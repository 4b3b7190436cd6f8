"""`covey failover`: define, inspect and move services. It only calls the failover component's RPC methods."""

import sys
from collections.abc import Awaitable, Callable, Iterable
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

import click
from covey.cli.cluster.confirmation import create_change, run_confirmed
from covey.cli.core.command_types import CommandGroup
from covey.cli.core.file_arguments import input_name, read_text
from covey.cli.core.hazards import if_safe_option
from covey.cli.core.node_names import identify_node
from covey.cli.core.output import Block, Table
from covey.cli.core.session import Session, run_query
from covey.cli.core.waiting import confirm_subject, yes_option
from covey.components.operations.hazards import IfSafe, guarding, warn_of_pending_fencings
from covey.components.operations.operation import Operation
from covey.errors import NoQuorum, NoService, NotOnline, Timeout

from .reasons import describe_reason

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import Applied, Conditions
    from covey.components.interfaces.failover import Service, ServiceInstance
    from covey.components.management.failover.interface import (
        DefinedService,
        ExplainedService,
        FailoverMethods,
        FenceResult,
        ServiceEvent,
        UndefinedService,
    )


WAIT_TIMEOUT_SECONDS = 600.0
"""Default timeout in seconds of the commands that wait for resources to stop or start."""

command = CommandGroup(
    "failover",
    help="Run services on one node at a time, and move them when it fails.\n\n"
    "A service is an ordered list of resources with start and stop actions, such as an IP address and a web server.",
)


async def _call[T](session: Session, request: Callable[[FailoverMethods], Awaitable[T]]) -> T:
    """Call the component, which has no process until it is first needed."""
    from covey.components.management.failover.interface import call_failover

    try:
        return await request(call_failover(session))
    except NoService:
        await session.registry().status()  # explains a node that is offline
    await session.dcm().component_wake(name="failover", wait=session.remaining_seconds * 0.9)
    try:
        return await request(call_failover(session))
    except NoService:
        if not (await session.dcm().cluster_status()).quorate:
            raise NoQuorum("this node has no quorum, so it has not started failover") from None
        raise NotOnline(
            "the failover component is not running on this node", "see `covey plugin why failover`"
        ) from None


def _run[T](
    request: Callable[[FailoverMethods], Awaitable[T]], render: Callable[[T], Iterable[Block]], timeout: float = 10.0
) -> int:
    return run_query(lambda session: _call(session, request), render, timeout=timeout)


async def _call_and_wait[T](session: Session, request: Callable[[FailoverMethods], Awaitable[T]], goal: str) -> T:
    """Call a method that stores a request and waits for its outcome. A timeout says that the `goal` is unknown."""
    session.timeout_message = f"timed out after {session.timeout:g} s, and it is unknown whether {goal}"
    session.timeout_hint = "the request may still take effect; see `covey failover ls`, or use --timeout to wait longer"
    try:
        return await _call(session, request)
    except Timeout:
        if session.remaining_seconds > 1.0:  # One of the component's own calls has timed out.
            raise
        raise Timeout(session.timeout_message, session.timeout_hint) from None


def _run_waiting(request: Callable[[FailoverMethods], Awaitable[Service]], goal: str) -> int:
    return run_query(lambda session: _call_and_wait(session, request, goal), _row, timeout=WAIT_TIMEOUT_SECONDS)


def _table(services: list[Service]) -> list[Block]:
    from covey.components.management.failover.interface import describe_loss
    from covey.config.labels import format_labels

    cells = [[each.name, each.state, each.node, each.failures, describe_reason(each)] for each in services]
    tables: list[Block] = [Table(("name", "state", "node", "failures", "reason"), cells, "no services are defined")]
    selectors = [
        [each.name, format_labels(each.selector), ", ".join(each.nodes) or "none"] for each in services if each.selector
    ]
    if selectors:
        tables.append(Table(("name", "selector", "matching nodes"), selectors))
    instances = [[service.name, *_instance_cells(each)] for service in services for each in service.instances or ()]
    if instances:
        tables.append(Table(("name", "node", "role", "in sync", "can take over", "lag in bytes", "note"), instances))
    for service in services:
        if service.replication and service.replication.max_lag_bytes is not None:
            tables.append(describe_loss(service.name, service.replication.max_lag_bytes))
    return tables


def _instance_cells(instance: ServiceInstance) -> list[object]:
    facts = ["unknown" if fact is None else fact for fact in (instance.in_sync, instance.can_take_over)]
    return [instance.node, instance.role, *facts, instance.lag_bytes, instance.note]


def _row(service: Service) -> list[Block]:
    return _table([service])


def _wait_option(until: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    return click.option("--wait/--no-wait", default=True, help=f"Wait until {until}. Default: wait.")


@command.subcommand("define", examples=["covey failover define web.yaml"])
@click.argument("file")
@_wait_option("the new and changed services run")
@if_safe_option
@yes_option
def define(file: str, wait: bool, if_safe: IfSafe, yes: bool) -> int:
    """Define or update the services in a YAML file, or with `-` in standard input.

    Each service is probed on all nodes and then started on one. Changing the resources of a running service restarts
    those after the first difference. On a terminal, it asks before it interrupts a service. Exits with 1 if a service
    fails to start, or if no node can run it.
    """
    text, name = read_text(file), input_name(file)

    async def send(session: Operation, plan: bool, conditions: Conditions) -> Applied:
        result = await session.dcm().cluster_apply(text=text, file=name, plan=plan, sections=["failover"], **conditions)
        session.warnings += result.warnings or ()
        return result

    definition = create_change(send, [], lambda _: "", yes, if_safe=if_safe)

    async def apply(session: Session) -> list[DefinedService]:
        from covey.bus.rpc.typed.interface import ping
        from covey.components.management.failover.interface import DefinedService
        from covey.components.operations.rollouts import follow_rollout
        from msgspec.structs import asdict

        await _call(session, lambda _: ping(session, "failover"))
        done = await follow_rollout(session, await definition.commit(session), wait)
        changes = {change.name: f"{change.action}d" for change in done.changes}
        return [
            DefinedService(**asdict(service), change=changes.get(service.name, "unchanged"))
            for service in await _call(session, lambda failover: failover.ls())
            # An undefined service has no resources.
            if service.resources and service.name not in done.kept.get("failover", ())
        ]

    def lines(services: list[DefinedService]) -> list[Block]:
        return [
            f"service {each.name}: {each.change}; it must stop within {each.stop_timeout_s:g} s, "
            f"and its lease is {each.lease_s:g} s"
            for each in services
        ] or ["the file defines no services"]

    return run_confirmed(definition, lambda: run_query(apply, lines, timeout=WAIT_TIMEOUT_SECONDS if wait else 60.0))


@command.subcommand("undefine", examples=["covey failover undefine web --yes"])
@click.argument("name")
@yes_option
def undefine(name: str, yes: bool) -> int:
    """Stop a service and remove its definition. Exits with 1 if its node does not confirm the stop."""

    async def read_placement(session: Session) -> tuple[str | None, object]:
        service = await _call(session, lambda failover: failover.why(name=name))
        return service.node, service.resources

    def describe(placement: tuple[str | None, object]) -> str:
        return f"{name} is active on {placement[0]}." if placement[0] else ""

    confirm_subject(f"Stop and remove the service {name}?", yes, read_placement, describe)

    async def remove(session: Session) -> UndefinedService:
        before = await _call(session, lambda failover: failover.why(name=name))
        result = await _call_and_wait(session, lambda failover: failover.undefine(name=name), f"{name} has stopped")
        if before.instances:
            session.warnings.append(
                "the instances keep their replication settings, so one that you start by hand may not commit; "
                "the manual of its controller says how to reset them"
            )
            session.warnings.append(
                "if the instances archive their log, the archive may lack its last part, which covey no longer sends; "
                "keep their data until you have archived that"
            )
        return result

    def lines(service: UndefinedService) -> list[Block]:
        if service.stopped:
            return [f"service {name}: stopped and removed"]
        doubt = "its node is unreachable, so it is unknown whether it has stopped"
        return [f"service {name}: removed, but {doubt}; see `covey failover why {name}`"]

    return run_query(remove, lines, timeout=WAIT_TIMEOUT_SECONDS, code=lambda service: int(not service.stopped))


@command.subcommand("ls", examples=["covey failover ls"])
def ls() -> int:
    """List services with their states and nodes.

    Without a quorum, it shows what this node last knew and the way out, and exits with code 6.
    """

    async def request(session: Session) -> list[Service]:
        try:
            return await _call(session, lambda failover: failover.ls())
        except NoQuorum as error:
            return await _last_known(session, error)

    return run_query(request, _table, code=_exit_code)


@command.subcommand("why", examples=["covey failover why web"])
@click.argument("name")
def why(name: str) -> int:
    """Explain where a service runs, or why it does not.

    Without a quorum, it shows what this node last knew and the way out, and exits with code 6.
    """

    async def request(session: Session) -> ExplainedService:
        from covey.components.management.failover.interface import ExplainedService
        from msgspec.structs import asdict

        try:
            return await _call(session, lambda failover: failover.why(name=name))
        except NoQuorum as error:
            (service,) = await _last_known(session, error, name)
        return ExplainedService(**asdict(service), explanation=[f"{name} is {service.state}: {service.reason}."])

    return run_query(request, lambda service: service.explanation, code=lambda service: _exit_code([service]))


async def _last_known(session: Session, error: NoQuorum, name: str | None = None) -> list[Service]:
    """Return what a node without quorum knows of a service or of all. Raise the error if that is nothing."""
    from covey.components.management.failover.interface import call_failover
    from covey.components.policy.quorum_loss import describe_way_out

    services = []
    with suppress(NoService):  # Failover is not running.
        services = [each for each in await call_failover(session).last_known() if name in (None, each.name)]
    status = await session.dcm().cluster_status()
    registry = status.registry
    is_about_to_join = status.node_state in ("checking", "starting", "configuring") and registry.primary
    if not services and (is_about_to_join or status.node_state == "leaving"):
        message = "this node is leaving or joining the cluster, and its services may still be running"
        raise type(error)(message, "try again in a few seconds, or ask another node") from None
    is_server = any(server.number == session.bus.node.number for server in registry.servers)
    state_dir = str(session.settings.state_directory.absolute()) if is_server else ""
    way_out = describe_way_out(services, state_dir, is_on_etcd=bool(registry.etcd))
    if not services:
        raise type(error)(error.message, way_out) from None
    session.warnings += ["this node has no quorum, so this may be outdated", f"to run the services again, {way_out}"]
    return services


def _exit_code(services: list[Service]) -> int:
    return NoQuorum.exit_code if any(service.outdated for service in services) else 0


@command.subcommand("move", examples=["covey failover move web --to n2"])
@click.argument("name")
@click.option("--to", required=True, metavar="NODE", help="The node's name or number.")
@click.option("--force", is_flag=True, help="Accept a node that has yet to apply its declared resources. For admins.")
@_wait_option("the service runs there")
def move(name: str, to: str, force: bool, wait: bool) -> int:
    """Stop a service and start it on another node."""
    goal = f"{name} has moved to {to}"
    return _run_waiting(lambda failover: failover.move(name=name, to=to, wait=wait, force=force), goal)


@command.subcommand("stop", examples=["covey failover stop web"])
@click.argument("name")
@_wait_option("the stop is verified")
def stop(name: str, wait: bool) -> int:
    """Stop a service, and keep it stopped on all nodes until `start`.

    If its node does not report, this waits for that node until its lease has expired, and then fails.
    """
    return _run_waiting(lambda failover: failover.stop(name=name, wait=wait), f"{name} has stopped")


@command.subcommand("start", examples=["covey failover start web"])
@click.argument("name")
@_wait_option("the service runs")
def start(name: str, wait: bool) -> int:
    """Let a service run again after `stop`."""
    return _run_waiting(lambda failover: failover.start(name=name, wait=wait), f"{name} has started")


@command.subcommand("restart", examples=["covey failover restart web"])
@click.argument("name")
@_wait_option("the service runs again")
def restart(name: str, wait: bool) -> int:
    """Stop a service and start it on the same node, with the current settings.

    This does not count as a failure.
    """
    return _run_waiting(lambda failover: failover.restart(name=name, wait=wait), f"{name} has restarted")


@command.subcommand("promote", examples=["covey failover promote db --to n2 --accept-data-loss"])
@click.argument("name")
@click.option("--to", required=True, metavar="NODE", help="The node whose copy is to be used.")
@click.option("--accept-data-loss", is_flag=True, help="Give up the writes that this copy lacks. Required.")
@_wait_option("the service runs")
def promote(name: str, to: str, accept_data_loss: bool, wait: bool) -> int:
    """Run a replicated service although no complete copy is available.

    Refused while a node can run it without a loss, unless this copy is kept because it has other writes, or was
    promoted by hand. To change the primary of a running service, use `move`.
    """
    if not accept_data_loss:
        raise click.UsageError("this may lose acknowledged writes; confirm that with --accept-data-loss")
    return _run_waiting(lambda failover: failover.promote(name=name, to=to, wait=wait), f"{name} runs on {to}")


@command.subcommand("standby", examples=["covey failover standby n2"])
@click.argument("node")
@_wait_option("its services have moved")
@if_safe_option
def standby(node: str, wait: bool, if_safe: IfSafe) -> int:
    """Move all services off a node, and keep them away until `unstandby`.

    The node stays online and keeps its vote in the registry. It is refused if no other node can run one of its
    services, or if a replicated service would have to rely on an instance that is known to have a fault. It fails if a
    stop does, even if the node is then fenced, or if a service that was to move does not start.
    """

    async def request(session: Session) -> list[Service]:
        async with guarding(session, if_safe, "standby", [node]):
            goal = f"all services have left {node}"
            return await _call_and_wait(session, lambda failover: failover.standby(name=node, wait=wait), goal)

    return run_query(request, _table, timeout=WAIT_TIMEOUT_SECONDS)


@command.subcommand("unstandby", examples=["covey failover unstandby n2"])
@click.argument("node")
def unstandby(node: str) -> int:
    """Let a node run services again. Only those with `failback` move back to it."""

    async def request(session: Session) -> list[Service]:
        await warn_of_pending_fencings(session)
        return await _call(session, lambda failover: failover.unstandby(name=node))

    return run_query(request, _table)


@command.subcommand("history", examples=["covey failover history", "covey failover history web"])
@click.argument("name", required=False)
def history(name: str | None) -> int:
    """List the recent starts, stops, failures, kills and commands of a service, or of all."""

    def table(events: list[ServiceEvent]) -> list[Block]:
        rows = [(each.at, each.service, each.node, each.event, each.detail) for each in events]
        return [Table(("at", "service", "node", "event", "detail"), rows, "nothing has happened yet")]

    return _run(lambda failover: failover.history(name=name), table)


@command.subcommand("pause", examples=["covey failover pause", "covey failover pause web"])
@click.argument("name", required=False)
def pause(name: str | None) -> int:
    """Stop managing a service, or all of them, without stopping it.

    A paused service keeps running when covey stops, for example for an upgrade. It is not monitored or moved.
    """

    async def request(session: Session) -> list[Service]:
        return await _call_and_wait(session, lambda failover: failover.pause(name=name), "each node knows of the pause")

    return run_query(request, _table, timeout=WAIT_TIMEOUT_SECONDS)


@command.subcommand("resume", examples=["covey failover resume", "covey failover resume web"])
@click.argument("name", required=False)
@click.option("--force", is_flag=True, help="Fence a node that does not report, and set aside a copy promoted by hand.")
@_wait_option("the services run")
def resume(name: str | None, force: bool, wait: bool) -> int:
    """Manage a paused service, or all of them, again.

    It is probed on all nodes, and adopted without a restart where it is running. Otherwise it is started. The command
    fails if a service does not run afterwards, unless an operator has stopped that service.

    If its node can be fenced, that node must report first. The command waits up to a minute for that, and otherwise
    leaves the service paused. It also stays paused while an instance that was promoted by hand runs as a primary.
    """

    async def request(session: Session) -> list[Service]:
        await warn_of_pending_fencings(session)
        goal = f"{name or 'each service'} runs"
        return await _call_and_wait(session, lambda each: each.resume(name=name, force=force, wait=wait), goal)

    return run_query(request, _table, timeout=WAIT_TIMEOUT_SECONDS)


@command.subcommand("clear", examples=["covey failover clear web", "covey failover clear web --force"])
@click.argument("name", required=False)
@click.option("--force", is_flag=True, help="Assert that it is stopped on unreachable nodes. This skips fencing.")
def clear(name: str | None, force: bool) -> int:
    """Forget the failures of a service, or of all, and lift the block after a failed stop.

    The service is probed again on all nodes. A requested move is forgotten too.
    """
    return _run(lambda failover: failover.clear(name=name, force=force), _table)


@command.subcommand("fence", examples=["covey failover fence n2 --test", "covey failover fence n2"])
@click.argument("node")
@click.option("--test", is_flag=True, help="Only ask each of its devices for the status. Exits with 1 if one fails.")
@if_safe_option
@yes_option
def fence(node: str, test: bool, if_safe: IfSafe, yes: bool) -> int:
    """Turn a node off with its fence devices, and let the others take its services over.

    Refused if the node runs a paused service, or the registry needs it for a majority. On a terminal, it asks first.
    """
    if not test and sys.stdin.isatty():
        confirm_subject(f"Turn {node} off without shutting it down?", yes, lambda session: identify_node(session, node))

    def render(result: FenceResult) -> list[Block]:
        if result.fenced:
            return [f"node {result.node}: turned off by {' and '.join(each.device for each in result.devices)}"]
        rows = [(each.device, each.level, each.status, each.error) for each in result.devices]
        return [Table(("device", "level", "status", "error"), rows)]

    async def request(session: Session) -> FenceResult:
        async with nullcontext() if test else guarding(session, if_safe, "services", [node]):
            return await _call(session, lambda failover: failover.fence(name=node, test=test))

    return run_query(
        request,
        render,
        timeout=WAIT_TIMEOUT_SECONDS,
        code=lambda result: int(any(each.status == "failed" for each in result.devices)),
    )
