"""A controller that starts or stops is waited for within its deadlines, and is no reason to give a change up."""

import asyncio

import pytest
import yaml
from covey.bus.rpc.client import connect
from covey.components.management.declared.store import content_store
from covey.components.resources.effects import EffectRunner
from covey.controllers.runtime import runner, standalone_resources
from covey.controllers.runtime.lifecycle import Lifecycle
from covey.errors import Failed, ServiceDied
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

RELOAD = [{"class": "Note", "key": "note", "action": "Reload"}]


class Host:
    """One node, whose controllers each need `load_seconds` to load."""

    def __init__(self, node, root):
        self.node = node
        self.root = root
        self.motd = root / "motd"
        self.load_seconds = 0

    def file(self, text, **keys):
        return {"motd": {"class": "File", "values": {"Path": str(self.motd), "Content": text}, **keys}}

    def controllers(self, cls="Note", attribute="Text"):
        """Return settings with a class whose attribute becomes 1 with the first `set`."""
        is_set = self.root / f"{cls}.{attribute}"
        description = {
            "version": 1,
            "key": ["Name"],
            "attributes": {
                "Name": {"type": "string", "kind": "persistent"},
                attribute: {"type": "int32", "kind": "persistent", "writable": True},
            },
            "actions": {"Reload": {}},
            "exec": {
                "get": ["sh", "-c", f"test ! -e {is_set}; echo {attribute}=$?"],
                "set": ["touch", str(is_set)],
                "actions": {"Reload": ["cp", str(self.motd), str(self.root / "loaded")]},
            },
        }
        return {"exec": {"options": {"classes": {cls: description}}}}

    def apply(self, **sections):
        text = yaml.safe_dump({"covey": 1, **sections})
        self.node.call("dcm", "cluster_apply", text=text, file="c.yaml", timeout=60)

    def outcome(self):
        """Return the state and the message with which `--wait` would end."""
        for _ in range(120):
            status = self.node.call("resources", "rollout_status")
            if status["state"] != "running":
                break
            self.node.clock.advance("1s")
        return status["state"], status["message"]

    def assert_completes(self):
        state, message = self.outcome()
        assert state == "complete", message

    def drain(self, controller, seconds):
        async def call():
            async with connect(self.node.state, component=True) as bus:
                await bus.call(f"controller.{controller}", "drain", hold=seconds)

        self.node.run(call())


@pytest.fixture
def host(cluster, tmp_path, monkeypatch):
    host = Host(cluster(1, controllers={"file": {}, "exec": {}})[1], tmp_path)
    load_service = runner.load_service

    async def load_slowly(*arguments):
        await asyncio.sleep(host.load_seconds)
        return await load_service(*arguments)

    # A module that first imported the function during the test would keep the replacement for all later tests.
    for module in (runner, standalone_resources):
        monkeypatch.setattr(module, "load_service", load_slowly)
    host.apply(resources=host.file("old"))
    host.assert_completes()
    return host


@pytest.mark.parametrize(
    "keys", [{}, {"rollout": {"timeout": "10s"}, "on_change": RELOAD}], ids=["plain", "short timeout"]
)
def test_a_file_waits_for_the_controllers_that_its_apply_restarts(host, keys):
    host.load_seconds = 20
    host.apply(controllers=host.controllers(), resources=host.file("new", **keys))
    host.assert_completes()
    assert host.motd.read_text() == "new"


@pytest.mark.parametrize("before", [None, {"cls": "Other"}, {"attribute": "Other"}], ids=str)
def test_a_turn_waits_for_the_class_that_its_apply_adds_or_changes(host, before):
    if before:
        host.apply(controllers=host.controllers(**before))
    host.load_seconds = 20
    note = {"class": "Note", "values": {"Name": "note", "Text": 1}, "rollout": {"at_once": 1}}
    host.apply(controllers=host.controllers(), resources={"note": note})
    host.assert_completes()
    assert (host.root / "Note.Text").exists()


