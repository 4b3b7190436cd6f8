"""A simulated registry of one to five servers, with spare servers, client nodes, workloads and checkers.

The servers are nodes 1, 2 and so on. Spare servers follow them, and have no replica until they are defined. Nodes 21
and 22 only run leader discovery. `machine=` takes a subclass of the state machine, for mutants. Each fault has a method
here, and `nemesis.py` injects them at random.
"""

from collections.abc import Callable, Iterable
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Effect
from covey.bus.sim.linearizability import check_registers, check_transactions, check_watch
from covey.bus.sim.simulation import Birth, Link, Occurrence, World
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.raft.replay import encode_snapshot, recover
from covey.components.registry.raft.states import State
from covey.components.registry.runtime.leader_discovery import LeaderDiscovery
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.state.store import Store
from covey.errors import CoveyError, RequestExpired

from support.registry.clients import SERVICE, Call, Clients, registers, transactions
from support.registry.invariants import InvariantChecker
from support.registry.reference_model import ReferenceModel
from support.registry.simulated_disk import CORRUPT_LOG, LOCAL_SNAPSHOT_SYNCS, SERVERS_KEY, ReplicaDisk

CLIENT_NODES = (21, 22)
SETTINGS = Settings(
    max_history_revisions=150,
    max_request_ids=400,
    watch_batch_bytes=2000,
    max_watches=40,
    snapshot_interval_bytes=6000,
    append_bytes=700,
    snapshot_chunk_bytes=900,
    slice_bytes=2000,
    read_slice_bytes=2000,
    slice_pause_seconds=0.01,
    max_promotion_lag=8,
)


def with_tiny_slices(settings: Settings) -> Settings:
    """Return settings that apply one entry per slice, and pause long enough for faults to fall between slices."""
    return msgspec.structs.replace(settings, slice_bytes=1, slice_pause_seconds=0.04)


def initial_snapshot(servers: Iterable[int], nodes: Iterable[int], generation: int = 0, extra: str = "") -> bytes:
    """Return the snapshot of a newly bootstrapped registry with these servers."""
    numbers = list(servers)
    keys: dict[str, Any] = {SERVERS_KEY: {"servers": numbers, "primary": numbers[0], "learners": [], "stopped": []}}
    keys |= {f"/nodes/{number}": {"number": number} for number in nodes}
    if extra:
        keys["/app/only-here"] = extra
    then = tuple((key, msgspec.msgpack.encode(value)) for key, value in sorted(keys.items()))
    store = Store(SETTINGS)
    entry = entries.Entry(1, 1, 0, entries.Bootstrap("c", generation, then))
    store.apply(entry)
    return encode_snapshot(store, records.digest_of(entries.encode(entry, records.INITIAL_DIGEST)))


