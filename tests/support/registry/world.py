"""A single simulated registry server with two client nodes, and checks that rely only on its disk.

The checks replay the synced records into an independent model, and compare every response with it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Effect, Reply
from covey.bus.rpc.typed.results import Result
from covey.bus.sim.simulation import Birth, Link, Operation, World
from covey.components.interfaces.registry import Comparison
from covey.components.interfaces.registry import Operation as Change
from covey.components.registry import messages
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import AppendSystem, Get, Leading, ListSystem, Transact, Watch
from covey.components.registry.raft.replay import recover
from covey.components.registry.runtime.leader_discovery import LeaderDiscovery
from covey.components.registry.settings import Settings
from covey.components.registry.state import entries, records
from covey.components.registry.storage.contents import Identity, Loaded
from covey.errors import Compacted, CoveyError, NoQuorum, NotPrimary, ReadOnly, StaleEpoch

from support.registry.results import to_plain
from support.registry.simulated_disk import SingleServerDisk

SERVER = 1
CLIENT_NODES = (2, 3)
SETTINGS = Settings(max_history_revisions=40, max_request_ids=500, watch_batch_bytes=2000, max_watches=6)
KEYS = ["/app/a", "/app/b", "/app/b/c", "/app/d"]


def first_record() -> bytes:
    """Return the bootstrap entry of a log."""
    then = (("/cluster/servers", b"\x82\xa7servers\x91\x01\xa7primary\x01"),)
    return entries.encode(entries.Entry(1, 1, 0, entries.Bootstrap("c", 0, then)), records.INITIAL_DIGEST)


def loaded_from(written: Iterable[Sequence[bytes]], identity: Identity | None = None) -> Loaded:
    """Return what a server would load from the simulator's disk, which has one list of records per write."""
    current_term = voted_for = commit_index = 0
    base: records.Record | None = None
    first, digest = 1, records.INITIAL_DIGEST
    log_records: list[records.Record] = []
    for data in (data for batch in written for data in batch):
        kind = records.kind_of(data)
        if kind == records.HARD_STATE:
            hard_state = records.decode_single(data, kind)
            current_term, voted_for = hard_state.term, records.decode_vote(hard_state)
        elif kind == records.TRUNCATION:
            truncation = records.decode_single(data, kind)
            del log_records[max(truncation.index - first + 1, 0) :]
            digest = truncation.payload
        elif kind == records.COMMIT_HINT:
            commit_index = max(commit_index, records.index_of(data))
        elif kind == records.SNAPSHOT:
            base = records.decode_single(data, kind)
            first, digest, commit_index = base.index + 1, base.payload[: records.DIGEST_BYTES], base.index
            log_records.clear()
        else:
            record = records.decode(data, 0, digest)
            assert record.index == first + len(log_records), (
                f"entry {record.index} follows {first + len(log_records) - 1}"
            )
            log_records.append(record)
            digest = record.digest
    last_term = log_records[-1].term if log_records else base.term if base else 0
    if last_term > current_term:
        current_term, voted_for = last_term, 0
    return Loaded(identity, current_term, voted_for, commit_index, base, tuple(log_records))


