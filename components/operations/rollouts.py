"""Waits for declared resources to reach the nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

import msgspec
from covey.bus.text.control_characters import one_line
from covey.components.interfaces.cluster_file import Applied, RolledBack
from covey.components.interfaces.health import ClusterStatus, NodeStatus
from covey.components.interfaces.hold import Resumed
from covey.components.interfaces.rollouts import RolloutNode, RolloutStatus
from covey.components.records.hold import HELD, HOLD_KEY
from covey.config.hints.suggestions import format_some
from covey.errors import CoveyError, Failed, NoQuorum
from msgspec.structs import replace

from .corrections import wait_for_corrections, wait_for_dependants
from .operation import TIMEOUT_HINT, Operation
from .outcome import list_changed_since, list_removed, require_carried_out
from .overview import fetch_hold, has_halted_steps
from .service_starts import list_changed_services, wait_for_starts, wait_for_stops
from .waiting import poll_until, with_transient_timeout

WAIT_TIMEOUT_SECONDS = 3600.0

CALL_TIMEOUT_SECONDS = 10.0
"""Seconds for one check, so that a request that a lost node would never answer is repeated."""

PROBE_TIMEOUT_SECONDS = 2.0

GOES_ON_HINT = "the change is stored, and the nodes go on with it; see `covey cluster status`"
OTHER_DECLARATIONS = "this did not wait for other declarations, of which "


async def follow_rollout(
    operation: Operation,
    applied: Applied,
    wait: bool,
    wait_for_removals: Callable[[Operation], Awaitable[None]] | None = None,
) -> Applied:
    """Add the state of the rollout to the result of an apply.

    With `wait`, raise Failed unless the rollout, the planned corrections and the removals succeed, or if a failover
    service cannot start or stop. During a hold, there is nothing to wait for.
    """
    if wait and _may_involve_nodes(applied):
        wait = await begin_wait(operation)
    if not wait:
        return await _with_open_rollout(operation, applied)
    context = "the settings were applied, but " if applied.changed else ""
    applied = await _wait_for_declarations(operation, applied, context)
    await wait_for_corrections(operation, [row for row in applied.node_changes or () if row.is_correction], context)
    await wait_for_stops(operation, applied, context)
    # Another change may be the cure for a failed service, whose next start is still to come.
    repeated = () if applied.changed else applied.services or ()
    await wait_for_starts(operation, list_changed_services(applied), context, repeated)
    if wait_for_removals:
        await wait_for_removals(operation)
    return applied


async def wait_after_hold(operation: Operation, resumed: Resumed) -> None:
    """Wait for the changes and the starts that the end of a hold has planned. Raises Failed."""
    context = "the cluster has resumed, but "
    operation.timeout_hint = GOES_ON_HINT
    if names := {row.name for row in resumed.node_changes if row.action in ("define", "set", "undefine")}:
        await wait_for_rollout(operation, context, names)
        await wait_for_dependants(operation, context)
    await wait_for_starts(operation, {step.name for step in resumed.services if step.action == "start"}, context)


async def wait_after_retry(operation: Operation) -> RolloutStatus:
    """Wait for a retried rollout, and for the declarations that follow its changes. Raises Failed."""
    rollout = await wait_for_rollout(operation)
    await wait_for_dependants(operation)
    return rollout


async def begin_wait(operation: Operation) -> bool:
    """Prepare to wait for a stored change. Return False, with a warning, if a hold keeps the nodes from making it."""
    operation.timeout_hint = GOES_ON_HINT
    if await _fetch_patiently(operation, lambda: _is_held(operation)):
        operation.warnings.append(f"the change is stored, but this did not wait for the nodes: {HELD}")
        return False
    return True


async def _fetch_patiently[T](operation: Operation, fetch: Callable[[], Awaitable[T]]) -> T:
    """Return the first result of a call, which is repeated after a transient error."""
    return await poll_until(operation, fetch, lambda _: "", lambda _: True, "the nodes")


def _may_involve_nodes(applied: Applied) -> bool:
    changes_services = any(change.section == "failover" for change in applied.changes)
    concerns_resources = bool(applied.node_changes or list_own_declarations(applied))
    return changes_services or concerns_resources or isinstance(applied, RolledBack)


async def _with_open_rollout(operation: Operation, applied: Applied) -> Applied:
    if any(change.section == "resources" for change in applied.changes):
        try:
            rollout = await _fetch_status(operation)
            return replace(applied, rollout=rollout) if rollout.is_open else applied
        except CoveyError as error:  # The settings are already stored, so the apply must not appear to fail.
            operation.warnings.append(f"the state of the rollout is unknown: {error.message}")
    return applied


async def _wait_for_declarations(operation: Operation, applied: Applied, context: str) -> Applied:
    if isinstance(applied, RolledBack):
        applied = await _with_unfinished(operation, applied)
    names = list_own_declarations(applied)
    if not names:  # Any rollout is that of another change.
        with suppress(CoveyError):
            applied = replace(applied, rollout=await _fetch_status(operation))
        if applied.rollout and applied.rollout.is_open:
            operation.warnings.append(OTHER_DECLARATIONS + applied.rollout.message)
        return applied
    rollout = await wait_for_rollout(operation, context, names, applied.owner or None)
    # A rollout also succeeds if somebody has rolled this apply back meanwhile, or if a removal was skipped.
    may_have_later_change = applied.revision is None or rollout.revision > applied.revision
    if may_have_later_change or list_removed(applied):
        require_carried_out(applied, names, rollout, await operation.dcm().cluster_history())
    if applied.revision is not None and rollout.revision > applied.revision:
        operation.warnings.append("the declarations were changed again meanwhile, and this is their rollout")
    return replace(applied, rollout=replace(rollout, message=_summarize(applied, rollout)))


def list_unmatched(applied: Applied) -> list[str]:
    """Return the declarations that an apply has changed, and whose selectors match no node."""
    return [each.name for each in applied.changes if each.section == "resources" and each.matching_nodes == []]


def _summarize(applied: Applied, rollout: RolloutStatus) -> str:
    """Return the message of a rollout for an apply. A rollout knows nothing of a declaration that needs no turn."""
    unmatched = list_unmatched(applied)
    if not unmatched:
        return rollout.message
    subject = format_some([f"resources/{name}" for name in unmatched])
    if len(unmatched) == 1:
        fact = f"{subject} is on no node, because none matches its selector"
    else:
        fact = f"{subject} are on no node, because none matches their selectors"
    if rollout.is_open:
        return f"{rollout.message}; {fact}"
    has_other_declarations = rollout.state != "none" and bool(list_own_declarations(applied).difference(unmatched))
    return f"{rollout.message}, but {fact}" if has_other_declarations else fact


async def _with_unfinished(operation: Operation, rollback: RolledBack) -> RolledBack:
    """Add the declarations that an earlier command has returned to the rollback's version, but not on all nodes.

    The rollback neither changes nor retries them, but it has not succeeded while they are unfinished.
    """
    rollout = await _fetch_patiently(operation, lambda: _fetch_status(operation))
    names = set(rollout.unfinished or ()).difference(list_own_declarations(rollback))
    if names:
        names &= await list_changed_since(operation, rollback)
    if not names:
        return rollback
    return replace(rollback, unfinished={**(rollback.unfinished or {}), "resources": sorted(names)})


def list_own_declarations(applied: Applied) -> set[str]:
    """Return the names of the declarations that an apply waits for: those that it changes, retries or removes."""
    changed = {change.name for change in applied.changes if change.section == "resources"}
    return changed.union((applied.unfinished or {}).get("resources", ()), list_removed(applied))


async def wait_for_rollout(
    operation: Operation, context: str = "", names: Collection[str] | None = None, owner: str | None = None
) -> RolloutStatus:
    """Report each node's progress until the rollout ends. Raises Failed, whose message starts with `context`.

    A failure that leaves none of the declarations `names` unfinished is only a warning. `owner` is their owner.
    """
    shown: set[tuple[str, RolloutNode]] = set()

    async def fetch() -> RolloutStatus:
        rollout = await _fetch_status(operation)
        if rollout.is_open or shown:
            for row in (row for row in rollout.nodes if (rollout.id, row) not in shown):
                shown.add((rollout.id, row))
                if row.state == "failed" and names is not None and row.declaration not in names:
                    continue  # The warning or the error at the end has that.
                note = describe_node(replace(row, message=row.message.partition("\n")[0]))
                operation.report_progress(": ".join(filter(None, [row.name, row.state, note])))
        return rollout

    rollout = await poll_until(
        operation, fetch, lambda each: each.message, lambda each: each.state != "running", "the rollout", lambda _: None
    )
    is_foreign = names is not None and bool(rollout.unfinished) and set(rollout.unfinished or ()).isdisjoint(names)
    if not (is_foreign or _has_reached_online_nodes(rollout)):
        message, hint = explain_failure(rollout, names, owner)
        if await has_halted_steps(operation):
            hint = f"for a halted deletion or restore, see `covey cluster drift`; otherwise {hint}"
        raise Failed(context + message, hint, rollout=msgspec.to_builtins(rollout))
    if failure := await _wait_for_late_nodes(operation, rollout, rollout.declarations if names is None else names):
        raise Failed(context + failure, "see `covey cluster drift`", rollout=msgspec.to_builtins(rollout))
    if is_foreign:
        operation.warnings.append(OTHER_DECLARATIONS + rollout.message)
        if unchecked := sorted(set(rollout.unchecked or ()).intersection(names or ())):
            operation.warnings.append(f"no node could check {format_some(unchecked)}, whose service does not run")
    elif rollout.is_open:
        operation.warnings.append(f"{rollout.message}; {rollout.hint}" if rollout.unchecked else rollout.message)
    notes: dict[str, list[str]] = {}
    for row in (row for row in rollout.nodes if row.state == "done" and row.message):
        notes.setdefault(row.message, []).append(row.name)
    operation.warnings += [f"{format_some(nodes)}: {message}" for message, nodes in notes.items()]
    return rollout


def describe_node(row: RolloutNode) -> str:
    """Return a note on a node's state in a rollout, or ""."""
    if row.other_cluster and not row.message:
        return f"it is in the cluster {row.other_cluster}, and catches up when it returns"
    return one_line(f"resources/{row.declaration}: {row.message}" if row.declaration else row.message)


