"""Schedules in which something happens between two slices: of a backlog of committed entries, or of a snapshot.

A slice is one entry, and it runs only when the schedule advances that server's clock.
"""

from covey.components.registry import messages
from covey.components.registry.raft.states import State
from covey.errors import LeaseNotFound, NoQuorum
from msgspec.structs import replace

from support.registry.stepper import SETTINGS, Stepper

CALLER = messages.Caller(0, 3, 1)


def _cluster(snapshot_interval_bytes: int = SETTINGS.snapshot_interval_bytes) -> Stepper:
    sim = Stepper(3, settings=replace(SETTINGS, append_bytes=1 << 20, snapshot_interval_bytes=snapshot_interval_bytes))
    sim.establish_leader(1)
    return sim


def _set_slices(sim: Stepper, number: int, pause_seconds: float) -> None:
    machine = sim.machines[number]
    machine.settings = machine.raft.settings = replace(sim.settings, slice_bytes=1, slice_pause_seconds=pause_seconds)


def _commit_together(sim: Stepper, *requests: object) -> list[int]:
    """Commit the requests at leader 1, mostly in one append, and tell the followers. Return the request numbers."""
    numbers = [sim.submit(1, request) for request in requests]
    sim.deliver_all()
    sim.send_heartbeat(1)
    sim.deliver_all()
    return numbers


def _puts(count: int, name: str = "w") -> list[messages.Transact]:
    return [
        messages.Transact(f"{name}{n}", (), (messages.Operation("put", "/app/a", f"{name}{n}"),)) for n in range(count)
    ]


def read_behind_a_backlog() -> None:
    """A follower has applied entries that the leader has not. A linearizable read must not go back behind them."""
    sim = _cluster()
    _set_slices(sim, 1, 0.5)
    _commit_together(sim, *_puts(4))
    assert sim.machines[1].store.index < sim.machines[2].store.index
    read = sim.read(1)
    sim.deliver_all()
    sim.run(5, done=lambda: read in sim.responses)
    assert sim.result_of(read)["value"] == "w3"


def leader_elected_with_a_backlog() -> None:
    """The backlog holds an acknowledged revocation, so the new leader must neither read nor renew before it."""
    sim = _cluster()
    (grant,) = _commit_together(sim, messages.GrantLease("grant", 100.0, CALLER))
    lease = sim.result_of(grant)["lease"]
    _set_slices(sim, 2, 4.0)
    *_, revocation = _commit_together(sim, *_puts(3), messages.RevokeLease("revoke", lease, CALLER))
    assert sim.result_of(revocation) and lease in sim.machines[2].store.leases
    sim.crash(1)
    sim.elect(2, 3)
    sim.deliver_all()
    early = sim.submit(2, messages.RenewLease(lease, CALLER))
    sim.deliver_all()
    assert sim.commit_index(2) == sim.last_index(2) and lease in sim.machines[2].store.leases
    assert isinstance(sim.responses[early], NoQuorum), f"INV-10: a revoked lease is renewed: {sim.responses[early]}"
    _set_slices(sim, 2, 0.01)
    sim.run(10, done=lambda: sim.machines[2].state is State.WRITABLE_LEADER)
    late = sim.submit(2, messages.RenewLease(lease, CALLER))
    sim.deliver_all()
    assert isinstance(sim.error_of(late), LeaseNotFound)


def renewal_behind_an_expiry() -> None:
    """A renewal does not wait for the backlog, but it fails if the backlog holds the expiry of its lease."""
    sim = _cluster()
    (grant,) = _commit_together(sim, messages.GrantLease("grant", 1.0, CALLER))
    lease = sim.result_of(grant)["lease"]
    _set_slices(sim, 1, 4.0)
    _commit_together(sim, *_puts(6))
    sim.run(2.0)
    assert sim.model.expired == [lease] and lease in sim.machines[1].store.leases
    renewal = sim.submit(1, messages.RenewLease(lease, CALLER))
    sim.deliver_all()
    assert isinstance(sim.responses[renewal], LeaseNotFound), "INV-35: an expired lease is renewed"


def snapshot_overtaken_by_entries() -> None:
    """A snapshot starts in the middle of a backlog, and its keys change while it is encoded. A restart then uses it."""
    sim = _cluster(snapshot_interval_bytes=600)
    _set_slices(sim, 2, 0.01)
    # These keys fill the first slices, so that /app/a is encoded in a later one.
    filler = messages.Transact("filler", (), tuple(messages.Operation("put", f"/app/{n}", n) for n in range(400)))
    _commit_together(sim, *_puts(1, "first"), filler, *_puts(20))
    sim.run(1.0)
    assert sim.disks[2].local_snapshots and sim.checker.counts["snapshots overtaken by entries"]
    sim.restart(2)
    sim.heal_and_settle()


def snapshot_overtaken_by_an_installation() -> None:
    """A follower installs the leader's snapshot while it encodes an older one of its own."""
    sim = _cluster(snapshot_interval_bytes=600)
    _set_slices(sim, 2, 0.01)
    _commit_together(sim, *_puts(20))
    while not sim.machines[2]._snapshots.queue:
        sim.wait(2, 0.01)
    sim.cuts |= {(1, 2), (2, 1)}
    for name in "xyz":
        _commit_together(sim, *_puts(20, name))
    sim.cuts.clear()
    while not sim.checker.counts["snapshots installed"]:  # Each repetition of the last chunk decodes a slice.
        sim.send_heartbeat(1)
        sim.deliver_all()
    assert sim.machines[2]._snapshots.queue and not sim.disks[2].local_snapshots
    sim.run(1.0)
    sim.restart(2)
    sim.heal_and_settle()


SCHEDULES = (
    read_behind_a_backlog,
    leader_elected_with_a_backlog,
    renewal_behind_an_expiry,
    snapshot_overtaken_by_entries,
    snapshot_overtaken_by_an_installation,
)
