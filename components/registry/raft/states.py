"""The states of a registry server and the transitions between them. Pure: no I/O.

A new leader enables requests in two steps, which status messages call phases 1 and 2. First it commits an entry of its
term, and then serves reads and the entries of covey's own components. That lets Group Services start, and the server
joins `sys.registry`, the process group of the registry servers. Second it commits `WritesOpened`, and then accepts user
writes. The order keeps the registry and Group Services, which need each other, from deadlocking at boot.
"""

from enum import Enum, auto

from covey.components.interfaces.registry import Phase

STALE_HINT = "`covey registry status` lists the missing servers; --consistency stale reads possibly outdated data"
"""Hint for errors raised while there is no primary."""


class State(Enum):
    """A server's Raft role. The leader role is subdivided by which requests it accepts."""

    DAMAGED = "damaged"  # The replica is corrupt or not yet seeded, and serves only its status.
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    NEW_LEADER = "new leader"  # It waits for the first commit of its term (phase 1).
    READ_ONLY_LEADER = "read-only leader"  # It serves linearizable reads; writes wait for the group `sys.registry`.
    OPENING_WRITES = "opening writes"  # It is committing the entry that enables writes (phase 2).
    WRITABLE_LEADER = "writable leader"
    DISK_FULL_LEADER = "disk-full leader"  # It is read-only until enough servers have disk space.


class Trigger(Enum):
    """An event that can change a server's state."""

    ELECTION_TIMEOUT = auto()
    CAMPAIGN = auto()  # This server starts a real election: it raises its term and asks for votes.
    ELECTED = auto()
    BECOME_FOLLOWER = auto()
    FIRST_COMMIT = auto()  # The leader has committed the first entry of its term.
    GROUP_FORMED = auto()  # This server has joined the process group `sys.registry`.
    WRITES_OPENED = auto()
    DISK_FULL = auto()
    DAMAGED = auto()
    REBUILT = auto()  # A snapshot has replaced the damaged replica.


NON_LEADER_STATES = (State.FOLLOWER, State.PRE_CANDIDATE, State.CANDIDATE)
"""The states of a server that does not lead and whose replica is not damaged."""

ESTABLISHED = (State.READ_ONLY_LEADER, State.OPENING_WRITES, State.WRITABLE_LEADER, State.DISK_FULL_LEADER)
"""The states of a leader that has committed an entry of its term, and so knows every committed entry."""

LEADER_STATES = (State.NEW_LEADER, *ESTABLISHED)

AWAITING_COMMIT = (State.NEW_LEADER, State.OPENING_WRITES, State.DISK_FULL_LEADER)
"""The states that end when an entry commits. If a full disk discards that entry, it is proposed again."""

PHASE_BY_STATE: dict[State, Phase] = {
    State.DAMAGED: "offline",
    State.FOLLOWER: "stale",
    State.PRE_CANDIDATE: "stale",
    State.CANDIDATE: "stale",
    State.NEW_LEADER: "stale",
    State.READ_ONLY_LEADER: "reads",
    State.OPENING_WRITES: "reads",
    State.WRITABLE_LEADER: "writes",
    State.DISK_FULL_LEADER: "reads",
}
"""What a server can serve by itself in each state: nothing, stale reads, linearizable reads, or writes too."""

READ_ONLY_REASONS = {
    State.DAMAGED: "this server's replica is damaged",
    State.FOLLOWER: "no primary registry server is known",
    State.PRE_CANDIDATE: "no primary registry server is known, and a majority of the servers is unreachable or damaged",
    State.CANDIDATE: "a new primary registry server is being elected",
    State.NEW_LEADER: "phase 1 is incomplete: the new primary has not committed its first entry",
    State.READ_ONLY_LEADER: "phase 2 is incomplete: the group sys.registry is not formed yet",
    State.OPENING_WRITES: "phase 2 is incomplete: the entry that opens writes is not committed yet",
    State.WRITABLE_LEADER: "",
    State.DISK_FULL_LEADER: "disk space is available again, but the entry that opens writes is not committed yet",
}

_SHARED_TRANSITIONS: dict[tuple[State, ...], dict[Trigger, State]] = {
    NON_LEADER_STATES: {
        Trigger.ELECTION_TIMEOUT: State.PRE_CANDIDATE,
        Trigger.CAMPAIGN: State.CANDIDATE,  # A leadership transfer skips the pre-vote, so a follower may campaign.
        Trigger.DISK_FULL: State.FOLLOWER,  # A candidate must write its own vote, which a full disk prevents.
    },
    (*NON_LEADER_STATES, *LEADER_STATES): {Trigger.BECOME_FOLLOWER: State.FOLLOWER, Trigger.DAMAGED: State.DAMAGED},
}

TRANSITIONS: dict[tuple[State, Trigger], State] = {
    **{
        (state, trigger): target
        for states, targets in _SHARED_TRANSITIONS.items()
        for state in states
        for trigger, target in targets.items()
    },
    # Only a rebuild ends DAMAGED: with a corrupt or missing log, the server must not act as a follower.
    (State.DAMAGED, Trigger.BECOME_FOLLOWER): State.DAMAGED,
    (State.DAMAGED, Trigger.DAMAGED): State.DAMAGED,
    (State.DAMAGED, Trigger.DISK_FULL): State.DAMAGED,
    (State.DAMAGED, Trigger.REBUILT): State.FOLLOWER,
    (State.CANDIDATE, Trigger.ELECTED): State.NEW_LEADER,
    (State.NEW_LEADER, Trigger.FIRST_COMMIT): State.READ_ONLY_LEADER,
    (State.READ_ONLY_LEADER, Trigger.GROUP_FORMED): State.OPENING_WRITES,
    (State.OPENING_WRITES, Trigger.WRITES_OPENED): State.WRITABLE_LEADER,
    (State.WRITABLE_LEADER, Trigger.DISK_FULL): State.DISK_FULL_LEADER,
    (State.DISK_FULL_LEADER, Trigger.WRITES_OPENED): State.WRITABLE_LEADER,
    # A single server with a full disk remains the leader and retries.
    **{(state, Trigger.DISK_FULL): state for state in LEADER_STATES if state is not State.WRITABLE_LEADER},
    # The group may be reported twice, or too early. `RegistryMachine` repeats an early report after the first commit.
    **{(state, Trigger.GROUP_FORMED): state for state in State if state is not State.READ_ONLY_LEADER},
}
