"""Quorum sizes and membership changes. Pure: no I/O.

Servers are added or removed one at a time, so consecutive majorities overlap (Raft thesis 4.1). A new server starts as
a non-voting learner and is promoted once it has nearly caught up.

The changes are "define" (add a server), "undefine" (remove it), "stop" and "start". `Configuration.stopped` lists the
servers that an operator has taken offline. They remain voters or learners, so stopping one never changes a quorum.
"""

from covey.components.interfaces.registry import ServersResult
from covey.components.records.registry_keys import SERVERS_KEY, unpack_server_list
from covey.components.registry.messages import Change
from covey.components.registry.state.entries import Configuration
from covey.components.registry.state.store import Store
from covey.errors import Refused


def quorum_size(servers: Configuration) -> int:
    return len(servers.voters) // 2 + 1


def fault_tolerance(servers: Configuration) -> int:
    """Return how many voters can fail without losing quorum."""
    return len(servers.voters) - quorum_size(servers)


def all_servers(servers: Configuration) -> tuple[int, ...]:
    """Return voters and learners."""
    return (*servers.voters, *servers.learners)


def read_from_store(store: Store) -> Configuration:
    """Return the membership recorded in the store, which is empty for an empty store."""
    item = store.get(SERVERS_KEY)
    value = unpack_server_list(item.value) if item else {}
    return Configuration(*(tuple(value.get(name, ())) for name in ("servers", "learners", "stopped")))


def to_dict(servers: Configuration) -> dict[str, list[int]]:
    """Return the membership as JSON-compatible data."""
    return {
        "servers": list(servers.voters),
        "learners": list(servers.learners),
        "stopped": list(servers.stopped),
    }


def to_result(servers: Configuration, index: int) -> ServersResult:
    """Return the response to a membership change that was committed at `index`."""
    return ServersResult(index, list(servers.voters), list(servers.learners), list(servers.stopped))


def apply_change(servers: Configuration, change: Change, number: int) -> Configuration | None:
    """Return the membership after a change, or None if it has no effect. Raises Refused."""
    voters, learners, stopped = servers.voters, servers.learners, servers.stopped
    is_member = number in all_servers(servers)
    if change == "define":
        return None if is_member else Configuration(voters, (*learners, number), stopped)
    if change == "undefine":
        if not is_member:
            return None
        if voters == (number,):
            hint = "define another one first: covey registry define-server N --wait"
            if learners:
                hint = f"node {learners[0]} is still catching up; retry when it is a voter"
            raise Refused(f"node {number} is the last registry server and cannot be removed", hint)
        return Configuration(_without(voters, number), _without(learners, number), _without(stopped, number))
    if not is_member:
        raise Refused(f"node {number} is not a registry server", f"add it with `covey registry define-server {number}`")
    if (number in stopped) == (change == "stop"):
        return None
    if change == "start":
        return Configuration(voters, learners, _without(stopped, number))
    if set(voters) <= {number, *stopped}:
        raise Refused(
            f"node {number} runs the only registry server that is not stopped",
            "it could not be started again; `covey node offline` stops the whole node",
        )
    return Configuration(voters, learners, (*stopped, number))


def promote(servers: Configuration, number: int) -> Configuration:
    """Return the membership with a learner promoted to voter."""
    return Configuration((*servers.voters, number), _without(servers.learners, number), servers.stopped)


def _without(numbers: tuple[int, ...], number: int) -> tuple[int, ...]:
    return tuple(other for other in numbers if other != number)
