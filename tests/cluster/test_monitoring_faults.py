"""Faults of three real nodes reach an HTTP receiver once, and resolve. `make long-test SUITE=monitoring` runs this.

They must arrive through Prometheus with the example's rules, and through covey's own webhook.
"""

import errno
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from typing import NamedTuple

import pytest
from covey.testing import Cluster, Node
from support.failover.flags import Flags, failover
from support.metrics import assert_promtool_accepts, parse_samples
from support.nodes.fake_packages import put_example
from support.prometheus import EXAMPLE, PROGRAMS, Prometheus, Receiver, monitoring
from support.waiting import block_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="needs Prometheus and Alertmanager"),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root to mount small file systems"),
]

OUTAGE_SECONDS = 60
DELIVERY_TIMEOUT_SECONDS = 150

CONDITIONS = """\
covey: 1
conditions:
  node-down: {class: ClusterNode, event: 'State == "down"', responses: [hook]}
  service-blocked: {class: FailoverService, event: 'State == "blocked"', responses: [hook]}
responses:
  hook: {webhook: {url: 'http://ADDRESS/covey'}, on: both}
"""


class Site(NamedTuple):
    flags: Flags
    prometheus: Prometheus
    receiver: Receiver


class Expected(NamedTuple):
    """The alert of Prometheus with some of its labels, and covey's condition with the name of its resource."""

    alert: str
    labels: dict[str, str]
    condition: str
    name: str


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("monitoring")
    for example in ("controller-loadavg", "controller-notes"):
        put_example(directory / "site", EXAMPLE.parent / example)
    environment = {"PYTHONPATH": str(directory / "site"), "COVEY_NOTES": str(directory)}
    (directory / "shopping.txt").write_text("text")
    with ExitStack() as stack:
        cluster = stack.enter_context(closing(Cluster(3, servers=3, hardware=True, environment=environment)))
        for node in cluster:
            node.state.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "none", node.state], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", node.state], check=True)
        flags = stack.enter_context(closing(Flags(cluster)))
        stack.callback(cluster.show)
        cluster.up()
        receiver = Receiver()
        stack.callback(receiver.stop)
        (directory / "conditions.yaml").write_text(CONDITIONS.replace("ADDRESS", receiver.address))
        defined = cluster[1].covey("condition", "define", str(directory / "conditions.yaml"))
        assert defined.code == 0, defined
        prometheus = stack.enter_context(monitoring(cluster, directory, f"http://{receiver.address}/alertmanager"))
        yield Site(flags, prometheus, receiver)


@pytest.fixture(autouse=True)
def healthy(site: Site) -> None:
    """Begin each test with a healthy cluster, a running receiver and no alerts."""
    site.receiver.start()
    site.flags.cluster.wait_ready(allow_failed=True)
    site.flags.cluster.wait_voting(1, 2, 3)
    query = 'sum(covey_quorate) == 3 unless on () ALERTS{severity="critical"}'
    block_until(lambda: site.prometheus.query(query), "a state without alerts")
    site.receiver.requests.clear()


def nodes_with_primary_first(site: Site) -> list[Node]:
    cluster = site.flags.cluster
    primary = cluster[1].wait("a primary", lambda status: status["registry"]["primary"])["registry"]["primary"]
    return sorted(cluster, key=lambda node: node.number != primary)


@contextmanager
def killed(site: Site, *nodes: Node) -> Iterator[None]:
    for node in nodes:
        site.flags.power_off(node)
    try:
        yield
    finally:
        for node in nodes:
            node.start()


@contextmanager
def dead_follower(site: Site) -> Iterator[Expected]:
    node = nodes_with_primary_first(site)[1]
    with killed(site, node):
        yield Expected("CoveyNodeDown", {"name": node.name}, "node-down", node.name)


@contextmanager
def dead_primary(site: Site) -> Iterator[Expected]:
    node = nodes_with_primary_first(site)[0]
    with killed(site, node):
        yield Expected("CoveyNodeDown", {"name": node.name}, "node-down", node.name)


@contextmanager
def lost_quorum(site: Site) -> Iterator[Expected]:
    survivor, *others = nodes_with_primary_first(site)
    with killed(site, *others):
        yield Expected("CoveyQuorumLost", {}, "quorum-lost", survivor.name)


