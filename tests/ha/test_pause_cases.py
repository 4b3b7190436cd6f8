"""`make long-test SUITE=ha`: hosts that pause or are cut off for a while, within the lease and beyond it."""

import math
import os
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from itertools import cycle, pairwise, product

import pytest
from support.failover.site import NAMES
from support.ha.cache import ClusterCache
from support.ha.cluster import AGENT, SERVICE, UNIT, DatabaseCluster, Variant
from support.ha.replicated import REPLICATED, ReplicatedCluster

pytestmark = pytest.mark.long

SEED = os.environ.get("COVEY_HA_SEED", "0")

LONG_LEASE_SECONDS = 60
SHORT_LEASE_SECONDS = 15
MAX_SHORT_PAUSE_SECONDS = 20

STOP_AFTER_PAUSE_SECONDS = 5
"""The time in which a host that wakes after its lease must give the address up: `stop_timeout`, and a second."""

KINDS = ("pause", "cut")


@dataclass(frozen=True)
class Silence:
    """A pause or a cut. `target` is the service's `owner`, the registry's `primary`, or `all` hosts."""

    kind: str
    target: str
    seconds: float
    primary: str
    """The node that is made the registry's primary beforehand."""
    delay_seconds: float
    """Keeps the fault out of step with the renewals and the checks."""


def draw_silences(targets: Sequence[str], shortest: float, longest: float, count: int, seed: str) -> list[Silence]:
    """Return each kind for each target in turn, shuffled. The lengths are evenly spread and include both limits."""
    generator = random.Random(f"{SEED} {seed}")
    lengths = [round(shortest + (longest - shortest) * index / (count - 1), 1) for index in range(count)]
    generator.shuffle(lengths)
    silences = [
        Silence(kind, target, seconds, generator.choice(NAMES), round(generator.uniform(0, 3), 1))
        for (kind, target), seconds in zip(cycle(product(KINDS, targets)), lengths)
    ]
    generator.shuffle(silences)
    return silences


@contextmanager
def running_cluster(
    clusters: ClusterCache, variant: Variant, fencing: bool, lease_seconds: int, test: str
) -> Iterator[DatabaseCluster]:
    cluster_type = ReplicatedCluster if variant is REPLICATED else DatabaseCluster
    variant = replace(variant, lease_seconds=lease_seconds)
    with clusters.use((variant, fencing), lambda: cluster_type(variant, fencing), test) as cluster:
        yield cluster
        cluster.checker.assert_no_violations()


def observe(cluster: DatabaseCluster, seconds: float, check: Callable[[], None] = lambda: None) -> None:
    end = time.monotonic() + seconds
    cluster.wait(lambda: check() or time.monotonic() >= end, f"{seconds} s to pass")


def make_primary(cluster: DatabaseCluster, name: str) -> None:
    def is_primary() -> bool:
        number = (cluster.call(name, "dcm", "node_show") or {}).get("number")
        status = cluster.call(name, "registry", "status")
        if number is None or status is None:
            return False
        if status["primary"] != number:
            cluster.call(name, "registry", "hand_over", to=number)
        return status["primary"] == number

    cluster.wait(is_primary, f"{name} to be the registry's primary")


@contextmanager
def silenced(cluster: DatabaseCluster, silence: Silence) -> Iterator[None]:
    make_primary(cluster, silence.primary)
    observe(cluster, silence.delay_seconds)
    names = {"owner": [cluster.owner], "primary": [silence.primary], "all": NAMES}[silence.target]
    fault = cluster.hosts.paused if silence.kind == "pause" else cluster.hosts.partitioned
    cluster.log(f"{silence}; the owner is {cluster.owner}")
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(fault(name))
        yield
    cluster.log(f"the {silence.kind} has ended")


def count_fencings(cluster: DatabaseCluster) -> dict[str, int]:
    return {name: cluster.switches.count_fencings(name) for name in NAMES}


def print_outcome(cluster: DatabaseCluster, silence: Silence, first_write: int) -> None:
    writes = cluster.client.writes[first_write:]
    outage = max(later.time - earlier.time for earlier, later in pairwise(writes))
    servers = dict.fromkeys((write.host, write.server_start) for write in writes)
    hosts = " then ".join(host for host, _ in servers)
    print(f"{time.strftime('%T')} {silence}: served by {hosts}, outage {outage:.1f} s", flush=True)


