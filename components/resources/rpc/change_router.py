"""Route a change to the node that owns the resource, follow it there, and record it in that node's audit log.

A change that has not started is dropped when its caller times out or disconnects. One that has started runs to its end.

The audit record has the caller, its kernel-verified uid, and the names of attributes and arguments. Values are omitted
because they may be sensitive. An audit failure does not block the change.
"""

import asyncio
import logging
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.rpc.driver import Background
from covey.bus.rpc.header_context import headers
from covey.bus.rpc.services.service import Request
from covey.bus.rpc.typed.interface import OneWay
from covey.bus.values import models
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.resources import ActionOutcome, ActionRun
from covey.components.resources.change_roles import needs_role_check, require_role
from covey.components.resources.effects import EffectRunner
from covey.components.resources.messages import ChangeRequest, ChangeState, DescribeClass, Withdrawn
from covey.components.resources.peers import PeerMethods, call_peer
from covey.controllers.runtime.interface import call_controller
from covey.controllers.schema.key_notation import key_text
from covey.controllers.schema.queries import Row
from covey.errors import BadAttribute, CoveyError, Denied, Overloaded, Refused, ResourceManaged

from .action_history import ActionHistory, Run
from .caller_watch import wait_for_disconnect
from .cluster_queries import ClusterQueries
from .failover_check import check_against_failover

log = logging.getLogger(__name__)

DEFAULT_TIMEOUT_SECONDS = 10.0

MAX_DETACHED_RUNS = 100
"""Unfinished detached actions per node. Other changes are bounded by the service's limit on requests."""

MAX_ROUTES = 2000
"""Runs whose node is remembered by the node that received them, so that following one needs no search."""

RUN_ID_PATTERN = re.compile(r"[0-9A-Za-z][0-9A-Za-z-]{7,63}")
"""A request id of this form becomes the id of the run."""

Outcome = Row | ActionOutcome


@dataclass
class _Pending:
    change: ChangeRequest
    caller: str
    uid: int
    headers: Mapping[str, str]
    detached: bool
    watch: asyncio.Task[None] | None = None
    key: str | None = None
    """The resource's key, once the change has been accepted."""