def explain_failure(rollout: RolloutStatus, names: Collection[str] | None, owner: str | None) -> tuple[str, str]:
    """Return the message and the hint for an owner whose declarations `names` are unfinished.

    The message of the status names only one failure, which may be that of another owner.
    """
    hint = rollout.hint
    if owner:
        hint += f"; `covey cluster rollback --owner {owner}` leaves other owners' entries alone"
    if names is None or not rollout.failures:
        return rollout.message, hint
    own = [each for each in rollout.failures if each.owner == owner or each.declaration in names]
    if own == rollout.failures:
        return rollout.message, hint
    if own:
        declaration = f"resources/{own[0].declaration}: " if own[0].declaration else ""
        return f"the rollout has failed on {own[0].node_name}: {declaration}{own[0].message}", hint
    for row in rollout.nodes:
        if row.declaration in names:
            return f"the rollout has failed on {row.name}: {describe_node(row)}", hint
    unfinished = format_some(sorted(set(names).intersection(rollout.unfinished or ())))
    return f"the rollout of {unfinished} is unfinished", "see `covey cluster rollout status`"


async def _wait_for_late_nodes(operation: Operation, rollout: RolloutStatus, names: Collection[str]) -> str:
    """Wait for the nodes that catch up outside a turn. Return why one of them has failed, or ""."""

    async def fetch() -> list[tuple[bool, str]]:
        items = []
        for row in (row for row in (await _fetch_status(operation)).nodes if row.name in late):
            if row.state == "failed" and row.declaration in names:
                items.append((True, f"{row.name} has failed: {describe_node(row)}"))
            elif row.state == "late":
                declared = await operation.resources(node=row.number, timeout=CALL_TIMEOUT_SECONDS).declared()
                for item in (item for item in declared.items if item.name in names and not item.is_left):
                    has_failed = item.state in ("failed", "invalid", "not_removed")
                    items.append((has_failed, f"{row.name} lacks resources/{item.name}: {item.message}"))
        return sorted(items, reverse=True)

    def describe(items: list[tuple[bool, str]]) -> str:
        return items[0][1] if items else ""

    if not (late := {row.name for row in rollout.nodes if row.state == "late"}):
        return ""
    return describe(
        await poll_until(operation, fetch, describe, lambda items: not items or items[0][0], "the late nodes")
    )


