"""Locks in the simulator: a few random seeds, scripted failures, and mutants. `make sim` runs 1,000 seeds."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from covey.bus.sim.simulation import Link, SimulationFailure
from covey.components.client.locks import lease_machine
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.requests.lease_timers import LeaseTimers
from support.registry.cluster import CLIENT_NODES
from support.registry.lock_storm import FASTEST_RATE, SLOWEST_RATE, Contender, LockCluster, run_simulation

TTL = 10.0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_lock_invariants_hold_under_random_faults(seed: int) -> None:
    assert run_simulation(seed).counts["acquisitions"]


def holder_and_waiter(seed: int = 1) -> tuple[LockCluster, Contender, Contender]:
    """The worst drift: the holder's clock is slow and the servers' are fast."""
    cluster = LockCluster(seed, [FASTEST_RATE] * 3, max_hold=1e6)
    cluster.wait_writable()
    holder = cluster.contend(CLIENT_NODES[0], TTL, SLOWEST_RATE)
    cluster.world.eventually(lambda: holder.valid, 5.0)
    waiter = cluster.contend(CLIENT_NODES[1], TTL, FASTEST_RATE)
    cluster.world.run(3.0)
    return cluster, holder, waiter


def isolate(cluster: LockCluster, *nodes: int) -> None:
    cluster.world.partition(nodes, {*cluster.server_nodes, *CLIENT_NODES} - set(nodes))


def holder_is_partitioned() -> None:
    cluster, holder, waiter = holder_and_waiter()
    isolate(cluster, holder.node)
    assert cluster.world.eventually(lambda: waiter.valid, 2 * TTL) <= TTL + 0.5


def holder_is_partitioned_and_the_primary_dies() -> None:
    cluster, holder, waiter = holder_and_waiter()
    isolate(cluster, holder.node)
    cluster.crash(cluster.primary)
    cluster.world.eventually(lambda: waiter.valid, 2 * TTL)


def holder_stays_with_a_deposed_primary() -> None:
    """The old primary keeps receiving renewals, because it is slow to step down."""
    cluster, holder, waiter = holder_and_waiter()
    world, primary = cluster.world, cluster.primary
    old = cluster.server(primary)
    old.settings = old.raft.settings = msgspec.structs.replace(old.settings, max_election_seconds=8.0)
    isolate(cluster, holder.node, primary)
    world.eventually(lambda: waiter.valid, 3 * TTL)


def responses_are_slow() -> None:
    cluster, holder, waiter = holder_and_waiter()
    cluster.world.set_link(cluster.primary, holder.node, Link(low=0.7, high=0.7))
    holder.machine.margin = lease_machine.MAX_CLOCK_DRIFT * TTL
    before = holder.machine.expires
    cluster.world.eventually(lambda: holder.machine.expires > before, TTL)
    isolate(cluster, holder.node)
    cluster.world.eventually(lambda: waiter.valid, 2 * TTL)


SCRIPTS = [holder_is_partitioned, holder_is_partitioned_and_the_primary_dies, holder_stays_with_a_deposed_primary]


@pytest.mark.parametrize("scenario", [*SCRIPTS, responses_are_slow])
def test_lock_invariants_hold_under_scripted_faults(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.parametrize("seed", range(4))
def test_a_failover_does_not_cost_the_lock(seed: int) -> None:
    cluster, holder, _ = holder_and_waiter(seed)
    cluster.world.run(seed * 0.55)
    cluster.crash(cluster.primary, power=True)
    cluster.world.run(1.5 * TTL)
    assert holder.valid and cluster.counts["acquisitions"] == 1


def test_the_first_lease_does_not_need_the_failed_primary() -> None:
    cluster = LockCluster(1, [1.0] * 3, max_hold=1e6)
    cluster.crash(cluster.wait_writable())
    cluster.wait_writable()
    holder = cluster.contend(CLIENT_NODES[0], TTL, 1.0)
    cluster.world.eventually(lambda: holder.valid, 5.0)


def test_a_release_wakes_only_the_next_waiter() -> None:
    cluster, holder, waiter = holder_and_waiter()
    for _ in range(4):
        cluster.contend(CLIENT_NODES[1], TTL, 1.0)
    cluster.world.run(2.0)
    history_length = len(cluster.world.history)
    isolate(cluster, holder.node)
    cluster.world.eventually(lambda: waiter.valid, 2 * TTL)
    cluster.world.run(1.0)
    assert (
        sum(isinstance(operation.question, messages.List) for operation in cluster.world.history[history_length:]) == 1
    )


def no_margin(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lease_machine, "default_margin", lambda ttl: 0.0)


def a_new_primary_expires_early(patch: pytest.MonkeyPatch) -> None:
    original = LeaseTimers.restart_all
    patch.setattr(LeaseTimers, "restart_all", lambda self, now, leases: original(self, now - TTL / 2, leases))


def a_renewal_needs_no_quorum(patch: pytest.MonkeyPatch) -> None:
    def renew(self: RegistryMachine, request: Any, waiter: Any) -> None:
        self._require_established_leader()
        self._execute_query(request, waiter)

    patch.setitem(RegistryMachine._request_handlers, messages.RenewLease, renew)


def the_holder_counts_from_the_response(patch: pytest.MonkeyPatch) -> None:
    original = lease_machine.LeaseMachine._handle_result

    def handle_result(self: Any, now: float, call: lease_machine.Call, result: Any) -> None:
        original(self, now, msgspec.structs.replace(call, sent_at=now), result)

    patch.setattr(lease_machine.LeaseMachine, "_handle_result", handle_result)


@pytest.mark.parametrize(
    ("apply_mutant", "scenario", "invariant"),
    [
        (no_margin, holder_is_partitioned, "INV-36"),
        (a_new_primary_expires_early, holder_is_partitioned_and_the_primary_dies, "INV-35"),
        (a_renewal_needs_no_quorum, holder_stays_with_a_deposed_primary, "INV-35"),
        (the_holder_counts_from_the_response, responses_are_slow, "INV-36"),
    ],
)
def test_a_mutant_violates_its_invariant(
    apply_mutant: Any, scenario: Any, invariant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply_mutant(monkeypatch)
    with pytest.raises(SimulationFailure, match=rf"step \d+: {invariant}"):
        scenario()
