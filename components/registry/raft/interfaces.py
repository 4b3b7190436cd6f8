"""Interfaces between the parts of Raft, and to the state machine above it. Pure: no I/O."""

from collections.abc import Sequence
from mmap import mmap
from typing import NamedTuple, Protocol

from covey.bus.machine import Effect
from covey.components.interfaces.registry import Phase
from covey.components.registry.settings import Settings
from covey.components.registry.state.entries import Body, Entry
from covey.components.registry.state.jobs import Computation
from covey.components.registry.state.store import Store

from .memory_log import Log, Position
from .peer_messages import PeerMessage
from .states import State, Trigger
from .unsynced_writes import UnsyncedWrites
from .write_latency import WriteLatency


class LeaderStatus(NamedTuple):
    """What the leader reports about itself in each append. The default means that no leader is known."""

    phase: Phase = "stale"  # Which requests it serves: see `PHASE_BY_STATE`.
    writable: bool = False  # Whether it accepts user writes now.


class RandomSource(Protocol):
    """The subset of `random.Random` that Raft uses."""

    def uniform(self, a: float, b: float) -> float: ...
    def getrandbits(self, k: int) -> int: ...


class StateMachine(Protocol):
    """The state that committed entries are applied to."""

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry."""

    def estimate_snapshot_bytes(self) -> int:
        """Return roughly how large a snapshot would be now."""

    def take_snapshot(self) -> Computation[mmap]:
        """Return a job that encodes the state as it is now."""

    def install_snapshot(self, store: Store, position: Position, size: int) -> None:
        """Replace the state and the log with those of a snapshot of `size` bytes."""

    def log_time(self) -> int:
        """Return the log time of the newest entry, applied or not."""


class RaftNode(Protocol):
    """What `Election` and `Leadership` use of the `Raft` object that owns them. `Raft` documents the members."""

    node: int
    generation: int
    current_term: int
    voted_for: int
    hard_state_dirty: bool
    state: State
    is_reluctant: bool
    leader: int
    leader_status: LeaderStatus
    log: Log
    unsynced: UnsyncedWrites
    write_latency: WriteLatency
    state_machine: StateMachine | None
    disk_full_reason: str
    disk_retry_at: float | None
    flush_due: bool
    has_snapshot_work: bool
    effects: list[Effect]
    cause: str
    settings: Settings
    random: RandomSource

    @property
    def is_leader(self) -> bool: ...
    @property
    def is_only_voter(self) -> bool: ...
    def transition(self, trigger: Trigger) -> None: ...
    def send(self, to: int, message: PeerMessage) -> None: ...
    def persist(self, encoded_records: Sequence[bytes], when_durable: Sequence[Effect] = ()) -> None: ...
    def propose(self, now: float, body: Body) -> Entry: ...
    def advance_term(self, now: float, term: int, persist: bool = True) -> None: ...
    def forget_leader(self) -> None: ...
    def become_leader(self, now: float) -> None: ...
    def step_down(self, now: float) -> None: ...
