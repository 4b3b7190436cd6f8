"""Each finding of `covey doctor` and of the preflight checks follows from the facts that should cause it."""

import fcntl
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest
from covey.bus.counters import LinkLoad
from covey.components.dcm.definitions import ClusterDefinition, NodeTable, Replica, ServerList
from covey.components.dcm.membership.preflight import PreflightFacts, raise_on_errors, run_preflight
from covey.components.dcm.membership.preflight_probes import clock_skew, without_offline_nodes
from covey.components.dcm.messages import Prepared
from covey.components.dcm.settings import FREE_SPACE_LIMITS_BYTES, MAX_COMMIT_BYTES, MAX_RESOLVERS
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.store import Store
from covey.components.interfaces.health import BlackHole, ClusterStatus, Health, MtuMismatch, NodeReport, ProbeResult
from covey.components.interfaces.networks import Distance
from covey.components.management.diagnostics.doctor.checks import Survey, check_disk_space, run_doctor
from covey.components.management.diagnostics.doctor.probes import check_stopped_node, disk_space
from covey.config.loading.finding_codes import FINDINGS
from covey.errors import Preflight
from support.bus.samples import congested_link
from support.dcm.define_world import node
from support.status import cluster_status, registry_summary, server_status

REPORT = NodeReport("1.0", 2, 100.0)
FACTS = PreflightFacts("10.0.0.2:7400", REPORT, REPORT, 0.0, ("10.0.0.2/24",), ("10.0.0.1/24",))


def preflight_codes(facts: PreflightFacts, **changes: Any) -> list[tuple[str, str]]:
    findings = run_preflight(msgspec.structs.replace(facts, **changes))
    assert all(finding.code in FINDINGS and finding.hint for finding in findings)
    return [(finding.code.removeprefix("doctor."), finding.severity) for finding in findings]


def probes(*problems: str) -> tuple[ProbeResult, ...]:
    return tuple(ProbeResult(0, f"10.0.{number}.1:7400", problem) for number, problem in enumerate(problems))


