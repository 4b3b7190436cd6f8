"""Validates and executes lease requests on the primary. The caller enforces consistency. Pure: no I/O."""

from collections import Counter
from typing import Any

from covey.bus.messages import Role
from covey.components.interfaces.registry import LeaseDetails, LeaseResult, LeaseSummary
from covey.components.records.registry_keys import check_lease_id, check_ttl
from covey.components.registry.messages import (
    Caller,
    GrantLease,
    LeasedTransact,
    LeaseQuery,
    ListLeases,
    RenewLease,
    RevokeLease,
    ShowLease,
)
from covey.components.registry.settings import MAX_KEYS_PER_LEASE, RESERVED_LEASES, Settings
from covey.components.registry.state.entries import LeaseGrant, LeaseRevocation
from covey.components.registry.state.lease_table import Lease, LeaseTable
from covey.errors import BadArguments, Denied, LeaseNotFound, Overloaded, TooLarge

from .lease_timers import LeaseTimers
from .validation import check_request_id


def grant_entry(request: GrantLease, leases: LeaseTable, settings: Settings) -> LeaseGrant:
    """Return the entry that grants a lease. Raises BadArguments or Overloaded."""
    check_request_id(request.id)
    caller = request.caller
    lease = Lease(check_ttl(request.ttl), caller.uid, caller.role, caller.node, request.single_use)
    if len(leases) >= settings.max_leases + (RESERVED_LEASES if caller.role >= Role.COMPONENT else 0):
        raise Overloaded(f"{len(leases)} leases already exist", "revoke some, or attach several keys to one lease")
    return LeaseGrant(request.id, lease)


def revoke_entry(request: RevokeLease, leases: LeaseTable) -> LeaseRevocation:
    """Return the entry that revokes a lease. Raises BadArguments or Denied."""
    check_request_id(request.id)
    _check_owner(request.caller, check_lease_id(request.lease), leases)
    return LeaseRevocation(request.id, (request.lease,))


def check_attachments(request: LeasedTransact, leases: LeaseTable) -> None:
    """Raise BadArguments, Denied or TooLarge. The store checks that the leases exist, in log order."""
    for branch in (request.then, request.otherwise):
        added: Counter[str] = Counter()
        for operation in branch:
            if operation.lease is not None:
                if operation.op != "put":
                    raise BadArguments(f"the delete of {operation.key!r} has a lease", "only a put can have one")
                added[check_lease_id(operation.lease)] += leases.attached.get(operation.key) != operation.lease
        for lease_id, count in added.items():
            _check_owner(request.caller, lease_id, leases)
            if count and lease_id in leases and leases.key_count(lease_id) + count > MAX_KEYS_PER_LEASE:
                raise TooLarge(
                    f"a lease is limited to {MAX_KEYS_PER_LEASE} keys", "spread the keys over several leases"
                )


def _check_owner(caller: Caller, lease_id: str, leases: LeaseTable) -> None:
    """A lease may be used by its owner and by administrators. A component's lease may hold reserved keys."""
    if lease_id not in leases or caller.role >= Role.COMPONENT:
        return
    lease = leases[lease_id]
    if lease.role >= Role.COMPONENT:
        raise Denied(f"lease {lease_id} belongs to a component on node {lease.node}", "stop the component instead")
    if caller.role < Role.ADMIN and (caller.uid != lease.uid or caller.uid < 0):
        raise Denied(f"lease {lease_id} belongs to user {lease.uid}", "only its owner and administrators may use it")


def not_found_error(lease_id: str) -> LeaseNotFound:
    """Return the error for a lease that does not exist."""
    return LeaseNotFound(
        f"lease {lease_id} does not exist: it has expired, was revoked or was never granted", lease=lease_id
    )


def execute_query(
    now: float, request: LeaseQuery[Any], leases: LeaseTable, timers: LeaseTimers
) -> LeaseResult | list[LeaseSummary]:
    """Execute a request that writes no log entry. Raises BadArguments, Denied or LeaseNotFound."""
    if isinstance(request, ListLeases):
        alive = [
            (lease_id, remaining) for lease_id in leases if (remaining := timers.remaining(now, lease_id)) is not None
        ]
        return [
            LeaseSummary(*_describe(lease_id, leases[lease_id], remaining), leases.key_count(lease_id))
            for lease_id, remaining in alive
        ]
    assert isinstance(request, RenewLease | ShowLease)
    lease_id = check_lease_id(request.lease)
    if lease_id not in leases or (remaining := timers.remaining(now, lease_id)) is None:
        raise not_found_error(lease_id)
    if isinstance(request, ShowLease):
        return LeaseDetails(*_describe(lease_id, leases[lease_id], remaining), leases.keys_of(lease_id))
    _check_owner(request.caller, lease_id, leases)
    timers.renew(now, lease_id, leases[lease_id].ttl)
    return LeaseResult(lease_id, leases[lease_id].ttl)


def _describe(lease_id: str, lease: Lease, remaining: float) -> tuple[str, float, float, int, int]:
    """Return the fields that `LeaseSummary` and `LeaseDetails` share."""
    return lease_id, lease.ttl, round(remaining, 3), lease.uid, lease.node
