"""State machines that modify or remove a definition by compare-and-set with retries.

`Change` (steps c1 to c3) reads, decides and writes. `UndefineCoordinator` (u1 to u3, u6) takes a node offline, writes
its tombstone and notifies it. Pure: no I/O.

Invariants: 1. Every write follows a read that permits it. 2. A node is notified only after its tombstone exists. 3.
`Finish` is the last effect and occurs once. 4. Repeating a request gives the same outcome.

`node/crash_points.py` defines the step labels, which are logged steps and crash-injection points.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import msgspec

from ....bus.machine import ImpossibleTransition
from ....errors import CoveyError, NodeOnline, NotFound, Refused
from ...interfaces.nodes import UndefinedNode
from ..definitions import NodeDefinition, ServerList
from ..node_transactions import NodeEntry, Transaction
from .exclusions import undefine_and_exclude

MAX_WRITE_ATTEMPTS = 5
"""Attempts before giving up on write conflicts."""

# --- inputs ---------------------------------------------------------------------------------------------------


class Requested(msgspec.Struct, frozen=True):
    """The request arrived."""


class ReadFinished(msgspec.Struct, frozen=True):
    """The result of a linearizable registry read."""

    data: Any


class WriteFinished(msgspec.Struct, frozen=True):
    """The transaction committed, or failed its comparison."""

    succeeded: bool


class NodeLeft(msgspec.Struct, frozen=True):
    """The node left the view."""


class Notified(msgspec.Struct, frozen=True):
    """The notification finished; `erased` is whether the node erased its data."""

    erased: bool


class Failed(msgspec.Struct, frozen=True):
    """The last effect failed, or its outcome is unknown."""

    error: CoveyError


Input = Requested | ReadFinished | WriteFinished | NodeLeft | Notified | Failed

# --- effects --------------------------------------------------------------------------------------------------


class ReadRegistry(msgspec.Struct, frozen=True):
    """Read the registry linearizably. Yields `ReadFinished` or `Failed`."""

    number: int = 0


class Write(msgspec.Struct, frozen=True):
    """Run a transaction. Yields `WriteFinished` or `Failed`."""

    transaction: Transaction


class TakeOffline(msgspec.Struct, frozen=True):
    """Take the node offline and wait until it leaves the view. Yields `NodeLeft` or `Failed`."""

    number: int


class Notify(msgspec.Struct, frozen=True):
    """Notify the node that it was undefined. Yields `Notified`."""

    node: NodeDefinition


class StepReached(msgspec.Struct, frozen=True):
    """A step was reached."""

    step: str


class Finish(msgspec.Struct, frozen=True):
    """The operation ended with a result or an error."""

    result: Any = None
    error: CoveyError | None = None


Effect = ReadRegistry | Write | TakeOffline | Notify | StepReached | Finish
State = Literal["new", "reading", "leaving", "writing", "notifying", "done"]


class Change:
    """One compare-and-swap with retries, from `Requested` to `Finish`.

    `decide` maps the data read to a transaction (None: no change) and a result, or raises. After `max_attempts`
    conflicts the change fails with `conflict_error`.
    """

    def __init__(
        self,
        decide: Callable[[Any], tuple[Transaction | None, Any]],
        conflict_error: CoveyError,
        max_attempts: int = MAX_WRITE_ATTEMPTS,
    ) -> None:
        self.state: State = "new"
        self._decide = decide
        self._conflict_error = conflict_error
        self._max_attempts = max_attempts
        self._result: Any = None
        self._conflicts = 0

    def step(self, input: Input) -> list[Effect]:
        """Process one input and return its effects in order."""
        match self.state, input:
            case "new", Requested():
                self.state = "reading"
                return [StepReached("c1"), ReadRegistry()]
            case "reading", ReadFinished(data):
                try:
                    transaction, self._result = self._decide(data)
                except CoveyError as error:
                    return self._finish(error)
                if transaction is None:
                    return self._finish()
                self.state = "writing"
                return [StepReached("c2"), Write(transaction)]
            case "writing", WriteFinished(succeeded):
                if succeeded:
                    return [StepReached("c3"), *self._finish()]
                self._conflicts += 1
                if self._conflicts >= self._max_attempts:
                    return self._finish(self._conflict_error)
                self.state = "reading"
                return [ReadRegistry()]
            case (("reading" | "writing"), Failed()):
                return self._finish(input.error)
        raise ImpossibleTransition(f"change: {self.state} + {type(input).__name__}")

    def _finish(self, error: CoveyError | None = None) -> list[Effect]:
        self.state = "done"
        return [Finish(None if error else self._result, error)]


class UndefineFacts(msgspec.Struct, frozen=True):
    """What an undefine reads: the node's entry, whether it is in the view, and the registry servers."""

    entry: NodeEntry | None
    online: bool
    servers: ServerList


