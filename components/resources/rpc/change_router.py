"""Route a change to the node that owns the resource, follow it there, and record it in that node's audit log.

A change that has not started is dropped when its caller times out or disconnects. One that has started runs to its end.

The audit record has the caller, its kernel-verified uid, and the names of attributes and arguments. Values are omitted
because they may be sensitive. An audit failure does not block the change.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from ....bus.rpc.client import Client
from ....bus.rpc.driver import Background
from ....bus.rpc.service import Request
from ....errors import CoveyError, NoVerb, Overloaded, ResourceManaged, Unsupported
from ..effects import EffectRunner
from ..messages import SERVICE, ChangeOne, ChangeState, Withdrawn
from .action_history import ActionHistory, Run
from .caller_watch import disconnected
from .cluster_queries import ClusterQueries
from .failover_check import check_against_failover

log = logging.getLogger(__name__)

LONGEST = 10.0
"""Default timeout for a change, in seconds."""

MOST_DETACHED = 100
"""Unfinished detached actions per node. Other changes are bounded by the service's limit on requests."""

ROUTES_KEPT = 2000
"""Runs whose node is remembered by the node that received them, so that following one needs no search."""

RUN_ID = re.compile(r"[0-9A-Za-z][0-9A-Za-z-]{7,63}")
"""A request id of this form becomes the id of the run."""


@dataclass
class _Pending:
    change: ChangeOne
    who: str
    uid: int
    detached: bool
    watch: asyncio.Task[None] | None = None


