"""Calls to etcd over gRPC: endpoint failover, TLS, authentication and the meaning of its errors.

It uses the gRPC stubs that aetcd publishes as `aetcd.rpc`, because aetcd's own client has one endpoint and no TLS.
Certificate and password files are read again after a failure, so they can be renewed without a restart.
"""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import grpc
from aetcd import rpc
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.system.tls import client_context
from covey.errors import TooLarge

from .faults import Fault
from .layout import Row
from .options import Options, Tls

ATTEMPT_TIMEOUT_SECONDS = 2.0
"""Seconds that one endpoint has to respond."""

RETRY_PERIOD_SECONDS = 5.0
"""Seconds for which a call is retried. An election in etcd takes one or two."""

RETRY_DELAY_SECONDS = (0.05, 0.2)
"""The first and the longest back-off between attempts, in seconds."""

PAGE_SIZE = 500
"""Keys per response when listing."""

_CHANNEL_OPTIONS = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
)
# With this metadata, a member that has lost its leader fails calls and watches instead of blocking them.
_HAS_LEADER = ("hasleader", "true")
_STALE_TOKEN_ERRORS = ("invalid auth token", "revision of auth store is old", "user name is empty")


class RevisionCompacted(Exception):
    """etcd has compacted the requested revision. `oldest` is the oldest that it has, or 0 if it did not say."""

    def __init__(self, oldest: int = 0) -> None:
        self.oldest = oldest


class EtcdLeaseNotFound(Exception):
    """The request names an etcd lease that does not exist."""


class _Member:
    """The channel to one endpoint."""

    def __init__(self, url: str, pems: tuple[bytes | None, ...]) -> None:
        parts = urlsplit(url)
        self.url, self.pems = url, pems
        target = parts.netloc if parts.port else f"{parts.netloc}:2379"
        if parts.scheme == "https":
            self.channel = rpc.secure_channel(f"dns:///{target}", grpc.ssl_channel_credentials(*pems), _CHANNEL_OPTIONS)
        else:
            self.channel = rpc.insecure_channel(f"dns:///{target}", _CHANNEL_OPTIONS)
        stubs = (rpc.KVStub(self.channel), rpc.LeaseStub(self.channel), rpc.WatchStub(self.channel))
        self.methods: dict[str, Any] = {name: call for stub in stubs for name, call in vars(stub).items()}
        self.metadata: tuple[tuple[str, str], ...] | None = None  # None until the channel is authenticated.
        self.authenticating = asyncio.Lock()
        self.open_calls = 0  # Including watches.


