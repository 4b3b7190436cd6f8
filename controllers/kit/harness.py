"""Run a controller in a test without a node, using the production handlers and timeouts."""

import asyncio
import math
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.bus.virtual_clock import run_in_real_time
from covey.controllers.api import partial_discovery
from covey.controllers.api.abilities import SavePoint
from covey.controllers.api.base import MAX_RESOURCE_BYTES, MAX_RESOURCES, Controller, Node, requested_pause
from covey.controllers.runtime.binding import BoundController, add_described_classes, bind
from covey.controllers.runtime.executor import Executor
from covey.controllers.runtime.interface import ReportedPreview
from covey.controllers.runtime.inventory import TASK_FAILED_CODE
from covey.controllers.runtime.lifecycle import is_single_threaded
from covey.controllers.runtime.options import create_controller
from covey.controllers.runtime.rpc import MAX_PAGE_RESOURCES, ControllerService
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.conformance import must_report
from covey.controllers.schema.queries import AssignedResource
from covey.errors import CoveyError, Unsupported
from covey.plugins.tracebacks import find_plugin_root

CREATE_TIMEOUT_SECONDS = 10.0
"""Timeout in seconds for creating a controller, as on a node."""

MAX_PAUSED_SECONDS = 60.0
"""How long a contract test waits in all for a controller that raises `Retry(after=)`."""

_REQUEST = Request("test", 1, Role.COMPONENT)


