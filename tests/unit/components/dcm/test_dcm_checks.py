"""What the doctor finds, and what is found before a define: each finding from the facts that call for it."""

from __future__ import annotations

import fcntl
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.components.dcm.definitions import ClusterDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.health.checks import (
    FREE_SPACE_LIMITS_BYTES,
    Health,
    MtuMismatch,
    PreflightFacts,
    Survey,
    raise_on_errors,
    run_doctor,
    run_preflight,
)
from covey.components.dcm.health.probes import check_stopped_node, clock_skew, free_bytes, without_offline_nodes
from covey.components.dcm.messages import NodeReport, Prepared, ProbeResult
from covey.components.dcm.settings import MAX_COMMIT_BYTES, MAX_RESOLVERS
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.config.loading.finding_codes import FINDINGS
from covey.errors import Preflight
from support.dcm.define_world import node

HERE = NodeReport("1.0", 2, 100.0)
VISIT = PreflightFacts("10.0.0.2:7400", HERE, HERE, 0.0, ("10.0.0.2/24",), ("10.0.0.1/24",))


def codes(visit: PreflightFacts, **changes: Any) -> list[tuple[str, str]]:
    found = run_preflight(msgspec.structs.replace(visit, **changes))
    assert all(one.code in FINDINGS and one.hint for one in found)
    return [(one.code.removeprefix("doctor."), one.severity) for one in found]


def ways(*problems: str) -> tuple[ProbeResult, ...]:
    return tuple(ProbeResult(0, f"10.0.{number}.1:7400", problem) for number, problem in enumerate(problems))


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({}, []),
        ({"newcomer": NodeReport("1.0", 2, 0, ways("", "refused"))}, [("unreachable", "warning")]),
        ({"newcomer": NodeReport("1.0", 2, 0, ways("lost", "refused"))}, [("unreachable", "error")]),
        ({"member": NodeReport("1.0", 2, 0, ways("lost"))}, [("unreachable", "error")]),
        ({"newcomer": NodeReport("0.9", 2)}, [("version", "warning")]),
        ({"newcomer": NodeReport("2.0", 3)}, [("protocol", "error")]),
        ({"newcomer": NodeReport()}, []),
        ({"skew": 1.9}, []),
        ({"skew": -2.0}, [("clock", "warning")]),
        ({"skew": 301.0}, [("clock", "error")]),
        ({"addresses": ("10.0.0.2/16",)}, [("prefix", "warning")]),
        ({"addresses": ("10.0.1.2/24",)}, [("apart", "warning")]),
        ({"addresses": ("127.0.0.1/8",)}, [("loopback", "error")]),
        ({"others": ("127.0.0.1/8",)}, [("loopback", "error")]),
        ({"addresses": ("fd00::2/64", "10.0.0.2/24")}, []),
    ],
)
def test_before_a_define(changes: dict[str, Any], found: list[tuple[str, str]]) -> None:
    assert codes(VISIT, **changes) == found


def test_an_error_refuses_and_a_warning_does_not() -> None:
    raise_on_errors("a", run_preflight(msgspec.structs.replace(VISIT, skew=3.0)))
    with pytest.raises(Preflight, match=r"\[doctor.clock\].* 900 s behind"):
        raise_on_errors("a", run_preflight(msgspec.structs.replace(VISIT, skew=-900.0)))


def test_what_a_new_node_says_of_its_ways_fits_the_join_port_and_leaves_out_who_is_away() -> None:
    tried = tuple(
        ProbeResult(0, "[fd00:0000:0000:0000:0000:0000:0000:0001]:65535", "x" * 120) for _ in range(MAX_RESOLVERS)
    )
    said = Prepared(
        "t" * 32, "i" * 64, "n" * 63, ("fd00::1/64",) * 4, 7400, "k" * 64, report=NodeReport("1.0", 2, 1.5, tried)
    )
    assert len(msgspec.msgpack.encode(said)) < MAX_COMMIT_BYTES
    away = node(3)
    endpoint = away.endpoints()[0]
    assert without_offline_nodes(
        NodeReport(probes=(ProbeResult(0, endpoint, "gone"), ProbeResult(0, "x:1"))), [away]
    ).probes == (ProbeResult(0, "x:1"),)


def test_a_clock_is_off_only_when_it_was_read_outside_of_the_time_it_took() -> None:
    assert clock_skew(10.5, 10.0, 11.0) == clock_skew(0.0, 10.0, 11.0) == 0.0
    assert (clock_skew(9.0, 10.0, 11.0), clock_skew(15.0, 10.0, 11.0)) == (-1.0, 4.0)


# --- the doctor -------------------------------------------------------------------------------------------------


def health(number: int = 1, **changes: Any) -> Health:
    well = Health(
        number, f"n{number}", HERE, "online", free=FREE_SPACE_LIMITS_BYTES[1], defined=("a:1",), listens=("a:1", "b:1")
    )
    return msgspec.structs.replace(well, **changes)


