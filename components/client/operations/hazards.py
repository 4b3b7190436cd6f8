"""Announces the hazards of an operation before it acts, or with `if_safe` refuses it.

A *hazard* is a lasting outage that is not the operation's purpose: the registry loses its quorum, a failover service
has nowhere to run, or the commits of a replicated service wait.

`--help` loads this module, so it imports nothing heavy at the top.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Literal

from ....errors import CoveyError, Denied, Failed, NoService, Refused, UnknownNode, WrongCluster
from .operation import Operation

if TYPE_CHECKING:
    from ...interfaces.cluster_file import Effect
    from ...interfaces.health import ClusterStatus, NodeStatus
    from ...interfaces.maintenance import MaintenanceMethods

Loss = Literal["node", "server", "services", "standby"]
"""What an operation takes from a node: everything, its registry server, its part in failover, or only its services."""


PREDICT_TIMEOUT_SECONDS = 7.5
"""After this the effects count as unknown, since an operation must also work in a cluster that does not."""

PENDING_TIMEOUT_SECONDS = 2.0
"""How long a question that may lack a quorum can delay a node's return or departure."""

MAX_NODES_ASKED = 5


LOCK_TTL_SECONDS = 10.0
"""A node that has left cannot release the lock, so the next operation waits this long."""

IDLE_STATES = ("undefined", "offline", "failed")
"""The states of a node in which it runs neither the registry nor failover."""

EFFECT_PHRASES = {"run": "run an action", "pending_restart": "need a restart", "block_commits": "make commits wait"}


def describe_action(effect: Effect) -> str:
    """Return words such as "will stop"."""
    verb = "will" if effect.certain else "may"
    destination = f", probably to {effect.to}" if effect.to else ""
    return f"{verb} {EFFECT_PHRASES.get(effect.action, effect.action)}{destination}"


def describe_effects(effects: Iterable[Effect]) -> list[str]:
    """Return a sentence for each effect."""
    return [": ".join(filter(None, [f"{e.service} on {e.node} {describe_action(e)}", e.note])) for e in effects]


async def predict_lost_quorum(operation: Operation, status: ClusterStatus, name: str, timeout: float) -> str:
    """Return why the registry would be unavailable without a node, or "".

    The other servers are asked for their states, since `status` shows a leaving node as online until it has left.
    """
    import asyncio

    voters = status.voters()
    if name not in voters:
        return ""

    async def describe_absence(node: NodeStatus) -> str:
        if node.state != "online" or not voters[node.name]:
            return node.name
        try:
            state = (await operation.dcm(node=node.number, timeout=timeout).node_show()).state
        except CoveyError as error:
            return f"{node.name} ({error.message})"
        return "" if state == "online" else f"{node.name} ({state})"

    others = [node for node in status.nodes if node.name in voters and node.name != name]
    absences = await asyncio.gather(*map(describe_absence, others))
    missing = {node.name: text for node, text in zip(others, absences, strict=True) if text}
    if status.has_quorum_without({name, *missing}):
        return ""
    if len(voters) == 1:
        return f"{name} is the only registry server"
    cause = f"it already lacks {', '.join(missing.values())}" if missing else f"it has only {len(voters)} servers"
    return f"the registry would lose its quorum without {name}, because {cause}"


def check_safety(hazards: Sequence[str], if_safe: bool) -> None:
    """Raise Refused if there are hazards and `if_safe` is set."""
    if hazards and if_safe:
        raise Refused(f"this is not safe: {'; '.join(hazards)}", "nothing was changed; see `covey cluster status`")


