"""Failover services that select their nodes by labels, on in-process nodes."""

import asyncio
import json

import pytest
from covey.bus.rpc.client import connect
from covey.components.client.cluster_readiness import wait_until_ready
from covey.components.management.declared.rollouts.stored import CHANGES_KEY, PROGRESS_KEY
from covey.components.records.catch_up import CAUGHT_UP_PREFIX, PREREQUISITES_PREFIX
from covey.components.records.failover import SERVICES, STATES
from covey.components.records.hold import HOLD_KEY
from covey.errors import Failed, InvalidFile, Refused, Timeout
from covey.testing import clock, cluster
from support.bus.other_users import AS_USER, other_users
from support.failover.devices import Devices
from support.failover.pumps import pumps, wait_for_state
from support.nodes.hosted_commands import CommandNode

__all__ = ["clock", "cluster", "pumps"]  # fixtures

pytestmark = pytest.mark.slow

WEB = {"role": "web"}
PUMP = {"class": "Pump", "key": "main"}


def water(nodes):
    return {"water": {"resources": [PUMP], "nodes": nodes, "fence": "none"}}


def apply(node, **sections):
    return node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, **sections}), timeout=60)


def wait_for_sentence(node, text):
    for _ in range(120):
        explanation = node.call("failover", "why", name="water")["explanation"]
        if text in " ".join(explanation):
            return
        node.clock.advance("1s")
    raise AssertionError(explanation)


async def wait_without_a_role(node):
    async with connect(node.state, name=AS_USER) as user:
        await wait_until_ready(user, 0)


def test_a_selector_is_checked_planned_dumped_and_rolled_back_without_a_restart(pumps, cluster, tmp_path):
    first, _ = cluster(2, controllers={"pumps": {}}, labels={2: WEB})
    for sections, message in (
        ({"failover": water({})}, "at least one label"),
        ({"failover": water({"role": ["web", "db"]})}, "a single value"),
        ({"failover": {"db": {"replicated": PUMP, "nodes": WEB}}}, "needs the names of its nodes"),
        ({"fencing": {"pdu": Devices(tmp_path).entry("pdu", WEB)}}, "needs names, not labels"),
    ):
        with pytest.raises(InvalidFile, match=message):
            apply(first, **sections)

    misspelt = apply(first, failover=water({"role": "wbe"}), conditions={"service-down": {"for": "1s"}})
    assert "did you mean role=web?" in " ".join(misspelt["warnings"])
    first.clock.advance("10s")
    assert pumps.journal == []
    assert "service-down" in [each["name"] for each in first.call("resources", "condition_ls") if each["fired"]]

    applied = apply(first, failover=water(WEB))
    assert wait_for_state(first, "running") == "n2"
    stored_names = first.call("registry", "get", key=SERVICES + "water")["value"]["nodes"]
    assert stored_names == ["(selector)"]
    with pytest.raises(Refused, match="does not match role=web"):
        first.call("failover", "move", name="water", to="n1")

    assert not apply(first, failover=water(["n1", "n2"])).get("effects")
    first.call("dcm", "cluster_rollback", version=applied["current_version"], timeout=60)
    assert first.call("dcm", "cluster_dump")["failover"] == water(WEB)
    assert not apply(first, failover=water(WEB))["changed"]
    first.clock.advance("10s")
    assert pumps.journal == ["Start n2"]
    assert applied["changes"][0]["matching_nodes"] == ["n2"]


