"""The stored state of a rollout, and the version of each declaration that it gives to a node. Pure: no I/O.

An apply stores a `Change` for each declaration that some node does not have yet, with the versions that the nodes keep
meanwhile. `Progress` has the nodes' turns. `README.md` defines the states of a change.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from ..model.assignment import Assignment, Turn
from ..model.declaration import FILE_CLASS, Declaration

RolloutState = Literal["none", "running", "stuck", "halted", "waiting", "complete"]
TurnState = Literal["applying", "failing", "done", "failed", "lost", "offline"]
ACTIVE = ("applying", "failing")
HALTING = ("failed", "lost")


class Node(NamedTuple):
    """A defined node. `id` is that of its definition, because numbers are reused and names change.

    `given_up` has the reason for each declaration that the node has given up outside a turn. A node that `is_upgraded`
    has `CHECKS_FEATURE`.
    """

    id: str
    name: str
    is_online: bool = True
    given_up: Mapping[str, str] = {}
    is_upgraded: bool = True


class Received(msgspec.Struct, frozen=True):
    """A version that some nodes have received from an earlier rollout, which did not complete."""

    declaration: Declaration | None
    nodes: list[str]


class Failure(msgspec.Struct, frozen=True):
    """Why an earlier rollout could not go on: the id of the node, the declaration at fault, and the message."""

    node: str
    declaration: str
    message: str


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the nodes enforce before their turn: `previous`, or what they have `received`.

    An earlier rollout has given the wanted version to the nodes in `done`, and to those in `begun` without an outcome.
    The `doubtful` nodes have tried some version without success, so they need a turn whatever they enforce.
    The `companions` of a removal are the declarations that its apply has changed, one of which may replace it.
    """

    previous: Declaration | None = None
    received: tuple[Received, ...] = msgspec.field(default=(), name="held")
    done: tuple[str, ...] = ()
    begun: tuple[str, ...] = ()
    doubtful: tuple[str, ...] = ()
    parked: Failure | None = None
    companions: tuple[str, ...] = ()

    def earlier(self, node: Node) -> Declaration | None:
        """Return the version to which a node returns if its turn fails."""
        return next((each.declaration for each in self.received if node.id in each.nodes), self.previous)

    def has_reached(self, node: Node) -> bool:
        """Return whether an earlier rollout has given the wanted version to a node."""
        return node.id in self.done or node.id in self.begun

    def needs_turn(self, wanted: Declaration, node: Node) -> bool:
        """A change of `nodes`, or of another node's values, is no change for a node that had the declaration."""
        if not concerns(wanted, node) or node.id in self.done:
            return False
        earlier, own = own_version(self.earlier(node), node), own_version(wanted, node)
        return node.id in self.doubtful or not (earlier and own) or replace(earlier, nodes=own.nodes) != own


class TurnRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's last turn. An `offline` node gets another one if it returns in time.

    `run` identifies the failover services that ran on the node when the turn began. If others run there later, the node
    can check more, and gets a turn that `is_further`. It has finished the `kept` changes, whatever becomes of the rest.
    """

    id: str
    state: TurnState
    declaration: str = ""
    message: str = ""
    run: str = ""
    is_further: bool = False
    kept: tuple[str, ...] = ()


class Report(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `Outcome` of a turn, as it is stored."""

    turn: str
    failed: str = ""
    message: str = ""
    is_final: bool = False
    absent: tuple[str, ...] = ()


