"""Checks the writes that a role alone does not decide: those of applications, and those under reserved locks."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from urllib.parse import unquote

import msgspec

from ...bus.messages import Role
from ...bus.rpc.client import Client
from ...bus.rpc.services.service import Request
from ...bus.server.grant_lookup import fetch_grant
from ...bus.server.grants import Grant
from ...errors import BadKey, Denied, KeyNotFound, LeaseNotFound
from ..interfaces import failover
from ..interfaces.registry import LeaseDetails, Operation
from ..interfaces.registry_keys import LOCKS_PREFIX, USER_PREFIX
from ..interfaces.resources import ACTOR_LOCKS
from . import messages
from .requests.validation import check_request_id
from .runtime.forwarding import RequestRouter

APPLICATION_METHODS = frozenset({"put", "delete", "txn", "lease_grant", "lease_renew", "lease_revoke"})
"""The methods for operators that also admit the read-only role. Each must check such a caller with `Permissions`."""

FENCING_LOCKS = (failover.LOCKS + failover.FENCING, failover.LOCKS + failover.CHECKING)
"""Prefixes of the locks under which nodes are fenced and devices are checked."""
RESERVED_LOCKS = (failover.LOCKS, ACTOR_LOCKS)
"""Prefixes of the locks that covey's own components rely on."""
_RESERVED_PREFIXES = tuple(LOCKS_PREFIX + name for name in RESERVED_LOCKS)

_, _OPERATOR, _ADMIN, _COMPONENT = Role  # Looking up an enum member costs as much as a function call.


def needs_check(role: Role, keys: Iterable[str] = ()) -> bool:
    """Whether `Permissions` must check a write: any of an application, and an operator's under a reserved lock."""
    if role >= _ADMIN:
        return False
    if role < _OPERATOR:
        return True
    for key in keys:  # noqa: SIM110 - A generator would take twice as long.
        if key.startswith(_RESERVED_PREFIXES):
            return True
    return False


def may_write_unchecked(role: Role, operations: Iterable[Operation]) -> bool:
    """Whether the role alone allows all of these operations."""
    if role >= _COMPONENT:
        return True
    for operation in operations:
        key = operation.key
        if not key.startswith(USER_PREFIX) or (role < _ADMIN and key.startswith(_RESERVED_PREFIXES)):
            return False
    return role >= _OPERATOR


class Permissions:
    """Raises Denied for what a caller below the admin role may not do."""

    def __init__(self, bus: Client, engine: RequestRouter) -> None:
        self._bus = bus
        self._engine = engine

    async def check_keys(self, request: Request, keys: Sequence[str]) -> str:
        """Check a write of these keys, and return the id under which it is deduplicated."""
        if request.role >= Role.OPERATOR:
            await self._check_reserved_locks(request, keys)
            return request.request_id
        grant = await fetch_grant(self._bus, request)
        _check_grant(grant, keys)
        return _scope_request_id(grant, request.request_id)

    async def check_lease(self, request: Request, lease: str = "") -> str:
        """Check an application's use of a lease, and return the id under which it is deduplicated.

        The keys of an existing `lease` must be allowed too: a uid may belong to another user on another node, and a
        lock must end when an edit of `applications` withdraws the permission for it.
        """
        grant = await fetch_grant(self._bus, request)
        _check_grant(grant, ())
        if lease:
            with suppress(LeaseNotFound):  # The request reports this, unless it repeats a revocation that succeeded.
                details = await self._engine.fetch(messages.ShowLease(lease), request, LeaseDetails)
                _check_own_lease(grant, request, details)
        return _scope_request_id(grant, request.request_id)

    async def _check_reserved_locks(self, request: Request, keys: Sequence[str]) -> None:
        for lock in sorted({_lock_of(key) for key in keys if key.startswith(_RESERVED_PREFIXES)}):
            if lock.startswith(ACTOR_LOCKS):
                raise Denied(f"the lock {lock[:80]!r} chooses an actor, so writing it needs the role admin")
            if lock.startswith(FENCING_LOCKS):
                raise Denied(f"the lock {lock[:80]!r} is used for fencing, so writing it needs the role admin")
            service = lock.removeprefix(failover.LOCKS)
            with suppress(KeyNotFound, BadKey):
                await self._engine.execute(messages.Get(failover.SERVICES + service, "linear"), request)
                message = f"the lock {lock!r} belongs to a failover service, so writing it needs the role admin"
                raise Denied(message, f"use `covey failover move {service}` or `covey failover stop {service}`")


def _scope_request_id(grant: Grant, request_id: str) -> str:
    """Return an id that only these applications produce, on any node. Its length does not depend on their names."""
    if not request_id:
        return ""
    check_request_id(request_id)
    scoped = msgspec.msgpack.encode((sorted(grant.applications), request_id))
    return f"application-{hashlib.sha256(scoped).hexdigest()}"


def _check_own_lease(grant: Grant, request: Request, lease: LeaseDetails) -> None:
    message = f"lease {lease.lease} does not belong to the application {', '.join(grant.applications)}"
    hint = "an application may renew and revoke only its own leases"
    if lease.uid != request.uid:
        raise Denied(f"{message}, but to user {lease.uid}", hint)
    try:
        _check_grant(grant, lease.keys)
    except Denied as error:
        if lease.node == request.node:  # The lease is the caller's own, but its grant no longer covers one of the keys.
            raise
        raise Denied(f"{message}: it was granted on another node, and {error.message}", hint) from None


def _check_grant(grant: Grant, keys: Sequence[str]) -> None:
    if not keys and not grant.applications:
        hint = "list the user under `applications` in the cluster file, or in security.roles of the node file"
        raise Denied("leases and transactions need the role operator, you have look", hint)
    for key in keys:
        if not key.startswith(USER_PREFIX):
            raise Denied(f"the key {key[:80]!r} is outside {USER_PREFIX}, so only covey's components may write it")
        if key.startswith(LOCKS_PREFIX):
            lock = _lock_of(key)
            if lock.startswith(failover.LOCKS):
                raise Denied(f"the lock {lock[:80]!r} is reserved for failover services")
            if lock.startswith(ACTOR_LOCKS):
                raise Denied(f"the lock {lock[:80]!r} is reserved for the actors of controllers")
            grant.require("locks", lock)
        elif not key.startswith(grant.keys):
            raise grant.refusal(f"writing {key[:80]!r}", "keys", _suggest_prefix(key[:80]))


def _suggest_prefix(key: str) -> str:
    """Return the top directory of a key, or the key itself if it has none."""
    name, slash, _ = key.removeprefix(USER_PREFIX).partition("/")
    return USER_PREFIX + name + slash


def _lock_of(key: str) -> str:
    """Return the name of the lock that a key belongs to, as the readers of its queue decode it."""
    return unquote(key.removeprefix(LOCKS_PREFIX).partition("/")[0])
