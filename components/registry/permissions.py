"""Checks what a role alone does not decide: reads and writes under grants, and writes under reserved locks.

A grant allows reading what it allows writing. Every user may also read the hold, and what `status_keys.py` describes.
A method with `@checks_caller` also admits the read-only role, and must check such a caller with `Permissions`.
"""

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Iterable, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import Request
from covey.bus.server.grant_lookup import fetch_grant
from covey.bus.server.grants import READ_ONLY_HINT, Grant, matches_any
from covey.components.client.grant_cache import GrantCache
from covey.components.interfaces.registry import LeaseDetails, ListResult, Operation
from covey.components.interfaces.resources import ACTOR_LOCKS
from covey.components.records import failover
from covey.components.records.hold import HOLD_KEY
from covey.components.records.registry_keys import LOCKS_PREFIX, USER_PREFIX, check_key, check_prefix
from covey.errors import BadKey, Denied, KeyNotFound, LeaseNotFound
from msgspec.structs import replace

from . import messages
from .requests.validation import check_request_id
from .runtime.forwarding import RequestRouter
from .status_keys import is_status_listing, reduce_listing

FENCING_LOCKS = (failover.LOCKS + failover.FENCING, failover.LOCKS + failover.CHECKING)
"""Prefixes of the locks under which nodes are fenced and devices are checked."""
RESERVED_LOCKS = (failover.LOCKS, ACTOR_LOCKS)
"""Prefixes of the locks that covey's own components rely on."""
_RESERVED_PREFIXES = tuple(LOCKS_PREFIX + name for name in RESERVED_LOCKS)

_OPERATOR_HINT = "list the user in security.roles.operator of the node file"
_INCOMPLETE_ESCAPE = re.compile(r"%.?$")

Read = messages.Get | messages.List | messages.Watch

_, _OPERATOR, _ADMIN, _COMPONENT = Role  # Looking up an enum member costs as much as a function call.


