"""Fence devices on in-process nodes: the section, the checks, and fencing by hand and after a restart."""

import asyncio
import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from covey.components.management.cluster_file.trial_reads import READS_TIMEOUT_SECONDS
from covey.components.management.failover.component.fencing import fencer
from covey.components.management.failover.component.fencing.fence import parse_metadata
from covey.components.management.failover.component.running import device_checks
from covey.components.management.failover.component.shared_state import mirror
from covey.components.management.failover.model.messages import Device
from covey.components.resources.effects import EffectRunner
from covey.components.resources.messages import Describe
from covey.controllers.runtime.standalone_resources import StandaloneResource
from covey.errors import Failed, InvalidFile
from covey.testing import HostedNode, clock, cluster
from support.failover.devices import Devices
from support.failover.flags import CLASS, failover
from support.failover.pumps import SERVICE, pumps, wait_for_state
from support.nodes.hosted_commands import CommandNode, with_commands

__all__ = ["clock", "cluster", "pumps"]  # fixtures

pytestmark = pytest.mark.slow

PASSWORD = "correct-horse"


def apply(node: HostedNode, **devices: Any) -> Any:
    return node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "fencing": devices}), timeout=60)


def go_offline(node: CommandNode) -> None:
    node.call("dcm", "node_offline")
    node.wait("the node to leave", lambda status: status["node_state"] == "offline")


def test_bad_devices_are_refused_and_a_good_one_is_dumped_as_written(cluster, tmp_path: Path, caplog) -> None:
    node, devices = cluster(2)[1], Devices(tmp_path)
    good = devices.entry("pdu", {"n2": "07"}, after="0s", level=2)
    for entry, message in (
        (good | {"nodes": ["n7"]}, "there is no node named 'n7'"),
        (good | {"nodes": {"n1": 1, "n2": 1}}, "a plug of its own"),
        (good | {"agent": "fence_nothing"}, "fence_nothing is missing"),
        (good | {"agent": "/bin/true"}, "metadata of /bin/true is invalid"),
        (good | {"parameters": {}}, "needs the parameter 'ip'"),
        (good | {"parameters": {"ip": "a", "dellay": 1}}, "did you mean delay?"),
        (good | {"parameters": {"ip": "a\naction=on"}}, "one line"),
        (good | {"parameters": {"ip": "a", "action": "on"}}, "`action` cannot be set"),
        (good | {"parameters": {"ip": "a", "password": PASSWORD}}, "a separate file"),
        (good | {"parameters": {"ip": "a", "password": {"file": str(tmp_path / "none")}}}, "cannot be read"),
    ):
        with pytest.raises(InvalidFile) as refused:
            apply(node, pdu=entry)
        assert message in refused.value.message
    assert not [path for path in node.state.rglob("*") if path.is_file() and PASSWORD.encode() in path.read_bytes()]
    assert PASSWORD not in caplog.text
    assert "fencing" not in node.call("dcm", "cluster_dump")
    apply(node, pdu=good)
    assert node.call("dcm", "cluster_dump")["fencing"] == {"pdu": good}
    assert not apply(node, pdu=good)["changed"]


@pytest.mark.slow
def test_only_the_keys_of_former_nodes_are_deleted(cluster, monkeypatch) -> None:
    node = cluster(1)[1]
    prefix = "/app/problems/"  # A client cannot write the real keys.
    for name in ("n1", "former"):
        node.call("registry", "put", key=prefix + name, value={})
    monkeypatch.setattr(device_checks, "DEVICE_PROBLEMS", prefix)
    node.run(device_checks._delete_problems_of_former_nodes(node.bus))
    assert [entry.key for entry in node.run(node.bus.registry.ls(prefix))] == [prefix + "n1"]