class ChangeRouter:
    """Accepts changes from clients and peers. `routes` maps run ids to nodes, or to 0 while that is being looked up."""

    def __init__(
        self, bus: Client, node: int, runner: EffectRunner, cluster: ClusterQueries, background: Background
    ) -> None:
        self.history = ActionHistory()
        self.routes: dict[str, int] = {}
        self.note_change: Callable[[ChangeRequest, Outcome], list[str]] = lambda change, result: []
        """Learns of each change that succeeded on this node, and returns warnings for its caller."""
        self.check_declarations: Callable[[ChangeRequest], Awaitable[None]] = _allow
        """Raises Refused if the declarations forbid a user's change on this node."""
        self._bus = bus
        self._node = node
        self._runner = runner
        self._cluster = cluster
        self._background = background
        self._pending: dict[str, _Pending] = {}
        runner.on("change_state", self._on_change_state)
        runner.check_change = self._recheck
        runner.headers_of_run = self._headers_of_run

    def new_run(self, request: Request) -> str:
        """Choose the id for an action that a client has requested."""
        requested = request.request_id
        run = requested if RUN_ID_PATTERN.fullmatch(requested) and requested not in self.routes else _new_id()
        self.remember_route(run, 0)
        return run

    def remember_route(self, run: str, node: int) -> None:
        """Note the node of a run."""
        self.routes[run] = node
        if len(self.routes) > MAX_ROUTES:
            del self.routes[next(iter(self.routes))]

    async def route[T](self, request: Request, node: int | None, change: ChangeRequest, expected: type[T]) -> T:
        """Apply a change on `node` (None for this node) on behalf of the caller. `expected` is its kind of outcome."""
        outcome: object
        change = msgspec.structs.replace(change, role=request.role)
        node = await self._find_actor(request, change) or node
        if (peer := self._choose_peer(node, change)) is None:
            outcome = await self.execute(change, request.source, request.uid, request)
        else:
            async with self._forwarding(request, peer, change) as (methods, forwarded):
                outcome = await methods.change_local(change=forwarded, who=request.source, uid=request.uid)
        return models.convert(outcome, expected, f"the outcome of {change.what}")

    async def route_detached(self, request: Request, node: int, change: ChangeRequest) -> ActionRun:
        """Submit an action on `node` on behalf of the caller."""
        change = msgspec.structs.replace(change, role=request.role)
        node = await self._find_actor(request, change) or node
        if self._choose_peer(node, change) is None:
            return await self.detach(change, request.source, request.uid, request)
        async with self._forwarding(request, node, change) as (methods, forwarded):
            return await methods.detach_local(change=forwarded, who=request.source, uid=request.uid)

    async def execute(self, change: ChangeRequest, caller: str, uid: int, request: Request) -> Outcome:
        """Apply a change locally and return its outcome."""
        await self._check(change, caller, uid)
        run, outcome = self._submit(_Pending(change, caller, uid, request.headers, detached=False), request.cause)
        try:
            return await _unwrap(outcome)
        except asyncio.CancelledError:
            self.withdraw(run)
            raise

    async def detach(self, change: ChangeRequest, caller: str, uid: int, request: Request) -> ActionRun:
        """Submit an action locally and return its summary without waiting."""
        await self._check(change, caller, uid)
        if sum(pending.detached for pending in self._pending.values()) >= MAX_DETACHED_RUNS:
            text = f"node {self._cluster.names[self._node]} already has {MAX_DETACHED_RUNS} unfinished detached actions"
            raise Overloaded(text, "nothing was run; see `covey resource actions --running`")
        run, outcome = self._submit(_Pending(change, caller, uid, request.headers, detached=True), request.cause)
        if run not in self.history.runs:  # It was rejected, and the outcome is the error.
            await _unwrap(outcome)
        accepted = self.history.runs[run]
        sensitive_fields = [field.name for field in accepted.state.result if field.has_secrets]
        warnings = [f"{name} is sensitive, so a detached run does not keep it" for name in sensitive_fields]
        return msgspec.structs.replace(accepted.summary, warnings=warnings)

    def withdraw(self, run: str, reason: str = "its caller timed out") -> None:
        """Drop a change unless it has started or is detached."""
        if run in self._pending and not self._pending[run].detached:
            self._runner.feed(Withdrawn(run, reason))

    async def cancel(self, run: Run, caller: str, uid: int) -> None:
        """Drop a queued action, or ask the controller to cancel a running one."""
        summary = run.summary
        if run.state.begun:
            await call_controller(self._bus, service=f"controller.{run.state.controller}").cancel(run=summary.run)
            run.mark_cancelling()
        else:
            self._runner.feed(Withdrawn(summary.run, "it was cancelled"))
        await audit_cancellation(self._bus, summary, caller, uid, "done")

    async def _find_actor(self, request: Request, change: ChangeRequest) -> int | None:
        """Return the node that must make a change if its class is cluster-scoped. It gets half of the caller's time."""
        if controller := self._cluster.variants.table.controller_with_actor(change.cls):
            return await self._cluster.actors.require(controller, (request.budget or DEFAULT_TIMEOUT_SECONDS) / 2)
        return None

    def _choose_peer(self, node: int | None, change: ChangeRequest) -> int | None:
        """Note where a run goes, and return that node unless it is this one."""
        if change.run in self.routes:
            self.routes[change.run] = node or self._node
        return None if node == self._node else node

    @asynccontextmanager
    async def _forwarding(
        self, request: Request, node: int, change: ChangeRequest
    ) -> AsyncIterator[tuple[PeerMethods, ChangeRequest]]:
        """Yield a peer and the change to send it, and withdraw the change if the call is cancelled."""
        change = msgspec.structs.replace(change, run=change.run or _new_id(), values=msgspec.to_builtins(change.values))
        try:
            with headers(request.headers):
                yield call_peer(self._bus, node=node, timeout=request.budget or DEFAULT_TIMEOUT_SECONDS), change
        except asyncio.CancelledError:  # The peer's timeout started later, so it would still run the change.
            with suppress(CoveyError):
                await call_peer(OneWay(self._bus), node=node).withdraw_local(run=change.run)
            raise

    async def _check(self, change: ChangeRequest, caller: str, uid: int) -> None:
        try:
            if needs_role_check(change):
                for variant in await self._cluster.variants.fetch_variants(change.cls):
                    require_role(change, variant.description)
            await check_against_failover(self._bus, self._cluster, change, self._node)
            await self.check_declarations(change)
        except (Denied, Refused, ResourceManaged) as error:
            await audit(
                self._bus, caller, uid, f"resource_{change.what}", error.code, _audit_details(change, change.id)
            )
            raise

    async def _recheck(self, change: ChangeRequest) -> None:
        """Raise CoveyError if a change that has waited is no longer allowed."""
        await check_against_failover(self._bus, self._cluster, change, self._node)
        if change.run in self._pending:  # Any other change is the node's own, which a plan has checked.
            await self.check_declarations(change)

    def _submit(self, pending: _Pending, cause: str) -> tuple[str, Awaitable[Outcome | CoveyError]]:
        run = pending.change.run
        if not run or run in self._pending or run in self.history.runs:
            run = _new_id()
        pending.change = msgspec.structs.replace(pending.change, run=run)
        self._pending[run] = pending
        response = self._runner.request(pending.change, cause)
        return run, self._background.start(self._record_outcome(pending, response), f"change {run}")

    def _headers_of_run(self, run: str) -> Mapping[str, str]:
        """Return the request headers of the pending change with the id `run`, to pass on to its controller."""
        pending = self._pending.get(run)
        return pending.headers if pending else {}

    def _on_change_state(self, state: ChangeState) -> None:
        pending = self._pending[state.run]
        pending.key = key_text(state.key)
        if pending.change.what == "run":
            if state.run not in self.history.runs:
                self.history.runs[state.run] = Run(self._node, pending.change, pending.caller, pending.uid, state)
            if state.begun:
                self.history.runs[state.run].begin(state)
        if pending.watch is not None:
            pending.watch.cancel()
        elif not (state.begun or pending.detached):
            pending.watch = self._background.start(self._withdraw_on_disconnect(pending), f"caller of {state.run}")

    async def _withdraw_on_disconnect(self, pending: _Pending) -> None:
        await wait_for_disconnect(self._bus, pending.caller)
        self.withdraw(pending.change.run, "its caller disconnected")

    async def _record_outcome(self, pending: _Pending, response: Awaitable[Outcome]) -> Outcome | CoveyError:
        """Record the outcome of a change, whether or not its caller still waits."""
        change = pending.change
        outcome: Outcome | CoveyError
        try:
            outcome = await response
            outcome.warnings = [*(outcome.warnings or ()), *self.note_change(change, outcome)]
        except BadAttribute as error:
            outcome = await self._with_class_version(change.cls, error)
        except CoveyError as error:
            outcome = error
        finally:
            del self._pending[change.run]
            if pending.watch is not None:
                pending.watch.cancel()
        if not isinstance(outcome, Row):
            self.history.end(change.run, outcome)
        code, resource_id = (outcome.code, None) if isinstance(outcome, CoveyError) else ("done", outcome.id)
        details = _audit_details(change, change.id or resource_id, pending.key)
        await audit(self._bus, pending.caller, pending.uid, f"resource_{change.what}", code, details)
        return outcome

    async def _with_class_version(self, cls: str, refusal: BadAttribute) -> BadAttribute:
        """Say which node and which version of a class have refused a value, if others may accept it."""
        with suppress(CoveyError):
            description = await self._runner.request(DescribeClass(cls))
            if description.version > 1 or self._cluster.variants.table.difference(cls):
                name = self._cluster.names[self._node]
                refusal.message += f" (in version {description.version} of the class, on {name})"
        return refusal


