"""The RPC service of one controller, `controller.<name>`.

It validates arguments and results, redacts sensitive attributes and runs one discovery at a time. A controller that
failed to load is still served, and its methods report the reason.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial, update_wrapper
from typing import Any

import msgspec

from ...bus.messages import Role
from ...bus.rpc.service import Request, Seconds, verb
from ...config.known_secrets import scrub
from ...errors import CoveyError, Failed, PluginError, ResourceNotFound, Unsupported
from ...plugins.tracebacks import PluginRoot, format_traceback_tail
from ..api.base import MAX_RESOURCES, Controller, Resource
from ..api.partial_discovery import Undiscovered
from ..schema.classes import ClassDescription, to_wire
from ..schema.code_values import arguments_for_code, attributes_for_code
from ..schema.conformance import (
    Violation,
    check_reported,
    check_result,
    checked_arguments,
    checked_changes,
    checked_definition,
    redact_attributes,
    unknown_action_error,
)
from ..schema.secret_tracking import fields_showing_secrets, track
from ..schema.values import format_value
from .binding import BoundController
from .executor import Executor
from .inventory import Inventory, Place
from .lifecycle import Lifecycle
from .operations import Operations

log = logging.getLogger(__name__)

DISCOVER_DEADLINE = 10.0
"""Discovery timeout in seconds."""

CALL_DEADLINE = 10.0
"""Timeout in seconds for a read or a change."""

MARGIN = 0.2
"""Seconds before the caller's deadline at which a call is abandoned, leaving time to report where it hung."""

PAGE = 1000
"""Maximum resources in one page of a discovery, and in one response of `reports`."""

PAGE_BYTES = 2 * 1024 * 1024
"""Size at which a page ends early."""

MAX_FINDINGS = 100
"""Maximum findings per page, beyond the first for each class, attribute and code."""


