"""`covey.connect`: the bus client, extended with the registry, resources, queues, groups, leases and locks."""

import asyncio
import math
import os
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from covey.bus.rpc.binding import ClusterBinding
from covey.bus.rpc.client import DEFAULT_TIMEOUT_SECONDS, Client, opened
from covey.bus.rpc.local_endpoint import endpoint_of, find_endpoint
from covey.bus.rpc.middleware import Middleware
from covey.components.records.registry_keys import LOCKS_PREFIX
from covey.config.fields.quantity_text import DurationLike, to_seconds
from covey.errors import ConnectionLost, CoveyError, ServiceDied, Timeout, UsageError

from .built_in import BUILT_IN
from .groups import Group, GroupEvents
from .locks.client import Lease, Lock, LockRenewal, Renewal, describe_contender, read_holders
from .locks.lease_machine import LeaseMachine
from .locks.lock_machine import LockMachine
from .locks.queue import LockHolder, escape_name, lock_prefix
from .locks.spare_leases import SpareLeases
from .many_nodes import call_all
from .providers import Providers
from .readiness import NeverWaiting, wait_for_node
from .registry.api import Registry
from .resources import Resources

if TYPE_CHECKING:
    from covey.components.operations.cluster import Cluster
    from covey.components.operations.nodes import Nodes
    from pydantic import BaseModel

    from .queues.api import Queue
    from .queues.events import EventProducer

hosted_nodes: dict[Path, tuple[threading.Thread, asyncio.AbstractEventLoop]] = {}
"""The thread and the loop of each node that a test runs in this process, by state directory."""