class SingleServerWorld:
    """One server, two nodes that run leader discovery, and clients that retry until they get a response."""

    def __init__(
        self,
        seed: int,
        machine: Callable[..., Any] = RegistryMachine,
        discovery: Callable[..., Any] = LeaderDiscovery,
        link: Link | None = None,
    ) -> None:
        self.world = World(seed, link=link, peer_down={"registry": messages.PeerDown})
        self.random = Random(f"registry {seed}")
        self.server_factory, self.discovery_factory = machine, discovery
        self.completed: list[Operation] = []
        self.duplicates: list[Operation] = []  # Concurrent duplicates, which must get the same result.
        self.leading: dict[int, list[Leading]] = {}
        self.followed: dict[int, int] = {}
        self._ids = 0
        self._stopped = False
        self.world.on_step.append(self._check_step)
        server = self.world.add(SERVER, {"registry": self._make_server}, start=False)
        server.disks["registry"] = SingleServerDisk(synced=[[first_record()]])
        self.start()
        for number in CLIENT_NODES:
            self.world.add(number, {"registry": self._make_discovery})

    def _make_server(self, birth: Birth) -> Any:
        recovered = recover(loaded_from(birth.disk.synced), SETTINGS)
        return self.server_factory(birth.node, recovered, SETTINGS, birth.random)

    def _make_discovery(self, birth: Birth) -> Any:
        return self.discovery_factory(birth.node, (SERVER,), SETTINGS)

    def start(self) -> None:
        """Start the server; the group forms a little later."""
        world = self.world
        world.start(SERVER)
        boot_count = world.nodes[SERVER].life

        def formed() -> None:
            if world.nodes[SERVER].running and world.nodes[SERVER].life == boot_count:
                world.feed(SERVER, "registry", messages.GroupFormed())

        world.after(self.random.uniform(0.0, 0.3), formed)

    def crash(self, for_seconds: float) -> None:
        """Kill the server, which loses some of its unsynced writes, and restart it later."""
        if self.world.nodes[SERVER].running:
            self.world.crash(SERVER, power=self.random.random() < 0.5)
            self.world.after(for_seconds, self.start)

    def stop(self) -> None:
        """Let the clients finish their current requests and send no more."""
        self._stopped = True

    # --- clients ---

    def start_client(self, choose: Callable[[SingleServerWorld], Any] | None = None) -> None:
        """Send one request after another, and retry each with the same id until it gets a response."""

        def send_next() -> None:
            if not self._stopped:
                send((choose or SingleServerWorld.random_request)(self))

        def send(request: Any) -> None:
            operation = self.world.ask(SERVER, "registry", request)
            if self.random.random() < 0.1:
                self.duplicates.append(self.world.ask(SERVER, "registry", request))
            self.world.after(0.001, lambda: poll(operation))

        def poll(operation: Operation) -> None:
            if operation.done:
                retry = isinstance(operation.result, ReadOnly | NoQuorum) and isinstance(operation.question, Transact)
                if not retry:
                    self.completed.append(operation)
                    self.world.after(self.random.expovariate(30), send_next)
                    return
            if operation.done or operation.unknown:
                self.world.after(0.05, lambda: send(operation.question))
            else:
                self.world.after(0.005, lambda: poll(operation))

        self.world.after(self.random.uniform(0, 0.1), send_next)

    def start_watcher(self, prefix: str) -> list[dict[str, Any]]:
        """Watch from the first revision on. Return the list that collects the batches."""
        batches: list[dict[str, Any]] = []

        def send(start: int) -> None:
            if not self._stopped:
                poll(self.world.ask(SERVER, "registry", Watch(prefix, start, 0.5)), start)

        def poll(operation: Operation, start: int) -> None:
            result = to_plain(operation.result)
            if isinstance(result, Compacted):
                batches.append({"compacted": result.details["compacted"], "from": start})
                self.world.after(0.01, lambda: send(result.details["compacted"]))
            elif operation.unknown or isinstance(result, CoveyError):
                self.world.after(0.05, lambda: send(start))
            elif operation.done:
                batches.append(result)
                self.world.after(self.random.expovariate(20), lambda: send(result["to"] + 1))
            else:
                self.world.after(0.02, lambda: poll(operation, start))

        self.world.after(0.01, lambda: send(1))
        return batches

    def random_request(self) -> Any:
        """Return a random request."""
        random = self.random
        kind = random.random()
        if kind < 0.25:
            return Get(random.choice(KEYS), random.choice(["linear", "linear", "stale"]))
        self._ids += 1
        request_id = f"q{self._ids}"
        if kind < 0.35:
            machine = self.world.nodes[SERVER].machines.get("registry")
            epoch = max((machine.epoch if machine else 1) - random.choice([0, 0, 0, 1]), 0)
            return AppendSystem(
                request_id, epoch, "kind", random.choice(["", "s"]), request_id.encode(), random.choice([1, 2])
            )
        if kind < 0.4:
            return ListSystem("kind")
        compare = (Comparison(random.choice(KEYS), random.randint(0, 6)),) if random.random() < 0.2 else ()
        then = tuple(
            Change("delete", key) if random.random() < 0.2 else Change("put", key, request_id)
            for key in sorted(random.sample(KEYS, random.choice([1, 1, 2])))
        )
        return Transact(request_id, compare, then, (Change("put", "/app/no", request_id),) if compare else ())

    # --- checks ---

    def _check_step(self, node: int, service: str, event: Any, effects: list[Effect]) -> None:
        """INV-7: an acknowledged write is on disk. INV-1: each run of the server leads in one new epoch."""
        for body in (getattr(effect, "body", None) for effect in effects):
            if node != SERVER and isinstance(body, Leading):
                assert body.epoch >= self.followed.get(node, 0), f"client node {node} reverted to epoch {body.epoch}"
                self.followed[node] = body.epoch
        if node != SERVER:
            return
        written = self.model().ids
        for effect in effects:
            if isinstance(effect, Reply) and isinstance(effect.result, Result):
                request = self.world.history[effect.request - 1].question
                if isinstance(request, Transact | AppendSystem):
                    assert request.id in written, f"INV-7: {request.id} was acknowledged but is not on disk"
            body = getattr(effect, "body", None)
            if isinstance(body, Leading) and body.primary:
                current_run = self.leading.setdefault(self.world.nodes[SERVER].life, [])
                current_run.append(body)
                assert all(item.epoch == body.epoch for item in current_run), "INV-1: an epoch changed within one run"
                older = [
                    item.epoch
                    for boot_count, announcements in self.leading.items()
                    if boot_count != max(self.leading)
                    for item in announcements
                ]
                assert all(epoch < body.epoch for epoch in older), "INV-1: an epoch had two runs"

    def model(self) -> SingleServerModel:
        """Return the model of the synced records, which is updated incrementally."""
        disk = self.world.nodes[SERVER].disks["registry"]
        size = len(disk.synced)
        model = getattr(self, "_model", None)
        if model is None or model.size > size:
            model = self._model = SingleServerModel()
        for batch in disk.synced[model.size :]:
            model.add(batch)
        return model

    def check(self) -> SingleServerModel:
        """Check every response against the model."""
        model = self.model()
        latest = 0
        self.completed += [
            item for item in self.duplicates if item.done and not isinstance(item.result, ReadOnly | NoQuorum)
        ]
        for operation in sorted(self.completed, key=lambda item: item.answered_at or 0.0):
            model.check(operation)
        with_revision = sorted(
            (item for item in self.completed if self._revision(item)), key=lambda item: item.asked_at
        )
        ends = sorted((item.answered_at or 0.0, self._revision(item)) for item in with_revision)
        position = 0
        for operation in with_revision:  # A read must include everything that was answered before it was sent.
            while position < len(ends) and ends[position][0] < operation.asked_at:
                latest = max(latest, ends[position][1])
                position += 1
            if getattr(operation.question, "consistency", "linear") == "linear" and isinstance(operation.question, Get):
                assert self._revision(operation) >= latest, f"INV-10: {operation} is older than what was seen before"
        return model

    @staticmethod
    def _revision(operation: Operation) -> int:
        result = to_plain(operation.result)
        revision = (
            result.get("revision", 0) if isinstance(result, dict) else getattr(result, "details", {}).get("revision", 0)
        )
        return int(revision)