class ControllerService:
    """The RPC methods of one controller. If loading failed, `bound` is None and `reason` explains why."""

    def __init__(
        self,
        name: str,
        node: Callable[[], int],
        *,
        home: PluginRoot | None = None,
        bound: BoundController | None = None,
        controller: Controller | None = None,
        caller: Executor | None = None,
        reason: str = "",
        why: str = "",
        poll: float | None = None,
        operations: Operations | None = None,
        revision: str = "",
    ) -> None:
        self.name = name
        self.reason = reason
        self.why = why
        self.operations = operations or Operations(name)
        self._revision = revision
        self._node = node
        self._home = home or PluginRoot(name)
        self._bound = bound
        self._controller = controller
        self._caller = caller
        self._discovering = asyncio.Lock()
        self._discover_deadline: float | None = None
        self._pages: Iterator[dict[str, Any]] = iter(())
        if bound is not None and controller is not None and caller is not None:  # else `_parts` raises
            self._inventory = Inventory(bound.description, node, poll)
            self._lifecycle = Lifecycle(name, controller, caller)

    # --- verbs ----------------------------------------------------------------------------------------------

    @verb()
    async def status(self) -> dict[str, Any]:
        """Return the controller's state, classes and failure details."""
        classes = [one.name for one in self._bound.classes] if self._bound else []
        state = "failed" if self.reason else "running"
        return {"name": self.name, "state": state, "reason": scrub(self.reason), "why": self.why, "classes": classes}

    @verb()
    async def classes(self) -> list[dict[str, Any]]:
        """Return the controller's class descriptions."""
        return [to_wire(one) for one in self._parts()[0].classes]

    @verb(role=Role.COMPONENT)
    async def revision(self) -> str:
        """Return a digest of the code, secrets and description files with which the controller was loaded."""
        return self._revision

    @verb(role=Role.COMPONENT)
    async def profile(self) -> dict[str, Any]:
        """Return how to call this controller: `{discover_deadline, pushes, single_threaded}`."""
        caller = self._parts()[2]
        self._discover_deadline = await self._lifecycle.discovery_deadline(CALL_DEADLINE)
        return {
            "discover_deadline": self._discover_deadline,
            "pushes": self._lifecycle.reports is not None,
            "single_threaded": caller.single_threaded,
        }

    @verb(role=Role.COMPONENT)
    async def discover(self, request: Request, *, paged: bool = False) -> dict[str, Any]:
        """Return the resources as `found: [{class, id, key, attributes}]`, with `findings` for discarded values.

        An invalid key discards the resource. An invalid attribute discards only that attribute. With `paged`, the
        response may have `more: true`, and `next_page` returns the rest.
        """
        _, controller, caller = self._parts()
        none: list[Violation] = []  # why there can be nothing on this machine
        deadline = _deadline(self._discover_deadline or DISCOVER_DEADLINE, request)
        async with self._discovering:
            try:
                await self._lifecycle.set_up(deadline)
                self._inventory.begin_discovery()
                result = await caller.call(controller.discover, deadline=deadline)
                if not isinstance(result, (list, tuple, set, frozenset)):
                    raise PluginError(f"discover: returned {format_value(result)}, not resources", _bug(self.name))
                if len(result) > MAX_RESOURCES:
                    text = f"discover: found {len(result)} resources, the limit is {MAX_RESOURCES}"
                    raise Failed(text, "report fewer, coarser resources")
            except Unsupported as error:
                result, none = [], [Violation(error.code, error.message, error.hint)]
            except CoveyError as error:
                self._note(error)
                raise
        self.reason = "; ".join(item.reason for item in result if isinstance(item, Undiscovered))
        self.why = ""
        pages = self._paged(list(result), none, paged)
        if paged:
            self._pages = pages
        return next(pages)

    @verb(role=Role.COMPONENT)
    async def next_page(self) -> dict[str, Any]:
        """Return the next page of the last paged discovery."""
        page = next(self._pages, None)
        if page is None:
            raise Failed("discover: there is no further page")
        return page

    @verb(role=Role.COMPONENT)
    async def reports(self, *, wait: Seconds = 0.0) -> dict[str, Any]:
        """Wait for pushed `reports: [{what, class, id, key, attributes}]`. `lost` calls for a discovery."""
        self._parts()
        queue = self._lifecycle.reports
        if queue is None:
            raise Unsupported(f"the controller {self.name} has no set-up hook that takes a reporter")
        await queue.wait(wait)
        taken, lost = queue.take(PAGE)
        violations: list[Violation] = []
        entries = [self._inventory.reported(report, violations) for report in taken]
        return {"reports": [one for one in entries if one], "findings": self._findings(violations), "lost": lost}

    @verb()
    async def read(
        self,
        request: Request,
        *,
        cls: str,
        key: dict[str, Any],
        stored: dict[str, Any] | None = None,
        probe: bool = False,
    ) -> dict[str, Any]:
        """Return a resource's current `attributes`, with `findings` for discarded values.

        Here and in the methods that change a resource, `stored` holds the persistent values that the Resource Manager
        knows. It is ignored unless a component sends it.
        """
        bound, controller, caller = self._parts()
        one = self._class(bound, cls)
        resource = self._inventory.resource(one, key, stored if request.role >= Role.COMPONENT else None)
        resource = replace(resource, probe=True) if probe else resource
        deadline = _deadline(self._inventory.deadline(resource) or CALL_DEADLINE, request)
        await self._lifecycle.set_up(deadline)
        with self._logging_bugs():
            result = await caller.exclusive((cls, resource.id), controller.read, resource, deadline=deadline)
        track(one.attributes, result, "controller")
        good, violations = check_reported(one, {} if result is None else result)
        return {
            "attributes": redact_attributes(one, good),
            "findings": [violation.as_dict() for violation in violations],
        }

    @verb(role=Role.COMPONENT)
    async def set(
        self,
        request: Request,
        *,
        cls: str,
        key: dict[str, Any],
        values: dict[str, Any],
        stored: dict[str, Any] | None = None,
    ) -> dict[str, Any]:
        """Set writable attributes and return the resulting `attributes` and `findings`."""
        one = self._class(self._parts()[0], cls)
        checked = checked_changes(one, values)
        return await self._changed(request, "set", one, self._inventory.resource(one, key, stored), checked)

    @verb(role=Role.COMPONENT)
    async def define(
        self, request: Request, *, cls: str, key: dict[str, Any], values: dict[str, Any]
    ) -> dict[str, Any]:
        """Create a resource and return the resulting `attributes` and `findings`."""
        one = self._class(self._parts()[0], cls)
        key, checked = checked_definition(one, {**values, **key})
        return await self._changed(request, "define", one, self._inventory.resource(one, key), checked)

    @verb(role=Role.COMPONENT)
    async def undefine(
        self, request: Request, *, cls: str, key: dict[str, Any], stored: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        """Remove a resource. The returned `attributes` and `findings` are empty."""
        bound, controller, _ = self._parts()
        resource = self._inventory.resource(self._class(bound, cls), key, stored)
        await self._operate("undefine", controller.undefine, resource, deadline=_deadline(CALL_DEADLINE, request))
        self._inventory.removed(resource)
        return {"attributes": {}, "findings": []}

    @verb(role=Role.COMPONENT)
    async def action(
        self,
        request: Request,
        *,
        cls: str,
        key: dict[str, Any],
        name: str,
        arguments: dict[str, Any] | None = None,
        stored: dict[str, Any] | None = None,
        run: str = "",
    ) -> dict[str, Any]:
        """Run an action and return its `result`, with `findings` for discarded values.

        `run` identifies it for progress and cancellation. `secret_fields`, if present, names the result fields that
        taps and the action history must hide although they are not declared sensitive.
        """
        bound, controller, _ = self._parts()
        one = self._class(bound, cls)
        declared = one.action(name)
        if declared is None:
            raise unknown_action_error(one, name)
        resource = self._inventory.resource(one, key, stored)
        given = checked_arguments(one, declared, arguments or {})
        checked = arguments_for_code(one, declared, given)
        for form in (given, checked):
            track(declared.arguments, form, "caller")
        deadline = _deadline(self._inventory.deadline(resource, name) or declared.deadline, request)
        if bound.describes:
            result = await self._operate(name, controller.run, resource, name, checked, run=run, deadline=deadline)
        else:
            method = getattr(controller, bound.actions[cls, name])
            method = update_wrapper(partial(method, **checked), method)
            result = await self._operate(name, method, resource, run=run, deadline=deadline)
        track(declared.result, result, "controller")
        good, violations = check_result(one, declared, result)
        reply = {"result": good, "findings": [violation.as_dict() for violation in violations]}
        secret = fields_showing_secrets(declared, good)
        return reply | {"secret_fields": secret} if secret else reply

    @verb(role=Role.COMPONENT)
    async def running(self) -> list[dict[str, Any]]:
        """List the actions and changes in progress as `{id, class, key, action, seconds}`."""
        return self.operations.running()

    @verb(role=Role.COMPONENT)
    async def cancel(self, *, run: str) -> None:
        """Ask a running action to stop."""
        self.operations.cancel(run)

    @verb(role=Role.COMPONENT)
    async def drain(self, *, wait: Seconds = 0.0, hold: Seconds = 30.0) -> list[dict[str, Any]]:
        """Refuse new actions and changes, and return those that are still running after `wait` seconds.

        If none is, the controller can be stopped, and it keeps refusing for `hold` seconds.
        """
        return await self.operations.drain(wait, hold)

    async def close(self) -> list[CoveyError]:
        """Run the controller's tear-down hooks and return their failures."""
        return [] if self._controller is None else await self._lifecycle.tear_down()

    async def lost(self) -> str:
        """Wait until the controller needs a process restart and return the reason. Never returns if it is not
        loaded."""
        if self._caller is None:
            await asyncio.Event().wait()
            raise AssertionError("unreachable")
        return await self._caller.lost()

    # --- inside ---------------------------------------------------------------------------------------------

    def _parts(self) -> tuple[BoundController, Controller, Executor]:
        if self._bound is None or self._controller is None or self._caller is None:
            raise PluginError(self.reason, f"run `covey plugin why {self.name}` for details")
        return self._bound, self._controller, self._caller

    def _class(self, bound: BoundController, name: str) -> ClassDescription:
        found = bound.description.get(name)
        if found is None:
            known = ", ".join(one.name for one in bound.classes)
            raise ResourceNotFound(f"the controller {self.name} has no class {name!r}", f"available: {known}")
        return found

    async def _changed(
        self,
        request: Request,
        name: str,
        one: ClassDescription,
        resource: Resource,
        values: dict[str, Any],
    ) -> dict[str, Any]:
        deadline = _deadline(CALL_DEADLINE, request)
        given = attributes_for_code(one, values)
        for form in (values, given):
            track(one.attributes, form, "caller")
        result = await self._operate(name, getattr(self._controller, name), resource, given, deadline=deadline)
        track(one.attributes, result, "controller")
        good, violations = check_reported(one, {} if result is None else result)
        self._inventory.changed(one, resource, values | good)
        return {
            "attributes": redact_attributes(one, good),
            "findings": [violation.as_dict() for violation in violations],
        }

    async def _operate(
        self, name: str, method: Callable[..., Any], resource: Resource, *arguments: Any, run: str = "", deadline: float
    ) -> Any:
        caller = self._parts()[2]
        await self._lifecycle.set_up(CALL_DEADLINE)
        with self._logging_bugs():
            return await self.operations.call(
                caller, method, resource, *arguments, name=name, run=run, deadline=deadline
            )

    @contextmanager
    def _logging_bugs(self) -> Iterator[None]:
        try:
            yield
        except PluginError as error:
            log.warning("controller %s: %s\n%s", self.name, error.message, self._tail(error))
            raise

    def _paged(self, items: list[Any], violations: list[Violation], paged: bool) -> Iterator[dict[str, Any]]:
        """Validate a discovery page by page, so that neither a message nor a turn of the event loop gets too large."""
        seen: set[Place] = set()
        found: list[dict[str, Any]] = []
        size = 0
        for item in items:
            if paged and (len(found) >= PAGE or size >= PAGE_BYTES):
                yield {"found": found, "findings": self._findings(violations), "more": True}
                found, violations, size = [], [], 0
            if (entry := self._inventory.discovered(item, seen, violations)) is not None:
                found.append(entry)
                size += len(msgspec.msgpack.encode(entry))
        self._inventory.end_discovery(seen)
        yield {"found": found, "findings": self._findings(violations)}

    def _findings(self, violations: list[Violation]) -> list[dict[str, str]]:
        """Log violations and return them as plain data, without endless repetitions of one kind."""
        kinds = {(one.code, one.class_name, one.attribute): one for one in reversed(violations)}
        kept = list(dict.fromkeys([*violations[:MAX_FINDINGS], *kinds.values()]))
        for violation in kept:
            log.warning("controller %s: %s: %s (%s)", self.name, violation.code, violation.message, violation.hint)
        return [violation.as_dict() for violation in kept]

    def _note(self, error: CoveyError) -> None:
        """Remember why discovery failed; the author finds it in `covey plugin why`."""
        self.reason = error.message if error.message.startswith("discover") else f"discover: {error.message}"
        self.why = self._tail(error)
        log.warning("controller %s: %s\n%s", self.name, self.reason, self.why)

    def _tail(self, error: CoveyError) -> str:
        return format_traceback_tail(error.__cause__ or error, self._home)


def _deadline(most: float, request: Request) -> float:
    """Our own limit, or the caller's if that is shorter."""
    return min(most, max(request.budget - MARGIN, request.budget / 2)) if request.budget > 0 else most


def _bug(name: str) -> str:
    return f"this is a bug in the controller {name}"
