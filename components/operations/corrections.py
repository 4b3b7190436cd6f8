"""Waits for the changes that nodes make outside a rollout.

A *correction* is a change of a resource whose declaration stays the same: the resource has drifted, a secret file has
changed, a value that it refers to has changed, or its controller has other settings. It has no rollout, so the nodes
are asked directly.
"""

import asyncio
import math
from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from covey.bus.text.control_characters import one_line
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.health import NodeStatus
from covey.components.interfaces.resources import DeclaredDifference
from covey.components.records.declarations import DECLARATIONS_PREFIX, RESOURCES_SECTION, controller_of
from covey.errors import CoveyError, Failed, NoQuorum

from .operation import Operation
from .waiting import poll_until, with_transient_timeout

CALL_TIMEOUT_SECONDS = 10.0

DISCOVERY_WAIT_SECONDS = 30.0
"""How long a node waits for a new discovery before it responds. It allows no more."""


class _State(IntEnum):
    """How far a correction is. The lowest state among all corrections decides how long the wait goes on."""

    RUNNING = 1
    """The node is making it, or a rollout is running that may include it."""
    FAILING = 2
    """Its last attempt has failed."""
    BLOCKED = 3
    """The node makes no attempt, for example while the controller starts or another declaration must go first."""


PATIENCE_SECONDS = {_State.RUNNING: math.inf, _State.FAILING: 10.0, _State.BLOCKED: 60.0}
"""For how long a state is not yet final. A node repeats a failed change several times within 10 s."""


class _Pending(NamedTuple):
    """A correction that a node has not finished."""

    state: _State
    message: str


async def wait_for_dependants(operation: Operation, context: str = "") -> None:
    """Wait until all declarations with references have followed their sources, where no plan says which must."""

    async def fetch() -> list[NodeChange]:
        entries = await with_transient_timeout(read_prefix(operation.bus, DECLARATIONS_PREFIX))
        names = [entry.key.removeprefix(DECLARATIONS_PREFIX) for entry in entries if "sources" in entry.value]
        return [NodeChange(RESOURCES_SECTION, name, [], "", "", "set", "") for name in names]

    rows = await poll_until(operation, fetch, lambda _: "", lambda _: True, "the declarations")
    await wait_for_corrections(operation, rows, context)


async def wait_for_corrections(operation: Operation, rows: Sequence[NodeChange], context: str) -> None:
    """Wait until the online nodes have made some corrections. Raises Failed, starting with `context`.

    A row without nodes is for all.
    """
    if not rows:
        return
    clock = asyncio.get_running_loop().time
    first_seen: dict[_State, float] = {}
    # A row is "unknown" if its controller gets other settings, and a listing from before that proves nothing.
    needs_discovery = any(row.action == "unknown" for row in rows)
    nodes = _Nodes(operation, rows, needs_discovery)

    async def fetch() -> list[_Pending]:
        return await with_transient_timeout(nodes.list_pending())

    def describe(pending: list[_Pending]) -> str:
        return pending[0].message if pending else ""

    def is_final(pending: list[_Pending]) -> bool:
        if not pending:
            return True
        state = pending[0].state
        return clock() >= first_seen.setdefault(state, clock()) + PATIENCE_SECONDS[state]

    if pending := await poll_until(operation, fetch, describe, is_final, "the planned changes of resources"):
        message = f"{context}a resource is not as declared on {describe(pending)}"
        raise Failed(message, "fix the cause and apply again; see `covey cluster drift`")


class _Nodes:
    """Asks the online nodes about the corrections `rows`. With `needs_discovery`, only new listings count."""

    def __init__(self, operation: Operation, rows: Sequence[NodeChange], needs_discovery: bool) -> None:
        self._operation = operation
        self._rows = rows
        self._needs_discovery = needs_discovery
        self._discovered: set[int] = set()
        """The numbers of the nodes whose new discoveries have finished."""

    async def list_pending(self) -> list[_Pending]:
        """Return the unfinished corrections, with the lowest state first."""
        cluster = await self._operation.dcm(timeout=CALL_TIMEOUT_SECONDS).cluster_status()
        if not cluster.quorate:
            raise NoQuorum("this node has no quorum")
        online = [node for node in cluster.nodes if node.state == "online"]
        by_node = await asyncio.gather(*map(self._ask, online))
        pending = sorted(each for of_node in by_node for each in of_node)
        if not pending:
            planned = {name for row in self._rows for name in row.nodes}
            if absent := [node.name for node in cluster.nodes if node.name in planned and node not in online]:
                self._operation.warnings.append(f"this did not wait for nodes that are not online: {', '.join(absent)}")
            return []
        rollout = await self._operation.resources(timeout=CALL_TIMEOUT_SECONDS).rollout_status()
        if rollout.state == "running":  # Under `rollout:`, a changed secret reaches each node in its turn.
            return [each._replace(state=_State.RUNNING) for each in pending]
        return pending

    async def _ask(self, node: NodeStatus) -> list[_Pending]:
        """Return one node's unfinished corrections. Any node may be the one that acts for a cluster-scoped class."""
        names = {row.name for row in self._rows if _may_concern(row, node.name)}
        if not names:
            return []
        fresh = self._needs_discovery and node.number not in self._discovered
        wait = DISCOVERY_WAIT_SECONDS if fresh else CALL_TIMEOUT_SECONDS
        resources = self._operation.resources(node=node.number, timeout=wait + CALL_TIMEOUT_SECONDS)
        try:
            declared = await resources.declared(fresh=fresh, wait=wait)
        except CoveyError as error:
            return [_Pending(_State.BLOCKED, f"{node.name}: its resources cannot be checked: {error.message}")]
        items = [item for item in declared.items if item.name in names and not item.is_left]
        if all(item.state != "unknown" for item in items):  # An unfinished discovery makes its resources unknown.
            self._discovered.add(node.number)
        return [
            _Pending(_state_of(each), one_line(f"{node.name}: resources/{each.name}: {each.message}")) for each in items
        ]


def _may_concern(row: NodeChange, node: str) -> bool:
    return not row.nodes or node in row.nodes or any(map(controller_of, row.nodes))


def _state_of(item: DeclaredDifference) -> _State:
    if item.is_in_progress:
        return _State.RUNNING
    return _State.FAILING if item.state in ("failed", "invalid") else _State.BLOCKED