@pytest.mark.parametrize(
    ("changes", "found"),
    [
        ({}, []),
        ({"newcomer": NodeReport("1.0", 2, 0, probes("", "refused"))}, [("unreachable", "warning")]),
        ({"newcomer": NodeReport("1.0", 2, 0, probes("lost", "refused"))}, [("unreachable", "error")]),
        ({"member": NodeReport("1.0", 2, 0, probes("lost"))}, [("unreachable", "error")]),
        ({"newcomer": NodeReport("0.10.0", 2)}, [("version", "warning")]),
        ({"newcomer": NodeReport("0.12.0", 2)}, [("version", "warning")]),
        ({"newcomer": NodeReport("0.9.0", 2)}, [("version", "error")]),
        ({"newcomer": NodeReport("2.0", 3)}, [("protocol", "error")]),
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
def test_preflight_reports_the_expected_findings(changes: dict[str, Any], found: list[tuple[str, str]]) -> None:
    assert preflight_codes(FACTS, **changes) == found


def test_a_preflight_error_refuses_the_define_and_a_warning_does_not() -> None:
    raise_on_errors("a", run_preflight(msgspec.structs.replace(FACTS, skew=3.0)))
    with pytest.raises(Preflight, match=r"\[doctor.clock\].* 900 s behind"):
        raise_on_errors("a", run_preflight(msgspec.structs.replace(FACTS, skew=-900.0)))


def test_a_new_nodes_report_fits_the_join_port_and_omits_offline_nodes() -> None:
    results = tuple(
        ProbeResult(0, "[fd00:0000:0000:0000:0000:0000:0000:0001]:65535", "x" * 120) for _ in range(MAX_RESOLVERS)
    )
    prepared = Prepared(
        "t" * 32, "i" * 64, "n" * 63, ("fd00::1/64",) * 4, 7400, "k" * 64, report=NodeReport("1.0", 2, 1.5, results)
    )
    assert len(msgspec.msgpack.encode(prepared)) < MAX_COMMIT_BYTES
    offline = node(3)
    endpoint = offline.endpoints()[0]
    assert without_offline_nodes(
        NodeReport(probes=(ProbeResult(0, endpoint, "gone"), ProbeResult(0, "x:1"))), [offline]
    ).probes == (ProbeResult(0, "x:1"),)


def test_a_clock_is_skewed_only_if_it_is_outside_the_round_trip() -> None:
    assert clock_skew(10.5, 10.0, 11.0) == 0.0
    assert (clock_skew(9.0, 10.0, 11.0), clock_skew(15.0, 10.0, 11.0)) == (-1.0, 4.0)


# --- the doctor -------------------------------------------------------------------------------------------------


def health(number: int = 1, **changes: Any) -> Health:
    healthy = Health(
        number,
        f"n{number}",
        REPORT,
        "online",
        free=FREE_SPACE_LIMITS_BYTES[1],
        used=2**40,
        defined=("a:1",),
        listens=("a:1", "b:1"),
    )
    return msgspec.structs.replace(healthy, **changes)


def registry(quorate: bool = True, node_state: str = "online", **changes: Any) -> ClusterStatus:
    summary = registry_summary(tolerates=1) | changes
    return msgspec.convert(cluster_status(quorate=quorate, node_state=node_state, registry=summary), ClusterStatus)


HEALTHY_STATUS = registry()


def doctor_codes(
    *nodes: Health, status: ClusterStatus = HEALTHY_STATUS, silent: dict[int, str] | None = None
) -> list[Any]:
    survey = Survey(1, {1: "n1", 2: "n2", 3: "n3"}, nodes or (health(),), silent or {}, status)
    findings = run_doctor(survey)
    assert all(finding.code in FINDINGS and finding.hint for finding in findings)
    return [(finding.code.removeprefix("doctor."), finding.severity, finding.node) for finding in findings]


def test_a_dead_network_and_differing_mtus_are_reported() -> None:
    def report_with(*problems: str) -> NodeReport:
        return NodeReport(
            "1.0", 2, 0, tuple(ProbeResult(2, f"10.{n}.0.2:7400", problem) for n, problem in enumerate(problems, 1))
        )

    hosts = [f"10.{n}.0.{node}" for n in (1, 2) for node in (1, 2)]
    networks = {host: {"1": "A", "2": "B"}[host.split(".")[1]] for host in hosts}

    def diagnose(report: NodeReport, *mtus: int) -> list[tuple[str, str]]:
        nodes = [
            health(n, report=report if n == 1 else REPORT, mtus={f"10.1.0.{n}": mtu}) for n, mtu in enumerate(mtus, 1)
        ]
        survey = Survey(1, {1: "n1", 2: "n2"}, tuple(nodes), {}, HEALTHY_STATUS, frozenset(), networks, networks)
        findings = [finding for finding in run_doctor(survey) if finding.code != "doctor.unreachable"]
        assert all(finding.code in FINDINGS and finding.hint for finding in findings)
        return [(finding.code, finding.message) for finding in findings]

    assert diagnose(report_with("", ""), 1500, 1500) == []
    assert diagnose(report_with("lost", "lost"), 1500, 1500) == [], "the fault is not limited to one network"
    ((code, message),) = diagnose(report_with("lost", ""), 1500, 1500)
    assert code == "doctor.network" and "n1 reaches no node on the network A" in message
    ((code, message),) = diagnose(report_with("", ""), 1500, 9000)
    assert code == "doctor.mtu" and "1500 at n1 (10.1.0.1); 9000 at n2 (10.1.0.2)" in message


def test_a_path_mtu_below_both_interface_mtus_is_reported() -> None:
    def diagnose(path_mtu: int, peer_mtu: int) -> list[str]:
        mismatches = (MtuMismatch("10.1.0.1", "10.1.0.2", 9000, path_mtu),)
        nodes = (health(1, mtus={"10.1.0.1": 9000}, mtu_mismatches=mismatches), health(2, mtus={"10.1.0.2": peer_mtu}))
        subnets = dict.fromkeys(("10.1.0.1", "10.1.0.2"), "10.1.0.0/16")
        survey = Survey(1, {1: "n1", 2: "n2"}, nodes, {}, HEALTHY_STATUS, frozenset(), subnets, subnets)
        return [finding.message for finding in run_doctor(survey) if finding.code == "doctor.path_mtu"]

    (message,) = diagnose(1450, 9000)
    assert "subnetwork 10.1.0.0/16 is 9000, but the path MTU is 1450: 10.1.0.1 to 10.1.0.2" in message
    assert diagnose(1500, 1500) == [], "the peer's interface is the cause, and has its own finding"


def test_a_bad_line_is_reported_instead_of_the_probes_that_it_fails() -> None:
    prober = health(2, report=NodeReport("1.0", 2, 0, (ProbeResult(1, "10.1.0.1:7400", "timeout"),)))
    links = (msgspec.convert(congested_link(1, 2), LinkLoad),)
    assert doctor_codes(health(1), prober) == [("unreachable", "error", 2)]
    found = doctor_codes(health(1, faulty_links=links), prober)
    assert found == [("congestion", "warning", None), ("packet_loss", "warning", None)]
    found = doctor_codes(health(1, faulty_links=links, black_holes=(BlackHole(2, "10.2.0.2", 1280),)), prober)
    assert found == [("mtu_black_hole", "error", None)]
    found = doctor_codes(health(1, black_holes=(BlackHole(3, "10.2.0.3", 1280),)), prober)
    assert ("unreachable", "error", 2) in found, "that black hole is on another path"


def test_more_hops_than_configured_are_reported() -> None:
    def diagnose(hops: int | None) -> list[str]:
        measured = (Distance("front", "back", "10.2.0.2", hops, 2),)
        survey = Survey(1, {1: "n1"}, (health(),), {}, HEALTHY_STATUS, hops=measured)
        return [finding.message for finding in run_doctor(survey)]

    assert diagnose(None) == diagnose(1) == diagnose(2) == []
    assert diagnose(5) == ["measured 5 hops from front to back, but 2 are configured"]


REPORT_WITH_FAILURES = NodeReport(
    "1.0", 2, 0, (ProbeResult(2, "a:1", "lost"), ProbeResult(3, "b:1", "lost"), ProbeResult(3, "c:1"))
)


@pytest.mark.parametrize(
    ("nodes", "options", "expected"),
    [
        ((), {}, []),
        ((), {"silent": {3: "gone"}}, [("silent", "error", 3)]),
        ((health(report=REPORT_WITH_FAILURES),), {}, [("unreachable", "error", 1), ("unreachable", "warning", 1)]),
        (
            (health(report=REPORT_WITH_FAILURES),),
            {"silent": {2: "gone", 3: "gone"}},
            [("silent", "error", 2), ("silent", "error", 3)],
        ),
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
        ((), {"status": registry(quorate=False)}, [("no_quorum", "error", None)]),
        ((), {"status": registry(writable=False)}, [("read_only", "error", None)]),
        ((), {"status": registry(servers=[server_status(2, "damaged")])}, [("server", "error", 2)]),
        ((), {"status": registry(servers=[server_status(2, "offline")])}, [("server", "warning", 2)]),
        ((), {"status": registry(tolerates=0)}, [("no_spare", "warning", None)]),
        ((), {"status": registry(quorate=False, node_state="offline")}, []),
    ],
)
def test_the_doctor_reports_the_expected_findings(
    nodes: tuple[Health, ...], options: dict[str, Any], expected: list[Any]
) -> None:
    assert doctor_codes(*nodes, **options) == expected


@pytest.mark.parametrize(
    ("states", "hints"),
    [
        ("primary follower damaged", ["rebuilt automatically"]),
        ("primary follower offline", ["bring its node back"]),
        # Node 1 is online, so an operator stopped its server.
        ("offline primary follower", ["covey registry online n1"]),
        ("follower damaged damaged", ["registry force` on n1"] * 3),
        ("offline damaged damaged", ["bring back n1"] * 3),
        ("damaged damaged damaged", ["registry restore"] * 4),
    ],
)
def test_the_hint_for_a_registry_server_depends_on_the_other_replicas(states: str, hints: list[str]) -> None:
    servers = [
        server_status(number, state, incarnation=[0, 2, 9] if state in ("primary", "follower") else None)
        for number, state in enumerate(states.split(), 1)
    ]
    has_primary = "primary" in states
    status = registry(servers=servers, writable=has_primary, quorate=has_primary or "offline" not in states)
    actual = [text.hint for text in run_doctor(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(),), {}, status))]
    assert len(actual) == len(hints) and all(hint in text for hint, text in zip(hints, actual, strict=True)), actual


