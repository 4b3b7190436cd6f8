"""Raft with the default settings, while server 3 is behind a slow line with a round trip of 80 ms."""

from typing import Any

import pytest
from covey.bus.machine import Message
from covey.bus.sim.line import Line
from covey.bus.sim.simulation import Link, Operation
from covey.bus.transport.priorities import is_urgent
from covey.components.policy.registry_health import failures_tolerated_now
from covey.components.registry import messages
from covey.components.registry.settings import MIB, Settings
from covey.errors import NotPrimary, Overloaded, Refused
from support.registry.cluster import SERVICE, RegistryCluster

pytestmark = pytest.mark.slow

FAR = 3
CLEAN_RATE = 1_250_000
LOSSY_RATE = 280_000
"""The bytes per second that TCP achieves on the same line if it loses 1% of its packets."""

VALUE_BYTES = 100_000
CALLER = messages.Caller(uid=1000)

both_rates = pytest.mark.parametrize("rate", [CLEAN_RATE, LOSSY_RATE])
both_queues = pytest.mark.parametrize("is_paced", [True, False], ids=["paced", "fifo"])


class Sites:
    """Servers 1 and 2 at one site, and server 3 at another. `line` is the direction away from the primary."""

    def __init__(self, rate: int, *, primary: int = 1, is_paced: bool = True, loss: float = 0.0, **settings: Any):
        self.cluster = RegistryCluster(1, settings=Settings(**settings))
        self.world = self.cluster.world
        self.primary = primary
        self.cluster.settle()
        self.cluster.transfer_leadership(primary)
        self.world.run(1.0)
        assert self.cluster.wait_writable() == primary
        self.epoch = self.cluster.server(primary).epoch

        def overtakes(message: Message) -> bool:
            return is_paced and is_urgent(f"registry.message.{message.topic_label}")

        outward = Line(rate, overtakes)
        inward = Line(rate, overtakes)
        self.line = inward if primary == FAR else outward
        for near in (1, 2):
            self.world.set_link(near, FAR, Link(loss, low=0.04, high=0.04, line=outward))
            self.world.set_link(FAR, near, Link(loss, low=0.04, high=0.04, line=inward))

    def submit(self, request: Any) -> Operation:
        operation = self.world.ask(self.primary, SERVICE, request)
        self.cluster.clients.requests[operation.number] = request
        return operation

    def wait(self, operation: Operation, within: float = 1.0) -> Any:
        self.world.eventually(lambda: operation.done, within, f"a response to {type(operation.question).__name__}")
        return operation.result

    def call(self, request: Any, within: float = 1.0) -> Any:
        return self.wait(self.submit(request), within)

    def put(self, *keys: str, size: int = VALUE_BYTES) -> Operation:
        puts = tuple(messages.Operation("put", key, "x" * size) for key in keys)
        return self.submit(messages.Transact(self.cluster.clients.new_request_id(), (), puts))

    def fill(self, count: int) -> None:
        for number in range(count):
            assert self.wait(self.put(f"/app/{number}")).succeeded

    def wait_caught_up(self, within: float) -> None:
        index = self.cluster.server(self.primary).raft.log.last_index
        self.world.eventually(lambda: self.cluster.server(FAR).raft.log.last_index >= index, within, "it catches up")

    def failures_tolerated(self) -> int | None:
        return failures_tolerated_now(self.call(messages.Status()))

    def assert_no_election(self) -> None:
        assert self.cluster.primary == self.primary
        assert {self.cluster.server(number).epoch for number in (1, 2, FAR)} == {self.epoch}


@both_rates
@both_queues
def test_entries_cross_the_line_once_and_keep_it_full(rate: int, is_paced: bool) -> None:
    sites = Sites(rate, is_paced=is_paced)
    size = 20 * VALUE_BYTES
    sites.fill(20)
    sites.world.feed(1, SERVICE, messages.PeerDown(FAR))  # The brokers' link may close while the direct one stays up.
    sites.wait_caught_up(within=1.1 * size / rate)
    sites.world.run(3.0)
    assert sites.line.sent_bytes < 1.03 * size
    assert sites.line.peak_queued_bytes < rate


