"""The lock through which the operations that restart a node or take it away take turns."""

from covey.bus.rpc.client import Client
from covey.components.client.locks.client import Lock, Renewal, describe_contender
from covey.components.client.locks.lock_machine import LockMachine
from covey.components.records.registry_keys import RESTART_LOCK

LOCK_NAME = RESTART_LOCK


def create_turn_lock(bus: Client, ttl: float, node_name: str) -> Lock:
    """Return the lock that lets only one operation at a time restart or stop a node. It is not acquired yet.

    `node_name` is stored with the lock, for others to read. After acquiring the lock, the caller must either release
    it, or call `abandon` to let it expire within `ttl` seconds. Closing `bus` does neither.
    """
    machine = LockMachine(LOCK_NAME, describe_contender(bus, node_name), ttl, margin=None, lease=None)
    # A connection releases the locks in its own `active_renewals` when it closes, so this lock gets a separate set.
    return Lock(Renewal(bus, machine, on_renew=None, active_renewals=set()), wait=True)
