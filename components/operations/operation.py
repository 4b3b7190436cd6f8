"""An *operation* is one command, or one call of a method of `bus.cluster` or `bus.nodes`.

It makes several calls under one deadline. `--help` loads this module, so it imports nothing heavy at the top.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Any, Unpack

from covey.errors import (
    CoveyError,
    KeyChanged,
    LocalDamaged,
    NoQuorum,
    NoService,
    NotOnline,
    Timeout,
    Unreachable,
    WrongCluster,
    from_wire,
)

if TYPE_CHECKING:
    from asyncio import Timeout as Timer

    from covey.bus.rpc.client import Client
    from covey.bus.rpc.typed.interface import CallOptions
    from covey.bus.server.interface import BrokerMethods
    from covey.components.interfaces.dcm import DcmMethods
    from covey.components.interfaces.groups import GroupsMethods
    from covey.components.interfaces.liveness import LivenessMethods
    from covey.components.interfaces.registry import RegistryMethods
    from covey.components.interfaces.resources import ResourcesMethods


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


class Operation(ABC):
    """A bus client with a deadline and warnings. A subclass decides how to report to the user.

    With `names_cluster`, each call names the node's cluster, so that a service of another one rejects it.
    """

    def __init__(self, bus: Client, timeout: float, *, has_explicit_timeout: bool, names_cluster: bool = False) -> None:
        import asyncio

        self.bus = bus
        self._has_explicit_timeout = has_explicit_timeout
        self._names_cluster = names_cluster
        self.warnings: list[str] = []
        """What the user is told together with the result."""
        self.timeout = timeout
        self._now = asyncio.get_running_loop().time
        self.end = self._now() + timeout
        self.timer: Timer | None = None
        """Enforces the timeout, unless the operation is a stream."""
        self.timeout_hint = TIMEOUT_HINT
        self.timeout_message = f"no response within {timeout:g} s"
        """The error's message if the timer expires. An operation that waits for a state replaces it."""
        self._follows_stops = False

    @abstractmethod
    def report_note(self, text: str) -> None:
        """Report why the operation is delayed."""

    @abstractmethod
    def report_progress(self, text: str) -> None:
        """Report an intermediate step. A subclass may omit it, since the final result has the same information."""

    @abstractmethod
    def report_state(self, summary: str) -> None:
        """Report the latest state of what the operation waits for."""

    @abstractmethod
    def report_warning(self, text: str) -> None:
        """Report a warning at once."""

    def warn_before_acting(self, text: str) -> None:
        """Report a consequence of the next step at once, because that step may cut the user off."""
        self.report_warning(text)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Enforce the deadline on a block; raises Timeout."""
        import asyncio

        try:
            async with asyncio.timeout(self.remaining_seconds) as self.timer:
                yield
        except TimeoutError:
            raise Timeout(self.timeout_message, self.timeout_hint) from None
        except Unreachable as error:
            await self._raise_if_in_other_cluster(error)
            raise

    @property
    def remaining_seconds(self) -> float:
        """Seconds until the operation's timeout."""
        end = self.timer.when() if self.timer is not None else None
        return max((self.end if end is None else end) - self._now(), 0.0)

    def restart_timeout(self, timeout: float) -> None:
        """Give the operation this many seconds from now."""
        self.end = self._now() + timeout
        self.timeout_message = f"no response within {timeout:g} s"
        if self.timer is not None:
            self.timer.reschedule(self.end)

    def extend_timeout(self, seconds: float) -> None:
        """Add to the default timeout. An explicit one stays."""
        if seconds and self.timer is not None and not self._has_explicit_timeout:
            self.end = self._now() + self.remaining_seconds + seconds
            self.timer.reschedule(self.end)

    @contextmanager
    def pausing_timeout(self) -> Iterator[None]:
        """Leave a block of local work, which makes no calls, out of the default timeout. An explicit one stays."""
        if self.timer is None or self._has_explicit_timeout:
            yield
            return
        remaining = self.remaining_seconds
        self.timer.reschedule(None)
        try:
            yield
        finally:
            self.end = self._now() + remaining
            self.timer.reschedule(self.end)

    @asynccontextmanager
    async def extending_timeout_for_stops(self, *nodes: int | None) -> AsyncIterator[None]:
        """Extend the default timeout while a stopping component on one of `nodes` asks for more time.

        None is the local node. An explicit timeout stays as it is.
        """
        from covey.components.client.stop_extensions import follow_stop_extensions

        if self.timer is None or self._has_explicit_timeout:
            yield
            return
        self._follows_stops = True  # Calls in the block get no default timeout, since the deadline can still move.
        try:
            async with follow_stop_extensions(self.bus, nodes, self.timer, self.timeout):
                yield
        finally:
            self._follows_stops = False

    # These import their interfaces on first use, so that `--help` loads none and a command only those that it calls.

    def broker(self, **options: Unpack[CallOptions]) -> BrokerMethods:
        from covey.bus.server.interface import call_broker

        return call_broker(self, **options)

    def dcm(self, **options: Unpack[CallOptions]) -> DcmMethods:
        from covey.components.interfaces.dcm import call_dcm

        return call_dcm(self, **options)

    def groups(self, **options: Unpack[CallOptions]) -> GroupsMethods:
        """Return the methods of Group Services."""
        from covey.components.interfaces.groups import call_groups

        return call_groups(self, **options)

    def liveness(self, **options: Unpack[CallOptions]) -> LivenessMethods:
        from covey.components.interfaces.liveness import call_liveness

        return call_liveness(self, **options)

    def registry(self, **options: Unpack[CallOptions]) -> RegistryMethods:
        from covey.components.interfaces.registry import call_registry

        return call_registry(self, **options)

    def resources(self, **options: Unpack[CallOptions]) -> ResourcesMethods:
        """Return the methods of the Resource Manager."""
        from covey.components.interfaces.resources import call_resources

        return call_resources(self, **options)

    async def call(
        self, service: str, verb: str, /, *arguments: Any, node: int | str | None = None, **keywords: Any
    ) -> Any:
        """Like `Client.call`. The default timeout is the remaining time, so a stream must give its own."""
        keywords.setdefault("timeout", None if self._follows_stops else self.remaining_seconds)
        keywords.setdefault("cluster", self.bus.node.cluster_id if self._names_cluster else "")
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
        from covey.components.interfaces.dcm import call_dcm

        try:
            verdict = await call_dcm(self.bus, timeout=IDENTITY_CHECK_TIMEOUT_SECONDS).node_verdict()
        except CoveyError:
            return
        if verdict.code in IDENTITY_FAILURE_CODES:
            raise from_wire(verdict.code, verdict.reason, verdict.fix or "") from None

    async def _raise_if_in_other_cluster(self, error: Unreachable) -> None:
        """Raise the error with a better explanation, if the node that cannot be reached is in another cluster."""
        from covey.components.interfaces.dcm import call_dcm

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