WELL = {
    "quorate": True,
    "node_state": "online",
    "registry": {"writable": True, "phase": "writes", "tolerates": 1, "servers": [{"number": 1, "state": "primary"}]},
}


def registry(**changes: Any) -> dict[str, Any]:
    return {**WELL, "registry": {**WELL["registry"], **changes}}  # type: ignore[dict-item]


def found(*nodes: Health, status: dict[str, Any] = WELL, silent: dict[int, str] | None = None) -> list[Any]:
    survey = Survey(1, {1: "n1", 2: "n2", 3: "n3"}, nodes or (health(),), silent or {}, status)
    said = run_doctor(survey)
    assert all(one.code in FINDINGS and one.hint for one in said)
    return [(one.code.removeprefix("doctor."), one.severity, one.node) for one in said]


def test_a_network_that_leads_nowhere_and_packets_of_two_sizes() -> None:
    def tried(*problems: str) -> NodeReport:
        return NodeReport(
            "1.0", 2, 0, tuple(ProbeResult(2, f"10.{n}.0.2:7400", why) for n, why in enumerate(problems, 1))
        )

    hosts = [f"10.{n}.0.{node}" for n in (1, 2) for node in (1, 2)]
    networks = {host: {"1": "A", "2": "B"}[host.split(".")[1]] for host in hosts}

    def said(here: NodeReport, *mtus: int) -> list[tuple[str, str]]:
        nodes = [health(n, report=here if n == 1 else HERE, mtus={f"10.1.0.{n}": mtu}) for n, mtu in enumerate(mtus, 1)]
        survey = Survey(1, {1: "n1", 2: "n2"}, tuple(nodes), {}, WELL, frozenset(), networks, networks)
        told = [one for one in run_doctor(survey) if one.code != "doctor.unreachable"]
        assert all(one.code in FINDINGS and one.hint for one in told)
        return [(one.code, one.message) for one in told]

    assert said(tried("", ""), 1500, 1500) == []
    assert said(tried("lost", "lost"), 1500, 1500) == [], "that is more than a network"
    ((code, message),) = said(tried("lost", ""), 1500, 1500)
    assert code == "doctor.network" and "n1 reaches no node on the network A" in message
    ((code, message),) = said(tried("", ""), 1500, 9000)
    assert code == "doctor.mtu" and "1500 at n1 (10.1.0.1); 9000 at n2 (10.1.0.2)" in message


def test_a_path_that_carries_less_than_the_adapters_at_both_ends_send() -> None:
    def said(carries: int, theirs: int) -> list[str]:
        ways = (MtuMismatch("10.1.0.1", "10.1.0.2", 9000, carries),)
        nodes = (health(1, mtus={"10.1.0.1": 9000}, mtu_mismatches=ways), health(2, mtus={"10.1.0.2": theirs}))
        subnets = dict.fromkeys(("10.1.0.1", "10.1.0.2"), "10.1.0.0/16")
        survey = Survey(1, {1: "n1", 2: "n2"}, nodes, {}, WELL, frozenset(), subnets, subnets)
        return [one.message for one in run_doctor(survey) if one.code == "doctor.path_mtu"]

    (message,) = said(1450, 9000)
    assert "subnetwork 10.1.0.0/16 is 9000, but the path MTU is 1450: 10.1.0.1 to 10.1.0.2" in message
    assert said(1500, 1500) == [], "the adapter there is the reason, and is told as that"


def test_a_subnetwork_that_is_further_away_than_is_known() -> None:
    def said(hops: int | None) -> list[str]:
        measured = ({"from": "front", "to": "back", "address": "10.2.0.2", "hops": hops, "known": 2},)
        survey = Survey(1, {1: "n1"}, (health(),), {}, WELL, hops=measured)
        return [one.message for one in run_doctor(survey)]

    assert said(None) == said(1) == said(2) == []
    assert said(5) == ["measured 5 hops from front to back, but 2 are configured"]


LOST = NodeReport("1.0", 2, 0, (ProbeResult(2, "a:1", "lost"), ProbeResult(3, "b:1", "lost"), ProbeResult(3, "c:1")))