@asynccontextmanager
async def announcing_pending_fencings(operation: Operation) -> AsyncIterator[None]:
    """Warn of pending fencings before a block that brings back a node, a registry server or a service.

    Failover postpones fencing a node while, for example, the registry needs that node for its majority, or the node
    runs a paused service. The block may remove that obstacle, and so get the node's host turned off.
    """
    import asyncio

    from ...interfaces.maintenance import call_maintenance

    timeout, pending = min(PENDING_TIMEOUT_SECONDS, operation.remaining_seconds / 3), dict[str, str]()

    async def ask(node: int | None) -> CoveyError | None:
        try:
            services = await call_maintenance(operation, node=node, timeout=timeout).ls()
        except CoveyError as error:
            return error
        pending.update({each.name: each.pending_fencing for each in services if each.pending_fencing})
        return None

    try:
        status = await operation.dcm(timeout=timeout).cluster_status()
        if not status.quorate:  # An offline node can still call the others.
            others = [node.number for node in status.nodes if node.number != operation.bus.node.number]
            await asyncio.gather(*map(ask, others[:MAX_NODES_ASKED]))
        elif await _has_failover_services(operation, timeout) and (problem := await ask(None)):
            raise problem
    except CoveyError as error:  # A node must be able to return to a cluster that does not work.
        operation.report_warning(f"it is unknown whether a fencing waits: {error.message}; see `covey failover ls`")
    hazards = [f"{name} is blocked, and {text}; this command may end that wait" for name, text in pending.items()]
    await _announce_or_refuse(operation, hazards, if_safe=False)
    yield


async def _announce_or_refuse(operation: Operation, hazards: list[str], if_safe: bool) -> None:
    """Announce the hazards. With `if_safe`, raise Refused instead if there are any."""
    check_safety(hazards, if_safe)
    await operation.announce(hazards)
    operation.restart_timeout(operation.timeout)  # On a terminal, the announcement has spent time on a countdown.


async def _has_failover_services(operation: Operation, timeout: float) -> bool:
    from ...interfaces.failover import SERVICES

    return bool((await operation.registry(timeout=timeout).ls(prefix=SERVICES, limit=1, consistency="stale")).items)


@asynccontextmanager
async def guarding(
    operation: Operation,
    if_safe: bool,
    loss: Loss,
    nodes: Collection[int | str | None],
    known: Sequence[str] = (),
    *,
    reports_stops: bool = False,
) -> AsyncIterator[None]:
    """Announce the hazards of a block that takes something from nodes, given by number or name. None is the local one.

    `known` are further hazards, which the caller has found.
    Afterwards, raise Failed if the stop of a service has failed on one of the nodes meanwhile, unless the block
    `reports_stops` itself.
    """
    status = await operation.dcm().cluster_status()
    wanted = {str(operation.bus.node.number if node is None else node) for node in nodes}
    numbers = {node.name: node.number for node in status.nodes if not wanted.isdisjoint((node.name, str(node.number)))}
    is_local = operation.bus.node.number in numbers.values()
    async with AsyncExitStack() as stack:
        hazards: list[str] = []
        effects: list[Effect] = []
        if if_safe and status.quorate:
            await _take_turn(operation, stack, can_release=not (is_local and loss == "node"))
            status = await operation.dcm().cluster_status()
        if status.quorate:
            hazards, effects = await _predict(operation, status, loss, list(numbers))
        elif if_safe and not (is_local and status.node_state in IDLE_STATES):
            hazards = ["this node has no quorum, so the effects are unknown"]
        elif loss == "node" and is_local and status.node_state not in IDLE_STATES:
            hazards = await _predict_without_quorum(operation)
        await _announce_or_refuse(operation, [*known, *hazards], if_safe)
        failures: list[str] = []
        owners = set() if reports_stops else {effect.node for effect in effects}
        for name in numbers.keys() & owners:
            await _follow_stops(operation, stack, name, failures)
        yield
    if failures:
        raise Failed("; ".join(failures), "see `covey failover ls` on another node")


@asynccontextmanager
async def relabelling(operation: Operation, if_safe: bool, labels: dict[str, str]) -> AsyncIterator[None]:
    """Announce the hazards of a block that gives the local node these labels, and warn of its other effects."""
    async with AsyncExitStack() as stack:
        if if_safe and (await operation.dcm().cluster_status()).quorate:
            await _take_turn(operation, stack, can_release=True)
        hazards, others = await predict_labels(operation, labels)
        await _announce_or_refuse(operation, hazards, if_safe)
        yield
    operation.warnings += others


async def predict_labels(operation: Operation, labels: dict[str, str]) -> tuple[list[str], list[str]]:
    """Return the hazards of new labels on the local node, and their other effects on failover services."""
    status = await operation.dcm().cluster_status()
    if not status.nodes:
        return [], []
    if not status.quorate:
        return ["this node is offline or has no quorum, so the effects of its new labels are unknown"], []
    name = status.node_names()[operation.bus.node.number]
    others = [node.number for node in status.nodes if node.state == "online" and node.name != name]
    hazards, effects = await _ask_failover(
        operation, others, lambda each: each.predict_labels(name=name, labels=labels)
    )
    return hazards, describe_effects(each for each in effects if not each.is_hazard)