def needs_check(role: Role, keys: Iterable[str] = ()) -> bool:
    """Whether `Permissions` must check a write: any under a grant, and an operator's under a reserved lock."""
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
        self.grants = GrantCache(bus)

    def read(self, request: Request, message: messages.Get | messages.List) -> Awaitable[Any]:
        """Execute a read if the caller may make it. With a cached grant, this creates no task."""
        if request.role < _OPERATOR:
            if isinstance(message, messages.List) and is_status_listing(message):
                return self._list_status(request, message)
            grant = self.grants.peek(request)
            if grant is None:
                return self._check_and_read(request, message)
            _check_read(grant, message)
        return self._engine.execute(message, request)

    async def _list_status(self, request: Request, message: messages.List) -> ListResult:
        return reduce_listing(message, await self._engine.fetch(message, request, ListResult))

    async def _check_and_read(self, request: Request, message: Read) -> Any:
        await self._check_read(request, message)
        return await self._engine.execute(message, request)

    async def _check_read(self, request: Request, message: Read) -> None:
        target = message.key if isinstance(message, messages.Get) else message.prefix
        if target != HOLD_KEY:  # A node that has not joined has no grants.
            _check_read(await self.grants.fetch(request), message)

    def watch(self, request: Request, message: messages.Watch) -> Awaitable[Any]:
        """Execute a watch for as long as the caller may read its prefixes."""
        if request.role < _OPERATOR:
            return self._watch_while_allowed(request, message)
        return self._engine.execute(message, request)

    async def _watch_while_allowed(self, request: Request, message: messages.Watch) -> Any:
        now = asyncio.get_running_loop().time
        ends_at = now() + message.wait
        while True:
            async with self.grants.until_change():
                result = await self._check_and_read(request, message)
                # A change may have arrived together with the result, or on the caller's node if that is another.
                await self._check_read(request, message)
                return result
            message = replace(message, wait=max(ends_at - now(), 0.0))

    async def check_lease_details(self, request: Request, lease: LeaseDetails) -> None:
        """Check that the caller may read all keys of a lease. The error names none of them."""
        if request.role >= _OPERATOR:
            return
        grant = await self.grants.fetch(request)
        try:
            for key in lease.keys:
                _check_readable_key(grant, key)
        except Denied:
            hint = f"add them to the user's grant under `applications` in the cluster file, or {_OPERATOR_HINT}"
            raise Denied(f"lease {lease.lease} has keys or locks that you may not read", hint) from None

    async def check_keys(self, request: Request, keys: Sequence[str], compared: Iterable[str] = ()) -> str:
        """Check a write of these keys, and return the id under which it is deduplicated.

        Its outcome tells whether and when the `compared` keys were written, so comparing a key counts as reading it.
        """
        if request.role >= Role.OPERATOR:
            await self._check_reserved_locks(request, keys)
            return request.request_id
        grant = await fetch_grant(self._bus, request)
        _check_grant(grant, keys)
        for key in compared:
            _check_readable_key(grant, key)
        return _scope_request_id(grant, request.request_id)

    async def fetch_write_grant(self, request: Request) -> Grant | None:
        """Return what the caller may write, or None if it is an operator."""
        return None if request.role >= _OPERATOR else await fetch_grant(self._bus, request)

    async def check_lease(self, request: Request, lease: str = "") -> str:
        """Check the use of a lease under a grant, and return the id under which it is deduplicated.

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
    """Return an id that only these grants produce, on any node. Its length does not depend on their names."""
    if not request_id:
        return ""
    check_request_id(request_id)
    scoped = msgspec.msgpack.encode((sorted(grant.applications), request_id))
    return f"application-{hashlib.sha256(scoped).hexdigest()}"


def _check_own_lease(grant: Grant, request: Request, lease: LeaseDetails) -> None:
    message = f"lease {lease.lease} does not belong to this user of the grant {', '.join(grant.applications)}"
    hint = "a grant lets its users renew and revoke only their own leases"
    if lease.uid != request.uid:
        raise Denied(f"{message}, but to user {lease.uid}", hint)
    try:
        _check_grant(grant, lease.keys)
    except Denied:
        if lease.node == request.node:  # The lease is the caller's own, but its grant no longer covers one of the keys.
            raise
        raise Denied(f"{message}: it was granted on another node, and has other keys", hint) from None


def _check_grant(grant: Grant, keys: Sequence[str]) -> None:
    if not keys and not grant.applications:
        hint = f"list the user in `applications` with `locks: [NAME]` or `keys: [PREFIX]`, or {_OPERATOR_HINT}"
        raise Denied(
            "leases and transactions need the role operator, you have look", READ_ONLY_HINT if grant.read_only else hint
        )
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
        elif not _covers_key(grant, key):
            raise grant.refusal(f"writing {key[:80]!r}", "keys", _suggest_prefix(key[:80]))


def _covers_key(grant: Grant, key: str) -> bool:
    """Whether `keys` has a key, or a directory above it."""
    return _covers_prefix(grant, key) or key in grant.keys


def _covers_prefix(grant: Grant, prefix: str) -> bool:
    """Whether `keys` covers all that begins with a prefix. It has whole segments: `/app/shop` lacks `/app/shopping`."""
    for granted in grant.keys:  # noqa: SIM110 - A generator would take twice as long.
        if prefix.startswith(granted if granted.endswith("/") else granted + "/"):
            return True
    return False


def _check_read(grant: Grant, message: Read) -> None:
    if isinstance(message, messages.Get):
        _check_readable_key(grant, message.key)
        return
    for prefix in (message.prefix,) if isinstance(message.prefix, str) else message.prefix:
        _check_readable_prefix(grant, prefix)


def _check_readable_key(grant: Grant, key: str) -> None:
    if key.startswith(LOCKS_PREFIX):
        _check_readable_locks(grant, _lock_of(key))
    elif not _covers_key(grant, key) and key != HOLD_KEY:
        raise _read_refusal(grant, check_key(key))


def _check_readable_prefix(grant: Grant, prefix: str) -> None:
    if LOCKS_PREFIX.startswith(prefix):  # It matches every lock.
        raise _needs_operator(f"reading all under {check_prefix(prefix)!r}")
    if prefix.startswith(LOCKS_PREFIX):
        name, slash, _ = prefix.removeprefix(LOCKS_PREFIX).partition("/")
        _check_readable_locks(grant, unquote(name) if slash else unquote(_INCOMPLETE_ESCAPE.sub("", name)) + "*")
    elif not _covers_prefix(grant, prefix) and prefix != HOLD_KEY:
        error = _read_refusal(grant, check_prefix(prefix))
        if _covers_prefix(grant, f"{prefix}/"):
            error.hint = f"that prefix also matches longer names; use {prefix[:80] + '/'!r}"
        raise error


def _check_readable_locks(grant: Grant, pattern: str) -> None:
    """Check a read of one lock, or of all that match a pattern."""
    is_reserved = pattern.startswith(RESERVED_LOCKS) or any(matches_any((pattern,), each) for each in RESERVED_LOCKS)
    if is_reserved:
        raise _needs_operator(f"reading the locks {pattern[:80]!r}")
    grant.require("locks", pattern)


def _read_refusal(grant: Grant, name: str) -> Denied:
    action = f"reading {name[:80]!r}"
    if not name.startswith(USER_PREFIX):
        return _needs_operator(action)
    return grant.refusal(action, "keys", _suggest_prefix(name[:80]))


def _needs_operator(action: str) -> Denied:
    return Denied(f"{action} needs the role operator, you have look", _OPERATOR_HINT)


def _suggest_prefix(key: str) -> str:
    """Return the top directory of a key, or the key itself if it has none."""
    name, slash, _ = key.removeprefix(USER_PREFIX).partition("/")
    return USER_PREFIX + name + slash


def _lock_of(key: str) -> str:
    """Return the name of the lock that a key belongs to, as the readers of its queue decode it."""
    return unquote(key.removeprefix(LOCKS_PREFIX).partition("/")[0])