def test_a_node_that_begins_to_match_takes_over_only_after_its_declarations(pumps, cluster, tmp_path):
    first, second = cluster(2, controllers={"pumps": {}, "file": {}}, labels={1: WEB})
    obstacle = tmp_path / "n2"
    obstacle.touch()
    page = {"class": "File", "nodes": {"site": "b"}, "values": {"Path": str(obstacle / "page"), "Content": "hello"}}
    apply(first, resources={"page": page}, failover=water(WEB))
    assert wait_for_state(first, "running") == "n1"

    second.set_labels(WEB | {"site": "b"})
    (effect,) = first.call("failover", "predict_labels", name="n1", labels={})
    assert effect["is_hazard"]
    first.set_labels({})
    wait_for_sentence(first, "yet to apply resources/page")
    with pytest.raises(Timeout, match="n2: it has not caught up"):
        first.run(wait_until_ready(first.bus, 10))
    with other_users(), pytest.raises(Timeout, match="n2: it has not caught up"):
        first.run(wait_without_a_role(first))
    assert pumps.journal == ["Start n1", "Stop n1"]

    obstacle.unlink()
    obstacle.mkdir()
    assert wait_for_state(first, "running") == "n2"
    assert (obstacle / "page").exists()

    first.call("failover", "pause", timeout=60)
    (effect,) = first.call("failover", "predict_labels", name="n2", labels={})
    assert effect["is_hazard"]
    assert first.call("failover", "predict_labels", name="n2", labels=WEB) == []


def test_a_matching_node_without_a_fence_device_is_reported(pumps, cluster, tmp_path):
    first, second = cluster(2, controllers={"pumps": {}}, labels={1: WEB})
    service = {"resources": [PUMP], "nodes": WEB}
    apply(first, failover={"water": service}, fencing={"bmc": Devices(tmp_path).entry("bmc", ["n1"])})
    assert wait_for_state(first, "running") == "n1"
    second.set_labels(WEB)
    wait_for_sentence(first, "on n2: there is no fence device")
    wait_for_sentence(first, "n2 can run it")
    first.call("failover", "move", name="water", to="n2", timeout=60)
    assert "no fence device" in first.call("failover", "ls")[0]["unprotected"]


OLD = WEB | {"tier": "old"}
NEW = WEB | {"tier": "new"}


@pytest.fixture
def first(pumps, cluster):
    return cluster(2, controllers={"pumps": {}, "file": {}}, labels={1: NEW, 2: OLD})[1]


def page(root, nodes, name="page", **settings):
    """Declare a file that a node can write once `root` has a directory with the node's name."""
    names = nodes if isinstance(nodes, list) else ["n1", "n2"]
    per_node = {node: {"Path": str(root / node / name)} for node in names}
    return {name: {"class": "File", "nodes": nodes, "values": {"Content": "hello"}, "per_node": per_node, **settings}}


def start_on_n2(first, root, nodes, **settings):
    (root / "n2").mkdir()
    applied = apply(first, resources=page(root, nodes, **settings), failover=water(nodes))
    assert wait_for_state(first, "running") == "n2"
    first.clock.advance("5s")
    return applied


def repair_n1(first, root):
    (root / "n1").mkdir()
    apply(first, resources=first.call("dcm", "cluster_dump")["resources"])  # This retries the rollout.
    first.clock.advance("8s")


CHECKED = {"on_change": [PUMP | {"action": "Start"}], "rollout": {"check": ["true"]}}


@pytest.mark.parametrize("settings", [{}, CHECKED], ids=["plain", "checked"])
def test_a_new_service_waits_for_its_declarations_even_if_they_are_replaced(first, pumps, tmp_path, settings):
    apply(first, resources=page(tmp_path, NEW, **settings), failover=water(NEW))
    wait_for_sentence(first, "yet to apply resources/page")
    text = json.dumps({"covey": 1, "resources": page(tmp_path, NEW, "index", **settings)})
    first.call("dcm", "cluster_apply", text=text, prune=True, timeout=60)
    first.clock.advance("10s")
    assert pumps.journal == []
    repair_n1(first, tmp_path)
    assert wait_for_state(first, "running") == "n1"
    assert (tmp_path / "n1/index").exists()


