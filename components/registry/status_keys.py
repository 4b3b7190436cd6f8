"""What every user may read outside `/app/`, because status commands and the client library do.

The hold is only a time. The other keys hold users' text, so a listing of them is reduced to status.
"""

from collections.abc import Callable
from typing import Any

import msgspec
from covey.components.interfaces.registry import ListResult, RegistryEntry
from covey.components.queue.job_keys import QUEUES_PREFIX
from covey.components.records import failover
from msgspec.structs import replace

from . import messages

ON_DEMAND_PREFIXES = (QUEUES_PREFIX, failover.PREFIX, "/backups/")
"""Their components run only once they have a key. To tell "unused" from "down", a client lists one key."""

_BLANK_DEFINITION = failover.Definition(resources=())


def _reduce_state(value: Any) -> failover.State:
    state = msgspec.convert(value, failover.State)
    return failover.State(owner=state.owner, active=state.active, epoch=state.epoch)


def _reduce_member(value: Any) -> failover.MemberSummary:
    member = msgspec.convert(value, failover.MemberSummary)
    fingerprint = _BLANK_DEFINITION.fingerprint  # A reader ignores a report that is about another definition.
    services = {
        name: failover.StatusSummary(report.phase, fingerprint, report.epoch)
        for name, report in member.services.items()
    }
    return replace(member, services=services)


_REDUCERS: dict[object, Callable[[Any], msgspec.Struct]] = {
    failover.SERVICES: lambda _: _BLANK_DEFINITION,
    failover.STATES: _reduce_state,
    failover.MEMBERS: _reduce_member,
}
"""By prefix, the status in a value. A client of 0.10.0 finds out from it whether the nodes are ready."""


def is_status_listing(request: messages.List) -> bool:
    """Whether every user may have the result of a listing, once it has passed `reduce_listing`."""
    if request.prefix in ON_DEMAND_PREFIXES:
        return request.limit == 1 and not request.after  # With `after`, a caller could search for the keys.
    return request.prefix in _REDUCERS


def reduce_listing(request: messages.List, listing: ListResult) -> ListResult:
    """Return the status in a listing. Under `ON_DEMAND_PREFIXES`, that is only whether a key exists."""
    if request.prefix in ON_DEMAND_PREFIXES:
        placeholders = [RegistryEntry(str(request.prefix), None, 0) for _ in listing.items]
        return replace(listing, items=placeholders, more=False)
    reduce = _REDUCERS[request.prefix]
    return replace(listing, items=[replace(entry, value=reduce(entry.value)) for entry in listing.items])
