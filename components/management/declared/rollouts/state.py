"""The stored state of a rollout, and the version of each declaration that it gives to a node. Pure: no I/O.

An apply stores the new declarations at once, but a node must not enforce them before its *turn*. So the apply also
stores a `Change` for each declaration that some node does not have yet, with the versions that the nodes keep
meanwhile. `Progress` has the nodes' turns. From these two, each node computes its own `Assignment`.

The *wanted* version of a declaration is the newest one. A change is in one of these states:

- *unproved*: no node has applied it with its actions and its check. Only nodes that are taking their turn have it.
- *unchecked*: it is unproved, and its failover service does not run on any node that needs it, so nobody can prove
  it now. Nodes keep it after their turn, and the next start of the service is the check.
  A change that every node has *skipped* for another reason is unchecked too, until a later turn runs its check.
- *proved*: some node has succeeded with it. Nodes keep it after their turn.
- *parked*: it has failed, and a later apply has left it out. No turn includes it until it is retried.
- *queued*: it needs values or code from all nodes, and no turn includes it until those are there. See `readings.py`.

A node's labels may change at any time. A turn uses the labels that the node had when the turn began, so that this node
and the node that reads its report agree on which changes the turn includes.
"""

from collections.abc import Collection, Hashable, Mapping
from functools import cached_property
from typing import Literal, NamedTuple

import msgspec
from covey.components.management.declared.model.assignment import Assignment, Turn
from covey.components.management.declared.model.declaration import Declaration, RolloutPolicy
from covey.components.management.declared.model.references import Reading, Reference
from covey.components.records.declarations import ACTOR_NAME_PREFIX
from covey.config.labels import matches
from msgspec.structs import replace

RolloutState = Literal["none", "running", "stuck", "halted", "waiting", "complete"]
"""A *stuck* rollout has a node that keeps retrying, and a *halted* one has a turn that has failed for good.

A *waiting* one needs an offline node, or the start of a failover service.
"""

TurnState = Literal["applying", "failing", "done", "failed", "lost", "offline"]
"""A *failing* node keeps retrying, while a *failed* one has gone back to its previous values.

A node that leaves during its turn is *lost* if the turn has a policy. Otherwise it is *offline*, which halts
nothing: it gets another turn if it returns in time.
"""

ACTIVE = ("applying", "failing")
"""The states of a turn that is not over."""

HALTING = ("failed", "lost")
"""The states of a turn that halt the rollout."""


class Node(NamedTuple):
    """A defined node."""

    id: str
    """The id of its definition, because numbers are reused and names change."""
    name: str
    is_online: bool = True
    given_up: Mapping[str, str] = {}
    """The reason for each declaration that has failed on the node outside a turn, and that it no longer tries."""
    awaiting: frozenset[str] = frozenset()
    """The declarations for which it needs a turn, because their secret files or their sources have changed."""
    labels: Mapping[str, str] = {}
    readings: Mapping[str, Reading] = {}
    """What it has stored for the references of other nodes, by their `text`."""
    number: int = 0
    failing: Mapping[str, str] = {}
    """Why it keeps retrying some declarations outside a turn."""
    is_copying: bool = False

    @property
    def is_actor(self) -> bool:
        """Whether it stands for the actor of a controller, and not for a real node."""
        return self.name.startswith(ACTOR_NAME_PREFIX)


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
    """What the nodes have of one declaration before their turn. Nodes are listed by their ids."""

    previous: Declaration | None = None
    """The version before the change, or None for a new declaration."""
    received: tuple[Received, ...] = msgspec.field(default=(), name="held")
    """The versions that some nodes have instead of `previous`."""
    done: tuple[str, ...] = ()
    """The nodes that have succeeded with the wanted version in an earlier rollout."""
    begun: tuple[str, ...] = ()
    """The nodes that got the wanted version in an earlier rollout, but have no outcome."""
    doubtful: tuple[str, ...] = ()
    """The nodes that have tried some version without success. They need a turn whatever they enforce."""
    parked: Failure | None = None
    """The failure for which the change is parked."""
    companions: tuple[str, ...] = ()
    """For a removal, the declarations that its apply has changed. One of them may replace the removed resource."""
    owner: str | None = None
    """The owner of the declaration. A failure stops only the changes of the same owner; see `blame.py`."""
    tests_package: bool = False
    """Whether it is an actor's, whose code has changed. The actor then needs a guarded turn, even for equal values."""

    def earlier(self, node: Node) -> Declaration | None:
        """Return the version that a node has before its turn, and to which it returns if the turn fails."""
        for received in self.received:
            if node.id in received.nodes:
                return received.declaration
        return self.previous

    @property
    def earlier_versions(self) -> list[Declaration]:
        """The versions that any node has before its turn."""
        return [each for each in (self.previous, *(group.declaration for group in self.received)) if each]

    def needs_turn(self, wanted: Declaration, node: Node) -> bool:
        """Return whether a node must take a turn to get the wanted version."""
        if node.id in self.done or (own_wanted := own_version(wanted, node)) is None:
            return False
        own_earlier = own_version(self.earlier(node), node)  # None if the declaration is new on this node.
        if own_earlier is None or node.id in self.doubtful or self.tests_package:
            return True
        # Which other nodes have the declaration makes no difference on this one.
        return replace(own_earlier, nodes=own_wanted.nodes, selector=own_wanted.selector) != own_wanted


class TurnRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node's last turn."""

    id: str
    state: TurnState
    declaration: str = ""
    """The declaration at fault, if the turn has a failure."""
    message: str = ""
    run: str = ""
    """Identifies the runs of the changes' failover services on this node when the turn began. It is empty if none ran
    there, in which case the node skips their actions and checks."""
    is_further: bool = False
    """Whether the node has passed a turn before.

    A further turn checks a service that has started there since, or applies changes that new labels have selected.
    For an actor, it is the second turn, which carries out the `deferred_removals`.
    """
    kept: tuple[str, ...] = ()
    """The changes that the node has finished in that earlier turn. They stay, whatever becomes of this one."""
    labels: dict[str, str] | None = None
    """The node's `Rollout.selecting_labels` when the turn began."""
    abandoned: tuple[str, ...] = ()
    """The changes that the node has lost with its labels while it was failing. They count as `doubtful` there."""


NO_TURN = TurnRecord(id="", state="offline")


class TurnReport(msgspec.Struct, frozen=True, omit_defaults=True):
    """The outcome of the turn with the id `turn`, as its node finds and stores it."""

    turn: str
    failed: str = ""
    """The name of the declaration at fault. It is empty after a success."""
    message: str = ""
    """The reason of a failure. After a success, it names the resources that are not quite as declared."""
    is_final: bool = False
    """Whether the node has returned to the values that it found. Otherwise it retries, and may report again."""
    absent: tuple[str, ...] = ()
    """The declarations whose class the node lacks, or that it must leave alone, as a standby does. The turn proves
    nothing about them, so another node must still go first."""


