"""A controller's RPC methods, called without a bus, and their handling of controller bugs."""

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, Service
from covey.components.dcm.storage.node_log import LogFile, ScrubbingFormatter, read_log
from covey.controllers.api.base import Controller, Found, Resource, action
from covey.controllers.runtime.binding import BoundController
from covey.controllers.runtime.executor import Executor
from covey.controllers.runtime.rpc import ControllerService
from covey.controllers.schema.classes import from_wire, resource_id
from covey.controllers.schema.description import load_description
from covey.errors import (
    BadAttribute,
    CoveyError,
    Failed,
    PluginError,
    ResourceNotFound,
    Retry,
    ServiceDied,
    Timeout,
    Unsupported,
)
from covey.plugins.log_handlers import TRACEBACK
from covey.plugins.tracebacks import PluginRoot
from support.waiting import once_hung

THIS_FILE = Path(__file__)
REQUEST = Request("resources", 3, Role.COMPONENT)

YAML = """
covey: 1
controller: gpu
classes:
  Gpu:
    version: 1
    key: [Index]
    attributes:
      Index: {type: uint32, kind: persistent}
      Model: {type: string, kind: persistent}
      Temp: {type: float64, kind: dynamic, unit: Cel}
      Limit: {type: float64, kind: persistent, writable: true}
      Pin: {type: uint32, kind: persistent, sensitive: true}
      Seen: {type: timestamp, kind: dynamic}
    actions:
      Reset: {arguments: {Hard: {type: bool, default: false}}, result: {Took: {type: duration}}, deadline: DEADLINE}
"""


class Gpu(Controller):
    """Records its calls. Each test sets what it discovers and returns."""

    def __init__(self) -> None:
        self.found: Any = []
        self.response: Any = {}
        self.calls: list[Any] = []

    def discover(self) -> Any:
        if isinstance(self.found, BaseException):
            raise self.found
        return self.found

    async def read(self, resource: Resource) -> Any:
        self.calls.append(resource)
        if isinstance(self.response, BaseException):
            raise self.response
        return self.response

    def set(self, resource: Resource, values: dict[str, Any]) -> Any:
        self.calls.append((resource, values))
        return self.response

    @action("Gpu", "Reset")
    async def reset(self, resource: Resource, *, Hard: bool) -> Any:
        self.calls.append((resource, Hard))
        if self.response == "hang":
            asyncio.get_running_loop().call_soon(self.calls.append, "hung")
            await asyncio.Event().wait()
        return self.response


@pytest.fixture
def gpu() -> Gpu:
    return Gpu()


@pytest.fixture
def deadline() -> str:
    """The deadline of the action."""
    return "1m"


@pytest.fixture
async def service(tmp_path: Path, gpu: Gpu, deadline: str) -> AsyncIterator[ControllerService]:
    """The RPC service of the `gpu` controller on node 3."""
    path = tmp_path / "gpu.yaml"
    path.write_text(YAML.replace("DEADLINE", deadline))
    root = PluginRoot(THIS_FILE.name, (THIS_FILE,), (THIS_FILE,))
    bound = BoundController("gpu", Gpu, load_description(path), {("Gpu", "Reset"): "reset"})
    with closing(Executor("gpu", root)) as executor:
        service = ControllerService("gpu", lambda: 3, root=root)
        service.attach(bound, gpu, executor)
        yield service


async def test_classes_are_served_without_the_file(service: ControllerService) -> None:
    (cls,) = await service.classes()
    assert from_wire(msgspec.json.decode(msgspec.json.encode(cls))).name == "Gpu"
    status = msgspec.to_builtins(await service.status())
    assert status == {"name": "gpu", "state": "running", "reason": "", "why": "", "classes": ["Gpu"]}