async def _take_turn(operation: Operation, stack: AsyncExitStack, *, can_release: bool) -> None:
    from .turns import LOCK_NAME, create_turn_lock

    lock = create_turn_lock(operation.bus, LOCK_TTL_SECONDS, operation.bus.node.name)
    operation.timeout_message = f"another command holds the lock {LOCK_NAME}; nothing was changed"
    await lock.acquire()

    async def end(kind: type[BaseException] | None, *_: object) -> None:
        await (lock.release() if can_release or kind is Refused else lock.abandon())

    stack.push_async_exit(end)


async def _predict(
    operation: Operation, status: ClusterStatus, loss: Loss, names: list[str]
) -> tuple[list[str], list[Effect]]:
    """Return the hazards, and all effects on failover services."""
    others = [node.number for node in status.nodes if node.state == "online" and node.name not in names]
    has_quorum_to_lose = loss == "server" or (loss == "node" and others)
    timeout = min(PREDICT_TIMEOUT_SECONDS, operation.remaining_seconds / 3)
    outages = [await predict_lost_quorum(operation, status, name, timeout) for name in names if has_quorum_to_lose]
    hazards = [text for text in outages if text]
    absent = names if loss in ("node", "services") else []
    arguments: dict[str, Any] = {"standby": names} if loss == "standby" else {"absent": absent}
    arguments["loses_quorum"] = bool(hazards)
    service_hazards, effects = await _ask_failover(operation, others, lambda failover: failover.predict(**arguments))
    return hazards + service_hazards, effects


async def _predict_without_quorum(operation: Operation) -> list[str]:
    """Return the hazards of stopping the local node while it has no quorum, and so cannot release its locks."""
    with suppress(CoveyError):  # Without a local copy of the registry the check fails, so assume that services exist.
        if not await _has_failover_services(operation, min(PENDING_TIMEOUT_SECONDS, operation.remaining_seconds / 3)):
            return []
    return ["this node has no quorum, so a failover service that runs here may stay down until its lease ends"]


async def _ask_failover(
    operation: Operation, others: Sequence[int], predict: Callable[[MaintenanceMethods], Awaitable[list[Effect]]]
) -> tuple[list[str], list[Effect]]:
    """Return the hazards and all effects that this node predicts, or else one of the `others`."""
    from ...interfaces.maintenance import call_maintenance

    timeout = min(PREDICT_TIMEOUT_SECONDS, operation.remaining_seconds / 3)
    try:
        if not await _has_failover_services(operation, timeout):
            return [], []
        for node in (None, *others):  # Failover may be blocked on some nodes.
            with suppress(NoService):
                effects = await predict(call_maintenance(operation, node=node, timeout=timeout))
                return describe_effects(each for each in effects if each.is_hazard), effects
        problem = "no node runs the failover component"
    except Denied:  # The operation itself would be denied too, and a hazard would hide that.
        raise
    except CoveyError as error:
        problem = error.message
    return [f"the effects on failover services are unknown: {problem}"], []


async def _follow_stops(operation: Operation, stack: AsyncExitStack, node: str, failures: list[str]) -> None:
    """Collect the failed stops that a node publishes. It cannot be asked once it has left, or has been fenced."""
    import asyncio

    async def follow() -> None:
        with suppress(WrongCluster, UnknownNode):  # The node has completed its move, or has been undefined.
            async for event in events:
                if event.body["phase"] == "blocked":
                    failure = f"the stop of {event.body['name']} failed on {node} ({event.body['problem']})"
                    failures.append(f"{failure}, so the service is blocked unless {node} is fenced")

    try:
        events = await stack.enter_async_context(operation.bus.subscribe("failover.service", node=node))
    except CoveyError as error:  # A node that has just died must not keep an operation from taking it away.
        operation.warnings.append(f"it is unknown whether the services on {node} have stopped: {error.message}")
        return
    stack.callback(asyncio.create_task(follow()).cancel)