class UndefineCoordinator:
    """One undefine, coordinated by node `own_number`, from `Requested` to `Finish`."""

    def __init__(self, number: int, own_number: int) -> None:
        self.state: State = "new"
        self.number = number
        self._own_number = own_number
        self._entry: NodeEntry | None = None
        self._conflicts = 0

    def step(self, input: Input) -> list[Effect]:
        """Process one input and return its effects in order."""
        match self.state, input:
            case "new", Requested():
                self.state = "reading"
                return [StepReached("u1"), ReadRegistry(self.number)]
            case "reading", ReadFinished(facts):
                return self._on_read(facts)
            case "leaving", NodeLeft():
                return [StepReached("u2"), *self._write()]
            case "writing", WriteFinished(succeeded):
                return self._on_write_finished(succeeded)
            case "notifying", Notified(erased):
                # The undefine succeeds either way: a node that missed it finds the tombstone at its next join.
                return [*([StepReached("u6")] if erased else []), *self._finish(erased)]
            case (("reading" | "leaving" | "writing"), Failed(error)):
                return self._finish(False, error)
        raise ImpossibleTransition(f"undefine {self.number}: {self.state} + {type(input).__name__}")

    def _on_read(self, facts: UndefineFacts) -> list[Effect]:
        """Decide the next step. After a write conflict this runs again, with `_entry` from the earlier read."""
        if facts.entry is None:
            if self._entry is not None:
                # It was undefined concurrently.
                return self._notify()
            return self._finish(
                False, NotFound(f"no node has the number {self.number}", "`covey node ls` lists the nodes")
            )
        if self._entry is not None and facts.entry.definition.definition_id != self._entry.definition.definition_id:
            # It was undefined concurrently, and the number now belongs to a new definition.
            return self._notify()
        self._entry = facts.entry
        if self.number in facts.servers.all:
            name = facts.entry.definition.name
            remedy = f"`covey registry undefine-server {name}`"
            if facts.servers.servers == (self.number,):
                hint = f"`covey registry define-server` another node first, then {remedy}"
                return self._finish(False, Refused(f"node {name} is the last registry server", hint))
            return self._finish(False, Refused(f"node {name} is a registry server", f"{remedy} first"))
        if self.number == self._own_number:
            return self._finish(
                False,
                NodeOnline(
                    "an online node cannot undefine itself",
                    "run `covey node undefine` on another node of the cluster",
                ),
            )
        if facts.online:
            self.state = "leaving"
            return [TakeOffline(self.number)]
        return self._write()

    def _write(self) -> list[Effect]:
        assert self._entry is not None
        self.state = "writing"
        return [Write(undefine_and_exclude(self._entry))]

    def _on_write_finished(self, succeeded: bool) -> list[Effect]:
        if succeeded:
            return [StepReached("u3"), *self._notify()]
        self._conflicts += 1
        if self._conflicts >= MAX_WRITE_ATTEMPTS:
            assert self._entry is not None
            name = self._entry.definition.name
            return self._finish(False, Refused(f"too many concurrent changes to node {name}", "try again"))
        self.state = "reading"
        return [ReadRegistry(self.number)]

    def _notify(self) -> list[Effect]:
        assert self._entry is not None
        self.state = "notifying"
        return [Notify(self._entry.definition)]

    def _finish(self, erased: bool, error: CoveyError | None = None) -> list[Effect]:
        self.state = "done"
        if error is not None or self._entry is None:
            return [Finish(None, error)]
        return [Finish(UndefinedNode(self.number, self._entry.definition.name, erased))]