@pytest.mark.system
def test_a_broken_device_alerts_and_the_next_level_fences(pumps, cluster, tmp_path: Path, caplog) -> None:
    (first, second), devices = with_commands(cluster(2, controllers={"pumps": {}})), Devices(tmp_path)
    secret = tmp_path / "password"
    secret.write_text(PASSWORD + "\n")
    secret.chmod(0o600)
    (tmp_path / "broken.bmc").touch()
    bmc = devices.entry("bmc", ["n2"], {"password": {"file": str(secret)}})
    apply(first, bmc=bmc, pdu=devices.entry("pdu", ["n1", "n2"], level=2))

    tested = first.covey("failover", "fence", "n2", "--test")
    assert tested.code == 1 and "Unable to log in with <redacted>; Please use -h" in tested.out
    first.wait("the finding", lambda found: "doctor.fence_device" in str(found), ask=("failover", "findings"))
    first.clock.advance("35s")
    assert first.call("resources", "condition_show", name="fence-device-broken")["records"]
    assert "would lose its majority" in second.covey("failover", "fence", "n1").err
    assert "cannot fence itself" in second.covey("failover", "fence", "n2").err
    assert devices.calls == []

    assert "still responds" in first.covey("failover", "fence", "n2").err
    go_offline(second)
    assert failover(first, "fence", "2")["devices"] == [{"device": "pdu", "level": 2, "status": "off", "error": ""}]
    assert devices.calls == ["bmc off n2", "pdu off n2"] * 2
    assert PASSWORD not in caplog.text + str(first.call("registry", "ls", prefix="/failover"))