def read_daemon_ids(cluster: DatabaseCluster) -> dict[str, str]:
    return {name: cluster.hosts[name].run("systemctl show --value -p MainPID covey") for name in NAMES}


@pytest.mark.parametrize(
    ("variant", "count"), [(REPLICATED, 30), (UNIT, 6), (AGENT, 6)], ids=["replicated", "unit", "agent"]
)
def test_short_pauses_cause_no_restart_move_or_fencing(
    clusters: ClusterCache, variant: Variant, count: int, request: pytest.FixtureRequest
) -> None:
    with running_cluster(clusters, variant, True, LONG_LEASE_SECONDS, request.node.name) as cluster:
        owner = cluster.owner
        daemon_ids = read_daemon_ids(cluster)
        postmasters = {name: cluster.hosts.postmaster(name) for name in NAMES if cluster.hosts.database_processes(name)}

        def assert_undisturbed() -> None:
            assert not any(count_fencings(cluster).values()), "a host was fenced"
            assert cluster.hosts.has_address(owner), f"{owner} has given the address up"
            for name, postmaster in postmasters.items():
                assert postmaster.is_running(), f"PostgreSQL was stopped on {name}"

        for silence in draw_silences(("owner", "primary", "all"), 3, MAX_SHORT_PAUSE_SECONDS, count, variant.name):
            first_write = len(cluster.client.writes) - 1
            with silenced(cluster, silence):
                observe(cluster, silence.seconds, assert_undisturbed)
            observe(cluster, 3, assert_undisturbed)  # A node that has just woken still shows its old state.
            cluster.wait_until_settled()
            print_outcome(cluster, silence, first_write)
            assert_undisturbed()
            assert read_daemon_ids(cluster) == daemon_ids, "a daemon was restarted"

        observe(cluster, LONG_LEASE_SECONDS, assert_undisturbed)  # The renewals must have resumed.
        cluster.check_data()


@pytest.mark.parametrize(
    ("variant", "fencing"),
    [(REPLICATED, False), (REPLICATED, True), (UNIT, True)],
    ids=["replicated", "replicated+fence", "unit+fence"],
)
def test_pauses_around_the_lease_keep_the_guarantees(
    clusters: ClusterCache, variant: Variant, fencing: bool, request: pytest.FixtureRequest
) -> None:
    """Shared storage without fencing is left out, because nothing protects it from a paused host."""
    lease = SHORT_LEASE_SECONDS
    around = draw_silences(("owner", "owner", "all"), lease / 2, lease + 3, 6, request.node.name)
    beyond = draw_silences(("owner",), lease + 5, lease + 8, 2, request.node.name)
    with running_cluster(clusters, variant, fencing, lease, request.node.name) as cluster:
        for silence in [*around, *beyond]:
            owner = cluster.owner
            first_write = len(cluster.client.writes) - 1
            earlier_fencings = count_fencings(cluster)
            keeps_address = silence.kind == "pause" and not fencing
            with silenced(cluster, silence):
                if keeps_address:
                    cluster.checker.excused_until[owner] = math.inf
                observe(cluster, silence.seconds)
                if silence in beyond:
                    cluster.wait_for_takeover(owner)
            if keeps_address:
                cluster.checker.excused_until[owner] = time.monotonic() + STOP_AFTER_PAUSE_SECONDS
            # A stop or a fencing may still follow, until the lease has been renewed or has expired.
            observe(cluster, max(STOP_AFTER_PAUSE_SECONDS, lease + 3 - silence.seconds))
            cluster.wait_for_write(lambda _: True, "a write")
            cluster.switches.power_on(owner)
            # A slow restart counts as a failure, and the faults come much faster than failures expire.
            cluster.wait(lambda: cluster.call(cluster.owner, "failover", "clear", name=SERVICE), "`failover clear`")
            cluster.wait_until_settled()
            print_outcome(cluster, silence, first_write)
            cluster.check_data()
            fencings = {name: count - earlier_fencings[name] for name, count in count_fencings(cluster).items()}
            cluster.checker.check_fencings(fencings, lost=owner)