def test_a_controller_that_misses_its_deadline_fails_the_rollout(host):
    host.load_seconds = 1000
    host.apply(controllers=host.controllers(), resources=host.file("new"))
    state, message = host.outcome()
    assert state == "stuck"
    assert "it cannot be checked" in message


@pytest.mark.parametrize("controller", ["file", "exec"])
def test_a_correction_that_meets_a_stopping_controller_halts_no_finished_rollout(host, controller):
    host.apply(controllers=host.controllers(), resources=host.file("new", rollout={"at_once": 1}, on_change=RELOAD))
    host.assert_completes()
    host.drain(controller, 30)
    host.motd.write_text("edited")
    (host.root / "loaded").unlink()
    host.node.call("resources", "declared", fresh=True)
    host.node.clock.advance("5s")

    host.load_seconds = 12
    host.node.call("dcm", "plugin_restart", name=controller, timeout=60)
    host.node.clock.advance("15s")
    host.assert_completes()
    assert (host.root / "loaded").read_text() == "new"


@pytest.mark.parametrize("verb", ["set", "action"])
@pytest.mark.parametrize(("exits", "state"), [(1, "complete"), (2, "halted")])
def test_a_step_during_which_its_controller_exits_is_repeated_once(host, monkeypatch, verb, exits, state):
    errors = [ServiceDied("it died before it responded") for _ in range(exits)]
    send = EffectRunner._change

    async def lose_response(self, to, change, cause):
        response = await send(self, to, change, cause)
        if change.verb == verb and errors:
            raise errors.pop()
        return response

    monkeypatch.setattr(EffectRunner, "_change", lose_response)
    host.apply(controllers=host.controllers(), resources=host.file("new", rollout={"at_once": 1}, on_change=RELOAD))
    assert host.outcome()[0] == state
    assert (host.root / "loaded").read_text() == {"complete": "new", "halted": "old"}[state]


def test_set_up_does_not_use_up_the_time_of_the_first_discovery(host, monkeypatch):
    set_up = Lifecycle.set_up
    started = set()

    async def start_slowly(self, deadline):
        if self not in started:
            await asyncio.sleep(7 + 7)  # A hook and a discovery, each within its 10 s.
            started.add(self)
        await set_up(self, deadline)

    monkeypatch.setattr(Lifecycle, "set_up", start_slowly)
    monkeypatch.setattr(Lifecycle, "pending_setup_hooks", 1)
    host.apply(controllers=host.controllers(), resources=host.file("new", rollout={"timeout": "3s"}, on_change=RELOAD))
    host.assert_completes()


def test_no_action_runs_in_a_controller_that_has_not_discovered(host, monkeypatch):
    host.apply(controllers=host.controllers())
    discover = EffectRunner._discover

    async def fail_for_exec(self, to, request, cause):
        if to.service == "controller.exec":
            raise Failed("not yet")
        return await discover(self, to, request, cause)

    host.node.clock.advance("2s")
    monkeypatch.setattr(EffectRunner, "_discover", fail_for_exec)
    host.apply(controllers=host.controllers(attribute="Other"), resources=host.file("new", on_change=RELOAD))
    assert host.outcome()[0] == "halted"
    assert not (host.root / "loaded").exists()


def test_a_resource_that_comes_with_its_controller_is_not_undone_after_its_turn(host):
    check = ["sh", "-c", f"echo check >> {host.root}/checks"]
    note = {"class": "Note", "values": {"Name": "note", "Text": 1}, "rollout": {"check": check}}
    host.apply(controllers=host.controllers(), resources={"note": note})
    host.assert_completes()
    host.node.clock.advance("5s")
    assert (host.root / "checks").read_text().split() == ["check"] * 2


def test_a_turn_waits_for_a_content_on_a_slow_line(host, monkeypatch):
    read_content = content_store.read_content

    async def read_slowly(bus, reference):
        await asyncio.sleep(20)
        return await read_content(bus, reference)

    monkeypatch.setattr(content_store, "read_content", read_slowly)
    host.apply(resources=host.file("new", rollout={"timeout": "10s"}))
    host.assert_completes()
    assert host.motd.read_text() == "new"
