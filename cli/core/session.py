"""Connects a command to the local node, runs it and prints its result.

`--timeout` starts once the connection is open and covers all of the command's calls.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, Unpack

import click

from ...errors import (
    ConnectionLost,
    CoveyError,
    KeyChanged,
    LocalDamaged,
    NoDaemon,
    NoQuorum,
    NoService,
    NotOnline,
    Overloaded,
    ServiceDied,
    Timeout,
    Unreachable,
    WrongCluster,
    from_wire,
)
from .imports import permanent_imports
from .options import Settings, settings
from .output import Block, Envelope, print_result

if TYPE_CHECKING:
    from asyncio import Timeout as Timer

    from ...bus.rpc.client import Client
    from ...bus.rpc.interface import CallOptions
    from ...bus.server.interface import BrokerMethods
    from ...components.interfaces.dcm import DcmMethods
    from ...components.interfaces.groups import GroupsMethods
    from ...components.interfaces.liveness import LivenessMethods
    from ...components.interfaces.registry import RegistryMethods
    from ...components.interfaces.resources import ResourcesMethods

CONNECT_TIMEOUT_SECONDS = 10.0
"""Handshake timeout: a suspended or hung daemon never responds."""

NOT_IN_CLUSTER_HINT = (
    "create one with `covey cluster define NAME`, add this node by running `covey node define` on a member, or use "
    "`covey node move --to CLUSTER` (see `covey cluster ls`); if it should already be in one, run `covey doctor`"
)
"""Hint for a node that is not in a cluster."""

TIMEOUT_HINT = "the operation may still complete; use --timeout to wait longer"

ONLINE_ONLY_SERVICES = frozenset({"registry", "liveness", "groups", "resources"})
"""Services that run only while the node is online."""

IDENTITY_FAILURE_CODES = frozenset({WrongCluster.code, LocalDamaged.code, KeyChanged.code})
"""Identity check failures to report instead of a misleading "no quorum" or "not in a cluster" error."""

IDENTITY_CHECK_TIMEOUT_SECONDS = 0.2
"""Timeout for fetching the identity check result while reporting an error."""

NODE_LOOKUP_TIMEOUT_SECONDS = 1.0
"""Timeout for fetching the state of an unreachable node while reporting an error."""

RECONNECT_DELAY_SECONDS = 0.2
"""The time between attempts to reach a daemon that is still starting."""

T = TypeVar("T")
Render = Callable[[T], Iterable[Block]]


OUTAGES = (ConnectionLost, Unreachable, Timeout, NoService, ServiceDied, Overloaded)
"""The errors that a stream waits out."""


class Session:
    """A command's bus client, global options and deadline."""

    def __init__(self, bus: Client, settings: Settings, timeout: float) -> None:
        import asyncio

        self.bus = bus
        self.settings = settings
        self.warnings: list[str] = []
        self.timeout = timeout
        self._now = asyncio.get_running_loop().time
        self.end = self._now() + timeout
        self.timer: Timer | None = None
        """Enforces the timeout, unless the command is a stream."""
        self.timeout_hint = TIMEOUT_HINT
        self.timeout_message = f"no response within {timeout:g} s"
        """The error's message if the timer expires. A command that waits for a state replaces it."""
        self._follows_stops = False

    @property
    def remaining_seconds(self) -> float:
        """Seconds until the command's timeout."""
        end = self.timer.when() if self.timer is not None else None
        return max((self.end if end is None else end) - self._now(), 0.0)

    def restart_timeout(self, timeout: float) -> None:
        """Give the command this many seconds from now."""
        self.end = self._now() + timeout
        self.timeout_message = f"no response within {timeout:g} s"
        if self.timer is not None:
            self.timer.reschedule(self.end)

    @asynccontextmanager
    async def allowing_for_stops(self, *nodes: int | None) -> AsyncIterator[None]:
        """Postpone the default timeout while a component on one of `nodes` extends its stop. None is the local node.

        An explicit `--timeout` stays as it is.
        """
        from ...components.dcm.lifecycle.stop_extensions import follow_stop_extensions

        if self.timer is None or self.settings.timeout is not None:
            yield
            return
        self._follows_stops = True
        try:
            async with follow_stop_extensions(self.bus, nodes, self.timer, self.timeout):
                yield
        finally:
            self._follows_stops = False

    # These import their interfaces on first use, so that `--help` loads none and a command only those that it calls.

    def broker(self, **options: Unpack[CallOptions]) -> BrokerMethods:
        from ...bus.server.interface import call_broker

        return call_broker(self, **options)

    def dcm(self, **options: Unpack[CallOptions]) -> DcmMethods:
        from ...components.interfaces.dcm import call_dcm

        return call_dcm(self, **options)

    def groups(self, **options: Unpack[CallOptions]) -> GroupsMethods:
        """Return the methods of Group Services."""
        from ...components.interfaces.groups import call_groups

        return call_groups(self, **options)

    def liveness(self, **options: Unpack[CallOptions]) -> LivenessMethods:
        from ...components.interfaces.liveness import call_liveness

        return call_liveness(self, **options)

    def registry(self, **options: Unpack[CallOptions]) -> RegistryMethods:
        from ...components.interfaces.registry import call_registry

        return call_registry(self, **options)

    def resources(self, **options: Unpack[CallOptions]) -> ResourcesMethods:
        """Return the methods of the Resource Manager."""
        from ...components.interfaces.resources import call_resources

        return call_resources(self, **options)

    async def call(
        self, service: str, verb: str, /, *arguments: Any, node: int | str | None = None, **keywords: Any
    ) -> Any:
        """Like `Client.call`. The default timeout is the command's remaining time, so a stream must give its own."""
        keywords.setdefault("timeout", None if self._follows_stops else self.remaining_seconds)
        keywords.setdefault("cluster", self.bus.node.cluster_id if self.settings.cluster is not None else "")
        try:
            return await self.bus.call(service, verb, *arguments, node=node, **keywords)
        except NoQuorum as error:
            if node is None and error.code == NoQuorum.code:
                await self.raise_identity_failure()
            raise
        except NoService as missing:
            is_relayed = service not in ONLINE_ONLY_SERVICES  # The DCM, for one, passes on the errors of its own calls.
            if is_relayed and missing.details.get("service") not in ONLINE_ONLY_SERVICES:
                raise
            if "controller" in missing.details:
                raise NotOnline(missing.message, missing.hint) from None
            if node is None and self.bus.node.number == 0:
                await self.raise_identity_failure()
                raise NotOnline("this node is not in a cluster", NOT_IN_CLUSTER_HINT) from None
            # An error that says "not found" could be mistaken for a missing key.
            location = "this node" if node is None else f"node {node}"
            problem = missing.message if is_relayed else f"service {service} is not running on {location}"
            raise NotOnline(
                f"{problem}: the node is offline or still starting",
                "check `covey node show` and retry when the node is online",
            ) from None

    async def raise_identity_failure(self) -> None:
        """Raise the identity check failure that keeps this node out of its cluster, if there is one."""
        from ...components.interfaces.dcm import call_dcm

        try:
            verdict = await call_dcm(self.bus, timeout=IDENTITY_CHECK_TIMEOUT_SECONDS).node_verdict()
        except CoveyError:
            return
        if verdict.code in IDENTITY_FAILURE_CODES:
            raise from_wire(verdict.code, verdict.reason, verdict.fix or "") from None

    async def raise_if_in_other_cluster(self, error: Unreachable) -> None:
        """Raise the error with a better explanation, if the node that cannot be reached is in another cluster."""
        from ...components.interfaces.dcm import call_dcm

        if "node" not in error.details:
            return
        try:
            node = await call_dcm(self.bus, timeout=NODE_LOOKUP_TIMEOUT_SECONDS).node_show(number=error.details["node"])
        except CoveyError:
            return
        if node.other_cluster:
            hint = f"use a node of that cluster, or run `covey node move --to {self.bus.node.cluster_name}` on it"
            message = f"node {node.name} is in the cluster {node.other_cluster}"
            raise Unreachable(message, hint, **error.details, cluster=node.other_cluster) from None

    def envelope(self, schema: str) -> Envelope:
        """Return the output envelope for this session."""
        node_info = self.bus.node
        cluster = {"name": node_info.cluster_name, "id": node_info.cluster_id} if node_info.cluster_id else None
        node = {"number": node_info.number, "name": node_info.name, "id": node_info.id} if node_info.number else None
        return Envelope(schema, cluster, node, self.warnings)