@both_rates
@both_queues
def test_a_snapshot_crosses_the_line_once_and_keeps_it_full(rate: int, is_paced: bool) -> None:
    sites = Sites(rate, is_paced=is_paced, snapshot_interval_bytes=MIB // 2)
    size = 30 * VALUE_BYTES
    sites.cluster.crash(FAR)
    sites.fill(30)
    sites.world.run(3.0)
    sites.line.sent_bytes = 0
    sites.cluster.start(FAR)
    sites.world.run(1.0)
    assert sites.call(messages.Status()).servers[2].state == "follower"
    assert sites.failures_tolerated() == 0
    sites.wait_caught_up(within=1.05 * size / rate - 0.5)
    sites.world.run(3.0)
    assert sites.cluster.checker.counts["snapshots installed"] == 1
    assert sites.line.sent_bytes < 1.05 * size
    assert sites.failures_tolerated() == 1


@pytest.mark.parametrize(("rate", "snapshots"), [(LOSSY_RATE, 1), (10 * CLEAN_RATE, 0)])
def test_a_small_snapshot_replaces_a_long_log_only_on_a_slow_line(rate: int, snapshots: int) -> None:
    sites = Sites(rate)
    sites.cluster.crash(FAR)
    for _ in range(80):
        sites.fill(1)
    sites.world.run(5.0)
    sites.cluster.start(FAR)
    sites.wait_caught_up(within=6.0)
    sites.world.run(1.0)
    assert sites.cluster.checker.counts["snapshots installed"] == snapshots


@pytest.mark.parametrize("needs_snapshot", [False, True])
def test_lost_messages_are_sent_again(needs_snapshot: bool) -> None:
    sites = Sites(CLEAN_RATE, loss=0.2)
    sites.fill(10)
    if needs_snapshot:
        sites.cluster.damage(FAR, down=0.1)
        sites.world.run(0.2)
    sites.wait_caught_up(within=15.0)


@pytest.mark.parametrize("primary", [1, FAR])
def test_the_largest_transaction_costs_no_election_and_no_lease(primary: int) -> None:
    sites = Sites(LOSSY_RATE, primary=primary)
    sites.cluster.crash(2)  # Every commit and every confirmation needs the line.
    sites.world.cut(2, FAR)
    lease = sites.call(messages.GrantLease("grant", 2.0, CALLER)).lease
    write = sites.put("/app/a", "/app/b", "/app/c", "/app/d", size=MIB - 100)
    for _ in range(16):
        assert sites.call(messages.RenewLease(lease, CALLER), within=0.4).lease == lease
        sites.world.run(1.0)
    assert write.result.succeeded
    sites.cluster.start(2)
    sites.assert_no_election()


@both_queues
def test_views_and_locks_go_ahead_of_users_writes(is_paced: bool) -> None:
    sites = Sites(CLEAN_RATE, primary=FAR, is_paced=is_paced, max_proposals=40)
    writes = [sites.put("/app/a") for _ in range(40)]
    assert isinstance(sites.wait(sites.put("/app/a")), Overloaded)
    assert sites.call(messages.AppendSystem("view", sites.epoch, "liveness.view", "", b"view")).index
    lease = sites.call(messages.GrantLease("grant", 10.0, CALLER)).lease
    contend = messages.Operation("put", f"/app/locks/a/{lease}", 1, lease)
    assert sites.call(messages.LeasedTransact("lock", (), (contend,), caller=CALLER)).succeeded
    assert sites.wait(sites.put("/failover/state", size=100)).succeeded
    assert not writes[-1].done
    writes.append(sites.put("/app/a", size=1))
    sites.wait(writes[-1], within=6.0)
    revisions = [write.result.revision for write in writes]
    assert revisions == sorted(revisions)
    sites.assert_no_election()


def test_a_waiting_write_and_its_retry_are_applied_once() -> None:
    sites = Sites(CLEAN_RATE, primary=FAR)
    writes = [sites.put("/app/a") for _ in range(5)]
    assert sites.call(writes[-1].question, within=2.0) == writes[-1].result


def test_a_deposed_primary_redirects_the_waiting_writes() -> None:
    sites = Sites(CLEAN_RATE, primary=FAR)
    sites.world.partition([1, 2], [FAR])
    writes = [sites.put("/app/a") for _ in range(4)]
    assert isinstance(sites.wait(writes[-1], within=3.0), NotPrimary)
    assert [write.result.details["in_doubt"] for write in writes] == [True, True, False, False]


def test_a_follower_that_cannot_keep_up_delays_nobody_and_catches_up_afterwards() -> None:
    sites = Sites(LOSSY_RATE)
    for _ in range(200):
        assert sites.wait(sites.put("/app/a"), within=0.02).succeeded
        sites.world.run(0.1)
    assert sites.line.peak_queued_bytes < 1.5 * LOSSY_RATE
    sites.wait_caught_up(within=20.0)  # Sending it every entry would take another 50 s.
    sites.assert_no_election()


def test_a_server_that_is_far_behind_does_not_count_until_it_has_caught_up() -> None:
    sites = Sites(LOSSY_RATE)
    sites.fill(20)
    sites.world.run(4.0)
    assert sites.failures_tolerated() == 0
    assert isinstance(sites.call(messages.ChangeServers("stop", "stop", 2)), Refused)
    assert isinstance(sites.call(messages.TransferLeadership(FAR)), Refused)
    sites.world.run(4.0)
    assert sites.failures_tolerated() == 1
    assert sites.call(messages.ChangeServers("stop again", "stop", 2)).stopped == [2]