class RegistryCluster:
    """`clients` sends requests, `checker` verifies every step, and `model` holds what was committed."""

    def __init__(
        self,
        seed: int,
        servers: int = 3,
        spares: int = 0,
        *,
        machine: Callable[..., Any] = RegistryMachine,
        discovery: Callable[..., Any] = LeaderDiscovery,
        settings: Settings = SETTINGS,
        link: Link | None = None,
        generation: int = 0,
        old: Iterable[int] = (),
        start: bool = True,
    ) -> None:
        self.world = World(seed, link=link, peer_down={SERVICE: messages.PeerDown})
        self.random = Random(f"registry {seed}")
        self.server_factory, self.discovery_factory, self.settings = machine, discovery, settings
        self.servers = list(range(1, servers + 1))
        self.server_nodes = list(range(1, servers + spares + 1))
        self.clients = Clients(self.world, self.random, lambda: self.voters)
        self.groups_available = True  # The group sys.registry forms some time after each start.
        self.voters = list(self.servers)
        snapshot = initial_snapshot(self.servers, self.server_nodes, generation)
        self.model = ReferenceModel(snapshot, settings.max_request_ids)
        self.checker = InvariantChecker(self.model, self.clients.requests)
        self.world.on_step.append(self._on_step)
        self.world.on_notify.append(self._on_notify)
        self.disks: dict[int, ReplicaDisk] = {}
        for number in self.server_nodes:
            node = self.world.add(number, {SERVICE: self._make_server}, start=False)
            disk = self.disks[number] = ReplicaDisk(Random(f"disk {seed} {number}"))
            node.disks[SERVICE] = disk
            self.checker.add_disk(number, disk)
            if number in self.servers:
                initial = (
                    initial_snapshot(self.servers, self.server_nodes, generation - 1, "old")
                    if number in old
                    else snapshot
                )
                for record in (records.encode_hard_state(1), initial):
                    disk.make_durable(record)
        for number in CLIENT_NODES:
            self.world.add(number, {SERVICE: self._make_discovery}, start=False)
        for number in (*self.server_nodes, *CLIENT_NODES) if start else ():
            self.start(number)

    # --- machines ---

    def _make_server(self, birth: Birth) -> Any:
        self.checker.on_start(birth.node)
        recovered = recover(self.disks[birth.node].load(), self.settings)
        return self.server_factory(birth.node, recovered, self.settings, birth.random)

    def _make_discovery(self, birth: Birth) -> Any:
        return self.discovery_factory(birth.node, tuple(self.voters), self.settings)

    def _on_step(self, node: int, service: str, event: Any, effects: list[Effect]) -> None:
        if node in self.disks:
            self.checker.step(node, self.world.nodes[node].machines[service], event, effects)
            if list(self.model.servers.voters) != self.voters:
                self.voters = list(self.model.servers.voters)
                for node_number in CLIENT_NODES:
                    if self.world.nodes[node_number].running:
                        self.world.feed(node_number, SERVICE, messages.ServersChanged(tuple(self.voters)), delay=0.05)

    def _on_notify(self, occurrence: Occurrence) -> None:
        """Write a server's snapshot in the background, while its log continues."""
        assert occurrence.what != "distrusted", f"INV-6: {occurrence.node} was not rolled back, yet {occurrence.body}"
        if occurrence.what != "snapshot":
            return
        node, snapshot = self.world.nodes[occurrence.node], bytes(occurrence.body)
        disk, birth = self.disks[node.number], node.births[SERVICE]
        index, rebuilds = records.index_of(snapshot), disk.rebuilds

        def finish_write() -> None:
            if node.births[SERVICE] != birth:
                return
            if (
                disk.full
                or self.random.random() < 0.05
                or rebuilds != disk.rebuilds
                or not disk.write_local_snapshot(snapshot)
            ):
                result: Any = messages.SnapshotFailed(index, "no space left on device")
            else:
                result = messages.SnapshotWritten(index)
            self.world.feed(node.number, SERVICE, result)

        sync_seconds = LOCAL_SNAPSHOT_SYNCS * self.random.uniform(disk.low, disk.high)
        self.world.after(self.random.uniform(0.001, 0.05) + sync_seconds, finish_write)

    # --- faults ---

    def is_running(self, number: int) -> bool:
        """Whether the server's process exists. It may be paused."""
        return SERVICE in self.world.nodes[number].machines

    def start(self, number: int) -> None:
        """Start a node that is down; its group forms a little later."""
        world = self.world
        node = world.nodes[number]
        if node.running:
            return
        world.start(number)
        if number in self.disks:
            self._form_group_later(number)

    def _form_group_later(self, number: int) -> None:
        birth = self.world.nodes[number].births[SERVICE]

        def formed() -> None:
            node = self.world.nodes[number]
            if node.running and node.births[SERVICE] == birth:
                if self.groups_available:
                    self.world.feed(number, SERVICE, messages.GroupFormed())
                else:
                    self.world.after(0.5, formed)

        self.world.after(self.random.uniform(0.0, 0.4), formed)

    def crash(self, number: int, *, power: bool = False, down: float | None = None) -> None:
        """Kill a node, which loses some of its unsynced writes. It restarts after `down` seconds."""
        if self.world.nodes[number].running:
            self.world.crash(number, power=power)
            if down is not None:
                self.world.after(down, lambda: self.start(number))

    def power_failure(self, down: float) -> None:
        """Cut the power of all nodes at once."""
        for number in (*self.server_nodes, *CLIENT_NODES):
            self.crash(number, power=True, down=down * self.random.uniform(0.8, 1.2))

    def disk_error(self, number: int, down: float) -> None:
        """End the server's process, as a failed write does, and restart it without rebooting its node."""
        if not self.is_running(number):
            return
        self.world.crash_service(number, SERVICE)

        def restart() -> None:
            if not self.is_running(number):
                self.world.start_service(number, SERVICE)
                self._form_group_later(number)

        self.world.after(down, restart)

    def damage(self, number: int, down: float) -> None:
        """Kill a server and corrupt its files."""
        self.crash(number, power=True)
        self.world.faults.append((self.world.now, f"damage {number}"))
        self.disks[number].corrupt(CORRUPT_LOG)
        self.world.after(down, lambda: self.start(number))

    def fill_disk(self, number: int, seconds: float) -> None:
        """Let a server's disk be full for a while."""
        self._disk_fault(number, f"full disk {number}", seconds, full=True)

    def slow_disk(self, number: int, low: float, high: float, seconds: float | None = None) -> None:
        """Let each sync of a server's disk take between `low` and `high` seconds, for a while or until `heal`."""
        self._disk_fault(number, f"slow disk {number}: {low:g} to {high:g} s per sync", seconds, low=low, high=high)

    def slow_disks(self, low: float, high: float, seconds: float | None = None) -> None:
        """Slow all disks at once, as shared storage does."""
        for number in self.disks:
            self.slow_disk(number, low, high, seconds)

    def _disk_fault(self, number: int, description: str, seconds: float | None, **overrides: Any) -> None:
        disk = self.disks[number]
        self.world.faults.append((self.world.now, description))
        defaults = {name: {"full": False, "low": 0.0002, "high": 0.002}[name] for name in overrides}
        disk.__dict__.update(overrides)
        if seconds is not None:
            self.world.after(seconds, lambda: disk.__dict__.update(defaults))

    def possible_voter_sets(self) -> list[set[int]]:
        """Return every set of voters that is committed or in effect in some log, also with each learner added.

        A response in flight may promote a learner at any moment.
        """
        configurations = [self.model.servers]
        configurations += [
            replica.configuration
            for replica in self.checker.written.values()
            if replica.configurations and replica.generation == self.generation
        ]
        voter_sets = {
            frozenset((*configuration.voters, *promoted))
            for configuration in configurations
            for promoted in ((), *((learner,) for learner in configuration.learners))
        }
        return [set(configuration) for configuration in sorted(map(sorted, voter_sets))]

    @property
    def generation(self) -> int:
        """The generation of the registry."""
        return self.model.generation

    def damaged_servers(self) -> set[int]:
        """Return the servers that have no intact replica of this generation."""
        return {
            number for number, disk in self.disks.items() if disk.damage or disk.replica.generation != self.generation
        }

    def may_damage(self, number: int) -> bool:
        """Whether a quorum of intact replicas would remain in every membership that may take effect."""
        damaged = self.damaged_servers() | {number}
        return all(
            number not in voters or len(voters & damaged) <= len(voters) - len(voters) // 2 - 1
            for voters in self.possible_voter_sets()
        )

    # --- leadership ---

    @property
    def primary(self) -> int:
        """The server that leads in the newest term, or 0."""
        leaders = [
            (machine.raft.current_term, number)
            for number in self.server_nodes
            if (machine := self.world.nodes[number].machines.get(SERVICE)) and machine.raft.is_leader
        ]
        return max(leaders)[1] if leaders else 0

    def server(self, number: int) -> Any:
        """Return a server's machine."""
        return self.world.machine(number, SERVICE)

    def is_writable(self) -> bool:
        """Whether the primary accepts writes."""
        return bool(self.primary) and self.server(self.primary).state is State.WRITABLE_LEADER

    def wait_writable(self, within: float = 10.0) -> int:
        """Wait until writes are open; return the primary."""
        self.world.eventually(self.is_writable, within, "writes are open")
        return self.primary

    def change_servers(
        self, kind: Any, number: int, node: int | None = None, done: Callable[[Call], None] | None = None
    ) -> Call:
        """Request a membership change."""
        request = messages.ChangeServers(self.clients.new_request_id(), kind, number)
        return self.clients.call(self.primary or self.servers[0] if node is None else node, request, done)

    def transfer_leadership(self, to: int = 0) -> Call:
        """Request a leadership transfer from a client node."""
        return self.clients.call(CLIENT_NODES[0], messages.TransferLeadership(to))

    def announce_shutdown(self, number: int) -> None:
        """Tell a server that it is about to shut down."""
        if self.is_running(number):
            self.world.feed(number, SERVICE, messages.ShuttingDown())

    # --- final checks ---

    def heal(self) -> None:
        """Undo every fault and start all that is down."""
        self.world.heal()
        self.groups_available = True
        for number, disk in self.disks.items():
            disk.full, disk.low, disk.high = False, 0.0002, 0.002
            if self.world.nodes[number].life and not self.is_running(number):
                self.start(number)
        for number in CLIENT_NODES:
            self.start(number)

    def unsettled_reason(self) -> str:
        """Return why the cluster has not converged, or an empty string."""
        if not self.is_writable():
            return "writes are closed"
        primary = self.server(self.primary)
        log = primary.raft.log
        if log.configuration_index > log.commit_index or log.configuration.learners:
            return "a change of servers is in progress"
        for number in log.configuration.voters:
            machine = self.server(number)
            if machine.state is State.DAMAGED or self.disks[number].damage:
                return f"{number} is damaged"
            if machine.raft.log.commit_index != log.commit_index or machine.raft.log.last_index != log.last_index:
                return f"{number} is at {machine.raft.log.commit_index}, the primary at {log.commit_index}"
            if machine.leading.primary != self.primary:
                return f"{number} follows {machine.leading.primary}"
        for number in CLIENT_NODES:
            if self.server(number).leading.primary != self.primary:
                return f"client node {number} follows {self.server(number).leading.primary}"
        return ""

    def settle(self, within: float = 30.0) -> float:
        """INV-31: wait until the cluster has converged, and return how long that took."""
        next_check_at, reason = 0.0, "not checked"

        def converged() -> bool:
            nonlocal next_check_at, reason
            if self.world.now >= next_check_at:
                next_check_at, reason = self.world.now + 0.05, self.unsettled_reason()
            return not reason

        try:
            return self.world.eventually(converged, within, "INV-31: the cluster converges")
        except AssertionError as failure:
            raise AssertionError(f"{reason}\n{failure}") from None

    def finish(self, within: float = 30.0) -> None:
        """Heal all faults, stop the clients, wait for convergence and check the history."""
        self.heal()
        self.world.run(1.0)
        self.settle(within)
        self.clients.stopped = True
        probes = [self.probe(number) for number in (*self.voters, *CLIENT_NODES)]
        self.world.eventually(lambda: all(call.is_over for call in probes), 10.0, "INV-31: every node can write")
        self.world.run(2.0)
        self.settle(10.0)
        self.clients.watching = False
        for call in probes:
            if call.maybe_applied and isinstance(call.result, RequestExpired):
                continue  # The response was lost and its outcome has been evicted.
            if not isinstance(call.result, dict):
                raise self.world.failure(f"INV-31: a write from node {call.node} ended with {call.result}")
        try:
            self.check_history()
        except AssertionError as error:
            raise self.world.failure(str(error)) from error

    def probe(self, node: int) -> Call:
        """Write something from a node."""
        request_id = self.clients.new_request_id()
        put = messages.Operation("put", f"/app/probe/{node}", request_id)
        return self.clients.call(node, messages.Transact(request_id, (), (put,)))

    def check_history(self) -> None:
        """Check every response against the model, and the history for linearizability."""
        model, calls = self.model, self.clients.calls
        for call in calls:
            request, result = call.request, call.result
            if isinstance(request, messages.Transact | messages.AppendSystem) and call.returned is not None:
                if isinstance(result, CoveyError):
                    assert request.id not in model.outcomes, f"INV-14: {request.id} was refused ({result}) but applied"
                else:
                    assert request.id in model.outcomes, f"INV-9: {request.id} was acknowledged and is lost"
        writes, reads = transactions(calls)
        for read in reads:
            for key, observed in read.found.items():
                expected = model.lookup(key, read.revision)
                kind = "INV-10" if read.exact else "INV-12"
                assert observed == expected, (
                    f"{kind}: {key} was read as {observed} at {read.revision}, and was {expected}"
                )
        self.checker.counts["operations checked"] += check_registers(registers(calls))
        check_transactions(writes, reads)
        for prefix, start, batches in self.clients.batches:
            reached = check_watch(prefix, start, batches, model.changes_from(start))
            self.checker.counts["watches compacted"] += sum("compacted" in batch for batch in batches)
            assert not batches or reached <= model.revisions[-1], f"INV-15: revision {reached} was not committed"