class Connection:
    """A client for the etcd keys under `root`. Its methods take names relative to that."""

    def __init__(self, options: Options, root: str) -> None:
        self.options, self.root = options, root
        self._root = root.encode()
        self._endpoint_index = 0
        self._member: _Member | None = None
        self._members: dict[str, _Member] = {}
        self._retired: list[_Member] = []  # Those whose certificates have been renewed.
        self._watches: set[asyncio.Timeout] = set()

    @property
    def endpoint(self) -> str:
        """The endpoint in use."""
        return self.options.endpoints[self._endpoint_index % len(self.options.endpoints)]

    async def close(self) -> None:
        """Close all channels."""
        for member in (*self._members.values(), *self._retired):
            await member.channel.close()

    # --- building requests ---

    def key(self, name: str) -> bytes:
        """Return the etcd key for a name."""
        return self._root + name.encode()

    def root_range(self) -> dict[str, bytes]:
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

    def unchanged_since(self, revision: int) -> Any:
        """Return the condition that no key under the root was written after an etcd revision."""
        return {
            **self.root_range(),
            "target": rpc.Compare.MOD,
            "result": rpc.Compare.LESS,
            "mod_revision": revision + 1,
        }

    def to_row(self, pair: Any, deleted: bool = False) -> Row:
        """Convert an etcd key-value pair."""
        name = pair.key[len(self._root) :].decode(errors="surrogateescape")
        return Row(name, None if deleted else pair.value, pair.mod_revision, pair.create_revision, pair.lease)

    def rows_of(self, responses: Iterable[Any]) -> dict[str, Row]:
        """Return what the read operations of a transaction found, by name."""
        rows = (self.to_row(pair) for response in responses for pair in response.response_range.kvs)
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
        return self.rows_of(response.responses), response.header.revision

    async def list_all(self, revision: int) -> list[Row]:
        """Return all keys under the root as of an etcd revision."""
        return [row async for page in self.list_pages(revision) for row in page]

    async def list_pages(self, revision: int, start: str = "", end: str = "") -> AsyncIterator[list[Row]]:
        """Yield the keys from `start` up to but excluding `end` as of an etcd revision. The default is all keys."""
        range_end = self.key(end) if end else self.root_range()["range_end"]
        request = rpc.RangeRequest(key=self.key(start), range_end=range_end, revision=revision, limit=PAGE_SIZE)
        while True:
            response = await self._call("Range", request, timeout=4 * ATTEMPT_TIMEOUT_SECONDS)
            yield [self.to_row(pair) for pair in response.kvs]
            if not response.more:
                return
            request.key = response.kvs[-1].key + b"\0"

    async def list_directories(self) -> list[str]:
        """Return the distinct first parts of the names that contain a slash, with one call for each."""
        directories = []
        request = rpc.RangeRequest(**self.root_range(), limit=1, keys_only=True)
        while pairs := (await self._call("Range", request, timeout=4 * ATTEMPT_TIMEOUT_SECONDS)).kvs:
            directory, slash, _ = pairs[0].key[len(self._root) :].partition(b"/")
            if slash:
                directories.append(directory.decode(errors="replace"))
            # "0" is the character after the slash.
            request.key = self._root + directory + (b"0" if slash else b"\0")
        return directories

    async def retains(self, revision: int) -> bool:
        """Whether the member in use has not compacted a revision. It needs no quorum, since history never changes."""
        try:
            await self._call("Range", rpc.RangeRequest(key=self._root, revision=revision, serializable=True))
        except RevisionCompacted:
            return False
        return True

    async def grant(self, ttl: int) -> int:
        """Create an etcd lease and return its id."""
        return int((await self._call("LeaseGrant", rpc.LeaseGrantRequest(TTL=ttl))).ID)

    async def revoke(self, lease: int) -> None:
        """End an etcd lease, if it exists, and delete its keys."""
        with contextlib.suppress(EtcdLeaseNotFound):
            await self._call("LeaseRevoke", rpc.LeaseRevokeRequest(ID=lease))

    async def keep_alive(self, lease: int) -> bool:
        """Renew an etcd lease and return whether it still exists."""
        return bool(
            (await self._call("LeaseKeepAlive", rpc.LeaseKeepAliveRequest(ID=lease), ATTEMPT_TIMEOUT_SECONDS / 2)).TTL
            > 0
        )

    async def watch(self, start: int) -> AsyncGenerator[list[Row]]:
        """Yield the changes under the root from an etcd revision on, in whole revisions.

        It ends when the endpoint fails or is abandoned, and raises RevisionCompacted if `start` is compacted. It asks
        for one more revision, because etcd 3.4 accepts a watch from the compacted revision but omits its deletions.
        """
        member = self._current_member()
        create = rpc.WatchCreateRequest(**self.root_range(), start_revision=start - 1)
        call = member.methods["Watch"](metadata=member.metadata or (_HAS_LEADER,))
        member.open_calls += 1
        try:
            with _propagate_cancellation():
                await call.write(rpc.WatchRequest(create_request=create))
            while member is self._member:
                async with asyncio.timeout(None) as cancel_scope:
                    self._watches.add(cancel_scope)
                    try:
                        with _propagate_cancellation():
                            response = await call.read()
                    finally:
                        self._watches.discard(cancel_scope)
                if response is grpc.aio.EOF:
                    return
                if response.compact_revision:
                    raise RevisionCompacted(response.compact_revision + 1)
                if response.canceled:
                    member.metadata = None  # The usual reason is an expired token.
                    return
                if events := [event for event in response.events if event.kv.mod_revision >= start]:
                    yield [self.to_row(event.kv, event.type == rpc.Event.DELETE) for event in events]
        except rpc.AioRpcError, asyncio.InvalidStateError:
            self._abandon(member)
        except TimeoutError:
            pass
        finally:
            call.cancel()
            member.open_calls -= 1

    async def _call(self, method: str, request: Any, timeout: float = ATTEMPT_TIMEOUT_SECONDS) -> Any:
        """Try each endpoint until one responds. Raises Fault, TooLarge, RevisionCompacted or EtcdLeaseNotFound."""
        now = asyncio.get_running_loop().time
        deadline = now() + RETRY_PERIOD_SECONDS
        failures: dict[str, str] = {}
        refreshed, delay = False, RetryDelay(*RETRY_DELAY_SECONDS)
        while True:
            await self._close_retired()
            member = self._current_member()
            member.open_calls += 1
            try:
                with _propagate_cancellation():
                    return await self._call_member(member, method, request, timeout)
            except rpc.AioRpcError as error:
                details = error.details() or error.code().name
                if self.options.user and not refreshed and any(text in details for text in _STALE_TOKEN_ERRORS):
                    member.metadata, refreshed = None, True
                    continue
                self._raise_unless_retryable(member, error.code(), details)
                failures[member.url] = details.rpartition("last error: ")[2].removeprefix("UNKNOWN: ")
            except IndexError:
                failures[member.url] = "the stream ended without a response"
            finally:
                member.open_calls -= 1
            refreshed = False
            self._abandon(member)
            if now() >= deadline and len(failures) == len(set(self.options.endpoints)):
                raise await self._unreachable_fault(failures)
            await delay.wait()

    async def _call_member(self, member: _Member, method: str, request: Any, timeout: float) -> Any:
        """Make one attempt. Raises AioRpcError, or IndexError if a stream ends without a response."""
        metadata = member.metadata or await self._authenticate(member)
        if method != "LeaseKeepAlive":
            return await member.methods[method](request, timeout=timeout, metadata=metadata)
        stream = member.methods[method]([request], timeout=timeout, metadata=metadata)
        responses = [response async for response in stream]
        return responses[0]

    def _raise_unless_retryable(self, member: _Member, code: Any, details: str) -> None:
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
            raise RevisionCompacted
        if "lease not found" in details:
            raise EtcdLeaseNotFound
        refused = code in (rpc.StatusCode.UNAUTHENTICATED, rpc.StatusCode.PERMISSION_DENIED)
        if refused or any(
            text in details for text in (*_STALE_TOKEN_ERRORS, "authentication failed", "permission denied")
        ):
            self._abandon(member)
            identity = f"user {self.options.user!r}" if self.options.user else "this node, which has no `registry.user`"
            raise Fault("credentials", f"etcd at {member.url} refuses {identity}: {details}")

    async def _authenticate(self, member: _Member) -> tuple[tuple[str, str], ...]:
        async with member.authenticating:
            if member.metadata is not None:
                return member.metadata
            token: tuple[tuple[str, str], ...] = ()
            if self.options.user and self.options.password:
                password = _read_credential(self.options.password.file).decode(errors="replace").partition("\n")[0]
                request = rpc.AuthenticateRequest(name=self.options.user, password=password.removesuffix("\r"))
                try:
                    response = await rpc.AuthStub(member.channel).Authenticate(request, timeout=ATTEMPT_TIMEOUT_SECONDS)
                    token = (("token", response.token),)
                except rpc.AioRpcError as error:
                    if "authentication is not enabled" not in (error.details() or ""):
                        raise
            member.metadata = (_HAS_LEADER, *token)
            return member.metadata

    def _current_member(self) -> _Member:
        if self._member is None:
            url, tls = self.endpoint, self.options.tls or Tls()
            pems = tuple((path and _read_credential(path)) or None for path in (tls.ca, tls.key, tls.cert))
            if url in self._members and self._members[url].pems != pems:
                self._retired.append(self._members.pop(url))
            if url not in self._members:
                self._members[url] = _Member(url, pems)
            self._member = self._members[url]
        return self._member

    async def _close_retired(self) -> None:
        """Close the idle channels among those that were replaced when the certificates were renewed.

        A channel with open calls stays, because closing it would cancel the tasks that make those calls.
        """
        while idle := [member for member in self._retired if not member.open_calls]:
            self._retired.remove(idle[0])
            await idle[0].channel.close()

    def _abandon(self, member: _Member) -> None:
        """Move on to the next endpoint, and end the watches, which would not notice that a member hangs.

        The token is dropped too, because it may be the cause: it names a log index, and a member that was restored from
        a snapshot blocks every call with it until its log reaches that index again.
        """
        member.metadata = None
        if member is self._member:
            self._member, self._endpoint_index = None, self._endpoint_index + 1
            for cancel_scope in self._watches:
                if not cancel_scope.expired():
                    cancel_scope.reschedule(0)

    async def _unreachable_fault(self, failures: dict[str, str]) -> Fault:
        for url, failure in failures.items():
            has_responded = failure.startswith("etcdserver:")  # TLS works then, whatever Python would make of it.
            if has_responded or not url.startswith("https:"):
                continue
            if reason := await _diagnose_tls(url, self.options.tls or Tls()):
                return Fault("credentials", f"TLS with etcd at {url} fails: {reason}")
        listed = "; ".join(f"{url}: {reason}" for url, reason in failures.items())
        return Fault("unreachable", f"etcd is unreachable or has no quorum: {listed}")


