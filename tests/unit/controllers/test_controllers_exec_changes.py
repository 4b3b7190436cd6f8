"""The commands `get`, `define`, `set` and `undefine` of `exec` classes."""

import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from covey.controllers.api.base import Failed, Resource
from covey.controllers.builtin.exec import Exec
from covey.controllers.builtin.exec.description import read_exec_file
from covey.controllers.runtime.options import create_controller
from covey.errors import BadAttribute, ResourceExists, ResourceNotFound, Retry, Unsupported
from covey.testing import FakeNode, clock, cluster
from support.waiting import wait_until

__all__ = ["clock", "cluster"]  # fixtures

COMMANDS = {
    "get": ["sh", "-c", '[ ! -e "$1" ] || printf "Text=%s\\n" "$(cat "$1")"', "sh", "{key.Name}"],
    "set": ["sh", "-c", 'printf %s "$2" > "$1"; env > environment', "sh", "{key.Name}", "{Text}"],
    "undefine": ["rm", "{key.Name}"],
}
NOTE = Resource("Note", {"Name": "a"}, "id")


def classes(commands: dict[str, Any], **settings: Any) -> dict[str, Any]:
    writable = {"type": "string", "kind": "persistent", "writable": True, "optional": True}
    attributes = {
        "Name": {"type": "string", "kind": "persistent"},
        "Text": dict(writable),
        "Token": writable | {"sensitive": True},
    }
    return {"Note": {"version": 1, "key": ["Name"], "attributes": attributes, "exec": commands, **settings}}


def start(directory: Path, commands: dict[str, Any] = COMMANDS, **settings: Any) -> Any:
    node = FakeNode(state=str(directory))
    controller = create_controller(Exec, {"classes": classes(commands, **settings)}, directory, node)
    controller.describe()
    return controller


def discovered(controller: Exec) -> dict[str, Any]:
    return {found.key["Name"]: found.attributes["Text"] for found in controller.discover()}


def test_a_declared_resource_is_read_from_the_host_and_stays_listed_while_it_exists(tmp_path: Path) -> None:
    (tmp_path / "a").write_text('it\'s "as is"')
    controller = start(tmp_path)
    assert discovered(controller) == {}
    for name in ("a", "absent", "-x"):
        controller.node.declare("Note", key={"Name": name}, Text="wanted")
    assert discovered(controller) == {"a": 'it\'s "as is"'}
    restarted = start(tmp_path)
    assert list(discovered(restarted)) == ["a"]
    restarted.undefine(NOTE)
    restarted.undefine(NOTE)
    assert discovered(restarted) == {}


def test_values_are_data_and_sensitive_ones_are_in_the_environment(tmp_path: Path) -> None:
    controller, text = start(tmp_path), "$(touch x); `touch x` 'a' *"
    controller.define(NOTE, {"Text": text})
    controller.set(NOTE, {"Token": "opensesame"})
    assert discovered(controller) == {"a": text}
    assert {"COVEY_VALUE_Token=opensesame", "COVEY_CHANGED=Token"} <= {*(tmp_path / "environment").read_text().split()}
    with pytest.raises(BadAttribute, match="would take it for an option"):
        controller.set(NOTE, {"Text": "--help"})
    with pytest.raises(ResourceExists):
        controller.define(NOTE, {"Text": "again"})


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["true"], "true succeeded, but the resource does not exist"),
        (["sh", "-c", "echo other > a"], "Text is 'other', not 'x'"),
        (["false"], "false: exit code 1"),
        (["sleep", "60"], "sleep timed out"),
    ],
)
def test_a_change_fails_unless_the_host_shows_it(tmp_path: Path, command: list[str], message: str) -> None:
    with pytest.raises(Failed, match=message):
        start(tmp_path, COMMANDS | {"define": command}, change_deadline="500ms").define(NOTE, {"Text": "x"})


LATE_GET = ["sh", "-c", "if [ -e seen ]; then echo Text=x; elif [ -e a ]; then touch seen; fi"]


def test_a_change_may_appear_within_the_settle_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("covey.controllers.builtin.exec.FIRST_SETTLE_PAUSE_SECONDS", 0.001)
    start(tmp_path, COMMANDS | {"get": LATE_GET}, settle="30s").define(NOTE, {"Text": "x"})
    with pytest.raises(Failed, match="Text is 'x', not 'y'"):
        start(tmp_path, COMMANDS | {"get": LATE_GET}, settle="20ms").set(NOTE, {"Text": "y"})


def test_a_change_that_is_later_than_its_deadline_is_left_to_the_discoveries(tmp_path: Path) -> None:
    controller = start(tmp_path, COMMANDS | {"get": LATE_GET}, settle="5m", change_deadline="4s")
    controller.define(NOTE, {"Text": "x"})
    assert discovered(controller) == {"a": "x"}