class Harness:
    """A controller instance under test. `problems` collects its findings."""

    def __init__(self, bound: BoundController, service: ControllerService, executor: Executor) -> None:
        self.bound = bound
        self.executor = executor
        self.problems: list[str] = []
        self.patience = 0.0
        """The seconds that are left for waiting out pauses."""
        self._service = service

    async def call(self, method: str, **arguments: Any) -> dict[str, Any]:
        """Call one of the controller's RPC methods, and return the fields of its result."""
        response = msgspec.structs.asdict(await self._call_after_pauses(method, arguments))
        self._record_findings(response["findings"])
        return {name: value for name, value in response.items() if value is not msgspec.UNSET}

    async def _call_after_pauses(self, method: str, arguments: dict[str, Any]) -> Any:
        """Repeat a call after each pause that it asks for. Like a node, this never repeats an action."""
        while True:
            try:
                return await getattr(self._service, method)(_REQUEST, **arguments)
            except CoveyError as error:
                pause = requested_pause(error)
                if method == "action" or not 0 < pause <= self.patience:
                    raise
            self.patience -= max(pause, 1.0)
            await asyncio.sleep(pause)

    async def save(self, cls: str, key: dict[str, Any], point: SavePoint) -> None:
        """Have a restorable controller save one resource."""
        [failure] = await self._service.save(_REQUEST, cls=cls, items=[AssignedResource(key, {})], point=point)
        assert not failure, f"save failed: {failure}"

    async def has_removal_copy(self, cls: str, key: dict[str, Any]) -> bool | None:
        """Return what a restorable controller says about one resource's copy, or None if it cannot tell."""
        items = [AssignedResource(key, {})]
        responses: list[bool | None] = await self._service.has_removal_copy(_REQUEST, cls=cls, items=items)
        assert responses, "has_removal_copy did not return in time"
        return responses[0]

    async def preview(self, cls: str, key: dict[str, Any], values: dict[str, Any], is_removal: bool) -> ReportedPreview:
        """Return all that a previewable controller can tell about one declaration."""
        items = [AssignedResource(key, values)]
        previews: list[ReportedPreview] = await self._service.preview(
            _REQUEST,
            cls=cls,
            items=items,
            declared=items,
            is_removal=is_removal,
            wants_attributes=True,
            wants_diffs=True,
        )
        assert previews, "preview did not return in time"
        return previews[0]

    async def discover(self) -> list[dict[str, Any]]:
        """Return the discovered resources as `{class, id, key, attributes}`."""
        resources: list[dict[str, Any]] = (await self.call("discover"))["found"]
        for resource in resources:
            if len(msgspec.msgpack.encode(resource)) > MAX_RESOURCE_BYTES:
                name = f"{resource['class']} {resource['key']}"
                text = f"{name} is above {MAX_RESOURCE_BYTES} bytes, so a node cannot store it"
                self.problems.append(_format_problem("plugin.bad_value", text, ""))
        return resources

    async def read(self, resource: Mapping[str, Any]) -> dict[str, Any]:
        """Return the dynamic attributes of a resource that was found."""
        attributes: dict[str, Any] = (await self.call("read", cls=resource["class"], key=resource["key"]))["attributes"]
        return attributes

    async def replicate(self, resource: Mapping[str, Any], method: str, *arguments: Any) -> Any:
        """Call a method of `Replicable` on a resource that was found."""
        target = {"cls": resource["class"], "key": resource["key"]}
        return await self._service.replicate(method, *arguments, **target, stored={}, run="")

    async def finish(self) -> None:
        """Check the reports that were pushed so far, then run the tear-down hooks."""
        with suppress(Unsupported):  # The controller pushes no reports.
            for _ in range(MAX_RESOURCES // MAX_PAGE_RESOURCES):
                response = await self._service.reports()
                self._record_findings(response.findings)
                if not response.reports:
                    break
        self.problems += [format_covey_error(error) for error in await self._service.close()]
        self.problems += [
            _format_problem(TASK_FAILED_CODE, failure.reason, "") for failure in self._service.task_failures
        ]

    def _record_findings(self, findings: list[Any]) -> None:
        self.problems += [_format_problem(finding["code"], finding["message"], finding["hint"]) for finding in findings]


@asynccontextmanager
async def open_harness(
    bound: BoundController, options: Mapping[str, Any], directory: str | Path, node: Node | None = None
) -> AsyncIterator[Harness]:
    """Create a controller with validated options, and clean up on exit."""
    root = find_plugin_root(bound.controller.__module__)
    executor = Executor(bound.name, root)
    executor.single_threaded = is_single_threaded(bound.controller)
    try:
        instance = await executor.call(
            create_controller, bound.controller, options, directory, node, deadline=CREATE_TIMEOUT_SECONDS
        )
        if bound.describes:
            bound = add_described_classes(
                bound, await executor.call(instance.describe, deadline=CREATE_TIMEOUT_SECONDS)
            )
        service = ControllerService(bound.name, lambda: 1, root=root)
        service.attach(bound, instance, executor)
        await service.act(token=1, deadline=math.inf)  # There is no other node.
        try:
            await service.profile()
            yield Harness(bound, service, executor)
        finally:
            await service.close()
    finally:
        executor.close()


def check_controller(
    controller: type[Controller],
    options: Mapping[str, Any] | None = None,
    folder: str | Path = "",
    node: Node | None = None,
) -> list[dict[str, Any]]:
    """Discover and read all resources, and check them against the description.

    `options` has the format of the node configuration, with paths relative to `folder`. Returns the resources as
    `{class, id, key, attributes}`, including dynamic attributes. Raises AssertionError with one line per finding: an
    invalid description or class, an undeclared, mistyped or unreported value, or a method or hook that raises or
    hangs. Values that the controller pushes meanwhile are checked too. `node` may be a `FakeNode`.
    """
    try:
        bound = bind("", controller)
        resources, problems = run_in_real_time(_discover_and_read(bound, options or {}, folder, node))
    except CoveyError as error:
        raise AssertionError(format_covey_error(error)) from error
    assert_no_problems(controller, problems)
    return resources


async def _discover_and_read(
    bound: BoundController, options: Mapping[str, Any], directory: str | Path, node: Node | None
) -> tuple[list[dict[str, Any]], list[str]]:
    async with open_harness(bound, options, directory, node) as harness:
        resources = await harness.discover()
        for resource in resources:
            if is_dynamic(harness.bound.description.get(resource["class"])):
                resource["attributes"] = resource["attributes"] | await harness.read(resource)
        await harness.finish()
        unreported = [text for cls in harness.bound.classes for text in never_reported(cls, resources)]
        return resources, harness.problems + unreported


def is_dynamic(description: ClassDescription | None) -> bool:
    """Whether a class has dynamic attributes."""
    return description is not None and any(attribute.kind == "dynamic" for attribute in description.attributes)


def never_reported(description: ClassDescription, resources: list[dict[str, Any]]) -> list[str]:
    """Return a line for each attribute that no resource of a class has, if there are any resources."""
    reported = [set(resource["attributes"]) for resource in resources if resource["class"] == description.name]
    required = {attribute.name for attribute in description.attributes if must_report(attribute)} - set(description.key)
    missing = sorted(required.difference(*reported)) if reported else []
    name = description.name
    return [
        _format_problem("plugin.never_reported", f"{name}.{attribute_name} is declared but never reported", "")
        for attribute_name in missing
    ]


def assert_no_problems(controller: type[Controller], problems: list[str]) -> None:
    """Raise AssertionError with all problems, if there are any."""
    lines = [f"- {problem}" for problem in dict.fromkeys(problems)]
    if lines:
        only_failures = all(problem.startswith((partial_discovery.CODE, TASK_FAILED_CODE)) for problem in problems)
        heading = "reported failures" if only_failures else "does not match its description"
        raise AssertionError("\n".join([f"{controller.__name__} {heading}:", *lines]))


def format_covey_error(error: CoveyError) -> str:
    """Format an error for a test failure."""
    return _format_problem(error.code, error.message, error.hint)


def _format_problem(code: str, message: str, hint: str) -> str:
    return f"{code}: {message}" + (f" ({hint})" if hint else "")
