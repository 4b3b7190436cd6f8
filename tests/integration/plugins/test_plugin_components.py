"""Plugin components on in-process nodes: they fail alone, are retried, and can be blocked and configured."""

import asyncio
import sys
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from covey.components.daemon.process import child
from covey.components.daemon.process.test_harness import HostedCluster, HostedNode
from covey.errors import NoService, Refused
from covey.testing import clock, cluster
from support.nodes.fake_components import SERVE, put_component, source, states

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

Put = Callable[..., None]
Start = Callable[..., HostedNode]

POISONED = """\
context.kept.setdefault("starts", STARTS).append(asyncio.get_running_loop().time())
for item in (await context.bus.call("registry", "ls", prefix="/app/"))["items"]:
    int(item["value"])
"""
OPTIONS = """\
from pydantic import BaseModel
class Options(BaseModel):
    size: int = 3
    password: covey.Secret | None = None
"""


@pytest.fixture
def put(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Put]:
    monkeypatch.syspath_prepend(tmp_path)
    yield lambda name, *main, **more: put_component(tmp_path, name, source(name, *main, **more))
    for name in [name for name in sys.modules if name.startswith("covey_")]:
        del sys.modules[name]


@pytest.fixture
def start(cluster: Callable[..., HostedCluster]) -> Start:
    return lambda **sections: cluster(**sections)[1]


def seen(node: HostedNode) -> dict[str, str]:
    assert node.call("dcm", "cluster_status")["node_state"] == "online"
    return states(node.call("dcm", "plugins"))


def test_a_bad_value_fails_only_the_component_and_its_dependants(put: Put, start: Start) -> None:
    put("picky", POISONED + SERVE, before="STARTS = []")
    put("child", needs=("picky",))
    put("grandchild", needs=("child",))
    put("other")
    node = start()
    assert set(seen(node).values()) == {"running"}
    boot = node.bus.node.boot_id

    node.call("registry", "put", key="/app/size", value="many")
    assert node.call("dcm", "plugin_restart", name="picky")["state"] == "failed"
    node.clock.advance(130)
    plugin_states = seen(node)
    assert plugin_states["picky"].startswith(
        "failed: main: ValueError: invalid literal for int() with base 10: 'many' (covey_"
    )
    assert plugin_states["child"] == "failed: it needs 'picky' from picky, which failed"
    assert plugin_states["grandchild"] == "failed: it needs 'child' from child, which failed"
    assert node.call("other", "get") == 1
    with pytest.raises(NoService):
        node.call("grandchild", "get")
    starts = sys.modules["covey_picky"].STARTS[1:]
    assert [round(b - a) for a, b in pairwise(starts)] == [1, 2, 4, 8, 16, 32, 60]
    history = node.call("dcm", "plugin_why", name="picky")["story"]
    assert history[0].startswith("picky: failed") and any('int(item["value"])' in line for line in history)
    assert sum(item["code"] == "doctor.plugin" for item in node.call("dcm", "doctor")) == 3

    node.call("registry", "put", key="/app/size", value="3")
    node.clock.advance(60)
    assert set(seen(node).values()) == {"running"}
    assert node.bus.node.boot_id == boot


def test_every_kind_of_bad_component_fails_alone(put: Put, start: Start) -> None:
    put("fine")
    put("unborn", before="import no_such_library")
    put("returns", "pass")
    put("exits", "sys.exit(3)")
    put("cancels", "raise asyncio.CancelledError")
    put("shy", "await asyncio.Event().wait()", declare="start_timeout=3")
    put("lonely", needs=("nothing",))
    put("nosy", declare="data=('nobody',)")
    put("hen", needs=("egg",))
    put("egg", needs=("hen",))
    put("chick", needs=("hen",))
    put("bus")
    put("sloppy", declare="data=7")
    plugin_states = seen(start())
    assert plugin_states.pop("fine") == "running"
    expected = {
        "unborn": "import: No module named 'no_such_library'",
        "returns": "it returned",
        "exits": "SystemExit: 3",
        "cancels": "CancelledError",
        "shy": "it did not report 'shy' ready within 3 s",
        "lonely": "it needs 'nothing', which no available component offers",
        "nosy": "it reads the data of 'nobody'",
        "hen": "form a cycle",
        "egg": "form a cycle",
        "chick": "it needs 'hen' from hen, which is not running",
        "bus": "is reserved",
        "sloppy": "declaration: Expected `array`",
    }
    assert plugin_states.keys() == expected.keys()
    assert {
        name: text
        for name, text in plugin_states.items()
        if not text.startswith("failed") or expected[name] not in text
    } == {}


