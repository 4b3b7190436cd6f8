"""Reports and ends the hold: the state after a restore or a recovery in which the cluster does not act."""

import hashlib
from contextlib import suppress
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import Request, verb
from covey.components.client.queue_start import are_queues_unused
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.compare_and_swap import submit_transaction
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node.cluster_queries import read_hold, read_value
from covey.components.dcm.node_transactions import Transaction
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.failover import query_failover
from covey.components.interfaces.hold import Hold, Resumed, ServiceStep
from covey.components.interfaces.queue import call_queue
from covey.components.interfaces.resources import call_resources
from covey.components.interfaces.rollouts import FAILED_STATES
from covey.components.management.declared.store.removals import read_removals
from covey.components.records.failover import SERVICES
from covey.components.records.hold import HOLD_KEY, WAITING
from covey.components.sections.versions import HEAD_KEY
from covey.errors import ChangedMeanwhile, CoveyError, Denied, NoService
from msgspec.structs import replace

from .apply import ClusterFileHandlers, require_reversible_rows
from .history.recorder import SettingsHistory
from .planners import not_running_error
from .service_prerequisites import plan_prerequisites_after_hold

UNCHANGED_DECLARATIONS = "covey: 1\nresources: {}\n"
"""The plan of this file lists what the nodes have yet to do for the stored declarations."""

FAILOVER_TIMEOUT_SECONDS = 30.0
"""How long the failover component may take to plan, which includes a probe of each service."""


async def describe_hold(bus: Client) -> str:
    """Return a sentence about the hold, or "" if there is none. Raises CoveyError."""
    hold = await read_hold(bus)
    if hold is None:
        return ""
    return f"the cluster has been held since a restore at {hold.since}: {WAITING}"