async def test_discover_returns_the_resources(service: ControllerService, gpu: Gpu) -> None:
    gpu.found = (Found("Gpu", key={"Index": index}, Model="x", Limit=200, Pin=1234) for index in (0, 1))
    response = await service.discover(REQUEST)
    assert response.findings == []
    attributes = {"Model": "x", "Limit": 200.0, "Pin": "<redacted>"}
    assert response.found == [
        {"class": "Gpu", "id": resource_id(3, {"Index": index}), "key": {"Index": index}, "attributes": attributes}
        for index in (0, 1)
    ]


async def test_discover_reports_invalid_values_and_keeps_the_rest(service: ControllerService, gpu: Gpu) -> None:
    gpu.found = [
        Found("Gpu", key={"Index": 0}, Model="good"),
        Found("Gpu", key={"Index": 1}, Modell="typo", Limit="much"),
        Found("Gpu", key={"Index": -1}),
        Found("Gpu", key={"Index": 0}, Model="again"),
        Found("Cpu", key={"Index": 0}),
        {"class": "Gpu"},
    ]
    response = await service.discover(REQUEST)
    assert [(resource["key"], resource["attributes"]) for resource in response.found] == [
        ({"Index": 0}, {"Model": "good"}),
        ({"Index": 1}, {}),
    ]
    assert [finding["code"] for finding in response.findings] == [
        "plugin.undeclared_attribute",
        "plugin.bad_value",
        "plugin.bad_value",
        "plugin.duplicate_resource",
        "plugin.unknown_class",
        "plugin.bad_value",
    ]
    assert "did you mean 'Model'?" in response.findings[0]["hint"]


async def test_failed_discovery_is_remembered_until_one_succeeds(service: ControllerService, gpu: Gpu) -> None:
    gpu.found = RuntimeError("no driver")
    with pytest.raises(PluginError, match="discover: RuntimeError: no driver"):
        await service.discover(REQUEST)
    status = await service.status()
    assert (status.state, status.reason.partition(" (")[0]) == ("failed", "discover: RuntimeError: no driver")
    assert f"({THIS_FILE.name}:" in status.reason
    assert "in discover" in status.why and inspect.getfile(Executor) not in status.why
    gpu.found = Retry("busy")
    with pytest.raises(Retry):
        await service.discover(REQUEST)
    assert (await service.status()).reason == "discover: busy"
    gpu.found = 3
    with pytest.raises(PluginError, match="discover: returned 3, not resources"):
        await service.discover(REQUEST)
    gpu.found = []
    await service.discover(REQUEST)
    assert (await service.status()).state == "running"


async def test_read_returns_the_attributes(service: ControllerService, gpu: Gpu) -> None:
    gpu.found = [Found("Gpu", key={"Index": 0}, Model="x", Pin=7, Temp=1.0)]
    await service.discover(REQUEST)
    gpu.response = {"Temp": 41, "Seen": None, "Tmep": 3, "Pin": 8}
    response = await service.read(REQUEST, cls="Gpu", key={"Index": 0})
    assert response.attributes == {"Temp": 41.0, "Seen": None, "Pin": "<redacted>"}
    assert [finding["attribute"] for finding in response.findings] == ["Tmep"]
    (resource,) = gpu.calls
    assert (resource.class_name, resource.key, resource.id) == ("Gpu", {"Index": 0}, resource_id(3, {"Index": 0}))
    assert resource.attributes == {"Model": "x", "Pin": 7}, "the controller receives its secrets unredacted"
    gpu.response = None
    assert (await service.read(REQUEST, cls="Gpu", key={"Index": 5})).attributes == {}
    assert gpu.calls[-1].attributes == {}


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Retry("later"), Retry),
        (Failed("broken"), Failed),
        (ResourceNotFound("gone"), ResourceNotFound),
        (ValueError("oops"), PluginError),
        (SystemExit(1), PluginError),
    ],
)
async def test_read_errors_reach_the_caller(
    service: ControllerService, gpu: Gpu, error: BaseException, expected: type[CoveyError]
) -> None:
    gpu.response = error
    with pytest.raises(expected):
        await service.read(REQUEST, cls="Gpu", key={"Index": 0})
    assert (await service.status()).state == "running", "a failed read does not fail the controller"


