"""Finds the hazards of an operation before it acts, and refuses the operation unless they are accepted.

A *hazard* is a lasting outage that is not the operation's purpose: the registry loses its quorum, a failover service
has nowhere to run, or the commits of a replicated service wait.

`--help` loads this module, so it imports nothing heavy at the top.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Literal

from covey.errors import CoveyError, Denied, Failed, NoService, Refused, UnknownNode, WrongCluster

from .operation import Operation

if TYPE_CHECKING:
    from covey.components.interfaces.cluster_file import Effect
    from covey.components.interfaces.health import ClusterStatus, NodeStatus
    from covey.components.interfaces.maintenance import MaintenanceMethods

Loss = Literal["node", "server", "services", "standby"]
"""What an operation takes from a node: everything, its registry server, its part in failover, or only its services."""

IfSafe = bool | None
"""True refuses every hazard, and False accepts every hazard.

None, the default, refuses too, with the exception of a recovery: a quorum that is lost already cannot be lost again.
"""

PREDICT_TIMEOUT_SECONDS = 7.5
"""After this the effects count as unknown, since an operation must also work in a cluster that does not."""

PENDING_TIMEOUT_SECONDS = 2.0
"""How long a question that may lack a quorum can delay a node's return or departure."""

MAX_NODES_ASKED = 5

ELECTION_SECONDS = 3.0
"""How long a running node must lack the quorum before that counts as lost, rather than as an election or a join."""

LOCK_TTL_SECONDS = 3.0
"""A node that has left cannot release the lock, so the next operation waits this long."""

