"""Run a controller in a test without a node, using the production handlers and timeouts."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec

from ...bus.messages import Role
from ...bus.rpc.service import Request
from ...errors import CoveyError, Unsupported
from ...plugins.tracebacks import find_plugin_root
from ..api.base import MAX_RESOURCE_BYTES, MAX_RESOURCES, Controller
from ..runtime.binding import BoundController, add_described_classes, bind
from ..runtime.executor import Executor
from ..runtime.lifecycle import is_single_threaded
from ..runtime.options import create_controller
from ..runtime.rpc import PAGE, ControllerService
from ..schema.classes import ClassDescription
from ..schema.conformance import must_report

MAKE_DEADLINE = 10.0
"""Timeout in seconds for creating a controller, as on a node."""

_REQUEST = Request("test", 1, Role.COMPONENT)


class Harness:
    """A controller instance under test. `complaints` collects its findings."""

    def __init__(self, bound: BoundController, served: ControllerService, caller: Executor) -> None:
        self.bound = bound
        self.caller = caller
        self.complaints: list[str] = []
        self._served = served

    async def ask(self, verb: str, **arguments: Any) -> dict[str, Any]:
        """Call one of the controller's RPC methods."""
        answer: dict[str, Any] = await getattr(self._served, verb)(_REQUEST, **arguments)
        self._note(answer)
        return answer

    async def discover(self) -> list[dict[str, Any]]:
        """Return the discovered resources as `{class, id, key, attributes}`."""
        found: list[dict[str, Any]] = (await self.ask("discover"))["found"]
        for one in found:
            if len(msgspec.msgpack.encode(one)) > MAX_RESOURCE_BYTES:
                text = f"{one['class']} {one['key']} is above {MAX_RESOURCE_BYTES} bytes, so a node cannot store it"
                self.complaints.append(_line("plugin.bad_value", text, ""))
        return found

    async def read(self, resource: Mapping[str, Any]) -> dict[str, Any]:
        """Return the dynamic attributes of a resource that was found."""
        found: dict[str, Any] = (await self.ask("read", cls=resource["class"], key=resource["key"]))["attributes"]
        return found

    async def finish(self) -> None:
        """Check the reports that were pushed so far, then run the tear-down hooks."""
        with suppress(Unsupported):  # it pushes nothing
            for _ in range(MAX_RESOURCES // PAGE):
                self._note(answer := await self._served.reports())
                if not answer["reports"]:
                    break
        self.complaints += [line_of(problem) for problem in await self._served.close()]

    def _note(self, answer: Mapping[str, Any]) -> None:
        self.complaints += [_line(each["code"], each["message"], each["hint"]) for each in answer["findings"]]


@asynccontextmanager
async def trial(bound: BoundController, options: Mapping[str, Any], folder: str | Path) -> AsyncIterator[Harness]:
    """Create a controller with validated options, and clean up on exit."""
    home = find_plugin_root(bound.controller.__module__)
    caller = Executor(bound.name, home)
    caller.single_threaded = is_single_threaded(bound.controller)
    try:
        made = await caller.call(create_controller, bound.controller, options, folder, deadline=MAKE_DEADLINE)
        if bound.describes:
            bound = add_described_classes(bound, await caller.call(made.describe, deadline=MAKE_DEADLINE))
        served = ControllerService(bound.name, lambda: 1, home=home, bound=bound, controller=made, caller=caller)
        try:
            await served.profile()
            yield Harness(bound, served, caller)
        finally:
            await served.close()
    finally:
        caller.close()


def check_controller(
    controller: type[Controller], options: Mapping[str, Any] | None = None, folder: str | Path = ""
) -> list[dict[str, Any]]:
    """Discover and read all resources, and check them against the description.

    `options` has the format of the node configuration, with paths relative to `folder`. Returns the resources as
    `{class, id, key, attributes}`, including dynamic attributes. Raises AssertionError with one line per finding: an
    invalid description or class, an undeclared, mistyped or unreported value, or a method or hook that raises or
    hangs. Values that the controller pushes meanwhile are checked too.
    """
    try:
        bound = bind("", controller)
        found, complaints = asyncio.run(_everything(bound, options or {}, folder))
    except CoveyError as error:
        raise AssertionError(line_of(error)) from error
    demand(controller, complaints)
    return found


async def _everything(
    bound: BoundController, options: Mapping[str, Any], folder: str | Path
) -> tuple[list[dict[str, Any]], list[str]]:
    async with trial(bound, options, folder) as life:
        found = await life.discover()
        for one in found:
            if is_dynamic(life.bound.description.get(one["class"])):
                one["attributes"] = one["attributes"] | await life.read(one)
        await life.finish()
        silent = [text for each in life.bound.classes for text in never_reported(each, found)]
        return found, life.complaints + silent


def is_dynamic(description: ClassDescription | None) -> bool:
    """Whether a class has dynamic attributes."""
    return description is not None and any(one.kind == "dynamic" for one in description.attributes)


def never_reported(description: ClassDescription, found: list[dict[str, Any]]) -> list[str]:
    """Return a line for each attribute that no resource of a class has, if there are any resources."""
    reported = [set(one["attributes"]) for one in found if one["class"] == description.name]
    wanted = {one.name for one in description.attributes if must_report(one)} - set(description.key)
    missing = sorted(wanted.difference(*reported)) if reported else []
    name = description.name
    return [_line("plugin.never_reported", f"{name}.{each} is declared but never reported", "") for each in missing]


def demand(controller: type[Controller], complaints: list[str]) -> None:
    """Raise AssertionError with all complaints, if there are any."""
    lines = [f"- {each}" for each in dict.fromkeys(complaints)]
    if lines:
        raise AssertionError("\n".join([f"{controller.__name__} does not match its description:", *lines]))


def line_of(error: CoveyError) -> str:
    """Format an error for a test failure."""
    return _line(error.code, error.message, error.hint)


def _line(code: str, message: str, hint: str) -> str:
    return f"{code}: {message}" + (f" ({hint})" if hint else "")