async def test_caller_input_is_validated_against_the_class(service: ControllerService, gpu: Gpu) -> None:
    with pytest.raises(ResourceNotFound, match="has no class 'Cpu'"):
        await service.read(REQUEST, cls="Cpu", key={})
    with pytest.raises(BadAttribute, match="the key is nothing"):
        await service.read(REQUEST, cls="Gpu", key={})
    with pytest.raises(BadAttribute, match="Model cannot be set"):
        await service.set(REQUEST, cls="Gpu", key={"Index": 0}, values={"Model": "y"})
    with pytest.raises(ResourceNotFound, match="has no action 'Rest'"):
        await service.action(REQUEST, cls="Gpu", key={"Index": 0}, name="Rest")
    with pytest.raises(BadAttribute, match="no argument 'Soft'"):
        await service.action(REQUEST, cls="Gpu", key={"Index": 0}, name="Reset", arguments={"Soft": True})
    assert gpu.calls == [], "no invalid call reached the controller"


async def test_set_changes_writable_attributes(service: ControllerService, gpu: Gpu) -> None:
    gpu.response = {"Limit": 180}
    response = await service.set(REQUEST, cls="Gpu", key={"Index": 0}, values={"Limit": 180})
    assert msgspec.to_builtins(response) == {"attributes": {"Limit": 180.0}, "findings": []}
    assert gpu.calls[0][1] == {"Limit": 180.0}


async def test_define_and_undefine_reach_the_controller(service: ControllerService, gpu: Gpu) -> None:
    calls: list[Any] = []
    gpu.define = lambda resource, values: calls.append((resource, values))  # type: ignore[method-assign]
    gpu.undefine = calls.append  # type: ignore[method-assign]
    response = await service.define(REQUEST, cls="Gpu", key={"Index": 7}, values={"Limit": 20})
    assert msgspec.to_builtins(response) == {"attributes": {}, "findings": []}
    ((resource, values),) = calls
    assert (resource.key, resource.id, values) == ({"Index": 7}, resource_id(3, {"Index": 7}), {"Limit": 20.0})
    await service.read(REQUEST, cls="Gpu", key={"Index": 7})
    assert gpu.calls[-1].attributes == {"Limit": 20.0}, "later calls receive the defined values"
    await service.undefine(REQUEST, cls="Gpu", key={"Index": 7})
    await service.read(REQUEST, cls="Gpu", key={"Index": 7})
    assert gpu.calls[-1].attributes == {}
    with pytest.raises(BadAttribute, match="Index"):
        await service.define(REQUEST, cls="Gpu", key={}, values={"Limit": 20})


async def test_set_without_an_implementation_is_unsupported(service: ControllerService, gpu: Gpu) -> None:
    gpu.set = lambda *arguments: Controller.set(gpu, *arguments)  # type: ignore[method-assign]
    with pytest.raises(Unsupported, match="Gpu does not implement set"):
        await service.set(REQUEST, cls="Gpu", key={"Index": 0}, values={"Limit": 180})


async def test_actions_run_and_return_their_results(service: ControllerService, gpu: Gpu) -> None:
    gpu.response = {"Took": 2, "Tok": 1}
    response = await service.action(REQUEST, cls="Gpu", key={"Index": 0}, name="Reset", arguments={"Hard": True})
    assert response.result == {"Took": 2.0}
    assert [finding["code"] for finding in response.findings] == ["plugin.undeclared_attribute"]
    gpu.response = {"Took": 2}
    assert (await service.action(REQUEST, cls="Gpu", key={"Index": 0}, name="Reset")).findings == []
    assert [hard for _, hard in gpu.calls] == [True, False]


@pytest.mark.parametrize("deadline", ["200ms"])
async def test_an_action_times_out_at_its_deadline(service: ControllerService, gpu: Gpu) -> None:
    gpu.response = "hang"
    with pytest.raises(Timeout, match=rf"reset: timed out after 0.2 s \(at {Path(__file__).name}"):
        await once_hung(service.action(REQUEST, cls="Gpu", key={"Index": 0}, name="Reset"), lambda: "hung" in gpu.calls)


