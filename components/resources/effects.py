"""Execute the state machine's effects as bus calls, feeding back exactly one result or error per request."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any

from ...bus import wall_clock
from ...bus.machine import Address, Effect, Message, Notify, Received, Send
from ...bus.rpc.client import Client
from ...bus.rpc.driver import Background, Driver, perform_common
from ...errors import CoveyError, NoService
from ..registry.client import read_all
from .machine import ResourcesMachine
from .messages import (
    AwaitReports,
    CallFailed,
    Change,
    Changed,
    ChangeOne,
    Describe,
    Described,
    Discover,
    Discovered,
    Read,
    ReadStored,
    Reported,
    Stored,
    Values,
    Write,
    Written,
)

log = logging.getLogger(__name__)

REGISTRY_TIMEOUT = 30.0
"""Transaction timeout in seconds. Longer than the state machine's retry interval."""

REPORT_WAIT = 60.0
"""Seconds for which one call waits for a controller's reports."""


class EffectRunner:
    """Connects the state machine to the bus."""

    def __init__(
        self, bus: Client, machine: ResourcesMachine, background: Background, kept: dict[str, Any] | None = None
    ) -> None:
        """`kept` caches each controller's last discovery across runs in this process."""
        self.driver = Driver(machine, self.perform)
        self.feed = self.driver.feed
        self.ask = self.driver.request
        self.check_change: Callable[[ChangeOne], Awaitable[None]] | None = None
        """Raises CoveyError if a change that was queued is no longer allowed."""
        self._bus = bus
        self._settings = machine.settings
        self._background = background
        self._found: dict[str, Discovered] = {} if kept is None else kept.setdefault("found", {})
        self._remembered = dict(self._found)  # what was found in the life before, each used once
        self._notified: dict[str, Callable[[Any], None]] = {}

    def on(self, what: str, function: Callable[[Any], None]) -> None:
        """Call `function` with the body of every `Notify(what)`."""
        self._notified[what] = function

    def perform(self, effect: Effect) -> None:
        """Start executing an effect."""
        match effect:
            case Notify(what, body):
                self._notified[what](body)
            case Send(to, message, cause):
                self._background.start(
                    self._carry_out(to, message, cause, effect), name=f"{to.service}.{type(message).__name__}"
                )
            case _:
                raise TypeError(f"unexpected Resource Manager effect {type(effect).__name__}")

    async def _carry_out(self, to: Address, message: Message, cause: str, effect: Send) -> None:
        match message:
            case Describe(id) | Discover(id) | AwaitReports(id) | Read(id) | Change(id) | ReadStored(id) | Write(id):
                try:
                    answer = await self._call(to, message, cause)
                except CoveyError as problem:
                    answer = _failure(id, to, problem)
                except (TypeError, ValueError, KeyError, AttributeError) as problem:
                    # An answer of another shape than its verb promises: other people's code, or another version.
                    answer = CallFailed(id, "plugin.failed", f"malformed response: {problem!r}"[:200])
                self.feed(Received(to, answer))
            case _:
                try:
                    await perform_common(self._bus, effect)
                except CoveyError as problem:
                    log.debug("%s to %s@%s: %s", type(message).__name__, to.service, to.node, problem)

    async def _call(self, to: Address, message: Message, cause: str) -> Message:
        bus, settings = self._bus, self._settings
        match message:
            case Describe(id):
                wires = await bus.call(to.service, "classes", timeout=settings.describe_deadline, cause=cause)
                return Described(id, tuple(wires), **await self._profile(to, cause))
            case Discover(id) if to.service in self._remembered:
                known = self._remembered.pop(to.service)
                return Discovered(id, known.found, known.at, known.findings, remembered=True)
            case Discover():
                return await self._discover(to, message, cause)
            case AwaitReports(id):
                timeout = REPORT_WAIT + settings.discover_deadline
                result = await bus.call(to.service, "reports", timeout=timeout, cause=cause, wait=REPORT_WAIT)
                return Reported(id, tuple(result["reports"]), _at(), tuple(result["findings"]), result["lost"])
            case Change(id, verb, deadline, arguments, recheck):
                if recheck is not None and self.check_change is not None:
                    await self.check_change(recheck)
                timeout = deadline + settings.change_margin / 2
                result = await bus.call(to.service, verb, timeout=timeout, cause=cause, **arguments)
                findings = tuple(result.get("findings") or ())
                secret = tuple(result.get("secret_fields") or ())
                return Changed(id, _at(), result.get("attributes"), result.get("result"), findings, secret)
            case Read(id, cls, key, stored, deadline):
                result = await bus.call(
                    to.service, "read", timeout=deadline, cause=cause, cls=cls, key=key, stored=stored
                )
                return Values(id, result["attributes"], tuple(result.get("findings") or ()))
            case ReadStored(id, prefix):
                items = await read_all(bus, prefix, cause=cause)
                return Stored(id, tuple((item["key"], item["value"], item["mod_revision"]) for item in items))
            case Write(id, compare, puts, deletes):
                result = await bus.call(
                    "registry",
                    "txn",
                    timeout=REGISTRY_TIMEOUT,
                    request_id=id,
                    cause=cause,
                    compare=[{"key": key, "mod_revision": revision} for key, revision in compare],
                    then=[{"op": "put", "key": key, "value": value} for key, value in puts]
                    + [{"op": "delete", "key": key} for key in deletes],
                )
                return Written(id, result["succeeded"], result["revision"])
            case _:
                raise TypeError(f"unexpected request {type(message).__name__}")

    async def _profile(self, to: Address, cause: str) -> dict[str, Any]:
        found = await self._bus.call(to.service, "profile", timeout=self._settings.describe_deadline, cause=cause)
        return {name: found[name] for name in ("discover_deadline", "pushes", "single_threaded")}

    async def _discover(self, to: Address, order: Discover, cause: str) -> Discovered:
        """Feed the pages of a discovery to the machine, except the last, which is returned."""
        timeout = order.deadline + self._settings.change_margin / 2  # it may say late where it hangs
        result = await self._bus.call(to.service, "discover", timeout=timeout, cause=cause, paged=True)
        at = _at()
        found: list[Any] = []
        findings: list[Any] = []
        while True:
            more = bool(result.get("more"))
            page = Discovered(order.id, tuple(result["found"]), at, tuple(result.get("findings") or ()), more=more)
            found += page.found
            findings += page.findings
            if not more or len(found) > self._settings.most_resources:
                self._found[to.service] = Discovered(order.id, tuple(found), at, tuple(findings))
                return page
            self.feed(Received(to, page))
            result = await self._bus.call(
                to.service, "next_page", timeout=self._settings.discover_deadline, cause=cause
            )


def _failure(id: str, to: Address, problem: CoveyError) -> CallFailed:
    """Describe a failed call, naming a missing controller instead of its bus service."""
    if isinstance(problem, NoService) and to.service.startswith("controller.") and f"'{to.service}'" in problem.message:
        name = to.service.removeprefix("controller.")
        return CallFailed(id, problem.code, f"the controller {name} is not running; see `covey plugin why {name}`")
    return CallFailed(id, problem.code, problem.message, problem.hint)


def _at() -> str:
    return wall_clock.now().isoformat(timespec="milliseconds").replace("+00:00", "Z")