def test_ready_is_required_only_if_another_component_needs_it(put: Put, start: Start) -> None:
    unready = "STARTS.append(1)\n" + SERVE.replace("await context.ready(context.name)", "pass")
    for name in ("alone", "needed"):
        put(name, unready.replace("VALUE", "len(STARTS)"), before="STARTS = []")
    put("slow", "await asyncio.sleep(50)\n" + SERVE)
    put("child", needs=("needed",))
    node = start()
    node.clock.advance(100)
    assert seen(node) == {
        "alone": "running: it has not reported 'alone' ready",
        "slow": "running",
        "needed": "failed: it did not report 'needed' ready within 30 s",
        "child": "failed: it needs 'needed' from needed, which failed",
    }
    assert node.call("alone", "get") == 1, "it was never restarted"


@pytest.mark.parametrize("after", [1, 13, 19])
def test_a_restarted_component_is_not_taken_for_hung(put: Put, start: Start, after: int) -> None:
    put("fine", "STARTS.append(1)\n" + SERVE.replace("VALUE", "len(STARTS)"), before="STARTS = []")
    node = start()
    node.clock.advance(after)
    node.call("dcm", "plugin_restart", name="fine")
    node.clock.advance(60)
    assert node.call("fine", "get") == 2


def test_a_component_without_a_service_is_restarted_when_it_hangs(
    put: Put, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    poll = child._wait_for_other_run

    async def poll_once(bus: Any, name: str, boot_id: str) -> None:  # as if its event loop were blocked afterwards
        if name == "frozen":
            await bus.call("dcm", "life", component=name, boot_id=boot_id, timeout=60)
            await asyncio.Event().wait()
        await poll(bus, name, boot_id)

    monkeypatch.setattr(child, "_wait_for_other_run", poll_once)
    for name in ("frozen", "quiet"):
        put(name, "await context.ready(context.name)\nawait asyncio.Event().wait()")
    node = start()
    node.clock.advance(40)
    assert node.call("dcm", "components")["crashed"] == {"frozen": "it hung: no response for 9 s"}
    assert seen(node) == {"frozen": "running", "quiet": "running"}


def test_blocking_stops_dependants_first_and_publishes_events(put: Put, start: Start) -> None:
    main = f"try:\n{''.join(f'    {line}' for line in SERVE.splitlines(True))}finally:\n    await bye(context)"
    bye = "async def bye(context): await context.bus.call('registry', 'put', key='/app/' + context.name, value=1)"
    put("base", main, before=bye)
    put("top", main, before=bye, needs=("base",))
    node = start()

    def stops() -> list[int]:
        return [node.call("registry", "get", key=f"/app/{name}")["mod_revision"] for name in ("top", "base")]

    async def block() -> Any:
        async with node.bus.subscribe("dcm.plugin") as events:
            await node.bus.call("dcm", "plugin_block", name="base", reason="leaks")
            async for event in events:
                if event.body["name"] == "base" and not event.welcome:
                    return event.body["state"]
        return None

    assert node.run(block()) == "blocked"
    assert seen(node)["top"] == "failed: it needs 'base' from base, which is not running"
    first = stops()
    assert first[0] < first[1]
    with pytest.raises(Refused, match="is blocked"):
        node.call("dcm", "plugin_restart", name="base")
    with pytest.raises(Refused, match="core component"):
        node.call("dcm", "plugin_block", name="registry", reason="no")

    node.call("dcm", "plugin_unblock", name="base")
    node.clock.advance(1)
    assert set(seen(node).values()) == {"running"}

    node.call("dcm", "node_offline")
    node.clock.advance(5)
    assert set(states(node.call("dcm", "plugins")).values()) == {"found: not started: the node is not online"}
    node.call("dcm", "node_online")
    node.clock.advance(10)
    assert first[1] < stops()[0] < stops()[1], "they could still write while the node was leaving"


def test_options_are_validated_and_secrets_stay_hidden(put: Put, start: Start, tmp_path: Path) -> None:
    secret = tmp_path / "password"
    secret.write_text("correct-horse-battery")
    secret.chmod(0o600)
    with_options = {"before": OPTIONS, "declare": "options=Options"}
    for name in ("usual", "tuned", "wrong"):
        put(name, SERVE.replace("VALUE", "context.options.size"), **with_options)
    put("leaky", "raise ValueError(context.options.password.get_secret_value())", **with_options)
    put("plain")
    options = {"tuned": {"size": 9}, "wrong": {"size": "big"}, "plain": {"size": 1}}
    options["leaky"] = {"password": {"file": str(secret)}}
    node = start(components={name: {"options": given} for name, given in options.items()})
    assert (node.call("usual", "get"), node.call("tuned", "get")) == (3, 9)
    plugin_states = seen(node)
    assert plugin_states["wrong"].startswith("failed: invalid options") and "size" in plugin_states["wrong"]
    assert plugin_states["plain"].startswith("failed: invalid options")
    assert plugin_states["leaky"].startswith("failed: main: ValueError")
    assert "correct-horse" not in str(node.call("dcm", "plugin_why", name="leaky"))


def test_a_wrapper_can_change_the_declarations_of_plugins_only(put: Put, start: Start, tmp_path: Path) -> None:
    put("fine")
    put_component(tmp_path, "guard", source("guard"), hooks=True)
    (tmp_path / "covey_guard" / "hooks.py").write_text(
        "import covey, dataclasses\n@covey.hookimpl(wrapper=True)\ndef covey_component():\n"
        "    return [dataclasses.replace(one, opt_in=True) for one in (yield)]\n"
    )
    assert seen(start(components={"guard": {}})) == {
        "fine": "found: not enabled: this node's YAML does not list it under `components`",
        "guard": "running",
    }


@pytest.mark.smoke
def test_disabled_and_unlisted_opt_in_components_do_not_run(put: Put, start: Start) -> None:
    put("off", before="raise SystemExit('imported')")
    put("spare", declare="opt_in=True")
    put("chosen", declare="opt_in=True")
    node = start(components={"off": {"enabled": False}, "chosen": {}})
    assert {name: text.split(":")[0] for name, text in seen(node).items()} == {
        "off": "blocked",
        "spare": "found",
        "chosen": "running",
    }
    components = node.call("dcm", "components")
    assert {"off", "spare", "chosen"} & {*components["running"], *components["order"]} == {"chosen"}


def test_a_slow_stop_does_not_cut_short_leaving_the_view(put: Put, cluster: Callable[..., HostedCluster]) -> None:
    write = "await context.bus.call('registry', 'put', key='/app/bye', value=context.local.node)"
    stop = f"await asyncio.sleep(8)\n    {write}"
    main = f"await context.ready('slow')\ntry:\n    await asyncio.Event().wait()\nfinally:\n    {stop}"
    put("slow", main, declare="stop_timeout=10")
    item, two = cluster(2)
    two.call("dcm", "node_offline", timeout=30)
    item.clock.advance(9)
    assert item.call("registry", "get", key="/app/bye")["value"] == 2
    assert [node["state"] for node in item.call("dcm", "cluster_status")["nodes"]] == ["online", "offline"]
