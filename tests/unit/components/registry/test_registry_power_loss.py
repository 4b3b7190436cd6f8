"""A kill or power loss at any system call leaves the old or the new state of a replica.

A long random history with kills, torn writes and full disks is also checked against a model.
"""

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from covey.components.registry import create
from covey.components.registry.settings import Settings
from covey.components.registry.state import records
from covey.components.registry.storage import layout
from covey.components.registry.storage.contents import Loaded
from covey.components.registry.storage.durable_files import NoSpaceError
from covey.components.registry.storage.loader import load
from covey.components.registry.storage.write_ahead_log import Disk
from hypothesis import given, settings
from hypothesis import strategies as st
from support.faults.power_loss import Killed, Power

CLUSTER = "c-1"
SMALL_SEGMENTS = Settings(segment_bytes=300)
registry = settings(max_examples=12)


@dataclass(frozen=True)
class ExpectedLog:
    """What a replica must hold: its entries' digests, commit index, term and vote."""

    base: int
    digests: tuple[bytes, ...]  # The digest of entry `base`, then those of the later entries.
    commit_index: int
    term_and_vote: tuple[int, int]

    @property
    def last_index(self) -> int:
        return self.base + len(self.digests) - 1

    @property
    def chain(self) -> bytes:
        return self.digests[-1]

    def matches(self, loaded: Loaded) -> bool:
        """Whether a loaded replica holds exactly this."""
        assert not loaded.damaged, loaded.damaged
        base_index = loaded.snapshot.index if loaded.snapshot else 0
        digest = loaded.snapshot.payload[: records.DIGEST_BYTES] if loaded.snapshot else records.INITIAL_DIGEST
        digests = tuple(record.digest for record in loaded.entries)
        assert [record.index for record in loaded.entries] == list(range(base_index + 1, base_index + 1 + len(digests)))
        return (
            self.base <= base_index <= self.last_index
            and (digest, *digests) == self.digests[base_index - self.base :]
            and loaded.commit_index == self.commit_index
            and (loaded.current_term, loaded.voted_for) == self.term_and_vote
        )