class Connection(Client):
    """A bus client that also has the `registry` and the `resources`, joins groups, and holds leases and locks."""

    _BUILT_IN = BUILT_IN

    def __init__(
        self,
        endpoint: str,
        name: str = "",
        component: bool = False,
        read_only: bool = False,
        *,
        wait_for_node: float | None = None,
    ) -> None:
        """With `wait_for_node`, the connection has `wait_for_ready`, and `open` waits for up to that many seconds."""
        super().__init__(endpoint, name, component, read_only)
        self.waits_for_ready = wait_for_node is not None
        self._wait_for_node = wait_for_node
        self._never_waiting = cast(Connection, NeverWaiting(self)) if self.waits_for_ready else self
        self.registry = Registry(self)
        self.resources = Resources(self._never_waiting)
        self._renewals: set[Renewal] = set()
        self._spare_leases = SpareLeases()
        self._event_producer: EventProducer | None = None
        self._providers = Providers()

    @property
    def cluster(self) -> "Cluster":  # noqa: UP037
        """The cluster's status and settings."""
        from covey.components.operations.cluster import Cluster  # This would slow down the start of every program.

        return Cluster(self._never_waiting)

    @property
    def nodes(self) -> "Nodes":  # noqa: UP037
        """The maintenance of the cluster's nodes."""
        from covey.components.operations.nodes import Nodes  # This would slow down the start of every program.

        return Nodes(self._never_waiting)

    @property
    def state_directory(self) -> Path:
        """The state directory of the daemon."""
        return Path(self._endpoint.removeprefix("ipc://")).parents[1]

    @property
    def holds_leases(self) -> bool:
        """Whether a lease or a lock is being renewed."""
        return bool(self._renewals)

    async def open(self) -> None:
        """Connect and wait for the broker's welcome; raises NoDaemon, NameTaken, Denied, WrongCluster."""
        if self._wait_for_node is not None:
            await wait_for_node(self.state_directory, self.binding.required, self._wait_for_node)
        await super().open()

    async def close(self) -> None:
        """Disconnect, ending all calls, services and subscriptions. Leases and locks still held are lost.

        Then raises Denied if the broker has denied an event since the last `flush`, unless an exception is being
        handled.
        """
        for renewal in list(self._renewals):
            renewal.skip_revoke = True
            renewal.stop(ConnectionLost("the connection was closed"))
        self._providers.close()
        try:
            await self._spare_leases.close()
        finally:
            await super().close()

    async def call_all(
        self,
        service: str,
        verb: str,
        arguments: "Mapping[str, Any] | BaseModel | None" = None,  # noqa: UP037
        /,
        *,
        nodes: Mapping[str, str] | None = None,
        timeout: DurationLike | None = DEFAULT_TIMEOUT_SECONDS,
        **keywords: Any,
    ) -> dict[str, Any]:
        """Call a method on all nodes at the same time. Return each node's result or `CoveyError` by its name.

        `nodes` selects the nodes that have all these labels; if none has, the result is empty. A node that is down has
        an error. `timeout` is for the whole call, which needs no quorum. Arguments and other options are as in `call`.

        Raises an error only if no node was called: UsageError, NotDefined outside a cluster, or that of the daemon.
        """
        timeout = None if timeout is None else to_seconds(timeout)
        try:
            return await call_all(
                self._never_waiting, service, verb, arguments, nodes=nodes, timeout=timeout, **keywords
            )
        except CoveyError as error:
            if isinstance(error, ConnectionLost | ServiceDied | Timeout):  # Their hints warn of an effect.
                error.hint = "no node was called; try again"
            error.may_have_run = False
            raise

    def queue(self, name: str) -> "Queue":  # noqa: UP037
        """Return a durable queue of jobs, which needs no definition."""
        from .queues.api import Queue  # Imported late, so that commands start faster.

        return Queue(self._never_waiting, name)

    async def _publish_durably(
        self, topic: str, body: Any, cause: str, id: str | None, key: str | None, give_up_after: DurationLike | None
    ) -> None:
        if self._event_producer is None:
            from .queues.events import EventProducer  # Imported late, so that commands start faster.

            self._event_producer = EventProducer(self._never_waiting)
        await self._event_producer.publish(topic, body, cause, id, key, give_up_after)

    async def _name_other_nodes(self, error: CoveyError, service: str, seconds: float) -> None:
        if not self._is_component:
            # With `wait_for_ready`, the call is about to be repeated, and a later error has the result of the search.
            await self._providers.improve_hint(
                self._never_waiting, error, service, 0 if self.waits_for_ready else seconds
            )

    def group(self, name: str, state: Any = b"", voted: Iterable[str] = ()) -> Group:
        """Return a group membership for `async with`, which joins on entry and leaves on exit.

        For a new group, `state` is the initial state and `voted` lists what needs a vote: `join`, `expel`, `state`.
        """
        return Group(self._never_waiting, name, state, voted)

    def group_events(self, name: str) -> GroupEvents:
        """Return an async iterator over a group's future events, without joining it."""
        return GroupEvents(self._never_waiting, name)

    def lease(
        self,
        ttl: DurationLike = 10.0,
        *,
        margin: DurationLike | None = None,
        on_renew: Callable[[float], object] | None = None,
        lease: str | None = None,
    ) -> Lease:
        """Return a lease for `async with`, which grants it on entry, renews it and revokes it on exit.

        If renewals fail until `margin` seconds before the lease could expire, the block is cancelled and LeaseLost is
        raised. `on_renew` is called with the first deadline and each later one. `lease` is the id of an existing lease
        to adopt.
        """
        machine = LeaseMachine(to_seconds(ttl), None if margin is None else to_seconds(margin), lease)
        return Lease(Renewal(self._never_waiting, machine, on_renew, self._renewals))

    def lock(
        self,
        name: str,
        ttl: DurationLike = 10.0,
        *,
        value: Any = None,
        wait: bool | DurationLike = True,
        margin: DurationLike | None = None,
        on_renew: Callable[[float], object] | None = None,
        lease: str | None = None,
    ) -> Lock:
        """Return a cluster-wide lock for `async with`, which waits for it on entry and releases it on exit.

        Losing the lock cancels the block and raises LockLost. `wait` is False or a duration to raise LockBusy
        instead of waiting indefinitely. Others can read `value` with `lock_holder`. See `lease` for the other options.
        """
        margin = None if margin is None else to_seconds(margin)
        machine = LockMachine(name, describe_contender(self, value), to_seconds(ttl), margin, lease)
        renewal = LockRenewal(self._never_waiting, machine, on_renew, self._renewals, self._spare_leases)
        return Lock(renewal, to_seconds(wait))

    async def lock_holder(self, name: str) -> LockHolder | None:
        """Return who holds a lock, or None if it is free."""
        return next(iter(await read_holders(self._never_waiting, lock_prefix(name))), None)

    async def locks(self, prefix: str = "") -> list[LockHolder]:
        """Return the holders of all locks whose names start with `prefix`."""
        return await read_holders(self._never_waiting, LOCKS_PREFIX + escape_name(prefix))


