"""A single registry server under random faults: no acknowledged write is lost or repeated, and nodes find it again."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey.bus.machine import Persist, Persisted
from covey.bus.sim.simulation import Link
from covey.components.registry.machine import RegistryMachine
from covey.components.registry.messages import AppendSystem
from covey.components.registry.raft import node
from covey.components.registry.raft.states import State, Trigger
from covey.components.registry.requests import pending_writes
from covey.components.registry.runtime.leader_discovery import LeaderDiscovery
from covey.components.registry.settings import Settings
from covey.components.registry.state import store, watch_history
from covey.components.registry.state.entries import TermStarted, WritesOpened
from covey.errors import CoveyError
from support.mutation import assert_violates
from support.registry.world import CLIENT_NODES, SERVER, SingleServerWorld, loaded_from
from support.seeds import random_seeds


def run_simulation(
    seed: int, server: Any = RegistryMachine, discovery: Any = LeaderDiscovery, seconds: float = 20.0
) -> SingleServerWorld:
    """Run clients while the server is killed and paused and messages are lost, then heal and check everything."""
    registry = SingleServerWorld(seed, server, discovery, Link(loss=0.05, duplicate=0.05, reorder=0.1))
    world, random = registry.world, registry.random
    for _ in range(4):
        registry.start_client()
    watched = {prefix: registry.start_watcher(prefix) for prefix in ("/app/", "/app/b", "/")}
    until = world.now + seconds

    def inject_fault() -> None:
        if world.now < until:
            draw = random.random()
            if draw < 0.5:
                registry.crash(random.uniform(0.05, 3.0))
            elif draw < 0.7 and world.nodes[SERVER].running:
                world.pause(SERVER)
                world.after(random.uniform(0.1, 3.0), lambda: world.resume(SERVER))
            else:
                other = random.choice(CLIENT_NODES)
                world.cut(SERVER, other, one_way=random.random() < 0.5)
                world.after(random.uniform(0.1, 4.0), lambda: world.mend([(SERVER, other), (other, SERVER)]))
            world.after(random.expovariate(1.0), inject_fault)

    world.after(random.expovariate(1.0), inject_fault)
    world.run(seconds)
    world.heal()
    world.run(5.0)
    registry.stop()
    world.run(3.0)
    model = registry.check()
    for prefix, batches in watched.items():
        model.check_watch(prefix, batches)
    leading = msgspec.structs.replace(world.machine(SERVER, "registry").leading, index=0)
    assert leading.writable
    for number in CLIENT_NODES:
        world.eventually(
            lambda n=number: msgspec.structs.replace(world.machine(n, "registry").leading, index=0) == leading,
            Settings().idle_poll_seconds,  # The announcement may be lost.
            f"INV-31: node {number} finds the primary",
        )  # type: ignore[misc]
    waiting = [operation for operation in world.history if not operation.done and not operation.unknown]
    assert not waiting, f"never answered: {waiting}"
    return registry


@pytest.mark.slow
@pytest.mark.parametrize("seed", random_seeds(4))
def test_acknowledged_writes_are_neither_lost_nor_repeated(seed: int) -> None:
    registry = run_simulation(seed)
    assert len([operation for operation in registry.completed if not isinstance(operation.result, CoveyError)]) > 50
    assert len(registry.world.faults) > 5


@pytest.mark.slow
def test_a_seed_gives_the_same_trace_under_any_hash_seed() -> None:
    code = "from test_registry_faults import run_simulation; print(run_simulation(3, seconds=6.0).world.digest())"
    here = Path(__file__).parent
    path = os.pathsep.join([str(here), str(here.parent)])
    environment = {**os.environ, "PYTHONHASHSEED": "0", "PYTHONPATH": path}
    process = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True, check=False)
    assert process.stdout.strip() == run_simulation(3, seconds=6.0).world.digest(), process.stderr


# --- mutants -----------------------------------------------------------------


class AcksBeforeSync(RegistryMachine):
    def step(self, now: float, event: Any = None) -> Any:
        effects = super().step(now, event)
        for write in [effect for effect in effects if isinstance(effect, Persist)]:
            effects += super().step(now, Persisted(write.number))
        return effects


class ReusesTheOldTerm(RegistryMachine):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.raft.current_term -= 1 if self.epoch > 1 else 0


class OpensWithoutTheGroup(RegistryMachine):
    def _serve_confirmed_reads(self) -> None:
        if self.state is State.READ_ONLY_LEADER:
            self.raft.state = State.WRITABLE_LEADER
        super()._serve_confirmed_reads()


class WritesBeforeTheOpeningEntry(RegistryMachine):
    def _serve_confirmed_reads(self) -> None:
        if self.state is State.OPENING_WRITES:
            self.raft.state = State.DISK_FULL_LEADER
            self.raft.transition(Trigger.WRITES_OPENED)
        super()._serve_confirmed_reads()

    def _on_own_entry_committed(self, entry: Any) -> None:
        if not isinstance(entry.body, WritesOpened):
            super()._on_own_entry_committed(entry)


class IgnoresTheEpoch(RegistryMachine):
    def _handle_append_system(self, request: Any, waiter: Any) -> None:
        super()._handle_append_system(msgspec.structs.replace(request, epoch=self.epoch), waiter)

    _request_handlers = {**RegistryMachine._request_handlers, AppendSystem: _handle_append_system}


class ForgetsWatchers(RegistryMachine):
    def _wake_watchers(self, first: int) -> None:
        if self.store.revision % 7:
            super()._wake_watchers(first)


class ReportsOnlyTheNewestRevision(RegistryMachine):
    def _wake_watchers(self, first: int) -> None:
        super()._wake_watchers(self.store.revision)  # An entry may have created several revisions.


class IgnoresLossOfThePrimary(LeaderDiscovery):
    def _lose_primary(self, now: float, phase: str = "offline") -> None:
        self._next_poll_at = now + 100.0


class PollsOnce(LeaderDiscovery):
    def _poll(self, now: float) -> None:
        super()._poll(now)
        self._next_poll_at = now + 1e9


def _forget_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store.Store, "outcome_of", lambda self, request: None)


def _forget_pending_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_writes.PendingWrites, "find", lambda self, request: None)


def _skip_the_first_watched_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    original = watch_history.History.read
    monkeypatch.setattr(
        watch_history.History, "read", lambda self, prefix, start, limit: original(self, prefix, start + 1, limit)
    )


def _drop_the_last_batch_on_recovery(monkeypatch: pytest.MonkeyPatch) -> None:
    original = loaded_from

    def load_without_last_batch(written: Any, identity: Any = None) -> Any:
        batches = list(written)
        return original(batches[:-1] if len(batches) > 4 else batches, identity)

    monkeypatch.setattr("support.registry.world.loaded_from", load_without_last_batch)


def _report_no_mod_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store.Store, "mod_revision", lambda self, key: 0)


def _break_the_digest_chain(monkeypatch: pytest.MonkeyPatch) -> None:
    original = node.Raft.propose

    def propose(self: Any, now: float, body: Any) -> Any:
        if not isinstance(body, TermStarted) and self.log.last_index % 50 == 0:
            self.log._entries[-1] = msgspec.structs.replace(self.log._entries[-1], digest=b"x" * 16)
        return original(self, now, body)

    monkeypatch.setattr(node.Raft, "propose", propose)


MUTANTS: dict[Any, str] = {
    AcksBeforeSync: "INV-7:",
    ReusesTheOldTerm: "INV-1:",
    OpensWithoutTheGroup: "INV-13:",
    IgnoresTheEpoch: "Epoch fencing:",
    WritesBeforeTheOpeningEntry: "INV-13:",
    ForgetsWatchers: "INV-15:",
    ReportsOnlyTheNewestRevision: "INV-15:",
    IgnoresLossOfThePrimary: "INV-31:",
    PollsOnce: "INV-31:",
    _forget_outcomes: "INV-14:",
    _forget_pending_ids: "INV-14:",
    _skip_the_first_watched_revision: "INV-15:",
    _drop_the_last_batch_on_recovery: "INV-9:",
    _report_no_mod_revision: "INV-9, INV-14:",
    _break_the_digest_chain: "INV-3:",
}

FIRST_SEEDS = {ReportsOnlyTheNewestRevision: 4, _forget_outcomes: 3}
"""The seed at which the search for a mutant starts. An outdated one only makes the search longer."""


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_mutant_violates_its_invariant(mutant: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    machines: dict[str, Any] = {}
    if isinstance(mutant, type):
        machines["server" if issubclass(mutant, RegistryMachine) else "discovery"] = mutant
    else:
        mutant(monkeypatch)
    seeds = range(FIRST_SEEDS.get(mutant, 0), 30)
    assert_violates(lambda: [run_simulation(seed, **machines) for seed in seeds], MUTANTS[mutant])


def test_a_mutant_with_an_outdated_signature_is_not_counted_as_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store.Store, "outcome_of", lambda self: None)
    with pytest.raises(AssertionError, match="TypeError"):
        assert_violates(lambda: run_simulation(0), "INV-14:")