def test_a_service_and_its_declarations_move_only_in_steps(first, pumps, tmp_path):
    version = start_on_n2(first, tmp_path, OLD, **CHECKED)["current_version"]
    moved = {"resources": page(tmp_path, NEW, **CHECKED), "failover": water(NEW)}
    refusal = "water would stop on n2, but n1 must still apply resources/page"
    with pytest.raises(InvalidFile, match=refusal):
        apply(first, **moved)
    first.call("failover", "pause", timeout=60)
    with pytest.raises(InvalidFile, match=refusal):
        apply(first, **moved)
    first.call("failover", "resume", timeout=60)
    apply(first, resources=page(tmp_path, ["n2", "n1"], **CHECKED))
    first.clock.advance("2s")
    with pytest.raises(InvalidFile, match=refusal):
        apply(first, **moved)
    repair_n1(first, tmp_path)
    written_at = (tmp_path / "n1/page").stat().st_ctime_ns
    # The check needs the service, so n1 would take the file back if its declaration changed.
    with pytest.raises(InvalidFile, match=refusal):
        apply(first, **moved)
    apply(first, failover=water(NEW))
    first.clock.advance("10s")
    apply(first, **moved)
    first.clock.advance("2s")
    assert (tmp_path / "n1/page").stat().st_ctime_ns == written_at
    assert pumps.running == {"n1"}
    with pytest.raises(InvalidFile, match="water would stop on n1, but n2"):
        first.call("dcm", "cluster_rollback", version=version, timeout=60)


def test_a_failback_waits_for_a_newcomer_but_no_takeover_waits_for_a_later_rollout(first, pumps, tmp_path):
    start_on_n2(first, tmp_path, OLD, **CHECKED)
    widened = {"water": water(WEB)["water"] | {"failback": True}}
    apply(first, resources=page(tmp_path, WEB, **CHECKED), failover=widened)
    first.clock.advance("10s")
    assert "Stop n2" not in pumps.journal
    repair_n1(first, tmp_path)
    assert pumps.running == {"n1"}

    apply(first, resources=page(tmp_path / "missing", WEB, "other"), failover=water(WEB))
    for node in ("n2", "n1"):
        first.call("failover", "move", name="water", to=node, timeout=60)
        assert pumps.running == {node}


def test_a_move_by_names_ahead_of_the_declarations_is_a_hazard(first, tmp_path):
    start_on_n2(first, tmp_path, ["n2"])
    applied = apply(first, resources=page(tmp_path, ["n1"]), failover=water(["n1"]))
    assert "n1 must still apply resources/page" in " ".join(applied["warnings"])
    assert [effect["is_hazard"] for effect in applied["effects"]] == [True]


def test_the_failing_declaration_of_another_owner_holds_no_service_up(first, tmp_path):
    apply(first, owner="db", resources=page(tmp_path, NEW))
    apply(first, owner="web", failover=water(NEW))
    assert wait_for_state(first, "running") == "n1"


def test_no_voluntary_move_goes_to_a_node_that_returns_and_fails_to_catch_up(pumps, cluster, tmp_path):
    nodes = ["n2", "n1"]
    other, preferred = cluster(2, controllers={"pumps": {}, "file": {}})
    (tmp_path / "n1").mkdir()
    apply(other, failover={"water": water(nodes)["water"] | {"failback": True}})
    wait_for_sentence(other, "is running on n2")
    preferred.call("dcm", "node_offline", wait=True, timeout=60)
    apply(other, resources=page(tmp_path, nodes))
    other.clock.advance("3s")
    pumps.journal.clear()
    preferred.call("dcm", "node_online", timeout=60)
    other.clock.advance("10s")
    assert pumps.journal == []
    wait_for_sentence(other, "n2 has yet to apply resources/page")
    wait_for_sentence(other, "n2 can run it after a planned move, once it has caught up")
    with pytest.raises(Refused, match="n2 has yet to apply resources/page"):
        other.call("failover", "move", name="water", to="n2", timeout=2)
    (effect,) = other.call("failover", "predict", standby=["n1"])
    assert effect["is_hazard"]

    (tmp_path / "n2").mkdir()
    wait_for_sentence(other, "is running on n2")
    assert (tmp_path / "n2/page").exists()