def test_a_resource_that_never_appears_is_not_looked_for_after_its_settle_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller = start(tmp_path, COMMANDS | {"get": ["touch", "asked"]}, settle="5m", change_deadline="4s")
    controller.define(NOTE, {"Text": "x"})
    later = time.monotonic() + 300
    monkeypatch.setattr("covey.controllers.builtin.exec.time", SimpleNamespace(monotonic=lambda: later))
    for is_asked in (True, False):
        (tmp_path / "asked").unlink()
        assert discovered(controller) == {}
        assert (tmp_path / "asked").exists() == is_asked


def test_define_can_print_another_key(tmp_path: Path) -> None:
    controller = start(tmp_path, COMMANDS | {"define": ["echo", "Name=b"]})
    assert controller.define(NOTE, {"Text": "x"}) == {"Name": "b"}


def test_a_printed_key_counts_if_get_finds_the_resource_under_both_keys(tmp_path: Path) -> None:
    any_case = {"get": ["sh", "-c", "[ ! -e A ] || echo Text=x"], "define": ["sh", "-c", "touch A; echo Name=A"]}
    assert start(tmp_path, COMMANDS | any_case).define(NOTE, {"Text": "x"}) == {"Name": "A"}


def test_a_printed_key_that_names_no_resource_is_unrelated_output(tmp_path: Path) -> None:
    chatty = {"define": ["sh", "-c", "echo x > a; echo Name=b"]}
    assert start(tmp_path, COMMANDS | chatty).define(NOTE, {"Text": "x"}) is None


def test_a_command_can_ask_for_a_pause(tmp_path: Path) -> None:
    limited = ["sh", "-c", "echo Retry-After: 30 >&2; exit 75"]
    with pytest.raises(Retry) as raised:
        start(tmp_path, COMMANDS | {"define": limited}).define(NOTE, {"Text": "x"})
    [failure] = start(tmp_path, {"discover": limited}).discover()
    assert raised.value.details["after"] == failure.after == 30


def test_discover_can_replace_get(tmp_path: Path) -> None:
    listing = ["sh", "-c", "[ ! -e a ] || echo Name=a Text=$(cat a)"]
    controller = start(tmp_path, {"discover": listing, "set": COMMANDS["set"]})
    controller.define(NOTE, {"Text": "x"})
    assert discovered(controller) == {"a": "x"}
    with pytest.raises(Unsupported, match="no `undefine` command"):
        controller.undefine(NOTE)


def test_a_failing_get_does_not_mean_that_the_resource_is_missing(tmp_path: Path) -> None:
    controller = start(tmp_path, COMMANDS | {"get": ["false"]})
    controller.node.declare("Note", key={"Name": "a"})
    assert [failure.reason for failure in controller.discover()] == ["discover: Note: false: exit code 1"]


@pytest.mark.parametrize(
    ("version", "note", "message"),
    [
        (3, classes({"get": ["x"]}), "'get' needs format 4"),
        (4, classes({"resources": [{"Name": "a"}], "set": ["x"]}), "'set' needs 'get' or 'discover'"),
        (4, classes(COMMANDS | {"set": ["x", "{Token}"]}), "'Token' is sensitive"),
        (4, classes(COMMANDS | {"set": ["env", "/bin/bash", "-ec", "x {Text}"]}), "would be run as code"),
        (4, classes(COMMANDS | {"get": ["{key.Name}"]}), "would be run as code"),
        (4, classes(COMMANDS | {"undefine": ["x", "{Text}"]}), "unknown placeholder"),
        (4, classes(COMMANDS, change_role="operator"), "requires the role admin"),
    ],
)
def test_unsafe_or_incomplete_commands_are_refused(tmp_path: Path, version: int, note: Any, message: str) -> None:
    (tmp_path / "f.yaml").write_text(yaml.safe_dump({"covey": version, "controller": "exec", "classes": note}))
    (finding,) = read_exec_file(tmp_path / "f.yaml")[1]
    assert message in finding.message


def test_a_class_without_the_new_commands_keeps_its_released_revision(tmp_path: Path) -> None:
    """Failover compares the revision with the one that the previous release computed."""
    note = classes({"resources": [{"Name": "a"}]})
    controller = start(tmp_path, note["Note"]["exec"])
    controller._files["Note"] = controller._files["Note"]._replace(directory=Path("/"))
    assert controller._class_revision("Note") == "0fd606a176bd6d3e8256ca2ae09117c8"


@pytest.mark.slow
def test_a_class_that_the_cluster_file_lets_covey_manage_requires_an_admin(cluster: Any) -> None:
    node = cluster(controllers={"exec": {}})[1]
    text = yaml.safe_dump({"covey": 1, "controllers": {"exec": {"options": {"classes": classes(COMMANDS)}}}})
    node.call("dcm", "cluster_apply", text=text, file="c.yaml")

    async def described() -> Any:
        with suppress(ResourceNotFound):  # The controller restarts with the new options.
            return await node.bus.call("resources", "class", cls="Note")

    assert node.run(wait_until(described))["change_role"] == "admin"
