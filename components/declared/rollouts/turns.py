"""Decides which version of each declaration a node enforces, and whose turn it is. Pure: no I/O.

An apply stores a `Change` for each declaration that some node does not have yet, with the versions that the nodes keep
meanwhile. `Progress` has the nodes' turns. Any node may compute the next `Progress` and store it by compare-and-swap.

A change is *proved* once a node has applied it. Until then, only nodes that are taking their turn have it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from ....config.fields.quantity_text import parse_seconds
from ..model.assignment import Assignment, Turn
from ..model.declaration import Declaration

STUCK_AFTER_SECONDS = 10.0
"""How long a turn may have lasted before a failure that the node retries makes the rollout stuck."""

REPORT_GRACE_SECONDS = 30.0
"""How long after `rollout.timeout` a node may report, since it first returns to the previous values."""

MAX_SILENCE_SECONDS = 600.0
"""How long a turn without `rollout:` may last without an outcome."""

RolloutState = Literal["none", "running", "stuck", "halted", "waiting", "complete"]
TurnState = Literal["applying", "failing", "done", "failed", "lost", "offline"]
ACTIVE = ("applying", "failing")
HALTING = ("failed", "lost")


class Node(NamedTuple):
    """A defined node. `id` is that of its definition, because numbers are reused and names change.

    `given_up` has the reason for each declaration that the node has given up outside a turn.
    """

    id: str
    name: str
    is_online: bool = True
    given_up: Mapping[str, str] = {}


_FUTURE_NODE = Node("", "")


class Held(msgspec.Struct, frozen=True):
    """A version that some nodes have received from an earlier rollout, which did not complete."""

    declaration: Declaration | None
    nodes: list[str]


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the nodes enforce before their turn: `previous`, or what they hold.

    An earlier rollout has given the wanted version to the nodes in `done`, and to those in `begun` without an outcome.
    """

    previous: Declaration | None = None
    held: tuple[Held, ...] = ()
    done: tuple[str, ...] = ()
    begun: tuple[str, ...] = ()

    def earlier(self, node: Node) -> Declaration | None:
        """Return the version to which a node returns if its turn fails."""
        return next((held.declaration for held in self.held if node.id in held.nodes), self.previous)


class TurnRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's last turn. An `offline` node gets another one if it returns in time."""

    id: str
    state: TurnState
    declaration: str = ""
    message: str = ""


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

    @property
    def is_open(self) -> bool:
        """Whether nodes may still have previous values."""
        return self.state not in ("none", "complete")

    def active_turn(self, node_id: str) -> str:
        """Return the id of the turn that a node is taking, or ""."""
        record = self.turns.get(node_id)
        return record.id if record and record.state in ACTIVE else ""