def test_an_admin_starts_a_service_after_a_halted_resume_with_the_fencing_that_was_planned(first, pumps, tmp_path):
    async def restore(key, value):
        async with connect(first.state, component=True) as bus:
            await bus.call("registry", "put", key=key, value=value)

    first.run(restore(HOLD_KEY, {"since": "2026-01-01T00:00:00.000Z"}))
    fenced = tmp_path / "fenced"
    service = water(WEB)["water"] | {"fence": ["sh", "-c", f"touch {fenced}"]}
    apply(first, resources=page(tmp_path, WEB), failover={"water": service})
    first.run(restore(STATES + "water", {"owner": "n3", "active": True}))
    (step,) = first.call("dcm", "cluster_resume", plan=True, timeout=60)["services"]
    assert step["action"] == "start"
    assert "after fencing n3" in step["note"]

    first.call("dcm", "cluster_resume", timeout=60)
    wait_for_sentence(first, "covey failover move water --to n1 --force")
    with pytest.raises(Refused, match="has not caught up"):
        first.call("failover", "move", name="water", to="n2", timeout=60)
    assert not fenced.exists()
    shell = CommandNode(first.number, first.state, first.bus, first.clock)
    moved = shell.covey("failover", "move", "water", "--to", "n2", "--force")
    assert moved.code == 0, moved.err
    assert fenced.exists()
    first.clock.advance("5s")
    assert pumps.journal == ["Start n2"]
    assert "exempt" not in first.call("registry", "get", key=STATES + "water")["value"]


def test_a_move_that_fails_is_not_carried_out_later(pumps, cluster):
    first, _ = cluster(2, controllers={"pumps": {}})
    apply(first, failover={"water": water(["n1", "n2"])["water"] | {"failback": True}})
    wait_for_sentence(first, "is running on n1")
    wait_for_sentence(first, "n2 can run it after a planned move")
    pumps.slow_to_stop.add("n1")

    async def lose_the_target():
        move = asyncio.create_task(first.bus.call("failover", "move", name="water", to="n2", timeout=60))
        await asyncio.sleep(1)
        await first.bus.call("failover", "standby", name="n2", timeout=60)
        await move

    with pytest.raises(Failed, match="n2 cannot run water"):
        first.run(lose_the_target())
    assert "target" not in first.call("registry", "get", key=STATES + "water")["value"]


def test_after_a_resume_nodes_that_enrol_before_or_after_it_wait_for_their_turns(first, pumps, tmp_path):
    async def restore(method, **arguments):
        async with connect(first.state, component=True) as bus:
            await bus.call("registry", method, **arguments)

    first.run(restore("put", key=HOLD_KEY, value={"since": "2026-01-01T00:00:00.000Z"}))
    apply(first, resources=page(tmp_path, ["n1", "n2"], rollout={"check": ["true"]}), failover=water(WEB))
    # As after a restore: the backup's rollout has ended, and its records are those of the nodes' former definitions.
    for key in (PROGRESS_KEY, CHANGES_KEY, PREREQUISITES_PREFIX + "water"):
        first.run(restore("delete", key=key))
    first.clock.advance("2s")
    for number in (1, 2):
        first.run(restore("put", key=f"{CAUGHT_UP_PREFIX}{number}", value={"definition_id": "former"}))
    second = first.call("registry", "get", key="/nodes/2")["value"]
    address = f"{second['addresses'][0].partition('/')[0]}:{second['port']}"
    first.call("dcm", "node_undefine", number=2, timeout=60)
    first.clock.advance("2s")
    (step,) = first.call("dcm", "cluster_resume", timeout=60)["services"]
    assert "that has applied its declarations" in step["note"]
    apply(first, failover={"water": water(WEB)["water"] | {"failback": True}})  # This rewrites the prerequisites.
    first.call("dcm", "node_define", address=address, name="n2", timeout=60)
    first.clock.advance("10s")
    assert pumps.journal == []

    for node in ("n1", "n2"):
        (tmp_path / node).mkdir()
    first.call("resources", "rollout_retry", timeout=60)
    assert (tmp_path / wait_for_state(first, "running") / "page").exists()


def test_an_apply_fails_until_some_node_can_run_its_service(pumps, cluster, tmp_path):
    first, second = cluster(2, controllers={"pumps": {}}, labels={})
    file = tmp_path / "cluster.yaml"
    file.write_text(json.dumps({"covey": 1, "failover": water(WEB)}))
    for _ in ("new", "repeated"):
        with pytest.raises(Failed, match=r"the service water is stopped.*role=web"):
            first.run(first.bus.cluster.apply(file))

    second.set_labels(WEB)
    assert wait_for_state(first, "running") == "n2"
    assert not first.run(first.bus.cluster.apply(file)).changed
