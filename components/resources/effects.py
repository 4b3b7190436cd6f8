"""Execute the state machine's effects as bus calls, feeding back exactly one result or error per request."""

import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

from covey.bus.machine import Address, Effect, Message, Notify, Received, Send
from covey.bus.rpc.client import Client
from covey.bus.rpc.driver import Background, Driver, Steppable, perform_common
from covey.bus.rpc.header_context import headers
from covey.bus.wall_clock import current_timestamp
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.registry import Comparison, Operation, call_registry
from covey.controllers.api.base import requested_pause
from covey.controllers.runtime.interface import ReportedAttributes, call_controller
from covey.errors import CoveyError, Malformed, NoService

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
        self.long_poll = self.driver.long_poll
        self.check_change: Callable[[ChangeRequest], Awaitable[None]] | None = None
        """Raises CoveyError if a change that was queued is no longer allowed."""
        self.headers_of_run: Callable[[str], Mapping[str, str]] = lambda run: {}
        """Returns the headers of the request for a change. The node's own changes have none."""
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
            case Send(to, message):
                self._background.start(self._send(effect), name=f"{to.service}.{type(message).__name__}")
            case _:
                raise TypeError(f"unexpected Resource Manager effect {type(effect).__name__}")

    async def _send(self, effect: Send) -> None:
        to, message = effect.to, effect.message
        match message:
            case Describe(id) | Discover(id) | AwaitReports(id) | Read(id) | Change(id) | ReadStored(id) | Write(id):
                try:
                    response = await self._call(to, message, effect.cause)
                except (Malformed, TypeError, ValueError) as error:
                    # A third-party controller or another version may return data of an unexpected shape.
                    response = CallFailed(id, "plugin.failed", f"malformed response: {error}"[:200])
                except CoveyError as error:
                    response = _to_call_failure(id, to, error)
                self.feed(Received(to, response))
            case _:
                try:
                    await perform_common(self._bus, effect)
                except CoveyError as error:
                    log.debug("%s to %s@%s: %s", type(message).__name__, to.service, to.node, error)

    async def _call(self, to: Address, message: Message, cause: str) -> Message:
        bus, settings = self._bus, self._settings
        controller = partial(call_controller, bus, service=to.service, cause=cause)
        match message:
            case Describe(id):
                descriptions = await controller(timeout=settings.describe_deadline).classes()
                profile = await controller(timeout=settings.describe_deadline).profile()
                return Described(
                    id,
                    tuple(descriptions),
                    profile.discover_deadline,
                    profile.pushes,
                    profile.single_threaded,
                    profile.setup_hooks,
                    profile.options_digest,
                )
            case Discover(id) if to.service in self._cached_discoveries:
                cached = self._cached_discoveries.pop(to.service)
                return Discovered(id, cached.found, cached.at, cached.findings, cached=True)
            case Discover():
                return await self._discover(to, message, cause)
            case AwaitReports(id):
                timeout = REPORT_POLL_SECONDS + settings.discover_deadline
                pushed = await controller(timeout=timeout).reports(wait=REPORT_POLL_SECONDS)
                reports, findings, at = tuple(pushed.reports), tuple(pushed.findings), current_timestamp()
                return Reported(id, reports, at, findings, pushed.lost, pushed.task_failure, pushed.reread)
            case Change():
                if message.recheck is not None and self.check_change is not None:
                    await self.check_change(message.recheck)
                with headers(self.headers_of_run(message.run)):
                    return await self._change(to, message, cause)
            case Read(id, cls, key, stored, deadline):
                read = await controller(timeout=deadline).read(cls=cls, key=key, stored=stored)
                return ReadResult(id, read.attributes, tuple(read.findings))
            case ReadStored(id, prefix):
                items = await read_prefix(bus, prefix, cause=cause)
                return StoredItems(id, tuple((item.key, item.value, item.mod_revision) for item in items))
            case Write(id, compare, puts, deletes):
                written = await call_registry(bus, timeout=REGISTRY_TIMEOUT_SECONDS, request_id=id, cause=cause).txn(
                    compare=tuple(Comparison(key, revision) for key, revision in compare),
                    then=(
                        *(Operation("put", key, value) for key, value in puts),
                        *(Operation("delete", key) for key in deletes),
                    ),
                )
                return Written(id, written.succeeded, written.revision)
            case _:
                raise TypeError(f"unexpected request {type(message).__name__}")

    async def _change(self, to: Address, change: Change, cause: str) -> Changed:
        timeout = change.deadline + self._settings.change_margin / 2
        controller = call_controller(self._bus, service=to.service, timeout=timeout, cause=cause)
        if change.verb == "action":
            ran = await controller.action(**change.arguments)
            secret_fields = tuple(ran.secret_fields or ())
            return Changed(change.id, current_timestamp(), None, ran.result, tuple(ran.findings), secret_fields)
        methods: dict[str, Callable[..., Awaitable[ReportedAttributes]]] = {
            "set": controller.set,
            "define": controller.define,
            "undefine": controller.undefine,
            "restore": controller.restore,
        }
        reported = await methods[change.verb](**change.arguments)
        return Changed(change.id, current_timestamp(), reported.attributes, None, tuple(reported.findings))

    async def _discover(self, to: Address, request: Discover, cause: str) -> Discovered:
        """Feed the pages of a discovery to the machine, except the last, which is returned."""
        controller = partial(call_controller, self._bus, service=to.service, cause=cause)
        # The margin leaves the controller time to report where it hung.
        result = await controller(timeout=request.deadline + self._settings.change_margin / 2).discover(paged=True)
        at = current_timestamp()
        resources: list[Any] = []
        findings: list[Any] = []
        outstanding = tuple(result.outstanding or ())
        while True:
            more = bool(result.more)
            found = tuple(result.found)
            page = Discovered(request.id, found, at, tuple(result.findings), more=more, outstanding=outstanding)
            resources += page.found
            findings += page.findings
            if not more or len(resources) > self._settings.max_resources:
                self._last_discoveries[to.service] = Discovered(request.id, tuple(resources), at, tuple(findings))
                return page
            self.feed(Received(to, page))
            result = await controller(timeout=self._settings.discover_deadline).next_page()


def _to_call_failure(id: str, to: Address, error: CoveyError) -> CallFailed:
    """Describe a failed call, naming a missing controller instead of its bus service."""
    is_missing = isinstance(error, NoService) and error.details.get("service") == to.service
    name = to.service.removeprefix("controller.")
    if is_missing and to.service.startswith("controller."):
        reason = f"the controller {name} is not running; see `covey plugin why {name}`"
        return CallFailed(id, error.code, reason, is_unavailable=True)
    is_stopping = error.details.get("stopping") == name
    return CallFailed(
        id, error.code, error.message, error.hint, is_unavailable=is_stopping, retry_after=requested_pause(error)
    )