def check_hosted_node(connection: Connection, loop: asyncio.AbstractEventLoop | None) -> None:
    """Raise UsageError if waiting in this thread, on `loop` or without one, would keep the node from running."""
    node_thread, node_loop = hosted_nodes.get(connection.state_directory, (None, None))
    if node_thread is threading.current_thread() and node_loop is not loop:
        raise UsageError(
            "a node of the `node` or `cluster` fixture cannot respond while the test's own thread waits for it",
            "use the fixture `live_node` to test a program, or use `node.bus` inside `node.run`",
        )


def load_middleware(entries: Iterable[Middleware | str]) -> list[Middleware]:
    """Replace each name with the middleware that a plugin supplies under it."""
    if isinstance(entries, str) or not isinstance(entries, Iterable):
        raise UsageError("`middleware` must be a list", "put it in square brackets")
    entries = list(entries)
    objects = [entry for entry in entries if not isinstance(entry, str)]
    if len(objects) == len(entries):
        return objects
    from covey.plugins.middleware import resolve_middleware  # Imported late, so that commands start faster.

    return resolve_middleware(entries, Middleware)


def make_connection(
    state: str | os.PathLike[str] | None,
    name: str,
    read_only: bool,
    cluster: str | None,
    middleware: Iterable[Middleware | str],
    wait_for_ready: bool = False,
    label: str = "",
    connect_timeout: float = math.inf,
) -> Connection:
    """Return a connection with the options of `connect`, which is not open yet.

    With `wait_for_ready`, opening it waits for the node for up to `connect_timeout` seconds.
    """
    if wait_for_ready:
        connection = Connection(endpoint_of(state), name, read_only=read_only, wait_for_node=connect_timeout)
    else:
        connection = Connection(find_endpoint(state), name, read_only=read_only)
    connection.binding = ClusterBinding(cluster)
    connection.middleware = load_middleware(middleware)
    connection.label = label
    return connection


@asynccontextmanager
async def connect(
    state: str | os.PathLike[str] | None = None,
    *,
    name: str = "",
    read_only: bool = False,
    cluster: str | None = None,
    middleware: Iterable[Middleware | str] = (),
    wait_for_ready: bool = False,
    label: str = "",
) -> AsyncIterator[Connection]:
    """Connect to the daemon of a state directory (default: $COVEY_STATE, /var/lib/covey or ~/.local/state/covey).

    Raises NoDaemon if none runs there.

    `name` is the client's name on the bus. By default the broker assigns one. With `read_only`, the connection reads
    what its user may read, and changes nothing.

    The connection is bound to the first cluster that it finds the node in, or to the one whose name or id is `cluster`.
    While the node is not in that cluster, it raises WrongCluster. With `cluster="any"`, it follows the node instead.

    `middleware` lists `covey.Middleware` objects, or names that plugins supply. The first is outermost.

    With `wait_for_ready`, connecting waits for the node without a limit. A `call`, `send`, `publish` or registry
    operation that certainly did not run waits within its timeout for the node or the service.

    The tap shows a program that provides no service under its `label`. Unlike `name`, that need not be unique.
    """
    connection = make_connection(state, name, read_only, cluster, middleware, wait_for_ready, label)
    check_hosted_node(connection, asyncio.get_running_loop())
    async with opened(connection):
        yield connection
