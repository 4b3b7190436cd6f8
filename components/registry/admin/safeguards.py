"""The writes with which every restore and recovery starts its generation. Pure: no I/O.

They are part of the recovered data, so no component can read that data without them.
"""

import msgspec
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.registry import Operation
from covey.components.records.failover import RESTORED_KEY, SERVICES
from covey.components.records.hold import HOLD_KEY, RESET_KEYS
from covey.components.registry.requests.held_locks import dismiss_waiters
from covey.components.registry.state.store import Store


def plan_safeguards(hold: Hold | None, *, has_services: bool) -> list[Operation]:
    """Return the writes that delete what may be outdated, and that begin the `hold` or end the one in the data."""
    writes = [Operation("delete", key) for key in RESET_KEYS]
    if hold is not None or has_services:  # The data may lack a takeover, whose winner still runs its service.
        writes.append(Operation("put", RESTORED_KEY, {}))
    if hold is None:
        writes.append(Operation("delete", HOLD_KEY))
    else:
        writes.append(Operation("put", HOLD_KEY, msgspec.to_builtins(hold)))
    return writes


def safeguard_store(store: Store, hold: Hold | None) -> list[Operation]:
    """Return the safeguards for the data in `store`."""
    return [*plan_safeguards(hold, has_services=any(store.ls(SERVICES))), *dismiss_waiters(store)]