async def _allow(change: ChangeRequest) -> None:
    pass


async def _unwrap(outcome: Awaitable[Outcome | CoveyError]) -> Outcome:
    result = await asyncio.shield(outcome)
    if isinstance(result, CoveyError):
        raise result
    return result


def _audit_details(change: ChangeRequest, resource_id: str | None, key: str | None = None) -> dict[str, Any]:
    details: dict[str, Any] = {"class": change.cls, "id": resource_id, "names": sorted(change.values)}
    if key:
        details["key"] = key
    if change.action:
        details["action"] = change.action
        details["run"] = change.run
    if change.force:
        details["force"] = True
    if not change.if_reversible:
        details["allow_irreversible"] = True
    return details


def _new_id() -> str:
    return secrets.token_hex(6)


async def audit_cancellation(bus: Client, run: ActionRun, caller: str, uid: int, outcome: str) -> None:
    """Record an attempt to cancel an action."""
    details = {"class": run.cls, "id": run.id, "key": key_text(run.key), "action": run.action, "run": run.run}
    await audit(bus, caller, uid, "resource_cancel", outcome, details)


async def audit(bus: Client, caller: str, uid: int, what: str, outcome: str, details: dict[str, Any]) -> None:
    """Write an audit record through the DCM. Failures are logged, not raised."""
    try:
        await call_dcm(bus).audit(who=caller, uid=uid, what=what, outcome=outcome, about=details)
    except CoveyError as error:
        log.error("cannot write audit record for %s of %s by %s: %s", what, details, caller, error)