@contextmanager
def full_disk(site: Site) -> Iterator[Expected]:
    node = nodes_with_primary_first(site)[0]
    filler = node.state / "filler"
    try:
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            filler.write_bytes(bytes(shutil.disk_usage(node.state).total))
        yield Expected("CoveyStateDiskFull", {"instance": node.name}, "state-disk-full", node.name)
    finally:
        filler.unlink()


@contextmanager
def blocked_service(site: Site) -> Iterator[Expected]:
    flags, client = site.flags, site.flags.cluster[1]
    failover(client, "define", flags.file(nodes=["n2", "n1"], kill=False))
    flags.wait(client, "running", "n2")
    flags.wait_standby(client, "n1")
    (flags.folder / "refuse-stop.n2.b").touch()
    try:
        assert "a stop failed on n2" in client.covey("failover", "move", "web", "--to", "n1").err
        yield Expected("CoveyServiceBlocked", {"service": "web"}, "service-blocked", "web")
    finally:
        for name in ("refuse-stop.n2.b", "on/n2.b"):
            (flags.folder / name).unlink()
        failover(client, "clear", "web")
        flags.wait_for_row(client, lambda row: row["state"] == "running")
        failover(client, "undefine", "web", "--yes")


def received(receiver: Receiver, expected: Expected) -> dict[str, list[bool]]:
    """Return for each path what it reported in turn: True for an alert, and False for its resolution."""
    alerts = [alert for body in receiver.bodies("/alertmanager") for alert in body["alerts"]]
    alerts = [alert for alert in alerts if alert["labels"]["alertname"] == expected.alert]
    assert all(alert["labels"].items() >= expected.labels.items() for alert in alerts), alerts
    assert len({alert["fingerprint"] for alert in alerts}) <= 1, alerts
    bodies = [body for body in receiver.bodies("/covey") if body["condition"] == expected.condition]
    return {
        "prometheus": [alert["status"] == "firing" for alert in alerts],
        "webhook": [body["state"] == "fired" for body in bodies if body["key"] == {"Name": expected.name}],
    }


def wait_for_both_paths(receiver: Receiver, expected: Expected, states: list[bool]) -> None:
    try:
        block_until(
            lambda: all(len(each) >= len(states) for each in received(receiver, expected).values()),
            f"notifications about {expected}",
            DELIVERY_TIMEOUT_SECONDS,
        )
        assert all(each == states for each in received(receiver, expected).values())
    finally:
        print(received(receiver, expected))


def test_promtool_accepts_a_real_scrape(site: Site) -> None:
    def scrape() -> str:
        text = site.flags.cluster[2].covey("metrics", "--once").out
        return text if ("covey_resource_note_size_bytes", "shopping") in parse_samples(text) else ""

    text = block_until(scrape, "the note to be read")
    assert_promtool_accepts(text)
    assert site.prometheus.query("count(covey_resource_host_memory_available_bytes) == 3")


def test_the_values_of_hung_controllers_become_unknown(site: Site) -> None:
    pids = [pid for pid, name in site.flags.cluster[1].processes().items() if name.startswith("covey:control")]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        unknown = 'covey_resource_load_average_unknown{instance="n1", attribute="Load"}'
        block_until(lambda: len(site.prometheus.query(unknown)) == 3, "the values to be unknown")
        assert not site.prometheus.query('covey_resource_load_average_load{instance="n1"}')
        assert site.prometheus.query('covey_collector_success{instance="n1", collector="resources"} == 1')
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


@pytest.mark.parametrize("fault", [dead_primary, full_disk, blocked_service, lost_quorum, dead_follower])
@pytest.mark.parametrize("outage", [False, True], ids=["receiver_up", "receiver_down"])
def test_a_fault_is_reported_once_and_resolves(
    site: Site, fault: Callable[[Site], AbstractContextManager[Expected]], outage: bool
) -> None:
    if outage:
        site.receiver.stop()
    with fault(site) as expected:
        if outage:
            ends_at = time.monotonic() + OUTAGE_SECONDS
            firing = f'ALERTS{{alertname="{expected.alert}", alertstate="firing"}}'
            block_until(lambda: time.monotonic() > ends_at and site.prometheus.query(firing), "the alert", 180)
            site.receiver.start()
        wait_for_both_paths(site.receiver, expected, [True])
    wait_for_both_paths(site.receiver, expected, [True, False])
