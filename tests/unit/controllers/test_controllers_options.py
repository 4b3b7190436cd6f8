"""Options of controllers, and classes that a controller makes from them."""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request
from covey.config.json_schema import node_schema
from covey.config.node import AnyOptions, check_node
from covey.controllers.api.base import Controller, Found, Node, Resource, action
from covey.controllers.runtime.binding import add_described_classes, bind
from covey.controllers.runtime.executor import Executor
from covey.controllers.runtime.options import create_controller, known_options, options_model, validate_options
from covey.controllers.runtime.rpc import ControllerService
from covey.errors import PluginError, Unsupported
from covey.plugins.manager import PluginManager
from covey.plugins.tracebacks import find_plugin_root
from covey.testing import check_controller
from pydantic import BaseModel, ConfigDict


class SlotOptions(BaseModel):
    model_config = ConfigDict(extra="forbid")
    slots: int = 1
    state: str = "free"


class Slots(Controller):
    """Generates its class in `describe`, and takes the number of resources from its options."""

    options: SlotOptions

    def __init__(self) -> None:
        self.found = [{"Number": number} for number in range(self.options.slots)]

    def describe(self) -> Any:
        number = {"type": "uint32", "kind": "persistent"}
        state = {"type": "string", "kind": "dynamic"}
        take = {"arguments": {"Who": {"type": "string"}}, "result": {"Was": {"type": "string"}}}
        slot = {"version": 1, "key": ["Number"], "attributes": {"Number": number, "State": state}}
        return {"Slot": {**slot, "actions": {"Take": take}}} if self.found else {}

    def discover(self) -> Iterator[Found]:
        for key in self.found:
            yield Found("Slot", key=key)

    def read(self, resource: Resource) -> dict[str, Any]:
        return {"State": self.options.state}

    def run(self, resource: Resource, action: str, arguments: dict[str, Any]) -> dict[str, Any]:
        return {"Was": f"{action} {resource.key['Number']} {arguments['Who']} on {self.node.name}"}


def test_options_are_set_before_init() -> None:
    controller: Any = create_controller(Slots, {"slots": 3}, node=Node(5, "n5", "lab"))
    assert (len(controller.found), controller.options.state, controller.node.number) == (3, "free", 5)
    assert create_controller(Slots).options == SlotOptions()
    with pytest.raises(PluginError, match=r"unknown key 'slot'.*did you mean 'slots'.*'state' must be a string, not 5"):
        create_controller(Slots, {"slot": 1, "state": 5})


def test_generated_classes_are_validated_like_those_of_a_file() -> None:
    found = check_controller(Slots, {"slots": 2})
    assert [(resource["key"], resource["attributes"]) for resource in found] == [
        ({"Number": 0}, {"State": "free"}),
        ({"Number": 1}, {"State": "free"}),
    ]
    assert check_controller(Slots, {"slots": 0}) == [], "a controller may have no class"


async def test_actions_of_generated_classes_are_served() -> None:
    controller = create_controller(Slots, {})
    bound = add_described_classes(bind("slots", Slots), controller.describe())
    executor = Executor("slots", find_plugin_root(__name__))
    service = ControllerService("slots", lambda: 1)
    service.attach(bound, controller, executor)
    request = Request("test", 1, Role.COMPONENT)
    response = await service.action(request, cls="Slot", key={"Number": 0}, name="Take", arguments={"Who": "me"})
    assert response.result == {"Was": "Take 0 me on n1"}


class SlotsWithFileAndDescribe(Slots):
    description = "both.yaml"

    @action("Slot", "Take")
    def take(self, resource: Resource, *, Who: str) -> None: ...


class SlotsWithoutRun(Slots):
    run = Controller.run


class SlotsWithInvalidOptions(Slots):
    options: int  # type: ignore[assignment]


@pytest.mark.parametrize(
    ("controller", "classes", "expected_texts"),
    [
        (SlotsWithFileAndDescribe, {}, ["both.yaml", "Slot.Take of method take must be handled by run"]),
        (SlotsWithInvalidOptions, {}, ["must be a pydantic model", "options: GpuOptions"]),
        (SlotsWithoutRun, create_controller(Slots).describe(), ["Slot has actions but run() is not implemented"]),
        (Slots, [1], ["not a mapping of classes"]),
        (Slots, {"Slot": {"version": 1, "key": ["X"]}}, ["is missing 'attributes'", "which is not declared"]),
        (Slots, {"Slot": {1, 2}}, ["set is not JSON serializable"]),
    ],
)
def test_invalid_describe_result_is_rejected(
    controller: type[Controller], classes: Any, expected_texts: list[str]
) -> None:
    with pytest.raises(PluginError) as caught:
        add_described_classes(bind("slots", controller), classes)
    for text in expected_texts:
        assert text in str(caught.value)