@pytest.mark.parametrize(("free", "used", "severities"), [(99, 1, []), (99, 500, ["warning"]), (1, 99, ["error"])])
def test_a_small_disk_is_reported_only_when_it_fills(free: int, used: int, severities: list[str]) -> None:
    assert [finding.severity for finding in check_disk_space(1, "n1", free << 20, used << 20)] == severities


@pytest.mark.parametrize(
    ("third", "hint"),
    [({"state": "follower", "disk_full": "no space"}, "free disk space on n3"), ({"state": "offline"}, "first run")],
)
def test_the_hint_for_a_lost_quorum_depends_on_its_cause(third: dict[str, str], hint: str) -> None:
    servers = [server_status(1, "follower"), server_status(2, "offline"), server_status(3, **third)]
    status = registry(servers=servers, writable=False, quorate=False)
    (finding,) = run_doctor(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(),), {}, status))
    assert finding.hint.startswith(hint)


def test_a_server_that_only_timed_out_is_not_called_offline() -> None:
    status = registry(servers=[server_status(1), server_status(2), server_status(3, "offline", timed_out=True)])
    (finding,) = run_doctor(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(),), {}, status))
    assert finding.message == "the state of the registry server of n3 is unknown: it did not respond in time"


def test_a_server_that_is_far_behind_is_named() -> None:
    status = registry(servers=[server_status(1, "primary"), server_status(2), server_status(3, far_behind=True)])
    (finding,) = run_doctor(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(),), {}, status))
    assert finding.message == "the registry server of n3 is far behind"


