"""Execute the state machine's effects as bus calls, feeding back exactly one result or error per request."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from ...bus.machine import Address, Effect, Message, Notify, Received, Send
from ...bus.rpc.client import Client
from ...bus.rpc.driver import Background, Driver, Steppable, perform_common
from ...errors import CoveyError, NoService
from ..registry.client import read_all
from .messages import (
    AwaitReports,
    CallFailed,
    Change,
    Changed,
    ChangeRequest,
    Describe,
    Described,
    Discover,
    Discovered,
    Read,
    ReadResult,
    ReadStored,
    Reported,
    StoredItems,
    Write,
    Written,
)
from .settings import Settings
from .timestamps import current_timestamp

log = logging.getLogger(__name__)

REGISTRY_TIMEOUT_SECONDS = 30.0
"""Transaction timeout in seconds. Longer than the state machine's retry interval."""

REPORT_POLL_SECONDS = 60.0
"""Seconds for which one call waits for a controller's reports."""


class Machine(Steppable[Effect], Protocol):
    """A state machine of the Resource Manager."""

    settings: Settings


class EffectRunner:
    """Connects the state machine to the bus."""

    def __init__(
        self, bus: Client, machine: Machine, background: Background, cache: dict[str, Any] | None = None
    ) -> None:
        """`cache` caches each controller's last discovery across runs in this process."""
        self.driver = Driver(machine, self.perform)
        self.feed = self.driver.feed
        self.request = self.driver.request
        self.check_change: Callable[[ChangeRequest], Awaitable[None]] | None = None
        """Raises CoveyError if a change that was queued is no longer allowed."""
        self._bus = bus
        self._settings = machine.settings
        self._background = background
        self._last_discoveries: dict[str, Discovered] = {} if cache is None else cache.setdefault("found", {})
        self._cached_discoveries = dict(self._last_discoveries)  # Results of the previous run, each used once.
        self._listeners: dict[str, Callable[[Any], None]] = {}

    def on(self, topic: str, listener: Callable[[Any], None]) -> None:
        """Call `listener` with the body of every `Notify(what)`."""
        self._listeners[topic] = listener

    def perform(self, effect: Effect) -> None:
        """Start executing an effect."""
        match effect:
            case Notify(topic, body):
                self._listeners[topic](body)
            case Send(to, message, cause):
                self._background.start(
                    self._send(to, message, cause, effect), name=f"{to.service}.{type(message).__name__}"
                )
            case _:
                raise TypeError(f"unexpected Resource Manager effect {type(effect).__name__}")

    async def _send(self, to: Address, message: Message, cause: str, effect: Send) -> None:
        match message:
            case Describe(id) | Discover(id) | AwaitReports(id) | Read(id) | Change(id) | ReadStored(id) | Write(id):
                try:
                    response = await self._call(to, message, cause)
                except CoveyError as error:
                    response = _to_call_failure(id, to, error)
                except (TypeError, ValueError, KeyError, AttributeError) as error:
                    # A third-party controller or another version may return data of an unexpected shape.
                    response = CallFailed(id, "plugin.failed", f"malformed response: {error!r}"[:200])
                self.feed(Received(to, response))
            case _:
                try:
                    await perform_common(self._bus, effect)
                except CoveyError as error:
                    log.debug("%s to %s@%s: %s", type(message).__name__, to.service, to.node, error)

    async def _call(self, to: Address, message: Message, cause: str) -> Message:
        bus, settings = self._bus, self._settings
        match message:
            case Describe(id):
                descriptions = await bus.call(to.service, "classes", timeout=settings.describe_deadline, cause=cause)
                return Described(id, tuple(descriptions), **await self._read_profile(to, cause))
            case Discover(id) if to.service in self._cached_discoveries:
                cached = self._cached_discoveries.pop(to.service)
                return Discovered(id, cached.found, cached.at, cached.findings, cached=True)
            case Discover():
                return await self._discover(to, message, cause)
            case AwaitReports(id):
                timeout = REPORT_POLL_SECONDS + settings.discover_deadline
                result = await bus.call(to.service, "reports", timeout=timeout, cause=cause, wait=REPORT_POLL_SECONDS)
                return Reported(
                    id,
                    tuple(result["reports"]),
                    current_timestamp(),
                    tuple(result["findings"]),
                    result["lost"],
                    result.get("task_failure", ""),
                    result.get("reread", False),
                )
            case Change(id, method, deadline, arguments, recheck):
                if recheck is not None and self.check_change is not None:
                    await self.check_change(recheck)
                timeout = deadline + settings.change_margin / 2
                result = await bus.call(to.service, method, timeout=timeout, cause=cause, **arguments)
                findings = tuple(result.get("findings") or ())
                secret_fields = tuple(result.get("secret_fields") or ())
                return Changed(
                    id, current_timestamp(), result.get("attributes"), result.get("result"), findings, secret_fields
                )
            case Read(id, cls, key, stored, deadline):
                result = await bus.call(
                    to.service, "read", timeout=deadline, cause=cause, cls=cls, key=key, stored=stored
                )
                return ReadResult(id, result["attributes"], tuple(result.get("findings") or ()))
            case ReadStored(id, prefix):
                items = await read_all(bus, prefix, cause=cause)
                return StoredItems(id, tuple((item["key"], item["value"], item["mod_revision"]) for item in items))
            case Write(id, compare, puts, deletes):
                result = await bus.call(
                    "registry",
                    "txn",
                    timeout=REGISTRY_TIMEOUT_SECONDS,
                    request_id=id,
                    cause=cause,
                    compare=[{"key": key, "mod_revision": revision} for key, revision in compare],
                    then=[{"op": "put", "key": key, "value": value} for key, value in puts]
                    + [{"op": "delete", "key": key} for key in deletes],
                )
                return Written(id, result["succeeded"], result["revision"])
            case _:
                raise TypeError(f"unexpected request {type(message).__name__}")

    async def _read_profile(self, to: Address, cause: str) -> dict[str, Any]:
        profile = await self._bus.call(to.service, "profile", timeout=self._settings.describe_deadline, cause=cause)
        return {name: profile[name] for name in ("discover_deadline", "pushes", "single_threaded")}

    async def _discover(self, to: Address, request: Discover, cause: str) -> Discovered:
        """Feed the pages of a discovery to the machine, except the last, which is returned."""
        timeout = request.deadline + self._settings.change_margin / 2  # Leave it time to report where it hung.
        result = await self._bus.call(to.service, "discover", timeout=timeout, cause=cause, paged=True)
        at = current_timestamp()
        resources: list[Any] = []
        findings: list[Any] = []
        while True:
            more = bool(result.get("more"))
            page = Discovered(request.id, tuple(result["found"]), at, tuple(result.get("findings") or ()), more=more)
            resources += page.found
            findings += page.findings
            if not more or len(resources) > self._settings.max_resources:
                self._last_discoveries[to.service] = Discovered(request.id, tuple(resources), at, tuple(findings))
                return page
            self.feed(Received(to, page))
            result = await self._bus.call(
                to.service, "next_page", timeout=self._settings.discover_deadline, cause=cause
            )


def _to_call_failure(id: str, to: Address, error: CoveyError) -> CallFailed:
    """Describe a failed call, naming a missing controller instead of its bus service."""
    if (
        isinstance(error, NoService)
        and to.service.startswith("controller.")
        and error.details.get("service") == to.service
    ):
        name = to.service.removeprefix("controller.")
        return CallFailed(id, error.code, f"the controller {name} is not running; see `covey plugin why {name}`")
    return CallFailed(id, error.code, error.message, error.hint)
