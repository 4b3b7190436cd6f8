"""Calls to etcd over gRPC: endpoint failover, TLS, authentication and the meaning of its errors.

It uses the gRPC stubs that aetcd publishes as `aetcd.rpc`, because aetcd's own client has one endpoint and no TLS.
Certificate and password files are read again after a failure, so they can be renewed without a restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncGenerator, Iterable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
from aetcd import rpc

from ....bus.rpc.retry_delay import RetryDelay
from ....errors import TooLarge
from .faults import Fault
from .layout import Row
from .options import Options, Tls

ATTEMPT = 2.0
"""Seconds that one endpoint has to respond."""

PATIENCE = 5.0
"""Seconds for which a call is retried. An election in etcd takes one or two."""

PAUSE = (0.05, 0.2)
"""The first and the longest back-off between attempts, in seconds."""

PAGE = 500
"""Keys per response when listing."""

_CHANNEL = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
)
_HAS_LEADER = ("hasleader", "true")  # a member without quorum then fails calls and watches instead of blocking them
_STALE_TOKEN = ("invalid auth token", "revision of auth store is old", "user name is empty")


class HistoryGone(Exception):
    """etcd has compacted the requested revision. `oldest` is the oldest that it has, or 0 if it did not say."""

    def __init__(self, oldest: int = 0) -> None:
        self.oldest = oldest


class LeaseGone(Exception):
    """The request names an etcd lease that does not exist."""


class _Member:
    """The channel to one endpoint."""

    def __init__(self, url: str, pems: tuple[bytes | None, ...]) -> None:
        parts = urlsplit(url)
        self.url, self.pems = url, pems
        target = parts.netloc if parts.port else f"{parts.netloc}:2379"
        if parts.scheme == "https":
            self.channel = rpc.secure_channel(f"dns:///{target}", grpc.ssl_channel_credentials(*pems), _CHANNEL)
        else:
            self.channel = rpc.insecure_channel(f"dns:///{target}", _CHANNEL)
        stubs = (rpc.KVStub(self.channel), rpc.LeaseStub(self.channel), rpc.WatchStub(self.channel))
        self.methods: dict[str, Any] = {name: call for stub in stubs for name, call in vars(stub).items()}
        self.metadata: tuple[tuple[str, str], ...] | None = None  # None until authenticated
        self.authenticating = asyncio.Lock()


class Connection:
    """A client for the etcd keys under `root`. Its methods take names relative to that."""

    def __init__(self, options: Options, root: str) -> None:
        self.options, self.root = options, root
        self._root = root.encode()
        self._turn = 0
        self._member: _Member | None = None
        self._members: dict[str, _Member] = {}
        self._retired: list[_Member] = []  # closing a channel would cancel the tasks that still use it
        self._watches: set[asyncio.Timeout] = set()

    @property
    def endpoint(self) -> str:
        """The endpoint in use."""
        return self.options.endpoints[self._turn % len(self.options.endpoints)]

    async def close(self) -> None:
        """Close all channels."""
        for member in (*self._members.values(), *self._retired):
            await member.channel.close()

    # --- building requests ---

    def key(self, name: str) -> bytes:
        """Return the etcd key for a name."""
        return self._root + name.encode()

    def everything(self) -> dict[str, bytes]:
        """Return the range of all keys under the root."""
        return {"key": self._root, "range_end": self._root[:-1] + b"0"}

    def put(self, name: str, value: bytes, lease: int = 0) -> Any:
        """Return a put operation."""
        return {"request_put": {"key": self.key(name), "value": value, "lease": lease}}

    def delete(self, name: str) -> Any:
        """Return a delete operation."""
        return {"request_delete_range": {"key": self.key(name)}}

    def get(self, name: str) -> Any:
        """Return a read operation."""
        return {"request_range": {"key": self.key(name)}}

    def modified_at(self, name: str, revision: int) -> Any:
        """Return the condition that a key was last modified at an etcd revision, or is absent if that is 0."""
        return {"key": self.key(name), "target": rpc.Compare.MOD, "mod_revision": revision}

    def created_at(self, name: str, revision: int) -> Any:
        """Return the condition that a key was created at an etcd revision."""
        return {"key": self.key(name), "target": rpc.Compare.CREATE, "create_revision": revision}

    def row(self, pair: Any, deleted: bool = False) -> Row:
        """Convert an etcd key-value pair."""
        name = pair.key[len(self._root) :].decode(errors="surrogateescape")
        return Row(name, None if deleted else pair.value, pair.mod_revision, pair.create_revision, pair.lease)

    def found(self, responses: Iterable[Any]) -> dict[str, Row]:
        """Return what the read operations of a transaction found, by name."""
        rows = (self.row(pair) for response in responses for pair in response.response_range.kvs)
        return {row.name: row for row in rows}

    # --- calls; each is retried, so it must be idempotent ---

    async def txn(self, compare: Iterable[Any], then: Iterable[Any] = (), otherwise: Iterable[Any] = ()) -> Any:
        """Execute a linearizable transaction.

        A member evaluates a transaction against its own data, without a quorum, if all its operations are serializable
        reads. That includes a transaction with no operations, so one gets an ordinary read of a key that never exists.
        """
        request = rpc.TxnRequest(compare=compare, success=then, failure=otherwise)
        if not (request.success or request.failure):
            request.success.add(**self.get(""))
        return await self._call("Txn", request)

    async def read(self, *names: str) -> tuple[dict[str, Row], int]:
        """Return the keys that exist among `names`, and etcd's revision."""
        response = await self.txn((), map(self.get, names))
        return self.found(response.responses), response.header.revision

    async def listing(self, revision: int) -> list[Row]:
        """Return all keys under the root as of an etcd revision."""
        rows: list[Row] = []
        request = rpc.RangeRequest(**self.everything(), revision=revision, limit=PAGE)
        while True:
            response = await self._call("Range", request, attempt=4 * ATTEMPT)
            rows += map(self.row, response.kvs)
            if not response.more:
                return rows
            request.key = response.kvs[-1].key + b"\0"

    async def retains(self, revision: int) -> bool:
        """Whether the member in use has not compacted a revision. It needs no quorum, since history never changes."""
        try:
            await self._call("Range", rpc.RangeRequest(key=self._root, revision=revision, serializable=True))
        except HistoryGone:
            return False
        return True

    async def grant(self, ttl: int) -> int:
        """Create an etcd lease and return its id."""
        return int((await self._call("LeaseGrant", rpc.LeaseGrantRequest(TTL=ttl))).ID)

    async def revoke(self, lease: int) -> None:
        """End an etcd lease, if it exists, and delete its keys."""
        with contextlib.suppress(LeaseGone):
            await self._call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))

    async def keep_alive(self, lease: int) -> bool:
        """Renew an etcd lease and return whether it still exists."""
        return bool((await self._call("LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=lease), ATTEMPT / 2)).TTL > 0)

    async def watch(self, start: int) -> AsyncGenerator[list[Row], None]:
        """Yield the changes under the root from an etcd revision on, in whole revisions.

        It ends when the endpoint fails or is abandoned, and raises HistoryGone if `start` is compacted. It asks for
        one more revision, because etcd 3.4 accepts a watch from the compacted revision but omits its deletions.
        """
        member = self._current()
        create = rpc.WatchCreateRequest(**self.everything(), start_revision=start - 1)
        call = member.methods["Watch"](metadata=member.metadata or (_HAS_LEADER,))
        try:
            await call.write(rpc.WatchRequest(create_request=create))
            while member is self._member:
                async with asyncio.timeout(None) as limit:
                    self._watches.add(limit)
                    try:
                        response = await call.read()
                    finally:
                        self._watches.discard(limit)
                if response is grpc.aio.EOF:
                    return
                if response.compact_revision:
                    raise HistoryGone(response.compact_revision + 1)
                if response.canceled:
                    member.metadata = None  # the usual reason is an expired token
                    return
                if events := [event for event in response.events if event.kv.mod_revision >= start]:
                    yield [self.row(event.kv, event.type == rpc.Event.DELETE) for event in events]
        except (rpc.AioRpcError, asyncio.InvalidStateError):
            self._abandon(member)
        except TimeoutError:
            pass
        finally:
            call.cancel()

    async def _call(self, method: str, request: Any, attempt: float = ATTEMPT) -> Any:
        """Call each endpoint in turn until one responds. Raises Fault, TooLarge, HistoryGone or LeaseGone."""
        now = asyncio.get_running_loop().time
        end = now() + PATIENCE
        failures: dict[str, str] = {}
        refreshed, delay = False, RetryDelay(*PAUSE)
        while True:
            member = self._current()
            try:
                metadata = member.metadata or await self._authenticate(member)
                if method != "LeaseKeepAlive":
                    return await member.methods[method](request, timeout=attempt, metadata=metadata)
                responses = [one async for one in member.methods[method]([request], timeout=attempt, metadata=metadata)]
                return responses[0]
            except rpc.AioRpcError as error:
                details = error.details() or error.code().name
                if self.options.user and not refreshed and any(text in details for text in _STALE_TOKEN):
                    member.metadata, refreshed = None, True
                    continue
                self._explain(member, error.code(), details)
                failures[member.url] = details.rpartition("last error: ")[2].removeprefix("UNKNOWN: ")
            except IndexError:
                failures[member.url] = "the stream ended without a response"
            refreshed = False
            self._abandon(member)
            if now() >= end and len(failures) == len(set(self.options.endpoints)):
                raise await self._unreachable(failures)
            await delay.wait()

    def _explain(self, member: _Member, code: Any, details: str) -> None:
        """Raise what an error means, unless another endpoint may do better."""
        if "database space exceeded" in details:
            raise Fault("no_space", "etcd is out of space: its database exceeds --quota-backend-bytes")
        if "too many operations" in details:
            hint = "split it, or raise --max-txn-ops on every etcd member; covey adds up to four operations"
            raise TooLarge("the transaction has more operations than etcd's --max-txn-ops allows", hint)
        if "request is too large" in details or "larger than max" in details:
            hint = "split it, or raise --max-request-bytes on every etcd member"
            raise TooLarge("the transaction is larger than etcd's --max-request-bytes allows", hint)
        if "revision has been compacted" in details:
            raise HistoryGone
        if "lease not found" in details:
            raise LeaseGone
        refused = code in (rpc.StatusCode.UNAUTHENTICATED, rpc.StatusCode.PERMISSION_DENIED)
        if refused or any(text in details for text in (*_STALE_TOKEN, "authentication failed", "permission denied")):
            member.metadata = None
            self._abandon(member)
            who = f"user {self.options.user!r}" if self.options.user else "this node, which has no `registry.user`"
            raise Fault("credentials", f"etcd at {member.url} refuses {who}: {details}")

    async def _authenticate(self, member: _Member) -> tuple[tuple[str, str], ...]:
        async with member.authenticating:
            if member.metadata is not None:
                return member.metadata
            token: tuple[tuple[str, str], ...] = ()
            if self.options.user and self.options.password:
                password = _content(self.options.password.file).decode(errors="replace").partition("\n")[0]
                request = rpc.AuthenticateRequest(name=self.options.user, password=password.removesuffix("\r"))
                try:
                    response = await rpc.AuthStub(member.channel).Authenticate(request, timeout=ATTEMPT)
                    token = (("token", response.token),)
                except rpc.AioRpcError as error:
                    if "authentication is not enabled" not in (error.details() or ""):
                        raise
            member.metadata = (_HAS_LEADER, *token)
            return member.metadata

    def _current(self) -> _Member:
        if self._member is None:
            url, tls = self.endpoint, self.options.tls or Tls()
            pems = tuple((path and _content(path)) or None for path in (tls.ca, tls.key, tls.cert))
            if url in self._members and self._members[url].pems != pems:
                self._retired.append(self._members.pop(url))
            if url not in self._members:
                self._members[url] = _Member(url, pems)
            self._member = self._members[url]
        return self._member

    def _abandon(self, member: _Member) -> None:
        """Move on to the next endpoint, and end the watches, which would not notice that a member hangs."""
        if member is self._member:
            self._member, self._turn = None, self._turn + 1
            for limit in self._watches:
                if not limit.expired():
                    limit.reschedule(0)

    async def _unreachable(self, failures: dict[str, str]) -> Fault:
        for url in failures:
            if url.startswith("https:") and (reason := await _tls_problem(url, self.options.tls or Tls())):
                return Fault("credentials", f"TLS with etcd at {url} fails: {reason}")
        listed = "; ".join(f"{url}: {reason}" for url, reason in failures.items())
        return Fault("unreachable", f"etcd is unreachable or has no quorum: {listed}")


def _content(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as why:
        raise Fault("credentials", f"{path} cannot be read: {why.strerror or why}") from None


async def _tls_problem(url: str, tls: Tls) -> str:
    """Return why TLS with an endpoint fails, if it does. gRPC reports a rejected certificate as a closed socket."""
    parts = urlsplit(url)
    try:
        context = ssl.create_default_context(cafile=tls.ca)
        if tls.cert:
            context.load_cert_chain(tls.cert, tls.key, password="")
        async with asyncio.timeout(ATTEMPT / 2):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port or 2379, ssl=context)
            try:
                await reader.read(1)  # TLS 1.3 rejects a client after the handshake
            finally:
                writer.transport.abort()
    except ssl.SSLCertVerificationError as why:
        return f"its certificate is not trusted: {why.verify_message}"
    except ssl.SSLError as why:
        reason = (getattr(why, "reason", None) or str(why)).lower().replace("_", " ")
        if "alert" in reason and "certificate" in reason:
            return f"it rejects this node's certificate, which may have expired ({reason})"
        return "" if "eof" in reason else reason
    except OSError:
        pass
    return ""