@pytest.mark.system
def test_a_host_that_is_lost_in_a_restart_alerts_and_is_replaced_once_it_is_off(
    pumps, cluster, tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(mirror, "RESTART_OVERDUE_SECONDS", 1.0)
    (first, second), devices = with_commands(cluster(2, controllers={"pumps": {}})), Devices(tmp_path)
    apply(first, bmc=devices.entry("bmc", ["n2"], after="0s"))
    first.call("dcm", "cluster_apply", text=f"{SERVICE}    nodes: [n2, n1]\n", timeout=60)
    assert wait_for_state(first, "running") == "n2"
    second.call("failover", "pause_for_restart")
    go_offline(second)
    assert "runs the paused service water" in first.covey("failover", "fence", "n2").err

    first.clock.advance("45s")
    why = first.call("failover", "why", name="water")
    assert why["state"] == "unknown" and "only when a fence device reports it as off" in why["explanation"][-1]
    assert first.call("resources", "condition_show", name="service-down")["records"]

    pumps.running.clear()
    (tmp_path / "off.n2").touch()
    assert wait_for_state(first, "running") == "n1"
    assert devices.calls == []


@pytest.mark.parametrize("is_off", [True, False])
def test_a_fencing_that_is_called_off_counts_only_if_the_host_is_off(cluster, tmp_path, monkeypatch, is_off) -> None:
    first, second = with_commands(cluster(2))
    devices = Devices(tmp_path)
    slow = devices.entry("bmc", ["n2"], {"delay": "600"})
    apply(first, bmc=slow, pdu=devices.entry("pdu", ["n2"], level=2))
    go_offline(second)
    fencing = first.clock.loop.create_task(first.bus.call("failover", "fence", name="n2", timeout=60))
    first.wait("the agent to start", lambda _: devices.calls)
    if is_off:
        (tmp_path / "off.n2").touch()
        monkeypatch.setattr(fencer.Fencer, "_responds", AsyncMock(return_value=False))  # n2 has no power to lose.
    apply(first, bmc=slow, pdu=devices.entry("pdu", ["n1"], level=2))
    with nullcontext() if is_off else pytest.raises(Failed, match="called off"):
        first.run(fencing)
    assert ("turned off by bmc" in str(first.call("registry", "ls", prefix="/failover"))) == is_off
    assert devices.calls == ["bmc off n2"]


@pytest.mark.parametrize(
    ("agent", "name", "parameters", "cuts_power"),
    [
        ("fence_azure_arm", "fence_azure_arm", {}, True),
        ("fence_azure_arm", "fence_azure_arm", {"network_fencing": "true"}, False),
        ("fence_azure_arm", "fence_azure_arm", {"network-fencing": "false"}, False),
        ("/opt/wrapper", "fence_aws_vpc_net", {"onfence_poweroff": "true"}, False),
        ("/usr/sbin/fence_crosslink", "", {}, False),
        ("fence_aws", "fence_aws", {}, True),
    ],
)
def test_an_agent_that_only_isolates_a_host_cuts_no_power(agent, name, parameters, cuts_power) -> None:
    actions = "".join(f'<action name="{action}"/>' for action in ("off", "reboot", "status"))
    metadata = parse_metadata(f'<resource-agent name="{name}"><actions>{actions}</actions></resource-agent>')
    assert metadata.cuts_power(Device(("n1",), agent, parameters)) == cuts_power


@pytest.mark.parametrize(("agent", "keeps_lock"), [("fence_aws", False), ("fence_aws_vpc_net", True)])
def test_a_host_that_is_only_isolated_keeps_its_locks(cluster, tmp_path: Path, monkeypatch, agent, keeps_lock) -> None:
    """The agent is a stand-in with that name."""
    first, second = with_commands(cluster(2))
    devices = Devices(tmp_path)
    devices.agent = devices.agent.rename(tmp_path / agent)
    apply(first, cloud=devices.entry("cloud", ["n2"]))
    go_offline(second)
    monkeypatch.setattr(fencer.Fencer, "_responds", AsyncMock(return_value=False))
    first.run(first.bus.lock("failover.water", 600, value="n2").__aenter__())
    first.call("failover", "fence", name="n2", timeout=60)
    assert bool(first.run(first.bus.locks("failover.water"))) == keeps_lock


def test_a_device_protects_a_service_that_the_same_file_defines(pumps, cluster, tmp_path: Path) -> None:
    node = cluster(1, controllers={"pumps": {}})[1]
    service = f"{SERVICE}    kill: false\n"
    device = f"fencing: {json.dumps({'bmc': Devices(tmp_path).entry('bmc', ['n1'])})}\n"
    for text, is_warned in ((service, True), (service + device, False)):
        warnings = node.call("dcm", "cluster_apply", text=text, plan=True, timeout=60)["warnings"]
        assert ("no way to kill" in str(warnings)) == is_warned


def exec_settings() -> str:
    classes = CLASS.partition("controller: exec\n")[2].replace("\n", "\n      ").replace("flag.sh", "-c, 'true'")
    return f"covey: 1\ncontrollers:\n  exec:\n    options:\n      {classes}\n"


@pytest.mark.usefixtures("instant_threads")
def test_a_class_can_be_used_as_soon_as_the_apply_that_adds_it_has_ended(cluster, monkeypatch) -> None:
    node = cluster(1, controllers={"exec": {}})[1]
    call = EffectRunner._call

    async def describe_slowly(self, to, message, cause):
        if isinstance(message, Describe):
            await asyncio.sleep(1)
        return await call(self, to, message, cause)

    monkeypatch.setattr(EffectRunner, "_call", describe_slowly)
    node.call("dcm", "cluster_apply", text=exec_settings(), timeout=60)
    assert "Flag" in [each["class"] for each in node.call("resources", "classes")["items"]]


@pytest.mark.usefixtures("instant_threads")
def test_an_exec_class_of_a_service_must_stay_readable(cluster, monkeypatch) -> None:
    node = cluster(1, controllers={"exec": {}})[1]
    text = exec_settings()
    misspelt = text.replace("command: [sh,", "command: [shh,")
    node.call("dcm", "cluster_apply", text=text, timeout=60)
    assert node.call("dcm", "cluster_apply", text=misspelt, plan=True)["changed"], "no service uses it yet"
    service = "failover: {web: {resources: [{class: Flag, key: a}], fence: none}}\n"
    node.call("dcm", "cluster_apply", text=text + service, timeout=60)
    with pytest.raises(InvalidFile, match=r"web uses the class Flag.*on n1.*shh"):
        node.call("dcm", "cluster_apply", text=misspelt, timeout=60)
    assert node.call("dcm", "cluster_apply", text=text.replace("60s", "50s"), plan=True)["changed"]
    assert node.call("dcm", "cluster_apply", text=misspelt + "failover: {}\n", prune=True, plan=True)["changed"]

    read = StandaloneResource.read

    async def succeed_slowly(self, **arguments):
        values = await read(self, **arguments)
        await asyncio.sleep(READS_TIMEOUT_SECONDS + 1)
        return values

    monkeypatch.setattr(StandaloneResource, "read", succeed_slowly)
    with pytest.raises(InvalidFile, match="shh"):
        node.call("dcm", "cluster_apply", text=misspelt, timeout=60)


def test_a_fencing_by_hand_that_fails_is_in_the_history(pumps, cluster, tmp_path: Path) -> None:
    first, _ = with_commands(cluster(2, controllers={"pumps": {}}))
    apply(first, bmc=Devices(tmp_path).entry("bmc", ["n2"]))
    first.call("dcm", "cluster_apply", text=f"{SERVICE}    nodes: [n2, n1]\n", timeout=60)
    assert wait_for_state(first, "running") == "n2"
    (tmp_path / "broken.bmc").touch()
    assert first.covey("failover", "fence", "n2").code == 1
    (detail,) = [event["detail"] for event in failover(first, "history") if event["event"] == "failed"]
    assert detail.startswith("fencing n2, by uid") and "Unable to log in" in detail
