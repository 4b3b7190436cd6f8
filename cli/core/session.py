"""Connects a command to the local node, runs it and prints its result.

`--timeout` starts once the connection is open and covers all of the command's calls.
"""

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import click
from covey.components.operations.operation import Operation
from covey.errors import (
    ConnectionLost,
    NoDaemon,
    NoService,
    Overloaded,
    ServiceDied,
    Timeout,
    Unreachable,
    WrongCluster,
)

from .imports import permanent_imports
from .options import Settings, settings
from .output import Block, Envelope, print_note, print_result, print_warning

if TYPE_CHECKING:
    from covey.bus.rpc.client import Client

CONNECT_TIMEOUT_SECONDS = 10.0
"""Handshake timeout: a suspended or hung daemon never responds."""


RECONNECT_DELAY_SECONDS = 0.2
"""The time between attempts to reach a daemon that is still starting."""

type Render[T] = Callable[[T], Iterable[Block]]


OUTAGES = (ConnectionLost, Unreachable, Timeout, NoService, ServiceDied, Overloaded)
"""The errors that a stream waits out."""


class Session(Operation):
    """A command's operation. It has the global options, and reports to standard error."""

    def __init__(self, bus: Client, settings: Settings, timeout: float) -> None:
        super().__init__(
            bus, timeout, has_explicit_timeout=settings.timeout is not None, names_cluster=settings.cluster is not None
        )
        self.settings = settings

    def report_note(self, text: str) -> None:
        print_note(text)

    def report_progress(self, text: str) -> None:
        if self.settings.output not in ("json", "yaml"):
            print_note(text)

    def report_state(self, summary: str) -> None:
        if sys.stderr.isatty():
            print_note(f"… {summary}")

    def report_warning(self, text: str) -> None:
        print_warning(text)

    def warn_before_acting(self, text: str) -> None:
        print_warning(text)
        if self.settings.output in ("json", "yaml"):
            self.warnings.append(text)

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

    from covey.bus.rpc.client import connect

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


def run_in_session[T](
    work: Callable[[Session], Awaitable[T]], *, timeout: float = 10.0, endless: bool = False, await_daemon: bool = False
) -> T:
    """Run a coroutine in a session. `timeout` is the default for --timeout; it is not enforced if `endless`."""
    with permanent_imports():
        import asyncio

        from covey.bus.rpc import client  # noqa: F401 (`connect_to_node` needs it)

        from .closed_pipe import until_stdout_closes

    global_settings = settings()
    seconds = global_settings.timeout_or(timeout)

    async def run() -> T:
        async with open_session(global_settings, seconds, await_daemon=await_daemon) as session:
            if endless:
                return await until_stdout_closes(work(session), global_settings)
            async with session.running():
                return await work(session)

    try:
        return asyncio.run(run())
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None  # A stream was interrupted twice.


def run_query[T](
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


def print_local_result[T](data: T, render: Render[T], *, code: int = 0) -> int:
    """Print a result that needs no daemon; the envelope's cluster and node are null."""
    print_result(Envelope(command_schema()), data, render(data), settings())
    return code


def command_schema() -> str:
    """Return the dotted name of the running command: `registry.get` for `covey registry get`."""
    return ".".join(click.get_current_context().command_path.split()[1:])