async def _fetch_status(operation: Operation) -> RolloutStatus:
    return await with_transient_timeout(operation.resources(timeout=CALL_TIMEOUT_SECONDS).rollout_status())


async def _is_held(operation: Operation) -> bool:
    listing = await with_transient_timeout(operation.registry(timeout=CALL_TIMEOUT_SECONDS).ls(prefix=HOLD_KEY))
    return any(item.key == HOLD_KEY for item in listing.items)


def _has_reached_online_nodes(rollout: RolloutStatus) -> bool:
    if rollout.state == "waiting":
        return any(row.state == "done" for row in rollout.nodes)
    return not rollout.is_open


async def wait_until_converged(operation: Operation) -> ClusterStatus:
    """Wait until the rollout has ended, and each online or joining node matches its declarations. Raises Timeout."""

    async def check_node(node: NodeStatus) -> list[str]:
        if node.other_cluster:
            return []
        if node.state == "offline":
            with suppress(CoveyError):  # Only the node itself knows that it is about to enter the view.
                if (
                    await operation.dcm(node=node.number, timeout=PROBE_TIMEOUT_SECONDS).node_show()
                ).state != "offline":
                    return [f"{node.name} is joining"]
            return []
        if node.state != "online":
            return [f"{node.name} is {node.state}"]
        try:
            declared = await operation.resources(node=node.number, timeout=CALL_TIMEOUT_SECONDS).declared()
        except CoveyError as error:
            return [f"{node.name}: {error.message}"]
        return [f"{node.name}: resources/{item.name}: {item.message}" for item in declared.items if not item.is_left]

    async def fetch() -> tuple[ClusterStatus, list[str]]:
        cluster = await operation.dcm(timeout=CALL_TIMEOUT_SECONDS).cluster_status()
        if not cluster.quorate:
            raise NoQuorum("this node has no quorum")
        if await fetch_hold(operation, cluster):
            operation.timeout_hint = "waiting longer does not help until somebody resumes the cluster"
            return cluster, [HELD]
        operation.timeout_hint = TIMEOUT_HINT
        rollout = await _fetch_status(operation)
        if not _has_reached_online_nodes(rollout):
            return cluster, [rollout.message]
        found = await asyncio.gather(*map(check_node, cluster.nodes))
        return cluster, [line for lines in found for line in lines]

    def describe(result: tuple[ClusterStatus, list[str]]) -> str:
        return result[1][0] if result[1] else "the nodes have converged"

    return (await poll_until(operation, fetch, describe, lambda result: not result[1], "the nodes to converge"))[0]