async def test_response_arrives_before_the_callers_timeout(service: ControllerService, gpu: Gpu) -> None:
    request = Request("x", 1, Role.COMPONENT, budget=0.3)
    gpu.response = "hang"
    with pytest.raises(Timeout, match=r"timed out after 0\.1\d* s"):
        await service.action(request, cls="Gpu", key={"Index": 0}, name="Reset")


async def test_unloaded_controller_reports_the_reason_from_every_method() -> None:
    service = ControllerService("gpu", lambda: 3)
    service.reason, service.detail = "import: libfoo.so not found (gpu.py:3)", "traceback"
    status = await service.status()
    assert (status.state, status.reason, status.why) == ("failed", service.reason, "traceback")
    for call in (service.classes(), service.discover(REQUEST), service.read(REQUEST, cls="Gpu", key={})):
        with pytest.raises(PluginError, match=r"^import: libfoo.so not found") as caught:
            await call
        assert "covey plugin why gpu" in caught.value.hint


def test_each_method_requires_its_role() -> None:
    methods = Service("controller.gpu", ControllerService("gpu", lambda: 3)).verbs
    assert {name: method.role for name, method in methods.items() if name not in ("ping", "describe")} == {
        "revision": Role.COMPONENT,
        "log_level": Role.COMPONENT,
        "status": Role.OPERATOR,
        "classes": Role.OPERATOR,
        "read": Role.OPERATOR,
        "profile": Role.COMPONENT,
        "act": Role.COMPONENT,
        "resign": Role.COMPONENT,
        "discover": Role.COMPONENT,
        "next_page": Role.COMPONENT,
        "reports": Role.COMPONENT,
        "running": Role.COMPONENT,
        "cancel": Role.COMPONENT,
        "drain": Role.COMPONENT,
        "set": Role.COMPONENT,
        "define": Role.COMPONENT,
        "undefine": Role.COMPONENT,
        "validate": Role.COMPONENT,
        "can_undefine": Role.COMPONENT,
        "save": Role.COMPONENT,
        "restore": Role.COMPONENT,
        "has_removal_copy": Role.COMPONENT,
        "preview": Role.COMPONENT,
        "action": Role.COMPONENT,
    }


@pytest.mark.parametrize(("error", "has_traceback"), [(ServiceDied("dcm died"), False), (KeyError("bug"), True)])
async def test_a_discovery_that_fails_in_an_outage_is_logged_without_a_traceback(
    service: ControllerService, gpu: Gpu, caplog: pytest.LogCaptureFixture, error: Exception, has_traceback: bool
) -> None:
    gpu.found = error
    with pytest.raises(CoveyError):
        await service.discover(REQUEST)
    assert any(getattr(record, TRACEBACK, "") for record in caplog.records) == has_traceback


async def test_errors_are_logged_with_a_separate_traceback_and_failures_only_once(
    service: ControllerService,
    gpu: Gpu,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("covey.controllers.runtime.rpc.FAILURE_LOG_PERIOD_SECONDS", float("inf"))
    gpu.found = [Found("Gpu", key={"Index": 0})]
    await service.discover(REQUEST)
    for gpu.response in (Failed("no driver"), Failed("no driver"), ValueError("a bug")):
        with pytest.raises(CoveyError):
            await service.read(REQUEST, cls="Gpu", key={"Index": 0})
    with closing(LogFile(tmp_path / "log", "controllers")) as file:
        for record in caplog.records:
            file.handle(record)
    failure, bug = read_log(tmp_path / "log", bool, 10)["lines"]
    assert failure["message"] == "controller gpu: no driver" and "trace" not in failure
    assert "\n" not in bug["message"] and "raise self.response\n" in bug["trace"]
    assert ScrubbingFormatter().format(caplog.records[-1]).split("\n    ") == [
        bug["message"],
        *bug["trace"].splitlines(),
    ]