class BatchGenerator:
    """Generates changes. Each method returns the records of one batch and the log that results."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self._payload_numbers = itertools.count()

    def grow(self, log: ExpectedLog, max_entries: int = 3) -> tuple[list[bytes], ExpectedLog]:
        batch, digests = [], list(log.digests)
        for index in range(log.last_index + 1, log.last_index + 1 + self.random.randint(1, max_entries)):
            payload = b"%d " % next(self._payload_numbers) * self.random.randint(1, 30)
            batch.append(records.encode(4, 1, index, payload, digests[-1]))
            digests.append(records.digest_of(batch[-1]))
        return batch, replace(log, digests=tuple(digests))

    def hint(self, log: ExpectedLog) -> tuple[list[bytes], ExpectedLog]:
        index = self.random.randint(log.commit_index, log.last_index + 1)
        commit_index = index if index <= log.last_index else log.commit_index
        return [records.encode_commit_hint(index)], replace(log, commit_index=commit_index)

    def truncate(self, log: ExpectedLog) -> tuple[list[bytes], ExpectedLog]:
        index = self.random.randint(log.commit_index, log.last_index)
        digests = log.digests[: index - log.base + 1]
        return [records.encode_truncation(index, 1, digests[-1])], replace(log, digests=digests)

    def vote(self, log: ExpectedLog) -> tuple[list[bytes], ExpectedLog]:
        term_and_vote = (log.term_and_vote[0] + 1, self.random.randint(0, 3))
        return [records.encode_hard_state(*term_and_vote)], replace(log, term_and_vote=term_and_vote)

    def install(self, log: ExpectedLog) -> tuple[list[bytes], ExpectedLog]:
        index, digest = self.random.randint(log.commit_index + 1, log.last_index + 5), self.random.randbytes(16)
        return [snapshot(index, digest)], ExpectedLog(index, (digest,), index, log.term_and_vote)

    def batch(
        self, log: ExpectedLog, *kinds: Callable[..., tuple[list[bytes], ExpectedLog]]
    ) -> tuple[list[bytes], ExpectedLog]:
        """Combine several changes in one batch."""
        encoded: list[bytes] = []
        for kind in kinds or self.random.choices([self.grow, self.hint, self.truncate, self.vote], k=3):
            more_records, log = kind(log)
            encoded += more_records
        return encoded, log


def snapshot(index: int, digest: bytes) -> bytes:
    return records.encode(records.SNAPSHOT, 1, index, digest + b"state", records.SEEDS[records.SNAPSHOT])


def write_local_snapshot(disk: Disk, log: ExpectedLog, index: int) -> None:
    disk.write_snapshot(snapshot(index, log.digests[index - log.base]))
    disk.trim()


@contextmanager
def open_replica(directory: Path) -> Iterator[tuple[Disk | None, Loaded]]:
    disk, loaded = Disk.open(directory, CLUSTER, SMALL_SEGMENTS)
    try:
        yield disk, loaded
    finally:
        if disk:
            disk.abandon()


def bootstrap_replica(directory: Path) -> ExpectedLog:
    """Bootstrap a replica and return its expected log."""
    create(directory, cluster_id=CLUSTER, cluster_name="blue", node={"number": 1}, servers=[1])
    loaded, _ = load(layout.registry_directory(directory), CLUSTER)
    assert (loaded.commit_index, loaded.current_term, loaded.voted_for) == (1, 1, 0)
    return ExpectedLog(0, (records.INITIAL_DIGEST, loaded.entries[0].digest), 1, (1, 0))


def grow_replica(directory: Path, generator: BatchGenerator, batches: int = 6) -> ExpectedLog:
    """Bootstrap a replica and apply some changes."""
    log = bootstrap_replica(directory)
    with open_replica(layout.registry_directory(directory)) as (disk, _):
        assert disk
        for number in range(batches):
            batch, log = generator.batch(
                log, generator.grow, generator.hint, generator.grow, generator.truncate, generator.grow, generator.vote
            )
            disk.append(batch)
            if number in (2, 4):
                write_local_snapshot(disk, log, log.commit_index)
    return log


def crash_at_every_call(
    work_directory: Path, root: Path, change: Callable[[], Any], check: Callable[[Path, bool], Any], losses: int = 4
) -> int:
    """Run `change`, and return the number of its system calls.

    Before each call and after the last, `check` gets what a crash could leave of `root`, and whether the change had
    completed.
    """
    work_directory.mkdir(exist_ok=True)
    power = Power(root, Random(str(root.name)))
    number = itertools.count()

    def crash(completed: bool = False) -> None:
        for loss in range(1 + losses * (1 + completed)):
            check(
                (power.image_after_power_loss if loss else power.image_after_kill)(
                    work_directory / f"crash{next(number)}"
                ),
                completed,
            )

    power.before_call = crash
    with power.watching():
        change()
    crash(completed=True)
    power.close()
    return power.calls


OPERATIONS = {
    "grow": lambda batches: [batches.grow],
    "grow and hint": lambda batches: [batches.grow, batches.hint, batches.vote],
    "cut": lambda batches: [batches.truncate, batches.grow],
    "cut alone": lambda batches: [batches.grow, batches.truncate],
    "install": lambda batches: [batches.install],
    "install in between": lambda batches: [
        batches.grow,
        batches.vote,
        batches.install,
        batches.grow,
        batches.truncate,
        batches.grow,
        batches.hint,
    ],
}


@pytest.mark.parametrize("segment_bytes", [1, 1 << 20], ids=["new segment", "same segment"])
@pytest.mark.parametrize("kind", OPERATIONS)
@pytest.mark.slow
def test_a_crash_at_any_system_call_leaves_the_old_or_the_new_log(
    tmp_path: Path, kind: str, segment_bytes: int
) -> None:
    generator = BatchGenerator(Random(kind))
    before = grow_replica(tmp_path / "state", generator)
    directory = layout.registry_directory(tmp_path / "state")
    disk, _ = Disk.open(directory, CLUSTER, Settings(segment_bytes=segment_bytes))
    assert disk
    batch, after = generator.batch(before, *OPERATIONS[kind](generator))
    allowed = (before, replace(before, term_and_vote=after.term_and_vote), after)
    outcomes = set()

    def check(copy: Path, completed: bool) -> None:
        with open_replica(copy) as (recovered, loaded):
            matching = [log for log in allowed if log.matches(loaded)]
            assert recovered and matching, loaded
            assert not completed or after.matches(loaded), "a completed change must be durable"
            outcomes.add(allowed.index(matching[0]))
            more_records, extended = generator.batch(matching[0], generator.grow, generator.truncate, generator.grow)
            recovered.append(more_records)  # The recovered replica accepts more writes.
        reloaded, scan = load(copy, CLUSTER)
        assert extended.matches(reloaded) and not reloaded.repaired
        assert scan and not scan.superseded and not list(copy.glob("*.tmp"))

    calls = crash_at_every_call(tmp_path, directory, lambda: disk.append(batch), check)
    disk.abandon()
    assert after.matches(load(directory, CLUSTER)[0])
    assert calls >= 3 and outcomes >= {0, 2}
    if "install" in kind:
        assert [path.name for path in directory.glob("snapshot-*")] == [f"snapshot-{after.base:020d}"]
        assert len(list(directory.glob("log-*"))) == 1


@pytest.mark.slow
def test_a_crash_during_a_snapshot_trim_or_open_changes_nothing(tmp_path: Path) -> None:
    generator = BatchGenerator(Random(7))
    log = grow_replica(tmp_path / "state", generator, 12)
    directory = layout.registry_directory(tmp_path / "state")
    segment_count = len(list(directory.glob("log-*")))

    def check(copy: Path, completed: bool) -> None:
        loaded, log_scan = load(copy, CLUSTER)
        assert log_scan and log.matches(loaded)

    disk, _ = Disk.open(directory, CLUSTER, SMALL_SEGMENTS)
    assert disk
    crash_at_every_call(tmp_path / "a", directory, lambda: write_local_snapshot(disk, log, log.commit_index), check)
    disk.abandon()
    assert len(list(directory.glob("log-*"))) < segment_count, "nothing was trimmed"
    with next(iter(sorted(directory.glob("log-*"), reverse=True))).open("ab") as file:
        file.write(b"torn")

    def reopen() -> None:
        with open_replica(directory) as (_, loaded):
            assert log.matches(loaded) and loaded.repaired

    crash_at_every_call(tmp_path / "b", directory, reopen, check)


# --- rebuild and bootstrap ---


def damage_replica(directory: Path, kind: str) -> None:
    if kind == "missing":
        directory.rename(directory.with_name("elsewhere"))
    elif kind != "superseded":
        (directory / "synced").unlink()
    if kind == "damaged again":
        quarantine = directory.with_name("registry.damaged")
        quarantine.mkdir()
        (quarantine / "older").write_bytes(b"older")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["damaged", "damaged again", "missing", "superseded"])
def test_a_crash_during_a_rebuild_leaves_the_old_or_a_complete_new_replica(tmp_path: Path, kind: str) -> None:
    generator = BatchGenerator(Random(kind))
    before = grow_replica(tmp_path / "state", generator)
    directory = layout.registry_directory(tmp_path / "state")
    damage_replica(directory, kind)
    old = {path.name: path.read_bytes() for path in directory.glob("*")}
    image, base = generator.install(before)
    more_records, after = generator.batch(replace(base, term_and_vote=(9, 2)), generator.grow, generator.hint)
    outcomes = set()

    def check(copy: Path, completed: bool) -> None:
        location = copy / "registry"
        quarantined = {path.name: path.read_bytes() for path in (copy / "registry.damaged").glob("*")}
        with open_replica(location) as (disk, loaded):
            if disk and loaded.identity and loaded.identity.generation == 3:
                assert after.matches(loaded)
                assert kind == "missing" or quarantined == old
                outcomes.add("new")
            elif location.exists():
                current = {path.name: path.read_bytes() for path in location.iterdir() if path.name != "synced"}
                assert current.items() >= {name: data for name, data in old.items() if name != "synced"}.items()
                assert before.matches(loaded) if kind == "superseded" else loaded.damaged
                outcomes.add("old")
            else:
                assert "missing" in loaded.damaged[0].reason
                assert kind == "missing" or quarantined == old
                outcomes.add("none")
            assert not completed or (disk and loaded.identity and loaded.identity.generation == 3)
        assert not (copy / "registry.new").exists()

    def rebuild() -> None:
        hard_state = records.encode_hard_state(9, 2)
        Disk.rebuild(directory, CLUSTER, SMALL_SEGMENTS, hard_state, image[0], generation=3, log=more_records).abandon()

    crash_at_every_call(tmp_path, directory.parent, rebuild, check, losses=2)
    assert outcomes >= ({"new", "none"} if kind == "missing" else {"new", "old", "none"})
    identity = load(directory, CLUSTER)[0].identity
    assert identity and identity.generation == 3 and identity.server_id != identity.disk_id
    assert not (directory.with_name("registry.damaged") / "older").exists()


@pytest.mark.slow
def test_a_crash_during_the_bootstrap_leaves_nothing_or_a_complete_replica(tmp_path: Path) -> None:
    state = tmp_path / "state"
    (state / "configuration").mkdir(parents=True)
    outcomes = set()

    def check(copy: Path, completed: bool) -> None:
        directory = layout.registry_directory(copy)
        outcomes.add(directory.exists())
        assert directory.exists() or not completed
        if directory.exists():
            assert load(directory, CLUSTER)[0].commit_index == 1
        else:
            bootstrap_replica(copy)

    crash_at_every_call(tmp_path, state, lambda: bootstrap_replica(state), check)
    assert outcomes == {True, False}


# --- a full disk ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("segment_bytes", [1, 1 << 20], ids=["new segment", "same segment"])
@pytest.mark.parametrize("kind", [kind for kind in OPERATIONS if kind != "cut alone"])
def test_a_batch_that_does_not_fit_leaves_no_trace(tmp_path: Path, kind: str, segment_bytes: int) -> None:
    generator = BatchGenerator(Random(kind))
    log = grow_replica(tmp_path / "state", generator)
    directory = layout.registry_directory(tmp_path / "state")
    disk, _ = Disk.open(directory, CLUSTER, Settings(segment_bytes=segment_bytes))
    assert disk
    batch, after = generator.batch(log, *[kind for kind in OPERATIONS[kind](generator) if kind != generator.vote])
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    rejections = 0
    # Coarser steps are enough for the space that a segment reserves beyond the batch.
    for free_bytes in itertools.chain(range(0, 4096, 23), itertools.count(4096, 997)):
        power = Power(directory, Random(free_bytes))
        power.free_bytes = free_bytes
        with power.watching():
            try:
                disk.append(batch)
            except NoSpaceError:
                rejections += 1
            else:
                break
            finally:
                power.close()
        assert {path.name: path.read_bytes() for path in directory.iterdir()} == before
    disk.close()
    assert rejections > 3 and after.matches(load(directory, CLUSTER)[0])


@pytest.mark.parametrize("kind", ["damaged", "missing"])
def test_a_rebuild_that_does_not_fit_changes_nothing(tmp_path: Path, kind: str) -> None:
    generator = BatchGenerator(Random(kind))
    before = grow_replica(tmp_path / "state", generator)
    directory = layout.registry_directory(tmp_path / "state")
    damage_replica(directory, kind)
    image, after = generator.install(replace(before, term_and_vote=(9, 2)))
    old = {path: path.read_bytes() for path in directory.parent.rglob("*") if path.is_file()}
    for free_bytes in itertools.count(0, 100):
        power = Power(directory.parent, Random(free_bytes))
        power.free_bytes = free_bytes
        with power.watching():
            try:
                disk = Disk.rebuild(
                    directory, CLUSTER, SMALL_SEGMENTS, records.encode_hard_state(9, 2), image[0], generation=0
                )
            except NoSpaceError:
                assert {path: path.read_bytes() for path in directory.parent.rglob("*") if path.is_file()} == old
            else:
                break
            finally:
                power.close()
    disk.close()
    assert free_bytes > 500 and after.matches(load(directory, CLUSTER)[0])


# --- a long random history ---


class ModelledReplica:
    """A replica with its expected log, and the operations and faults that apply to it."""

    def __init__(self, work_directory: Path, seed: int) -> None:
        self.work_directory, self.random = work_directory, Random(seed)
        self.generator = BatchGenerator(self.random)
        self.log = bootstrap_replica(work_directory / "state")
        self.directory = layout.registry_directory(work_directory / "state")
        self.disk, _ = Disk.open(self.directory, CLUSTER, SMALL_SEGMENTS)
        self.power = Power(self.directory, self.random)
        self.crashes = self.refusals = 0

    def step(self) -> None:
        assert self.disk
        action = self.random.choice(["batch"] * 6 + ["install", "snapshot", "snapshot", "reopen"])
        if action == "snapshot":
            index = self.random.randint(max(self.log.base, 1), self.log.commit_index)
            self.apply_with_faults(partial(write_local_snapshot, self.disk, self.log, index), self.log)
            self.lose_the_newest_snapshot()
        elif action == "reopen":
            self.apply_with_faults(self.reopen, self.log)
        else:
            generator = self.generator
            kinds = [generator.grow, generator.vote, generator.install, generator.grow, generator.hint]
            selected = kinds[self.random.randint(0, 2) : self.random.randint(3, 5)] if action == "install" else []
            batch, after = generator.batch(self.log, *selected)
            self.apply_with_faults(partial(self.disk.append, batch), after)

    def lose_the_newest_snapshot(self) -> None:
        """The older snapshot and the log must produce the same state."""
        paths = sorted(self.directory.glob("snapshot-*0*"))
        if len(paths) > 1:
            hidden = paths[-1].rename(self.directory / "hidden")
            assert self.log.matches(load(self.directory, CLUSTER)[0])
            hidden.rename(paths[-1])

    def reopen(self) -> None:
        disk, self.disk = self.disk, None
        assert disk
        disk.close()
        self.disk, loaded = Disk.open(self.directory, CLUSTER, SMALL_SEGMENTS)
        assert self.log.matches(loaded)

    def apply_with_faults(self, change: Callable[[], None], after: ExpectedLog) -> None:
        """Apply a change, sometimes on a full disk or with a kill in the middle."""
        draw = self.random.random()
        if draw < 0.3:
            self.power.kill_in(self.random.randint(1, self.random.choice([8, 20])))
        elif draw < 0.5:
            self.power.free_bytes = self.random.randint(0, 600)
        try:
            with self.power.watching():
                change()
        except Killed:
            self.crash(after)
        except NoSpaceError:
            self.refusals += 1
            self.check_intact(after)
        else:
            self.log = after
            if draw > 0.9:
                self.crash(after)
        self.power.revive()

    def check_intact(self, after: ExpectedLog) -> None:
        loaded, _ = load(self.directory, CLUSTER)
        matching = [
            log for log in (self.log, replace(self.log, term_and_vote=after.term_and_vote)) if log.matches(loaded)
        ]
        assert matching, loaded
        self.log = matching[0]

    def crash(self, after: ExpectedLog) -> None:
        """Continue from what a crash left. Opening it may be killed too, and a later power loss may undo more."""
        self.crashes += 1
        if self.disk:
            self.disk.abandon()
            self.disk = None
        self.power.revive()
        if self.random.random() < 0.6:
            self.directory = self.power.image_after_power_loss(self.work_directory / f"after{self.crashes}")
            self.power.close()
            self.power = Power(self.directory, self.random)
        self.power.kill_in(self.random.choice([0, 1, 3, 5]))
        try:
            with self.power.watching():
                self.disk, loaded = Disk.open(self.directory, CLUSTER, SMALL_SEGMENTS)
        except Killed:
            self.crash(after)
            return
        allowed = (self.log, replace(self.log, term_and_vote=after.term_and_vote), after)
        matching = [log for log in allowed if log.matches(loaded)]
        assert matching, loaded
        self.log = matching[0]
        if self.random.random() < 0.3:  # Data that a start relied on must survive a power loss.
            self.crash(self.log)


@pytest.mark.slow
@registry
@given(seed=st.integers(0, 2**32))
def test_a_long_random_history_matches_the_model(seed: int, tmp_path_factory: pytest.TempPathFactory) -> None:
    replica = ModelledReplica(tmp_path_factory.mktemp("history"), seed)
    for _ in range(24):
        replica.step()
    assert replica.disk
    replica.disk.close()
    replica.power.close()
    assert replica.log.matches(load(replica.directory, CLUSTER)[0])