class Progress(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of a rollout that changes with each step."""

    id: str = ""
    started: str | None = None
    state: RolloutState = "none"
    unproved: tuple[str, ...] = ()
    turns: dict[str, TurnRecord] = {}
    """The last turn of each node, by its id."""
    issued: int = 0
    """The number of turns so far, which gives each a new id."""
    ranks: dict[str, int] = {}
    """The nodes that go first (-1) or last (1) because of an earlier failure, by their ids."""
    arriving: dict[str, tuple[str, ...]] = {}
    """By class, the names of the nodes that get the class from the controller settings of the same apply."""
    completed: tuple[str, ...] = ()
    """The names of the changes of a complete rollout, since the changes themselves are deleted then."""
    unchecked: dict[str, bool] = {}
    """For each unchecked change, whether the nodes go back to their earlier versions if its check fails."""
    skipped: tuple[str, ...] = ()
    """The unchecked changes that have no failover service. Each later turn includes them, and may check them."""
    queued: tuple[str, ...] = ()

    @property
    def is_open(self) -> bool:
        """Whether nodes may still have previous values."""
        return self.state not in ("none", "complete")

    def active_turn(self, node_id: str) -> str:
        """Return the id of the turn that a node is taking, or ""."""
        record = self.turns.get(node_id)
        return record.id if record and record.state in ACTIVE else ""


class Rollout:
    """The wanted declarations and tombstones, and the changes among them that are being rolled out."""

    def __init__(self, wanted: Mapping[str, Declaration], changes: Mapping[str, Change], progress: Progress) -> None:
        self.wanted = wanted
        self.changes: dict[str, Change] = {}
        if progress.is_open:
            self.changes = {name: change for name, change in changes.items() if name in wanted}
        self.parked = {name: change.parked for name, change in self.changes.items() if change.parked}
        self.sidelined = {*self.parked, *self.changes.keys() & progress.queued}
        """The changes that are part of no turn."""
        self._pending_cache: dict[Hashable, frozenset[str]] = {}
        self._changes_by_node: dict[str | None, list[str]] = {}  # None stands for all nodes.
        self._changes_by_labels = [name for name in self.changes if wanted[name].selector]
        for name in self.changes:
            for node_name in wanted[name].nodes or [None]:
                self._changes_by_node.setdefault(node_name, []).append(name)
        self.set_progress(progress)

    def set_progress(self, progress: Progress) -> None:
        """Follow a step of the same rollout."""
        self.progress = progress
        self.unproved = frozenset(progress.unproved)

    def is_removal(self, name: str) -> bool:
        """Return whether a name is that of a tombstone."""
        return self.wanted[name].tombstone is not None

    def policy_of(self, name: str) -> RolloutPolicy | None:
        """Return the policy of a change. One that `tests_package` has at least the defaults."""
        if self.wanted[name].policy is None and self.changes[name].tests_package:
            return RolloutPolicy()
        return self.wanted[name].policy

    @cached_property
    def _selector_keys(self) -> set[str]:
        """The keys that the selectors of all versions use."""
        earlier = [version for change in self.changes.values() for version in change.earlier_versions]
        return {key for version in (*self.wanted.values(), *earlier) for key in version.selector}

    @cached_property
    def shared_references(self) -> set[Reference]:
        """The references, in any version of a declaration, whose values go through the registry."""
        earlier = [version for change in self.changes.values() for version in change.earlier_versions]
        references = {each for version in (*self.wanted.values(), *earlier) for each in version.references}
        sources = {each: self.wanted[each.resource] for each in references if each.resource in self.wanted}
        return {each for each, source in sources.items() if each.nodes or source.has_actor}

    def selecting_labels(self, node: Node) -> dict[str, str] | None:
        """Return those of a node's labels that matter to some selector, or None if there is no selector."""
        if not self._selector_keys:
            return None
        return {key: value for key, value in node.labels.items() if key in self._selector_keys}

    def with_turn_labels(self, node: Node, states: Collection[str] = ACTIVE) -> Node:
        """Return a node with the labels of its last turn if that is in one of `states`, and otherwise unchanged."""
        record = self.last_turn(node)
        return node._replace(labels=record.labels) if record.labels is not None and record.state in states else node

    def newly_selected(self, node: Node) -> frozenset[str]:
        """Return the changes that a node needs only because its labels have changed since its last turn began."""
        if (labels := self.last_turn(node).labels) is None:
            return frozenset()
        return self._needed(node) - self._needed(node._replace(labels=labels))

    def assignment(self, node: Node) -> Assignment:
        """Return what a node must enforce now."""
        selected = [name for name, each in self.wanted.items() if each.selector and concerns(each, node)]
        node = self.with_turn_labels(node)
        declarations = {}
        for name in self.wanted:
            if (version := own_version(self.version(name, node), node)) is not None:
                declarations[name] = version
        for name in self._premature_removals(declarations, node):
            del declarations[name]
        # These changes may yet be taken back, so the node must remember what they have replaced.
        reserved = frozenset(name for name, goes_back in self.progress.unchecked.items() if goes_back)
        lacking = {
            name: self.wanted[name] for name in (*self._changes_for(node), *selected) if name not in declarations
        }
        outdated = frozenset(name for name in self.changes if name in declarations and not self.has_wanted(name, node))
        unselected = {
            name: each.selector for name, each in self.wanted.items() if each.selector and name not in declarations
        }
        turn = self._turn(node)
        if turn is None:
            return Assignment(declarations, None, reserved, lacking, outdated=outdated, unselected=unselected)
        arriving = frozenset(cls for cls, node_names in self.progress.arriving.items() if node.name in node_names)
        return Assignment(declarations, turn, reserved, lacking, self.unproved, outdated, unselected, arriving=arriving)

    def _turn(self, node: Node) -> Turn | None:
        """Return the turn that a node is taking, or None.

        A node that has tried another version without success must repeat `on_change`, even if no value differs.
        """
        record = self.last_turn(node)
        if record.state not in ACTIVE:
            return None
        names = self.turn_names(node)
        repeated = names.intersection(record.abandoned)
        if not record.is_further:  # Otherwise it has repeated the actions in its first turn.
            repeated |= {name for name in names if node.id in self.changes[name].doubtful}
        return Turn(record.id, names, repeated, any(self.changes[name].tests_package for name in names))

    def _premature_removals(self, declarations: Mapping[str, Declaration], node: Node) -> list[str]:
        """Return the tombstones among `declarations` that a node must not get yet.

        The other changes may replace what is removed, so a removal must not overtake them. It also waits for their
        check, unless it can be undone or a creation needs it first.
        """
        removals = [name for name, each in declarations.items() if each.tombstone and self._may_withhold(name, node)]
        if not removals:
            return []
        others = [name for name in self.pending(node) if not self.is_removal(name)]
        if not all(self.has_wanted(name, node) for name in others):
            return removals
        if any(name in self.progress.unchecked for name in others):
            return [name for name in removals if not may_precede_check(declarations[name])]
        return sorted(self.deferred_removals(node).intersection(removals))

    def deferred_removals(self, node: Node) -> frozenset[str]:
        """Return the irreversible removals that an actor postpones from its first turn to a second one.

        An *actor* manages cluster-scoped resources, and takes turns like a node. The other nodes may need the actor's
        new resources before they can stop using the old ones. So the actor creates in its first turn, the other nodes
        take theirs, and the actor removes in its second. The result is empty for a real node, and in that second turn.
        """
        if not node.is_actor or self.last_turn(node).is_further:  # `is_further` marks the second turn.
            return frozenset()
        pending = self.pending(node)
        tombstones = {name: tombstone for name in pending if (tombstone := self.wanted[name].tombstone)}
        if tombstones.keys() == pending:
            return frozenset()  # The actor has only removals, so its single turn waits for the other nodes.
        if self.changes.keys() <= {*self.sidelined, *self._changes_for(node)}:
            return frozenset()  # Each change is parked or is this actor's, so no other node has a turn.
        # A removal that `makes_way` must precede a creation, so it cannot be postponed.
        postponable = {name for name, tombstone in tombstones.items() if not tombstone.makes_way}
        if any(tombstones[name].is_reversible for name in postponable):
            # A reversible removal belongs in the first turn, and the irreversible ones may have to precede it.
            return frozenset()
        # A removal that has already succeeded is no longer `unproved`, and needs no second turn.
        return self.unproved & postponable

    def _may_withhold(self, removal: str, node: Node) -> bool:
        """Return whether a removal may still be kept from a node until its other changes are done.

        It may not if it is no part of this rollout, or if it is proved and an earlier rollout has given it to the node.
        The node then keeps it, as it keeps the changes that came with it.
        """
        change = self.changes.get(removal)
        return change is not None and (removal in self.unproved or node.id not in (*change.done, *change.begun))

    def pending(self, node: Node) -> frozenset[str]:
        """Return the declarations for which a node needs a turn in this rollout, even if it has had that turn.

        Parked changes are left out, as are those that the node has `kept` from a turn before its last one.
        """
        needed = self._needed(self.with_turn_labels(node, (*ACTIVE, *HALTING)))
        if kept := self.last_turn(node).kept:
            return needed.difference(kept)
        return needed

    def _needed(self, node: Node) -> frozenset[str]:
        """Return the changes that are not parked, and for which a node with exactly these labels needs a turn."""
        key = (node.id, node.name, *node.labels.items())
        if key not in self._pending_cache:
            unparked = [name for name in self._changes_for(node) if name not in self.sidelined]
            self._pending_cache[key] = frozenset(name for name in unparked if self._needs_turn(name, node))
        return self._pending_cache[key]

    def last_turn(self, node: Node) -> TurnRecord:
        """Return a node's last turn. If it has had none, that is `NO_TURN`, which `turn_state` tells apart."""
        return self.progress.turns.get(node.id, NO_TURN)

    def turn_names(self, node: Node) -> frozenset[str]:
        """Return the declarations of a node's last turn.

        An unchecked change that the node has already needs only a check, so it is left out unless a service runs there.
        A `skipped` one has no service to wait for, so it is never left out.
        """
        if self.last_turn(node).run:  # A failover service of its changes ran on the node when the turn began.
            return self.pending(node)
        unchecked = (self.changes.keys() & self.progress.unchecked.keys()).difference(self.progress.skipped)
        already_there = {name for name in unchecked if node.id in self.changes[name].begun}
        return self.pending(node) - already_there

    def progress_of(self, node: Node) -> Hashable:
        """Return a value to compare before and after a step, so that a node can ignore the steps about other nodes.

        It changes when the node's turn begins or ends, when a change becomes or ceases to be unchecked, and when one of
        the node's changes is proved after its turn. During the turn, it ignores what other nodes prove, so the
        `unproved` of the node's assignment may be out of date.
        """
        unchecked = frozenset(self.progress.unchecked)
        if turn_id := self.progress.active_turn(node.id):
            return unchecked, turn_id
        state = self.turn_state(node)
        if state is None:
            return unchecked, None
        # After its turn, a node has only those of its changes that are proved.
        return unchecked, (state, self.unproved.intersection(self._changes_for(node)))

    def _changes_for(self, node: Node) -> list[str]:
        """Return the changes that concern a node. A tombstone lists its nodes by id, and a declaration by name."""
        if node.is_actor:  # A declaration without `nodes` concerns all real nodes, but no actor.
            return self._changes_by_node.get(node.name, [])
        names = [name for key in (node.name, node.id, None) for name in self._changes_by_node.get(key, ())]
        return names + [name for name in self._changes_by_labels if concerns(self.wanted[name], node)]

    def _needs_turn(self, name: str, node: Node) -> bool:
        return self.changes[name].needs_turn(self.wanted[name], node)

    def withheld(self, node: Node) -> list[str]:
        """Return the declarations whose wanted version a node does not enforce now."""
        names = [name for name in self._changes_for(node) if not self.has_wanted(name, node)]
        return sorted(name for name in names if self._needs_turn(name, node))

    def version(self, name: str, node: Node) -> Declaration | None:
        """Return the version of a declaration that a node enforces now."""
        wanted = self.wanted.get(name)
        if wanted is None or not concerns(wanted, node):
            return None  # To stop enforcing a declaration changes nothing on the host, so that needs no turn.
        if self.has_wanted(name, node):
            return wanted
        return self.changes[name].earlier(node)

    def has_wanted(self, name: str, node: Node) -> bool:
        """Return whether a node enforces the newest version of a declaration."""
        change = self.changes.get(name)
        if change is None:
            return True  # It is not being rolled out, so there is only one version.
        state = None if name in self.sidelined else self.turn_state(node)
        if state in ACTIVE:
            return True
        if node.id in change.done or name in self.last_turn(node).kept:
            return True
        is_not_known_to_work = name in self.unproved or state in HALTING
        if is_not_known_to_work and name not in self.progress.unchecked:
            return False  # Outside a turn, only an unchecked change is enforced without being known to work.
        has_had_turn = state is not None
        return has_had_turn or node.id in change.begun

    def turn_state(self, node: Node) -> TurnState | None:
        """Return the state of a node's last turn, or None if it has had none."""
        record = self.progress.turns.get(node.id)
        return record.state if record else None


def may_precede_check(removal: Declaration) -> bool:
    """Return whether a removal may run before the other changes have passed their check.

    It may if it can be undone, or if a new resource cannot be created until the old one is gone.
    """
    assert removal.tombstone is not None
    return removal.is_reversible or removal.tombstone.makes_way


def concerns(declaration: Declaration, node: Node) -> bool:
    """Return whether a declaration or a tombstone applies to a node. A tombstone lists nodes by id, not by name."""
    if declaration.selector:
        return matches(declaration.selector, node.labels)
    return declaration.concerns(node.id if declaration.tombstone else node.name)


def own_version(declaration: Declaration | None, node: Node) -> Declaration | None:
    """Return a declaration with a node's own values, or None if it does not concern the node."""
    if declaration is None or not concerns(declaration, node):
        return None
    if declaration.tombstone:
        # A tombstone lists its nodes by id, but the node that enforces it looks for its name.
        return replace(declaration.for_node(node.id), nodes=(node.name,))
    return declaration.for_node(node.name)