@pytest.mark.parametrize(
    ("used", "codes"),
    [
        ({"leases": 52_000, "watches": 3_100}, []),
        ({"leases": 53_000}, ["doctor.limit"]),
        ({"watches": 3_200}, ["doctor.limit"]),
    ],
)
def test_the_registrys_limits_are_reported_before_they_are_reached(used: dict[str, int], codes: list[str]) -> None:
    status = registry(servers=[server_status(1, "primary"), server_status(2), server_status(3)], **used)
    findings = run_doctor(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(),), {}, status))
    assert [finding.code for finding in findings] == codes


@pytest.mark.parametrize("quorate", [True, False])
def test_a_slow_disk_is_named_and_the_network_is_not_blamed(quorate: bool) -> None:
    servers = [server_status(1, write_seconds=0.002), server_status(2, write_seconds=0.16), server_status(3)]
    status = registry(servers=servers, writable=quorate, quorate=quorate)
    *others, finding = run_doctor(Survey(1, {1: "n1", 2: "n2", 3: "n3"}, (health(),), {}, status))
    assert (finding.code, finding.node) == ("doctor.slow_disk", 2) and "160 ms" in finding.message
    assert [other.code for other in others] == ([] if quorate else ["doctor.no_quorum"])
    assert all("slow disk on n2" in other.message and "network" not in other.hint for other in others)


def test_a_node_in_another_cluster_is_not_reported_as_unreachable() -> None:
    survey = Survey(
        1, {1: "n1", 2: "n2", 3: "n3"}, (health(report=REPORT_WITH_FAILURES),), {}, HEALTHY_STATUS, frozenset({2, 3})
    )
    assert run_doctor(survey) == []


def test_checking_a_stopped_node_reports_problems_without_changing_files(tmp_path: Path) -> None:
    assert [finding.code for finding in check_stopped_node(tmp_path / "none")] == ["doctor.no_folder"]
    layout = Layout(tmp_path / "n1")
    store = Store(layout)
    store.create_directories()
    cluster = ClusterDefinition("lab", "c" * 32)
    store.make_cluster(cluster)
    store.commit_replica(Replica(cluster, node(1), ServerList((1,), 1), NodeTable({1: node(1)})))
    store.commit_cluster(cluster)
    disk_findings = [finding.code for finding in check_disk_space(None, "", *disk_space(layout.state_dir))]
    assert [finding.code for finding in check_stopped_node(layout.state_dir)] == ["doctor.no_daemon", *disk_findings]
    with pytest.MonkeyPatch.context() as another_user:
        another_user.setattr("os.access", lambda path, mode: False)
        another_user.setattr("pathlib.Path.read_bytes", Mock(side_effect=PermissionError))
        findings = check_stopped_node(layout.state_dir)
    assert [finding.code for finding in findings] == ["doctor.no_daemon", *disk_findings]
    layout.cluster(cluster.id).node_file.write_text("{}")
    before = sorted(layout.state_dir.rglob("*"))
    assert [finding.code for finding in check_stopped_node(layout.state_dir)] == [
        "doctor.no_daemon",
        "doctor.damaged_file",
        *disk_findings,
    ]
    assert sorted(layout.state_dir.rglob("*")) == before
    with layout.lock.open("w") as held:
        held.write("4711\n")
        held.flush()
        fcntl.flock(held, fcntl.LOCK_EX)
        hung = check_stopped_node(layout.state_dir)[0]
    assert (hung.code, "4711" in hung.message) == ("doctor.hung", True)