class HoldHandlers:
    """Plans and commits the end of the hold."""

    def __init__(self, rpc: RpcContext, files: ClusterFileHandlers, history: SettingsHistory) -> None:
        self._rpc = rpc
        self._bus = rpc.local_node.bus
        self._files = files
        self._history = history

    @verb(Role.OPERATOR)
    async def cluster_resume(
        self, request: Request, *, plan: bool = False, confirmed: str | None = None, if_reversible: bool = False
    ) -> Resumed:
        """End the hold after a restore, which needs the role admin. `plan` only reports what would follow.

        Raises ChangedMeanwhile if `confirmed` is not the `digest` of the current plan. With `if_reversible`, raises
        Refused if the plan has an irreversible step.
        """
        self._rpc.require_online("resume the cluster")
        if plan:
            return (await self._plan(request, plan=True, if_reversible=if_reversible))[0]
        async with self._rpc.audited(request, "cluster_resume"):
            if request.role < Role.ADMIN:
                raise Denied("resuming the cluster requires the role admin; nothing was changed")
            result, transaction = await self._plan(request, plan=False, if_reversible=if_reversible)
            if result.hold is None:
                return result
            transaction["then"] += await self._plan_rollout(result.node_changes)
            is_confirmed = confirmed in (None, result.digest)
            if not is_confirmed or await submit_transaction(self._bus, transaction) is None:
                raise ChangedMeanwhile(
                    "the plan has changed meanwhile, and the cluster stays held", "run the command again"
                )
            return result

    async def _plan(self, request: Request, *, plan: bool, if_reversible: bool) -> tuple[Resumed, Transaction]:
        """Return the result, and a transaction that ends the hold unless the settings have changed since."""
        with suppress(CoveyError):  # Otherwise the version that records the restore might be added during the prompt.
            await self._history.catch_up()
        value, hold_revision = await read_value(self._bus, HOLD_KEY)
        _, head_revision = await read_value(self._bus, HEAD_KEY)
        compare = [{"key": HOLD_KEY, "mod_revision": hold_revision}, {"key": HEAD_KEY, "mod_revision": head_revision}]
        transaction = Transaction(compare=compare, then=[{"op": "delete", "key": HOLD_KEY}])
        if value is None:
            return Resumed(plan=plan, hold=None, node_changes=[], services=[], digest=""), transaction
        declared = await self._files.cluster_apply(
            request, text=UNCHANGED_DECLARATIONS, plan=True, if_reversible=if_reversible
        )
        node_changes = [*declared.node_changes, *await self._plan_removals()]
        if if_reversible:
            require_reversible_rows(node_changes)
        services = await self._plan_services(probe=not plan)
        result = Resumed(
            plan=plan,
            hold=msgspec.convert(value, Hold),
            node_changes=node_changes,
            services=services,
            effects=declared.effects,
            digest=hashlib.sha256(msgspec.json.encode([compare, node_changes, services])).hexdigest(),
            warnings=[*await self._warn_of_absent_nodes(), *await self._warn_of_retry()],
        )
        return await self._add_subscriptions(result), transaction

    async def _add_subscriptions(self, result: Resumed) -> Resumed:
        """Add the queues' subscriptions. They are not in the digest, because running workers may still add theirs."""
        try:
            if await are_queues_unused(self._bus):
                return result
            queues = (await call_queue(self._bus).stats()).queues
        except CoveyError as error:
            warning = f"the subscriptions of the queues cannot be listed: {error.message}"
            return replace(result, warnings=[*(result.warnings or ()), warning])
        return replace(result, subscriptions={queue.name: queue.topics for queue in queues if queue.topics})

    async def _plan_removals(self) -> list[NodeChange]:
        """List the pending removals. One from a snapshot of etcd may hit a resource that has been created since."""
        from covey.components.management.declared.apply.fates import explain_row
        from covey.components.management.declared.apply.pending_plan import as_pending_row

        removals, _ = await read_removals(self._bus)
        nodes, rows = self._rpc.local_node.nodes, []
        for item in removals.items:
            names = [nodes[number].name for number in item.nodes if number in nodes]
            names += [removals.definitions[str(number)] for number in item.nodes if number < 0]  # These are actors.
            note = f"this destroys its data; `covey resource keep {item.cls} {item.key}` prevents that"
            rows.append(explain_row(as_pending_row(item, names, note)))
        return rows

    async def _plan_rollout(self, changes: list[NodeChange]) -> list[dict[str, Any]]:
        """Return the writes that let one node make its changes before the others, and make services wait for them."""
        due = [change for change in changes if change.action in ("define", "set")]
        names, nodes = [change.name for change in due], [node for change in due for node in change.nodes]
        values = await call_resources(self._bus).rollout_after_hold(names=names, nodes=nodes)
        values |= await plan_prerequisites_after_hold(self._bus, due)
        return [{"op": "put", "key": key, "value": value} for key, value in values.items()]

    async def _warn_of_retry(self) -> list[str]:
        rollout = await call_resources(self._bus).rollout_status()
        return [f"{rollout.message}; resuming retries it"] if rollout.state in FAILED_STATES else []

    async def _plan_services(self, *, probe: bool) -> list[ServiceStep]:
        try:
            return await query_failover(self._bus, timeout=FAILOVER_TIMEOUT_SECONDS).plan_resume(probe=probe)
        except NoService:  # The component has no process while no service is defined.
            if await read_prefix(self._bus, SERVICES):
                raise not_running_error("failover") from None
            return []

    async def _warn_of_absent_nodes(self) -> list[str]:
        nodes = (await call_dcm(self._bus).cluster_status()).nodes
        absent = ", ".join(
            f"{node.name} ({node.describe_state()})" if node.other_cluster else node.name
            for node in nodes
            if node.state != "online"
        )
        if not absent:
            return []
        return [
            f"not online, and so not in the plan: {absent}. Such a node applies the declarations when it joins. "
            "It may still run a failover service that was paused or had a longer lease there after the backup, "
            "or a program that got a lock after the backup, until the lock's ttl is over. "
            "If the node was undefined after the backup, run `covey node undefine` again"
        ]