@pytest.mark.parametrize(
    ("nodes", "options", "wanted"),
    [
        ((), {}, []),
        ((), {"silent": {3: "gone"}}, [("silent", "error", 3)]),
        ((health(report=LOST),), {}, [("unreachable", "error", 1), ("unreachable", "warning", 1)]),
        ((health(report=LOST),), {"silent": {2: "gone", 3: "gone"}}, [("silent", "error", 2), ("silent", "error", 3)]),
        (
            (health(), health(2, report=NodeReport("2.0", 2), skew=9.0)),
            {},
            [("clock", "warning", 2), ("version", "warning", 2)],
        ),
        ((health(), health(2, report=NodeReport("2.0", 9))), {}, [("protocol", "error", 2)]),
        ((health(2, state="failed", reason="why"),), {}, [("failed", "error", 2)]),
        ((health(2, state="failed", identity="identity.clone"),), {}, [("identity", "error", 2)]),
        ((health(2, state="offline", operator=True, plugins=(("x", "y"),)),), {}, [("offline", "warning", 2)]),
        ((health(2, state="checking"),), {}, [("pending", "warning", 2)]),
        ((health(0, state="undefined"),), {}, [("no_cluster", "warning", None)]),
        ((health(2, problem="torn"),), {}, [("damaged_file", "error", 2)]),
        ((health(2, free=FREE_SPACE_LIMITS_BYTES[0] - 1),), {}, [("disk", "error", 2)]),
        ((health(2, free=FREE_SPACE_LIMITS_BYTES[1] - 1),), {}, [("disk", "warning", 2)]),
        ((health(2, crashed={"groups": "why"}),), {}, [("crash", "warning", 2)]),
        ((health(2, plugins=(("gpu", "no library"),)),), {}, [("plugin", "warning", 2)]),
        ((health(2, listens=("b:1",), addresses=("b/8",), port=1),), {}, [("address", "error", 2)]),
        ((), {"status": {**WELL, "quorate": False}}, [("no_quorum", "error", None)]),
        ((), {"status": registry(writable=False)}, [("read_only", "error", None)]),
        ((), {"status": registry(servers=[{"number": 2, "state": "damaged"}])}, [("server", "error", 2)]),
        ((), {"status": registry(servers=[{"number": 2, "state": "offline"}])}, [("server", "warning", 2)]),
        ((), {"status": registry(tolerates=0)}, [("no_spare", "warning", None)]),
        ((), {"status": {**WELL, "quorate": False, "node_state": "offline"}}, []),
    ],
)
def test_what_the_doctor_finds(nodes: tuple[Health, ...], options: dict[str, Any], wanted: list[Any]) -> None:
    assert found(*nodes, **options) == wanted


@pytest.mark.parametrize(
    ("states", "hints"),
    [
        ("primary follower damaged", ["rebuilt automatically"]),
        ("primary follower offline", ["bring its node back"]),
        ("offline primary follower", ["covey registry online 1"]),  # node 1 runs, so its server was stopped
        ("follower damaged damaged", ["registry force` on node 1"] * 3),
        ("offline damaged damaged", ["bring back node 1"] * 3),
        ("damaged damaged damaged", ["registry restore"] * 4),
    ],
)
def test_what_helps_a_registry_server(states: str, hints: list[str]) -> None:
    servers = [
        {"number": number, "state": state, "incarnation": [0, 2, 9] if state in ("primary", "follower") else None}
        for number, state in enumerate(states.split(), 1)
    ]
    led = "primary" in states
    status = {**registry(servers=servers, writable=led), "quorate": led or "offline" not in states}
    told = [one.hint for one in run_doctor(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(),), {}, status))]
    assert len(told) == len(hints) and all(hint in one for hint, one in zip(hints, told, strict=True)), told


def test_a_node_in_another_cluster_is_not_missed() -> None:
    survey = Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(report=LOST),), {}, WELL, frozenset({2, 3}))
    assert run_doctor(survey) == []


def test_a_node_at_rest_is_looked_at_and_not_touched(tmp_path: Path) -> None:
    assert [one.code for one in check_stopped_node(tmp_path / "none")] == ["doctor.no_folder"]
    layout = Layout(tmp_path / "n1")
    store = Store(layout)
    store.create_directories()
    cluster = ClusterDefinition("lab", "c" * 32)
    store.make_cluster(cluster)
    store.commit_replica(Replica(cluster, node(1), ServerList((1,), 1), NodeTable({1: node(1)})))
    store.commit_cluster(cluster)
    room = ["doctor.disk"] * (free_bytes(layout.state_dir) < FREE_SPACE_LIMITS_BYTES[1])
    assert [one.code for one in check_stopped_node(layout.state_dir)] == ["doctor.no_daemon", *room]
    layout.cluster(cluster.id).node_file.write_text("{}")
    before = sorted(layout.state_dir.rglob("*"))
    assert [one.code for one in check_stopped_node(layout.state_dir)] == [
        "doctor.no_daemon",
        "doctor.damaged_file",
        *room,
    ]
    assert sorted(layout.state_dir.rglob("*")) == before
    with layout.lock.open("w") as held:
        held.write("4711\n")
        held.flush()
        fcntl.flock(held, fcntl.LOCK_EX)
        hung = check_stopped_node(layout.state_dir)[0]
    assert (hung.code, "4711" in hung.message) == ("doctor.hung", True)