UNSAFE_HINT = "nothing was changed; see `covey cluster status`, or accept it with --allow-outage (if_safe=False)"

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

    The other servers are asked for their states, since `status` shows a node that leaves or moves as online until it
    has left.
    """
    import asyncio

    voters = status.voters()
    if name not in voters:
        return ""

    async def describe_absence(node: NodeStatus) -> str:
        if node.state != "online" or not voters[node.name]:
            return node.name
        dcm = operation.dcm(node=node.number, timeout=timeout)
        try:
            is_moving = (await dcm.node_moving()).state != "idle"
            state = "moving" if is_moving else (await dcm.node_show()).state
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


def let_force_accept(if_safe: IfSafe, force: bool) -> IfSafe:
    """Return the choice of an operation whose `force` accepts an outage. An explicit choice comes first."""
    return False if force and if_safe is None else if_safe


def check_safety(hazards: Sequence[str], if_safe: IfSafe) -> None:
    """Raise Refused if there are hazards, unless they are accepted."""
    if hazards and if_safe is not False:
        raise Refused(f"this is not safe: {'; '.join(hazards)}", UNSAFE_HINT)


async def warn_of_pending_fencings(operation: Operation) -> None:
    """Warn of pending fencings before a step that brings back a node, a registry server or a service.

    Failover postpones fencing a node while, for example, the registry needs that node for its majority, or the node
    runs a paused service. The step may remove that obstacle, and so get the node's host turned off.
    """
    import asyncio

    from covey.components.interfaces.maintenance import call_maintenance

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
    for name, text in pending.items():
        operation.warn_before_acting(f"{name} is blocked, and {text}; this command may end that wait")


def _refuse_or_warn(operation: Operation, hazards: Sequence[str], if_safe: IfSafe) -> None:
    check_safety(hazards, if_safe)
    for hazard in hazards:
        operation.warn_before_acting(hazard)
    operation.restart_timeout(operation.timeout)  # The wait for the lock and the prediction do not count.


async def _has_failover_services(operation: Operation, timeout: float) -> bool:
    from covey.components.records.failover import SERVICES

    return bool((await operation.registry(timeout=timeout).ls(prefix=SERVICES, limit=1, consistency="stale")).items)


@asynccontextmanager
async def guarding(
    operation: Operation,
    if_safe: IfSafe,
    loss: Loss,
    nodes: Collection[int | str | None],
    known: Sequence[str] = (),
    *,
    reports_stops: bool = False,
    waits: bool = True,
) -> AsyncIterator[None]:
    """Check the hazards of a block that takes something from nodes, given by number or name. None is the local one.

    `known` are further hazards, which the caller has found. Unless the block `waits` for its effect, the next
    operation has to wait until the lock expires.

    Afterwards, raise Failed if the stop of a service has failed on one of the nodes meanwhile, unless the block
    `reports_stops` itself.
    """
    status = await operation.dcm().cluster_status()
    wanted = {str(operation.bus.node.number if node is None else node) for node in nodes}
    numbers = {node.name: node.number for node in status.nodes if not wanted.isdisjoint((node.name, str(node.number)))}
    is_local = operation.bus.node.number in numbers.values()
    if if_safe is None and not status.quorate:
        status = await _wait_out_election(operation, None) or status
    async with AsyncExitStack() as stack:
        hazards: list[str] = []
        effects: list[Effect] = []
        if if_safe is not False and status.quorate:
            leaves_cluster = is_local and loss == "node"
            await _take_turn(operation, stack, can_release=waits and not leaves_cluster)
            status = await _wait_out_election(operation, None) or await operation.dcm().cluster_status()
            if_safe = True  # If the quorum has gone since the lock was granted, this is no step of a recovery.
        is_running = not (is_local and status.node_state in IDLE_STATES)
        if status.quorate:
            hazards, effects = await _predict(operation, status, loss, list(numbers))
        elif if_safe and is_running:
            hazards = ["this node has no quorum, so the effects are unknown"]
        elif is_local and is_running and loss == "node":
            operation.warnings += await _predict_without_quorum(operation)
        elif if_safe is None and not is_local:
            hazards = await _find_quorum_elsewhere(operation, numbers)
        _refuse_or_warn(operation, [*known, *hazards], if_safe)
        failures: list[str] = []
        owners = set() if reports_stops else {effect.node for effect in effects}
        for name in numbers.keys() & owners:
            await _follow_stops(operation, stack, name, failures)
        yield
    if failures:
        raise Failed("; ".join(failures), "see `covey failover ls` on another node")


@asynccontextmanager
async def relabelling(
    operation: Operation, if_safe: IfSafe, labels: dict[str, str], number: int | None
) -> AsyncIterator[None]:
    """Check the hazards of a block that gives a node (None: local) these labels, and warn of its other effects."""
    has_quorum = bool(await _wait_out_election(operation, number))
    if if_safe is None and not has_quorum:  # No service runs there that could lose its node.
        if_safe = False
    async with AsyncExitStack() as stack:
        if if_safe is not False and has_quorum:
            await _take_turn(operation, stack, can_release=True)
        hazards, others = await predict_labels(operation, labels, number)
        _refuse_or_warn(operation, hazards, if_safe)
        yield
    operation.warnings += others


async def predict_labels(
    operation: Operation, labels: dict[str, str], number: int | None
) -> tuple[list[str], list[str]]:
    """Return the hazards of new labels on a node (None: local), and their other effects on failover services."""
    status = await operation.dcm().cluster_status()
    if not status.nodes:
        return [], []
    if not status.quorate:
        return ["this node is offline or has no quorum, so the effects of its new labels are unknown"], []
    name = status.node_names()[number or operation.bus.node.number]
    others = [node.number for node in status.nodes if node.state == "online" and node.name != name]
    hazards, effects = await _ask_failover(
        operation, others, lambda each: each.predict_labels(name=name, labels=labels)
    )
    return hazards, describe_effects(each for each in effects if not each.is_hazard)


async def _wait_out_election(operation: Operation, node: int | None) -> ClusterStatus | None:
    """Return a node's status once it has the quorum, or None if it is idle, does not respond or stays without one."""
    from covey.bus.polling import Poll

    with suppress(CoveyError):
        async for _ in Poll(0.2, timeout=min(ELECTION_SECONDS, operation.remaining_seconds / 3)):
            status = await operation.dcm(node=node, timeout=PENDING_TIMEOUT_SECONDS).cluster_status()
            if status.quorate:
                return status
            if status.node_state in IDLE_STATES:
                break
    return None


async def _find_quorum_elsewhere(operation: Operation, numbers: dict[str, int]) -> list[str]:
    """Return a hazard for each of these nodes that has the quorum, which the local one lacks, as when it is offline."""
    return [
        f"this node has no quorum, so the effects are unknown here, and {name} has one, so run the command there"
        for name, number in numbers.items()
        if await _wait_out_election(operation, number)
    ]


async def _take_turn(operation: Operation, stack: AsyncExitStack, *, can_release: bool) -> None:
    from .turns import LOCK_NAME, create_turn_lock

    lock = create_turn_lock(operation.bus, LOCK_TTL_SECONDS, operation.bus.node.name)
    operation.timeout_message = (
        f"another command holds the lock {LOCK_NAME}, or the quorum is lost; nothing was changed"
    )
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
    """Return the warnings for stopping the local node while it has no quorum, and so cannot release its locks."""
    with suppress(CoveyError):  # Without a local copy of the registry the check fails, so assume that services exist.
        if not await _has_failover_services(operation, min(PENDING_TIMEOUT_SECONDS, operation.remaining_seconds / 3)):
            return []
    return ["this node has no quorum, so a failover service that runs here may stay down until its lease ends"]


async def _ask_failover(
    operation: Operation, others: Sequence[int], predict: Callable[[MaintenanceMethods], Awaitable[list[Effect]]]
) -> tuple[list[str], list[Effect]]:
    """Return the hazards and all effects that this node predicts, or else one of the `others`."""
    from covey.components.interfaces.maintenance import call_maintenance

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