class Query(NamedTuple):
    """The part of a command that fetches its data, with its default timeout."""

    work: Callable[[Session], Awaitable[Any]]
    timeout: float


DEFERRED_QUERIES_KEY = "covey.defer"
"""A key of click's `Context.meta`. If it holds a list, `run_query` appends its `Query` instead of running it."""


@asynccontextmanager
async def open_session(settings: Settings, timeout: float, *, await_daemon: bool = False) -> AsyncIterator[Session]:
    """Open a session on the `--state` node; raises NoDaemon, or WrongCluster if `--cluster` does not match.

    With `await_daemon`, connecting is retried until `timeout`, which also counts towards the session's.
    """
    import asyncio

    now = asyncio.get_running_loop().time
    end = now() + timeout
    async with AsyncExitStack() as stack:
        while True:
            try:
                bus = await stack.enter_async_context(connect_to_node(settings.state_directory))
                break
            except NoDaemon:
                if not await_daemon or now() + RECONNECT_DELAY_SECONDS >= end:
                    raise
                await asyncio.sleep(RECONNECT_DELAY_SECONDS)
        session = start_session(bus, settings, timeout)
        if await_daemon:
            session.end = end
        yield session


def start_session(bus: Client, settings: Settings, timeout: float) -> Session:
    """Start a session on an open connection; raises WrongCluster if `--cluster` does not match."""
    _check_cluster(bus, settings.cluster)
    return Session(bus, settings, timeout)