class Progress(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of a rollout that changes. `turns` is by node id, and `issued` counts them.

    Nodes take turns in the order of their `ranks`, and then of their numbers. `completed` outlasts the changes.
    `arriving` names, by class, the nodes that get the class from the controller settings of the same apply.
    `unchecked` says of each such change whether the nodes go back if it fails.
    """

    id: str = ""
    started: str | None = None
    state: RolloutState = "none"
    unproved: tuple[str, ...] = ()
    turns: dict[str, TurnRecord] = {}
    issued: int = 0
    ranks: dict[str, int] = {}
    arriving: dict[str, tuple[str, ...]] = {}
    completed: tuple[str, ...] = ()
    unchecked: dict[str, bool] = {}

    @property
    def is_open(self) -> bool:
        """Whether nodes may still have previous values."""
        return self.state not in ("none", "complete")

    def active_turn(self, node_id: str) -> str:
        """Return the id of the turn that a node is taking, or ""."""
        record = self.turns.get(node_id)
        return record.id if record and record.state in ACTIVE else ""


class Rollout:
    """The wanted declarations and tombstones, and those among them that are being rolled out."""

    def __init__(self, wanted: Mapping[str, Declaration], changes: Mapping[str, Change], progress: Progress) -> None:
        self.wanted = wanted
        self.changes = {name: change for name, change in changes.items() if name in wanted and progress.is_open}
        self.parked = {name: change.parked for name, change in self.changes.items() if change.parked}
        self._pending: dict[tuple[str, str], frozenset[str]] = {}
        self._changes_by_node: dict[str | None, list[str]] = {}  # None stands for all nodes.
        for name in self.changes:
            for node_name in wanted[name].nodes or [None]:
                self._changes_by_node.setdefault(node_name, []).append(name)
        self.set_progress(progress)

    def set_progress(self, progress: Progress) -> None:
        """Follow a step of the same rollout."""
        self.progress = progress
        self.unproved = frozenset(progress.unproved)

    def assignment(self, node: Node) -> Assignment:
        """Return what a node must enforce now."""
        versions = ((name, own_version(self.version(name, node), node)) for name in self.wanted)
        declarations = {name: version for name, version in versions if version is not None}
        for name in self._premature_removals(declarations, node):
            del declarations[name]
        reserved = frozenset(name for name, goes_back in self.progress.unchecked.items() if goes_back)
        lacking = {name: self.wanted[name] for name in self._changes_for(node) if name not in declarations}
        if not (turn_id := self.progress.active_turn(node.id)):
            return Assignment(declarations, None, reserved, lacking)
        names = self.turn_names(node)
        for name in names & declarations.keys():
            # A node that is named waits for the class, instead of reporting it absent before its controller starts.
            if node.name in self.progress.arriving.get(declarations[name].cls, ()):
                declarations[name] = replace(declarations[name], nodes=(node.name,))
        is_further = self.progress.turns[node.id].is_further
        repeated = frozenset(name for name in names if node.id in self.changes[name].doubtful and not is_further)
        return Assignment(declarations, Turn(turn_id, names, repeated), reserved, lacking, self.unproved)

    def _premature_removals(self, declarations: Mapping[str, Declaration], node: Node) -> list[str]:
        """A removal must not overtake the changes that replace its resource, nor their check unless it is of a file."""
        removals = [name for name, each in declarations.items() if each.tombstone and name in self.changes]
        # One that an earlier rollout has given to the node belongs to changes that the node keeps too.
        removals = [name for name in removals if name in self.unproved or not self.changes[name].has_reached(node)]
        others = [name for name in self.pending(node) if not self.wanted[name].tombstone] if removals else []
        is_behind = not all(self.has_wanted(name, node) for name in others)
        is_unchecked = not self.progress.unchecked.keys().isdisjoint(others)
        return [name for name in removals if is_behind or (is_unchecked and declarations[name].cls != FILE_CLASS)]

    def pending(self, node: Node) -> frozenset[str]:
        """Return the declarations for which a node needs a turn in this rollout, even if it has had it."""
        if (node.id, node.name) not in self._pending:
            names = (name for name in self._changes_for(node) if name not in self.parked)
            self._pending[node.id, node.name] = frozenset(
                name for name in names if self.changes[name].needs_turn(self.wanted[name], node)
            )
        pending = self._pending[node.id, node.name]
        return pending.difference(kept) if (kept := self.kept(node)) else pending

    def kept(self, node: Node) -> tuple[str, ...]:
        """Return the changes that a node has finished before a failover service's check reopened its turn."""
        record = self.progress.turns.get(node.id)
        return record.kept if record else ()

    def turn_names(self, node: Node) -> frozenset[str]:
        """Return the declarations of a node's last turn. An unchecked one that it has already needs only a check."""
        if (record := self.progress.turns.get(node.id)) and record.run:
            return self.pending(node)
        unchecked = self.changes.keys() & self.progress.unchecked.keys()
        return self.pending(node).difference(name for name in unchecked if node.id in self.changes[name].begun)

    def progress_of(self, node: Node) -> Hashable:
        """Return all of the progress on which a node's assignment depends."""
        state, unchecked = self.turn_state(node), frozenset(self.progress.unchecked)
        unproved = self.unproved.intersection(self._changes_for(node))
        return unchecked, self.progress.active_turn(node.id) or (state and (state, unproved))

    def _changes_for(self, node: Node) -> list[str]:
        return [name for key in (node.name, node.id, None) for name in self._changes_by_node.get(key, ())]

    def withheld(self, node: Node) -> list[str]:
        """Return the declarations whose wanted version a node does not enforce now."""
        names = (name for name in self._changes_for(node) if not self.has_wanted(name, node))
        return sorted(name for name in names if self.changes[name].needs_turn(self.wanted[name], node))

    def version(self, name: str, node: Node) -> Declaration | None:
        """Return the version of a declaration that a node enforces now."""
        wanted = self.wanted.get(name)
        if wanted is None or not concerns(wanted, node):
            return None  # To stop enforcing a declaration changes nothing on the host, so that needs no turn.
        return wanted if self.has_wanted(name, node) else self.changes[name].earlier(node)

    def has_wanted(self, name: str, node: Node) -> bool:
        """Return whether a node enforces the newest version of a declaration."""
        change = self.changes.get(name)
        state = None if name in self.parked else self.turn_state(node)
        if change is None or state in ACTIVE:
            return True
        if node.id in change.done or name in self.kept(node):
            return True
        if name not in self.progress.unchecked and (name in self.unproved or state in HALTING):
            return False
        return state is not None or node.id in change.begun

    def turn_state(self, node: Node) -> TurnState | None:
        """Return the state of a node's last turn."""
        record = self.progress.turns.get(node.id)
        return record.state if record else None


def concerns(declaration: Declaration, node: Node) -> bool:
    """Return whether a declaration or a tombstone applies to a node."""
    return declaration.concerns(node.id if declaration.tombstone else node.name)


def own_version(declaration: Declaration | None, node: Node) -> Declaration | None:
    """Return a declaration as a node enforces it."""
    if declaration is None or not concerns(declaration, node):
        return None
    if declaration.tombstone:
        return replace(declaration.for_node(node.id), nodes=(node.name,))
    return declaration.for_node(node.name)
