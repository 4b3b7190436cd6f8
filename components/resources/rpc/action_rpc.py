"""The RPC methods that list, follow and cancel actions on any node."""

from collections.abc import Awaitable, Callable
from typing import Annotated

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.calls.fan_out import call_each
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import Request, Seconds, verb
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.components.interfaces.resources import ActionListing, ActionRun
from covey.components.resources.change_roles import as_forwarded
from covey.components.resources.messages import SERVICE, ChangeRequest
from covey.components.resources.peers import PeerMethods, call_peer
from covey.components.resources.settings import Settings
from covey.controllers.schema.queries import Progress
from covey.errors import CoveyError, Denied, NotFound

from .action_history import MAX_FINISHED_RUNS, Run, select_recent
from .change_router import ChangeRouter, audit_cancellation
from .cluster_queries import MAX_POLL_SECONDS, ClusterQueries

Limit = Annotated[int, msgspec.Meta(ge=0, le=MAX_FINISHED_RUNS)]

PEER_MARGIN_SECONDS = 5.0
"""Seconds allowed for a peer's response, beyond the time that it is asked to wait."""


class ActionHandlers:
    """The part of the Resource Manager's service that deals with runs of actions."""

    _bus: Client
    _cluster: ClusterQueries
    _changes: ChangeRouter
    _settings: Settings

    @verb(Role.OPERATOR, read_only=True)
    async def actions(self, *, cls: str = "", of_node: int | None = None, limit: Limit = 20) -> ActionListing:
        """List the unfinished actions of all nodes and the last `limit` finished ones: `items` and `warnings`.

        An item is `{run, class, id, key, node, action, state, who, uid, submitted, started, ended, progress, result,
        error, warnings}`. Sensitive results are redacted.
        """
        items, warnings = await self._collect_runs(of_node, lambda peer: peer.actions_local(cls=cls, limit=limit))
        return ActionListing(select_recent(items, limit), warnings)

    @verb(Role.OPERATOR, long_poll=True, read_only=True)
    async def action_wait(self, *, run: str, after: int | None = None, wait: Seconds = 5.0) -> ActionRun:
        """Wait up to `wait` seconds for an action to end, and return its item with the progress `reports`.

        With `after`, also return as soon as there are reports with a higher `number`, and only those.
        """
        wait = clamp_wait(wait, MAX_POLL_SECONDS)
        peer = call_peer(self._bus, node=await self._find_node(run), timeout=wait + PEER_MARGIN_SECONDS)
        return await peer.wait_local(run=run, after=after, wait=wait)

    @verb(Role.OPERATOR)
    async def action_cancel(self, request: Request, *, run: str) -> ActionRun:
        """Drop a queued action or ask a running one to stop, and return its item. A finished one is left as it is."""
        peer = call_peer(self._bus, node=await self._find_node(run))
        if request.role < Role.ADMIN:
            await self._require_role_to_cancel(request, await peer.wait_local(run=run, after=None, wait=0))
        return await peer.cancel_local(run=run, who=request.source, uid=request.uid)

    @verb(Role.COMPONENT)
    async def actions_local(self, *, cls: str = "", run: str = "", limit: Limit = 20) -> list[ActionRun]:
        """List this node's actions, optionally only those of a class or the one with the id `run`."""
        summaries = (item.summary for item in self._changes.history.runs.values())
        return select_recent((item for item in summaries if cls in ("", item.cls) and run in ("", item.run)), limit)

    @verb(Role.COMPONENT, long_poll=True)
    async def wait_local(self, *, run: str, after: int | None, wait: Seconds) -> ActionRun:
        """Follow an action of this node."""
        return await self._require_run(run).follow(after, wait)

    @verb(Role.COMPONENT)
    async def cancel_local(self, request: Request, *, run: str, who: str, uid: int) -> ActionRun:
        """Cancel an action of this node."""
        self._require_peer(request)
        local_run = self._require_run(run)
        if not local_run.finished:
            await self._changes.cancel(local_run, who, uid)
        return local_run.summary

    @verb(Role.COMPONENT)
    async def detach_local(self, request: Request, *, change: ChangeRequest, who: str, uid: int) -> ActionRun:
        """Submit a detached action forwarded by another node's Resource Manager."""
        self._require_peer(request)
        return await self._changes.detach(as_forwarded(change), who, uid, request)

    @verb(Role.COMPONENT)
    def withdraw_local(self, request: Request, *, run: str) -> None:
        """Drop a forwarded change whose caller timed out, unless it has started."""
        self._require_peer(request)
        self._changes.withdraw(run)

    @verb(Role.COMPONENT)
    def action_progress(self, *, run: str, reports: list[Progress]) -> None:
        """Record the progress that a local controller reports."""
        if run in self._changes.history.runs:
            self._changes.history.runs[run].add_reports(reports)

    async def _require_role_to_cancel(self, request: Request, run: ActionRun) -> None:
        """Check that a caller who is not an admin may cancel a run. If not, audit the attempt and raise Denied.

        An operator may cancel the actions that operators may run. Cancelling a finished run has no effect, and is
        always allowed.
        """
        if run.ended is not None:
            return
        # Nodes may have different versions of a class, called variants. Use the variant on the run's node.
        variants = await self._cluster.variants.fetch_variants(run.cls)
        actions = [each.description.action(run.action) for each in variants if run.node in each.nodes]
        roles = {action.role for action in actions if action}
        # `roles` is empty while the class is unavailable. In that case, only the user who started the run may cancel.
        is_allowed = (roles == {"operator"}) if roles else (run.uid == request.uid)
        if not is_allowed:
            await audit_cancellation(self._bus, run, request.source, request.uid, Denied.code)
            raise Denied(f"cancelling {run.action} of a {run.cls} requires the role admin", "the action continues")

    def _require_peer(self, request: Request) -> None:
        if request.service != SERVICE:
            raise Denied(f"'{request.source}' is not a Resource Manager and cannot call this method")

    def _require_run(self, run: str) -> Run:
        if run not in self._changes.history.runs:
            raise _unknown_run_error(run, [])
        return self._changes.history.runs[run]

    async def _find_node(self, run: str) -> int:
        if run in self._changes.history.runs:
            return self._bus.node.number
        node = self._changes.routes.get(run)
        warnings: list[str] = []
        if node is None and run:
            items, warnings = await self._collect_runs(None, lambda peer: peer.actions_local(run=run))
            if items:
                node = items[0].node
                self._changes.remember_route(run, node)
        if not node:
            raise _unknown_run_error(run, warnings)
        return node

    async def _collect_runs(
        self, of_node: int | None, list_runs: Callable[[PeerMethods], Awaitable[list[ActionRun]]]
    ) -> tuple[list[ActionRun], list[str]]:
        nodes, warnings = await self._cluster.nodes() if of_node is None else ([of_node], [])
        items: list[ActionRun] = []
        timeout = self._settings.peer_deadline
        outcomes = await call_each(nodes, lambda node: list_runs(call_peer(self._bus, node=node, timeout=timeout)))
        for node, outcome in outcomes.items():
            if isinstance(outcome, CoveyError):
                warnings.append(f"node {self._cluster.names[node]}: its actions are missing: {outcome.message}")
            else:
                items.extend(outcome)
        return items, sorted(warnings)


def _unknown_run_error(run: str, warnings: list[str]) -> NotFound:
    hint = f"see `covey resource actions`; a node keeps its last {MAX_FINISHED_RUNS} until it restarts"
    return NotFound(f"no action has the id '{run[:64]}'", "; ".join([hint, *warnings]))