class UnsupportedSlots(Slots):
    def discover(self) -> Iterator[Found]:
        raise Unsupported("this machine has no slots", "buy one")


async def test_unsupported_host_is_not_a_failure_and_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    bound = add_described_classes(bind("slots", UnsupportedSlots), create_controller(UnsupportedSlots).describe())
    executor = Executor("slots", find_plugin_root(__name__))
    service = ControllerService("slots", lambda: 1)
    service.attach(bound, create_controller(UnsupportedSlots), executor)
    response, status = await service.discover(Request("test", 1, Role.COMPONENT)), await service.status()

    assert response.found == []
    assert [finding["message"] for finding in response.findings] == ["this machine has no slots"]
    assert (status.state, status.reason) == ("running", "")
    assert await service.discover(Request("test", 1, Role.COMPONENT)) == response
    assert caplog.text.count("has no slots") == 1


YAML = r"""node: {name: n1, adapters: [127.1.0.1/16]}
security: {mode: open}
controllers:
  host: {options: {a: 1}}
  adapter: {options: {}}
  theirs: {options: {anything: [goes]}}
  process:
    options:
      watch:
        nginx: {name: nginx}
        web: {command: 'python3 (.*web\.py'}
        none: {nam: x}
      wach: 1
  exec: {options: {files: [nowhere.yaml]}}
"""


def test_option_errors_of_builtin_controllers_have_positions(tmp_path: Path) -> None:
    file = tmp_path / "n1.yaml"
    file.write_text(YAML)
    plugins = PluginManager()
    findings = check_node(file, options_of=known_options(plugins), env={})
    assert [(finding.line, finding.column, finding.code) for finding in findings] == [
        (4, 10, "config.no_options"),
        (11, 24, "config.bad_value"),
        (12, 16, "config.unknown_key"),
        (13, 7, "config.unknown_key"),
        (14, 28, "config.bad_value"),
    ]
    assert findings[2].hint.startswith("did you mean 'name'?")
    assert str(tmp_path / "nowhere.yaml") in findings[4].message
    assert known_options(plugins)("theirs") is AnyOptions
    assert options_model(Slots) is SlotOptions


def test_json_schema_covers_the_options_of_builtin_controllers() -> None:
    names = ["host", "process", "exec", "ocf", "service", "theirs"]
    validator = jsonschema.Draft202012Validator(
        node_schema(controllers=names, options_of=known_options(PluginManager()))
    )
    valid = yaml.safe_load(YAML)
    del valid["controllers"]["adapter"], valid["controllers"]["process"]["options"]["wach"]
    valid["controllers"]["host"]["options"] = {}
    valid["controllers"]["process"]["options"]["watch"].pop("none")
    valid["controllers"]["ocf"] = {
        "options": {"agents": {"a": {"agent": "ocf:x:Y", "parameters": {"b": 1, "c": True}}}}
    }
    assert list(validator.iter_errors(valid)) == []
    invalid = yaml.safe_load(YAML)["controllers"]
    for name in ("host", "process"):
        assert list(validator.iter_errors({**valid, "controllers": {name: invalid[name]}}))


class Mount(BaseModel, frozen=True):
    path: Path
    default: Path = Path("as-given")
    every: timedelta = timedelta()


class MountOptions(BaseModel):
    folders: list[Path] = []
    mounts: dict[str, Mount] = {}


def test_paths_and_durations_of_pydantic_are_read_as_in_the_node_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ann")
    written = {"folders": ["a", "~/b", "/c"], "mounts": {"m": {"path": "d", "every": "1h30m"}}}
    assert validate_options(MountOptions, written, "/etc/covey").model_dump() == {
        "folders": [Path("/etc/covey/a"), Path("/home/ann/b"), Path("/c")],
        "mounts": {"m": {"path": Path("/etc/covey/d"), "default": Path("as-given"), "every": timedelta(minutes=90)}},
    }
    with pytest.raises(PluginError, match="valid duration"):
        validate_options(MountOptions, {"mounts": {"m": {"path": "d", "every": "5M"}}}, "/etc/covey")