class Rollout:
    """The wanted declarations, and those among them that are being rolled out."""

    def __init__(self, wanted: Mapping[str, Declaration], changes: Mapping[str, Change], progress: Progress) -> None:
        self.wanted = wanted
        self.changes = {name: change for name, change in changes.items() if name in wanted and progress.is_open}
        self._pending: dict[tuple[str, str], frozenset[str]] = {}
        self._changes_by_node: dict[str | None, list[str]] = {}  # None stands for all nodes.
        for name in self.changes:
            for node_name in wanted[name].nodes or [None]:
                self._changes_by_node.setdefault(node_name, []).append(name)
        self.set_progress(progress)

    def set_progress(self, progress: Progress) -> None:
        """Follow a step of the same rollout."""
        self.progress = progress
        self._unproved = frozenset(progress.unproved)

    # --- what a node enforces ---------------------------------------------------------------------------------

    def assignment(self, node: Node) -> Assignment:
        """Return what a node must enforce now."""
        versions = ((name, _own_version(self._version(name, node), node)) for name in self.wanted)
        declarations = {name: version for name, version in versions if version is not None}
        if not (turn_id := self.progress.active_turn(node.id)):
            return Assignment(declarations)
        for name in self.pending(node):
            # A node that is named waits for the class, instead of reporting it absent before its controller starts.
            if node.name in self.progress.arriving.get(declarations[name].cls, ()):
                declarations[name] = replace(declarations[name], nodes=(node.name,))
        return Assignment(declarations, Turn(turn_id, self.pending(node)))

    def pending(self, node: Node) -> frozenset[str]:
        """Return the declarations for which a node needs a turn in this rollout, even if it has had it."""
        if (node.id, node.name) not in self._pending:
            self._pending[node.id, node.name] = frozenset(
                name for name in self._changes_for(node) if _needs_turn(self.wanted[name], self.changes[name], node)
            )
        return self._pending[node.id, node.name]

    def progress_of(self, node: Node) -> Hashable:
        """Return all of the progress on which a node's assignment depends."""
        state = self._turn_state(node)
        unproved = self._unproved.intersection(self._changes_for(node))
        return self.progress.active_turn(node.id) or (state and (state, unproved))

    def _changes_for(self, node: Node) -> list[str]:
        return self._changes_by_node.get(node.name, []) + self._changes_by_node.get(None, [])

    def withheld(self, node: Node) -> list[str]:
        """Return the declarations whose wanted version a node does not enforce now."""
        return sorted(name for name in self.pending(node) if not self._has_wanted(name, node))

    def _version(self, name: str, node: Node) -> Declaration | None:
        wanted = self.wanted.get(name)
        if wanted is None or not wanted.concerns(node.name):
            return None  # A removal needs no turn.
        return wanted if self._has_wanted(name, node) else self.changes[name].earlier(node)

    def _has_wanted(self, name: str, node: Node) -> bool:
        change, state = self.changes.get(name), self._turn_state(node)
        if change is None or node.id in change.done or state in ACTIVE:
            return True
        if name in self._unproved or state in HALTING:
            return False
        return state is not None or node.id in change.begun

    def _turn_state(self, node: Node) -> TurnState | None:
        record = self.progress.turns.get(node.id)
        return record.state if record else None

    # --- taking turns -----------------------------------------------------------------------------------------

    def advance(self, nodes: Sequence[Node], reports: Iterable[Report], ages: Mapping[str, float]) -> Progress:
        """Return the next progress, which may be the present one.

        `nodes` are in the order of their numbers, and `ages` has the seconds for which each turn has been seen.
        """
        progress = self.progress
        if not progress.is_open:
            return progress
        by_id, by_turn = {node.id: node for node in nodes}, {report.turn: report for report in reports}
        turns, unproved = dict(progress.turns), set(self._unproved)
        for node_id, record in progress.turns.items():
            if record.state not in ACTIVE:
                continue
            node, report = by_id.get(node_id, Node(node_id, "", is_online=False)), by_turn.get(record.id)
            turns[node_id] = self._judge_turn(node, record, report, ages.get(record.id, 0.0))
            if report and not report.failed:
                unproved -= self.pending(node).difference(report.absent)
        progress = replace(progress, turns=turns, unproved=tuple(sorted(unproved)))
        if any(record.state in HALTING for record in turns.values()):
            return replace(progress, state="halted")
        return self._conclude(self._issue_turns(progress, nodes), nodes, ages)

    def _judge_turn(self, node: Node, record: TurnRecord, report: Report | None, age: float) -> TurnRecord:
        if report and not report.failed:
            return TurnRecord(record.id, "done")
        if report and report.is_final:
            return TurnRecord(record.id, "failed", report.failed, report.message)
        policies = [policy for name in self.pending(node) if (policy := self.wanted[name].rollout)]
        if not node.is_online and policies:
            return TurnRecord(record.id, "lost", message="it went offline during its turn, so the result is unknown")
        if not node.is_online:
            return TurnRecord(record.id, "offline")
        if report:
            return TurnRecord(record.id, "failing", report.failed, report.message)
        timeouts = {policy.timeout for policy in policies}
        limits = [(parse_seconds(timeout) or 0) + REPORT_GRACE_SECONDS for timeout in timeouts]
        limit = max(limits, default=MAX_SILENCE_SECONDS)
        if age < limit:
            return record
        return TurnRecord(record.id, "lost" if policies else "failing", message=f"it reported nothing in {limit:g} s")

    def _issue_turns(self, progress: Progress, nodes: Sequence[Node]) -> Progress:
        turns, issued, unproved = dict(progress.turns), progress.issued, frozenset(progress.unproved)
        active = [node for node in nodes if progress.active_turn(node.id)]
        trying = Counter(name for node in active for name in self.pending(node) & unproved)
        max_first, max_active = self._pace()
        for node in sorted(self._unfinished(progress, nodes), key=lambda node: progress.ranks.get(node.id, 0)):
            if not node.is_online or len(active) >= max_active:
                continue
            names = self.pending(node) & unproved
            if all(trying[name] < max_first for name in names):
                issued += 1
                turns[node.id] = TurnRecord(f"{progress.id}-{issued}", "applying")
                active.append(node)
                trying.update(names)
        return replace(progress, turns=turns, issued=issued)

    def _pace(self) -> tuple[float, float]:
        """Return how many nodes may try an unproved change, and how many may take their turn at once."""
        max_first = max_active = math.inf
        for name in self.changes:
            policy = self.wanted[name].rollout
            if policy is None or policy.at_once is None:
                max_first = 1
            elif policy.at_once != "all":
                max_active = min(max_active, policy.at_once)
        return max_first, max_active

    def _unfinished(self, progress: Progress, nodes: Sequence[Node]) -> list[Node]:
        """Return the nodes that still need a turn."""
        served = {node_id for node_id, record in progress.turns.items() if record.state != "offline"}
        return [node for node in nodes if node.id not in served and self.pending(node)]

    def _conclude(self, progress: Progress, nodes: Sequence[Node], ages: Mapping[str, float]) -> Progress:
        failing = [ages.get(record.id, 0.0) for record in progress.turns.values() if record.state == "failing"]
        # A node that has seen the turn only briefly must not take back what another has found.
        if failing and (progress.state == "stuck" or max(failing) >= STUCK_AFTER_SECONDS):
            return replace(progress, state="stuck")
        if any(record.state in ACTIVE for record in progress.turns.values()):
            return replace(progress, state="running")
        offline = self._unfinished(progress, nodes)
        if any(not self.pending(node).isdisjoint(progress.unproved) for node in offline):
            return replace(progress, state="waiting")
        turns = progress.turns | {node.id: TurnRecord("", "offline") for node in offline}
        return Progress(progress.id, progress.started, "complete", turns=turns, completed=tuple(sorted(self.changes)))

    # --- superseding ------------------------------------------------------------------------------------------

    def successor(
        self,
        wanted: Mapping[str, Declaration],
        nodes: Sequence[Node],
        rollout_id: str,
        started: str,
        identify: Callable[[Declaration], Hashable] = lambda declaration: None,
    ) -> Rollout:
        """Return the rollout that leads from what the nodes have now to `wanted`. With the same, this is a retry.

        `identify` returns what identifies the resource of a declaration, or None if that is unknown.
        """
        unfinished = set(self.changes).union(*(node.given_up for node in nodes))
        names = [name for name in wanted if name in unfinished or wanted[name] != self.wanted.get(name)]
        inherited = {node.id: self._inherited(wanted, names, node, identify) for node in (*nodes, _FUTURE_NODE)}
        changes, unproved = {}, []
        for name in sorted(names):
            change = self._change(name, wanted[name], nodes, inherited)
            is_proved = wanted[name] in (change.previous, *(held.declaration for held in change.held))
            is_proved |= wanted[name] == self.wanted.get(name) and name not in self._unproved
            awaited = [node for node in nodes if node.is_online or not is_proved]
            if any(_needs_turn(wanted[name], change, node) for node in awaited):
                changes[name] = change
                unproved += [] if is_proved else [name]
        ranks = {node.id: rank for node in nodes if (rank := self._rank(node))}
        rollout = Rollout(wanted, changes, Progress(rollout_id, started, "running", tuple(unproved), ranks=ranks))
        rollout.set_progress(rollout.advance(nodes, (), {}))
        return rollout

    def _change(
        self, name: str, wanted: Declaration, nodes: Sequence[Node], inherited: Mapping[str, dict[str, Declaration]]
    ) -> Change:
        old = self.changes.get(name) or Change(self.wanted.get(name))
        previous = old.previous or inherited[_FUTURE_NODE.id].get(name)
        is_unchanged = wanted == self.wanted.get(name)
        held: list[Held] = []
        done, begun = [], []
        for node in (node for node in nodes if wanted.concerns(node.name)):
            version = self._proved_version(name, node) or inherited[node.id].get(name)
            if name in node.given_up:
                version = None  # The node needs a turn, and must not try that version before it, or after a failure.
            elif is_unchanged and version is self.wanted[name]:
                if node.id in old.done or self._turn_state(node) == "done":
                    done.append(node.id)
                    continue
                begun.append(node.id)
                version = old.earlier(node)
            if _own_version(version, node) == _own_version(previous, node):
                continue
            if group := next((each for each in held if each.declaration == version), None):
                group.nodes.append(node.id)
            else:
                held.append(Held(version, [node.id]))
        return Change(previous, tuple(held), tuple(done), tuple(begun))

    def _proved_version(self, name: str, node: Node) -> Declaration | None:
        """Return the version that a node keeps if its turn is interrupted."""
        version = self._version(name, node)
        if version is not None and name in self._unproved and name in self.changes:
            return self.changes[name].earlier(node)
        return version

    def _inherited(
        self,
        wanted: Mapping[str, Declaration],
        names: Collection[str],
        node: Node,
        identify: Callable[[Declaration], Hashable],
    ) -> dict[str, Declaration]:
        """Find the declarations that take a resource over from another, which the node keeps until its turn."""
        released = {}
        for name in self.wanted:
            is_released = name not in wanted or not wanted[name].concerns(node.name)
            if is_released and (own := _own_version(version := self._proved_version(name, node), node)):
                released[identify(own)] = version
        released.pop(None, None)
        heirs = ((name, _own_version(wanted[name], node)) for name in names if released)
        return {name: version for name, own in heirs if own and (version := released.get(identify(own)))}

    def _rank(self, node: Node) -> int:
        """Let the node with a doubtful change try it again, so that the change reaches no second host.

        A node that fails at what others have applied goes last, so that it holds nothing up.
        """
        state = self._turn_state(node) if self.progress.is_open else None
        if state in HALTING or (state in ACTIVE and not self.pending(node).isdisjoint(self._unproved)):
            return -1
        return 1 if state == "failing" or node.given_up else 0


def _own_version(declaration: Declaration | None, node: Node) -> Declaration | None:
    return declaration.for_node(node.name) if declaration and declaration.concerns(node.name) else None


def _needs_turn(wanted: Declaration, change: Change, node: Node) -> bool:
    """A change of `nodes`, or of another node's values, is no change for a node that had the declaration."""
    if not wanted.concerns(node.name) or node.id in change.done:
        return False
    earlier = _own_version(change.earlier(node), node)
    return earlier is None or replace(earlier, nodes=wanted.nodes) != wanted.for_node(node.name)