@contextlib.contextmanager
def _propagate_cancellation() -> Iterator[None]:
    """Raise CancelledError if the task is cancelled during the block, whatever the block returns or raises.

    gRPC discards the cancellation of a stream that has just failed, and raises the stream's error instead. The task
    would then retry and keep running, while the session that has cancelled it waits for its end.
    """
    task = asyncio.current_task()
    assert task is not None
    earlier_cancellations = task.cancelling()  # A task that is cleaning up after one may still make calls.
    try:
        yield
    finally:
        if task.cancelling() > earlier_cancellations:
            raise asyncio.CancelledError


def _read_credential(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise Fault("credentials", f"{path} cannot be read: {error.strerror or error}") from None


async def _diagnose_tls(url: str, tls: Tls) -> str:
    """Return why TLS with an endpoint fails, if it does. gRPC reports a rejected certificate as a closed socket."""
    parts = urlsplit(url)
    try:
        context = client_context(tls.ca)
        if tls.cert:
            context.load_cert_chain(tls.cert, tls.key, password="")
        async with asyncio.timeout(ATTEMPT_TIMEOUT_SECONDS / 2):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port or 2379, ssl=context)
            try:
                await reader.read(1)  # TLS 1.3 rejects a client only after the handshake.
            finally:
                writer.transport.abort()
    except ssl.SSLCertVerificationError as error:
        return f"its certificate is not trusted: {error.verify_message}"
    except ssl.SSLError as error:
        reason = (getattr(error, "reason", None) or str(error)).lower().replace("_", " ")
        if "alert" in reason and "certificate" in reason:
            return f"it rejects this node's certificate, which may have expired ({reason})"
        return "" if "eof" in reason else reason
    except OSError:
        pass
    return ""