class ChangeRouter:
    """Accepts changes from clients and peers. `routes` maps run ids to nodes, or to 0 while that is being looked up."""

    def __init__(
        self, bus: Client, node: int, orders: EffectRunner, cluster: ClusterQueries, background: Background
    ) -> None:
        self.history = ActionHistory()
        self.routes: dict[str, int] = {}
        self._bus = bus
        self._node = node
        self._orders = orders
        self._cluster = cluster
        self._background = background
        self._pending: dict[str, _Pending] = {}
        orders.on("change_state", self._advanced)
        orders.check_change = lambda change: check_against_failover(bus, cluster, change, node)

    def new_run(self, request: Request) -> str:
        """Choose the id for an action that a client has requested."""
        wished = request.request_id
        run = wished if RUN_ID.fullmatch(wished) and wished not in self.routes else _new_id()
        self.remember(run, 0)
        return run

    def remember(self, run: str, node: int) -> None:
        """Note the node of a run."""
        self.routes[run] = node
        if len(self.routes) > ROUTES_KEPT:
            del self.routes[next(iter(self.routes))]

    async def hand_on(
        self, request: Request, node: int | None, change: ChangeOne, detach: bool = False
    ) -> dict[str, Any]:
        """Apply a change on `node` (None for this node) on behalf of the caller."""
        if change.run in self.routes:
            self.routes[change.run] = node or self._node
        if node is None or node == self._node:
            if detach:
                return await self.detach(change, request.source, request.uid, request.cause)
            return await self.carry_out(change, request.source, request.uid, request.cause)
        await self._check(change, node, request.source, request.uid)  # An older node does not check for itself.
        change = msgspec.structs.replace(change, run=change.run or _new_id())
        arguments = {"change": msgspec.to_builtins(change), "who": request.source, "uid": request.uid}
        verb = "detach_local" if detach else "change_local"
        try:
            found: dict[str, Any] = await self._bus.call(
                SERVICE, verb, arguments, node=node, timeout=request.budget or LONGEST
            )
        except NoVerb:
            text = f"node {node} runs an older release that cannot detach actions"
            raise Unsupported(text, "nothing was run; upgrade that node, or do not detach") from None
        except asyncio.CancelledError:  # the owner's copy of the timeout started later
            with suppress(CoveyError):
                await self._bus.send(SERVICE, "withdraw_local", node=node, run=change.run)
            raise
        return found

    async def carry_out(self, change: ChangeOne, who: str, uid: int, cause: str) -> dict[str, Any]:
        """Apply a change locally and return its outcome."""
        await self._check(change, self._node, who, uid)
        run, outcome = self._submit(_Pending(change, who, uid, detached=False), cause)
        try:
            return await _result(outcome)
        except asyncio.CancelledError:
            self.withdraw(run)
            raise

    async def detach(self, change: ChangeOne, who: str, uid: int, cause: str) -> dict[str, Any]:
        """Submit an action locally and return its summary without waiting."""
        await self._check(change, self._node, who, uid)
        if sum(one.detached for one in self._pending.values()) >= MOST_DETACHED:
            text = f"node {self._node} already has {MOST_DETACHED} unfinished detached actions"
            raise Overloaded(text, "nothing was run; see `covey resource actions --running`")
        run, outcome = self._submit(_Pending(change, who, uid, detached=True), cause)
        if run not in self.history.runs:  # it was rejected
            return await _result(outcome)
        accepted = self.history.runs[run]
        lost = [field.name for field in accepted.state.result if field.has_secrets]
        warnings = [f"{name} is sensitive, so a detached run does not keep it" for name in lost]
        return {**accepted.summary, "warnings": warnings}

    def withdraw(self, run: str, reason: str = "its caller timed out") -> None:
        """Drop a change unless it has started or is detached."""
        if run in self._pending and not self._pending[run].detached:
            self._orders.feed(Withdrawn(run, reason))

    async def cancel(self, run: Run, who: str, uid: int) -> None:
        """Drop a queued action, or ask the controller to cancel a running one."""
        about = {name: run.summary[name] for name in ("class", "id", "action", "run")}
        if run.state.begun:
            await self._bus.call(f"controller.{run.state.controller}", "cancel", run=about["run"])
            run.cancelling()
        else:
            self._orders.feed(Withdrawn(about["run"], "it was cancelled"))
        await audit(self._bus, who, uid, "resource_cancel", "done", about)

    async def _check(self, change: ChangeOne, node: int, who: str, uid: int) -> None:
        try:
            await check_against_failover(self._bus, self._cluster, change, node)
        except ResourceManaged as error:
            await audit(self._bus, who, uid, f"resource_{change.what}", error.code, _audit_details(change, change.id))
            raise

    def _submit(self, pending: _Pending, cause: str) -> tuple[str, Awaitable[dict[str, Any] | CoveyError]]:
        run = pending.change.run
        if not run or run in self._pending or run in self.history.runs:
            run = _new_id()
        pending.change = msgspec.structs.replace(pending.change, run=run)
        self._pending[run] = pending
        answer = self._orders.ask(pending.change, cause)
        return run, self._background.start(self._conclude(pending, answer), f"change {run}")

    def _advanced(self, state: ChangeState) -> None:
        pending = self._pending[state.run]
        if pending.change.what == "run":
            if state.run not in self.history.runs:
                self.history.runs[state.run] = Run(self._node, pending.change, pending.who, pending.uid, state)
            if state.begun:
                self.history.runs[state.run].begin(state)
        if pending.watch is not None:
            pending.watch.cancel()
        elif not (state.begun or pending.detached):
            pending.watch = self._background.start(self._watch(pending), f"caller of {state.run}")

    async def _watch(self, pending: _Pending) -> None:
        await disconnected(self._bus, pending.who)
        self.withdraw(pending.change.run, "its caller disconnected")

    async def _conclude(self, pending: _Pending, answer: Awaitable[dict[str, Any]]) -> dict[str, Any] | CoveyError:
        """Record the outcome of a change, whether or not its caller still waits."""
        change = pending.change
        outcome: dict[str, Any] | CoveyError
        try:
            outcome = await answer
        except CoveyError as problem:
            outcome = problem
        finally:
            del self._pending[change.run]
            if pending.watch is not None:
                pending.watch.cancel()
        self.history.end(change.run, outcome)
        code, found = (outcome.code, {}) if isinstance(outcome, CoveyError) else ("done", outcome)
        about = _audit_details(change, change.id or found.get("id"))
        await audit(self._bus, pending.who, pending.uid, f"resource_{change.what}", code, about)
        return outcome


async def _result(outcome: Awaitable[dict[str, Any] | CoveyError]) -> dict[str, Any]:
    found = await asyncio.shield(outcome)
    if isinstance(found, CoveyError):
        raise found
    return found


def _audit_details(change: ChangeOne, resource_id: str | None) -> dict[str, Any]:
    details: dict[str, Any] = {"class": change.cls, "id": resource_id, "names": sorted(change.values)}
    if change.action:
        details["action"] = change.action
    if change.force:
        details["force"] = True
    return details


def _new_id() -> str:
    return secrets.token_hex(6)


async def audit(bus: Client, who: str, uid: int, what: str, outcome: str, about: dict[str, Any]) -> None:
    """Write an audit record through the DCM. Failures are logged, not raised."""
    try:
        await bus.call("dcm", "audit", who=who, uid=uid, what=what, outcome=outcome, about=about)
    except CoveyError as problem:
        log.error("cannot write audit record for %s of %s by %s: %s", what, about, who, problem)
