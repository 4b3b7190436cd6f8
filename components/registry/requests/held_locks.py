"""Keeps programs from getting a lock while the cluster is held. Pure: no I/O.

Recovered data may lack a lock whose holder still runs. A client learns from the order of a lock's queue that it holds
the lock, so the registry cannot refuse that moment. Instead, a recovery removes the waiters, and the primary lets
nobody queue during the hold. That works with every client.
"""

from covey.components.interfaces.registry import Operation
from covey.components.interfaces.resources import ACTOR_LOCKS
from covey.components.records import failover
from covey.components.records.hold import HELD, HOLD_KEY
from covey.components.records.registry_keys import LOCKS_PREFIX, RESTART_LOCK
from covey.components.registry.messages import LeasedTransact
from covey.components.registry.state.store import Store
from covey.errors import ReadOnly

_OWN_PREFIXES = tuple(LOCKS_PREFIX + name for name in (failover.LOCKS, ACTOR_LOCKS, f"{RESTART_LOCK}/"))
"""covey's own locks, which an operator needs during the hold, or whose holders observe the hold by themselves."""


def _is_programs_contender(key: str, lease: str | None) -> bool:
    """Whether a key with this lease is in the queue of a lock that is not covey's own."""
    is_contender = key.startswith(LOCKS_PREFIX) and key.removeprefix(LOCKS_PREFIX).split("/")[1:] == [lease]
    return is_contender and not key.startswith(_OWN_PREFIXES)


def check_lock_request(request: LeasedTransact, store: Store) -> None:
    """Raise ReadOnly if a program queues for a lock during the hold. Clients retry after that error."""
    if store.get(HOLD_KEY) is None:
        return
    for operation in (*request.then, *request.otherwise):
        is_new = store.get(operation.key) is None  # A process that adopts a holder's lease repeats its put.
        if is_new and _is_programs_contender(operation.key, operation.lease):
            raise ReadOnly(f"no lock is granted: {HELD}", "see `covey cluster resume --plan`", hold=True)


def dismiss_waiters(store: Store) -> list[Operation]:
    """Return the writes that leave only the holder in each lock's queue. A waiter that still runs queues again."""
    queues: dict[str, list[str]] = {}
    for key, _ in sorted(store.ls(LOCKS_PREFIX), key=lambda pair: pair[1].mod_revision):
        if _is_programs_contender(key, store.leases.attached.get(key)):
            queues.setdefault(key.rpartition("/")[0], []).append(key)
    return [Operation("delete", key) for queue in queues.values() for key in queue[1:]]