class SingleServerModel:
    """The keys, changes and request outcomes that the entries on disk produce."""

    def __init__(self) -> None:
        self.size = 0
        self.ids: dict[str, tuple[int, bool]] = {}
        self.states: list[dict[str, tuple[bytes, int]]] = [{}]
        self.changes: list[tuple[int, str, bytes | None]] = []  # In revision order.
        self.system: dict[str, tuple[int, int]] = {}
        self._index, self._digest = 0, records.INITIAL_DIGEST
        self._writes_opened_term = 0

    def add(self, batch: list[bytes]) -> None:
        self.size += 1
        for data in batch:
            if records.kind_of(data) in (records.HARD_STATE, records.COMMIT_HINT):
                continue
            record = records.decode_trusted(data)
            assert record.index == self._index + 1, f"INV-9: entry {record.index} follows durable entry {self._index}"
            chained = records.compute_digest(self._digest, data[: -records.DIGEST_BYTES])
            assert record.digest == chained, f"INV-3: entry {record.index} is not chained to its predecessor"
            self._index, self._digest = record.index, record.digest
            self._apply(entries.decode(record))

    def _apply(self, entry: entries.Entry) -> None:
        body = entry.body
        if isinstance(body, entries.WritesOpened):
            self._writes_opened_term = entry.term
        elif isinstance(body, entries.Bootstrap):
            self._change(body.then)
        elif isinstance(body, entries.SystemEntry):
            self._record_outcome(body.id, 0, True)
            self.system[body.id] = (entry.index, entry.term)
        for transaction in entries.transactions(body):
            assert self._writes_opened_term == entry.term, (
                f"INV-13: {transaction.id} was written while writes were closed"
            )
            state = self.states[-1]
            succeeded = all(state.get(key, (b"", 0))[1] == revision for key, revision in transaction.compare)
            self._change(transaction.then if succeeded else transaction.otherwise)
            self._record_outcome(transaction.id, len(self.states) - 1, succeeded)

    def _record_outcome(self, request_id: str, revision: int, succeeded: bool) -> None:
        assert request_id not in self.ids, f"INV-14: {request_id} appears in the log twice"
        self.ids[request_id] = (revision, succeeded)

    def _change(self, operations: Any) -> None:
        after, revision, changed = dict(self.states[-1]), len(self.states), False
        for key, value in operations:
            if value is None and after.pop(key, None) is None:
                continue
            if value is not None:
                after[key] = (value, revision)
            self.changes.append((revision, key, value))
            changed = True
        if changed:
            self.states.append(after)

    def check(self, operation: Operation) -> None:
        """Check one response."""
        request, result = operation.question, to_plain(operation.result)
        if isinstance(request, Transact):
            assert not isinstance(result, CoveyError), result
            assert (result["revision"], result["succeeded"]) == self.ids[request.id], f"INV-9, INV-14: {operation}"
        elif isinstance(request, AppendSystem) and isinstance(result, dict):
            assert self.system[request.id] == (result["index"], result["epoch"]), operation
            assert result["epoch"] == request.epoch, f"Epoch fencing: accepted an entry for epoch {request.epoch}"
        elif isinstance(request, AppendSystem):
            assert isinstance(result, StaleEpoch | ReadOnly | NotPrimary) and request.id not in self.ids, operation
        elif isinstance(request, Get) and isinstance(result, dict):
            value, revision = self.states[result["revision"]][request.key]
            assert result["mod_revision"] == revision, f"INV-11: {operation}"
            assert value.endswith(result["value"].encode()), operation
            assert result["consistency"] == request.consistency, f"INV-12: {operation}"
        elif isinstance(request, Get) and result.code == "registry.not_found":
            assert request.key not in self.states[result.details["revision"]], f"INV-11: {operation}"

    def check_watch(self, prefix: str, batches: list[dict[str, Any]]) -> None:
        """INV-15: the batches are contiguous, and hold every change once and in order."""
        next_revision = 1
        for batch in batches:
            assert batch["from"] == next_revision, f"INV-15: a gap before {batch}"
            if "compacted" in batch:
                assert batch["compacted"] > next_revision
                next_revision = batch["compacted"]
                continue
            first = bisect_left(self.changes, next_revision, key=itemgetter(0))
            last = bisect_right(self.changes, batch["to"], key=itemgetter(0))
            expected = [
                (revision, key, None if value is None else msgspec.msgpack.decode(value))
                for revision, key, value in self.changes[first:last]
                if key.startswith(prefix)
            ]
            actual = [(item["revision"], item["key"], item["value"]) for item in batch["events"]]
            assert actual == expected, f"INV-15: {batch}"
            assert batch["to"] <= len(self.states) - 1, "INV-15: a change that is not durable was shown"
            next_revision = batch["to"] + 1
