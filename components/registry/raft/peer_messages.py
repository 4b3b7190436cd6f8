"""Raft messages between registry servers.

Any message may be lost or duplicated. `generation` increases with each restore or forced recovery, and a message from
an older one is rejected. `run_id` is a random number drawn at each server start, which distinguishes responses sent
before and after a crash. `round` is the leader's heartbeat round, which a response echoes.
`tag` and `field(name=...)` give the names on the wire, which must not change.
"""

from functools import cache

from covey.bus.machine import Address, Message
from covey.components.interfaces.registry import Phase
from covey.components.registry.messages import SERVICE
from msgspec import field


@cache
def server_address(node: int) -> Address:
    """Return the address of a node's registry server."""
    return Address(SERVICE, node)


class PreVote(Message, frozen=True, tag="PreVoteAsked"):
    """Asks whether the recipient would vote for the sender in `term`. It changes no state (thesis 9.6)."""

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    last_log_term: int = field(name="last_epoch")
    last_log_index: int = field(name="last_index")


class PreVoteResponse(Message, frozen=True, tag="PreVoteGiven"):
    """`term` is the requested term if the vote would be granted, otherwise the sender's current term.

    A rejection is also sent to a leader of an older term or generation, to make it step down.
    """

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    vote_granted: bool = field(name="granted")


class RequestVote(Message, frozen=True, tag="VoteAsked"):
    """Requests a vote (thesis 3.4). With `is_transfer`, the recipient votes even if it has an active leader."""

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    last_log_term: int = field(name="last_epoch")
    last_log_index: int = field(name="last_index")
    is_transfer: bool = field(name="handed", default=False)


class RequestVoteResponse(Message, frozen=True, tag="VoteGiven"):
    """Carries the sender's current term. A vote is granted only once it is durable."""

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    vote_granted: bool = field(name="granted")


class AppendEntries(Message, frozen=True, tag="Append"):
    """Replicates the encoded entries that follow `prev_log_index` (thesis 3.5).

    Without entries it is a heartbeat or a loss check, which `leader.py` defines. The recipient treats both alike, and
    `is_heartbeat` only lets the message overtake others on its way.

    `prev_log_digest` takes the place of the paper's prevLogTerm. The response echoes the heartbeat `round`, which
    confirms leadership for reads. `phase` and `writable` describe the leader. `acknowledged_index` is the highest
    committed index that the recipient acknowledged; a replica that lacks it is damaged.
    """

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    round: int
    prev_log_index: int = field(name="previous")
    prev_log_digest: bytes = field(name="chain")
    leader_commit: int = field(name="committed")
    entries: tuple[bytes, ...] = field(name="records", default=())
    phase: Phase = "stale"
    writable: bool = False
    acknowledged_index: int = field(name="held", default=0)
    is_heartbeat: bool = field(name="beat", default=False)

    @property
    def topic_label(self) -> str:
        """`heartbeat`, which is urgent, or `append`, which keeps its order."""
        return "heartbeat" if self.is_heartbeat else "append"


class AppendEntriesResponse(Message, frozen=True, tag="Appended"):
    """Answers `AppendEntries`, or the last chunk of `InstallSnapshot`.

    On `success`, the sender's log durably matches the leader's up to `match_index`. Otherwise `match_index` and
    `match_digest` suggest where to resume, and `commit_index` is the fallback if the leader's log differs there.
    `write_seconds` is the latency of the sender's disk, if it is known. For `is_reluctant`, see `Raft`.
    """

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    run_id: int = field(name="life")
    round: int
    success: bool = field(name="fits")
    match_index: int = field(name="match")
    match_digest: bytes = field(name="chain")
    commit_index: int = field(name="committed")
    disk_full_reason: str = field(name="no_room", default="")
    write_seconds: float | None = None
    is_reluctant: bool = field(name="reluctant", default=False)


class RebuildRequest(Message, frozen=True, tag="Refill"):
    """Answers `AppendEntries` if the sender's replica is damaged, obsolete or not yet seeded. It needs a snapshot."""

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    run_id: int = field(name="life")
    round: int


class InstallSnapshot(Message, frozen=True, tag="Part"):
    """The chunk at `offset` of a snapshot of `size` bytes, for the recipient's run `run_id` (thesis 5.1).

    The paper's lastIncludedTerm is in the snapshot's own header. `size` replaces its `done` flag: the last chunk is the
    one that reaches it. A chunk without data is a loss check.
    """

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    run_id: int = field(name="life")
    round: int
    last_included_index: int = field(name="index")
    size: int
    offset: int
    data: bytes


class InstallSnapshotResponse(Message, frozen=True, tag="PartTaken"):
    """Confirms that all bytes of a snapshot before `offset` were received."""

    generation: int = field(name="gen")
    term: int = field(name="epoch")
    run_id: int = field(name="life")
    round: int
    last_included_index: int = field(name="index")
    offset: int


class TimeoutNow(Message, frozen=True, tag="TakeOver"):
    """Tells a caught-up follower to start an election at once, which transfers leadership (thesis 3.10)."""

    generation: int = field(name="gen")
    term: int = field(name="epoch")


class DirectEndpoints(Message, frozen=True, tag="Reach"):
    """Announces, through the brokers, the endpoints on which a server accepts direct links."""

    endpoints: tuple[str, ...]


# `DirectEndpoints` is not listed, because the transport handles it and Raft never sees it.
PeerMessage = (
    PreVote
    | RequestVote
    | PreVoteResponse
    | RequestVoteResponse
    | AppendEntries
    | AppendEntriesResponse
    | RebuildRequest
    | InstallSnapshot
    | InstallSnapshotResponse
    | TimeoutNow
)