@asynccontextmanager
async def connect_to_node(state_directory: Any, **options: Any) -> AsyncIterator[Client]:
    """Connect to the node with this state directory; raises NoDaemon if it does not respond."""
    import asyncio

    from ...bus.rpc.client import connect

    opening = connect(state=state_directory, **options)
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
            bus = await opening.__aenter__()
    except TimeoutError:
        raise NoDaemon(
            f"the covey daemon at {state_directory} did not respond within {CONNECT_TIMEOUT_SECONDS:g} s",
            "it may be suspended or overloaded; check its process and log",
        ) from None
    try:
        yield bus
    finally:
        await opening.__aexit__(None, None, None)


def _check_cluster(bus: Client, expected: str | None) -> None:
    node_info = bus.node
    if expected is not None and expected not in (node_info.cluster_id, node_info.cluster_name):
        raise WrongCluster(
            f"expected cluster {expected}, but this node is in {node_info.describe_cluster()}",
            "no request was sent; check --cluster and --state",
        )


def run_in_session(
    work: Callable[[Session], Awaitable[T]], *, timeout: float = 10.0, endless: bool = False, await_daemon: bool = False
) -> T:
    """Run a coroutine in a session. `timeout` is the default for --timeout; it is not enforced if `endless`."""
    with permanent_imports():
        import asyncio

        from ...bus.rpc import client  # noqa: F401 (`connect_to_node` needs it)
        from .closed_pipe import until_stdout_closes

    global_settings = settings()
    seconds = global_settings.timeout_or(timeout)

    async def run() -> T:
        async with open_session(global_settings, seconds, await_daemon=await_daemon) as session:
            if endless:
                return await until_stdout_closes(work(session), global_settings)
            try:
                async with asyncio.timeout(session.remaining_seconds) as session.timer:
                    return await work(session)
            except TimeoutError:
                raise Timeout(session.timeout_message, session.timeout_hint) from None
            except Unreachable as error:
                await session.raise_if_in_other_cluster(error)
                raise

    try:
        return asyncio.run(run())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None  # A stream was interrupted twice.


def run_query(
    work: Callable[[Session], Awaitable[T]],
    render: Render[T],
    *,
    timeout: float = 10.0,
    code: Callable[[T], int] = lambda data: 0,
    await_daemon: bool = False,
) -> int:
    """Run `work`, print its result and return the exit code that `code` derives from it."""
    if (deferred := click.get_current_context().meta.get(DEFERRED_QUERIES_KEY)) is not None:
        deferred.append(Query(work, timeout))
        return 0
    schema = command_schema()

    async def request(session: Session) -> tuple[T, Envelope]:
        return await work(session), session.envelope(schema)

    data, envelope = run_in_session(request, timeout=timeout, await_daemon=await_daemon)
    print_result(envelope, data, render(data), settings())
    return code(data)


def print_local_result(data: T, render: Render[T], *, code: int = 0) -> int:
    """Print a result that needs no daemon; the envelope's cluster and node are null."""
    print_result(Envelope(command_schema()), data, render(data), settings())
    return code


def command_schema() -> str:
    """Return the dotted name of the running command: `registry.get` for `covey registry get`."""
    return ".".join(click.get_current_context().command_path.split()[1:])
