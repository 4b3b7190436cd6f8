"""Computes the rollout that an apply or a retry puts in place of the present one. Pure: no I/O.

There is only one rollout at a time, and an apply need not wait for it to complete. The nodes may then have different
versions of a declaration. So the *successor* records, for each change, what each node has now: that is what the node
keeps until its turn, and to what it returns after a failure. Changes that have failed are carried over as well, and
are either retried or parked. `state.py` defines the terms.

A node has *given up* a declaration if that has failed there outside a turn, and the node no longer tries it. It is
*awaiting* one whose secret file or source has changed there. The *companions* of a removal are the declarations that
its apply has changed, one of which may replace the removed resource.
"""

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from typing import Literal, NamedTuple

from covey.components.management.declared.model.declaration import Declaration, source_name
from covey.components.management.declared.model.order import with_dependants
from covey.components.management.declared.model.packages import find_packages_of_actors
from msgspec.structs import replace

from .blame import find_failed_changes, find_stopped_changes
from .readings import find_queued, list_unfinished
from .services import Service, services_of
from .state import ACTIVE, HALTING, Change, Failure, Node, Progress, Received, Rollout, concerns, own_version
from .turns import advance

Identify = Callable[[Declaration], Hashable]
"""Returns what identifies the resource of a declaration, or None if that is unknown."""

MAX_COMPANIONS = 32
"""A removal from a larger apply records none, and so stays parked while any declaration does."""

_NO_REASON = ""
"""Stands for a reason in `Node.given_up`, of which a successor uses only the names."""

_FUTURE_NODE = Node(id="", name="")
"""Stands for a node that is defined later. Only declarations without `nodes` concern it."""


def successor(
    present: Rollout,
    wanted: Mapping[str, Declaration],
    nodes: Sequence[Node],
    start: Progress,
    identify: Identify = lambda declaration: None,
    services: Sequence[Service] = (),
    listed: Collection[str] | None = None,
    owners: Mapping[str, str | None] = {},
) -> Rollout:
    """Return the rollout that leads from what the nodes have now to `wanted`, with its first turns given out.

    If `wanted` is what the present rollout wants, this is a retry. `start` has the new id and the time. Of the changes
    that have failed, only the `listed` ones and the dependants of changed sources are retried, or all for None. The
    others are parked. A change that `owners` omits keeps its owner.
    """
    present_labels = {node.id: node.labels for node in nodes}
    nodes = [_with_trial_labels(present, wanted, node) for node in nodes]
    succession = _Succession(present, wanted, nodes, identify, listed, owners)
    # A node that finishes a trial with its former labels also needs what its present ones select.
    relabelled = [node._replace(labels=labels) for node in nodes if (labels := present_labels[node.id]) != node.labels]
    changes = {}
    unproved = []
    unchecked = {}
    for name in sorted(succession.candidates):
        change = succession.change(name)
        is_proved = succession.is_proved(name, change) and not succession.must_try_secret(name, services)
        # An offline node catches up with a proved change by itself, so only the online ones count for that.
        awaited = [node for node in (*succession.nodes, *relabelled) if node.is_online or not is_proved]
        if not change.parked and not any(change.needs_turn(wanted[name], node) for node in awaited):
            continue
        changes[name] = change
        if is_proved:
            continue
        unproved.append(name)
        if succession.stays_unchecked(name, services):
            unchecked[name] = succession.goes_back(name, change, services)
    progress = Progress(
        start.id, start.started, "running", tuple(unproved), ranks=succession.ranks(), unchecked=unchecked
    )
    skipped = tuple(name for name in present.progress.skipped if name in unchecked)
    unfinished = changes.keys() & (succession.changed | list_unfinished(present, succession.nodes))
    queued = tuple(sorted(find_queued(wanted, changes, unfinished, succession.nodes)))
    rollout = Rollout(wanted, changes, replace(progress, skipped=skipped, queued=queued))
    rollout.set_progress(advance(rollout, succession.nodes, services=services))
    return rollout


def needs_secret_rollout(present: Rollout, node: Node) -> bool:
    """Return whether to start a successor because a node has a changed secret, and no turn for it is in sight.

    A rollout that is in progress is not interrupted for that. A failed declaration waits for its retry.
    """
    if not node.awaiting or present.progress.state in ("running", "stuck"):
        return False
    # `pending` lists a node's changes even after its turn, when no further one is to come for them.
    upcoming = frozenset() if present.turn_state(node) == "done" else present.pending(node)
    return bool(node.awaiting - upcoming - present.sidelined)


class _Position(NamedTuple):
    """Where a node stands with a declaration: its version before its next turn, and how far it got with the wanted."""

    version: Declaration | None
    reached: Literal["nothing", "begun", "done"] = "nothing"


class _Succession:
    """What the present rollout passes on to its successor. The arguments are those of `successor`."""

    def __init__(
        self,
        present: Rollout,
        wanted: Mapping[str, Declaration],
        nodes: Sequence[Node],
        identify: Identify,
        listed: Collection[str] | None,
        owners: Mapping[str, str | None],
    ) -> None:
        self._present = present
        self._wanted = wanted
        self._owners = {name: change.owner for name, change in present.changes.items()} | dict(owners)
        all_names = wanted.keys() | present.wanted.keys()
        self.changed = {name for name in all_names if wanted.get(name) != present.wanted.get(name)}
        self._changed_declarations = {name for name in self.changed & wanted.keys() if not wanted[name].tombstone}

        self._parked: dict[str, Failure] = {}
        if listed is not None:
            retried = self.changed | {name for name in wanted if source_name(name) in listed}
            acting_owners = {self._owners.get(name) for name in retried}
            retried |= with_dependants(wanted, self.changed)
            self._parked = _park(present, nodes, retried, acting_owners)
            # What a node has given up and is not retried must give it no turn.
            nodes = [each._replace(given_up=dict.fromkeys(retried & {*each.given_up}, _NO_REASON)) for each in nodes]
        self.nodes = [_with_its_removals(node, wanted) for node in nodes]
        """The nodes, whose `given_up` now has what they are to try again."""

        given_up = {name for node in self.nodes for name in node.given_up}
        awaiting = {name for node in self.nodes for name in node.awaiting}
        packages = find_packages_of_actors(wanted)
        self._with_new_code = {
            name for name in packages if packages[name] & self.changed and not wanted[name].tombstone
        }
        """The declarations of the actors whose packages change."""
        needing_turn = given_up | awaiting | self._with_new_code
        self.candidates = wanted.keys() & (self.changed | present.changes.keys() | needing_turn)
        """The declarations for which some node may need a turn."""

        self._superseded = _list_superseded(present, wanted, self.nodes)
        self._inherited = {
            node.id: _inherited(present, wanted, self.candidates, node, identify, self._superseded)
            for node in (*self.nodes, _FUTURE_NODE)
        }
        self._undoing_rename = {node.id for node in self.nodes if _undoes_rename(present, wanted, node)}

    def change(self, name: str) -> Change:
        """Return the change of one of the `candidates`.

        It says which version each node has, whether the change is parked, and which nodes need a turn in any case.
        """
        is_interrupted = name in self.changed or name in self._parked
        doubtful = _doubtful(self._present, name, self.nodes, is_interrupted)
        # A node with a changed secret also needs a turn for the version that it has already.
        awaiting = [node.id for node in self.nodes if name in node.awaiting and node.id not in doubtful]
        change = replace(self._versions(name), parked=self._parked.get(name), owner=self._owners.get(name))
        change = replace(change, doubtful=(*doubtful, *awaiting))
        if self._wanted[name].tombstone:
            change = replace(change, companions=self._companions(name))
        if name in self._with_new_code:
            return replace(change, tests_package=True)
        is_untested = self._present.changes.get(name, Change()).tests_package and not self._has_actor_passed(name)
        return replace(change, tests_package=is_untested)

    def _has_actor_passed(self, name: str) -> bool:
        """Return whether an actor has passed a turn of the present rollout with a change."""
        present = self._present
        return any(name in present.pending(node) for node in self.nodes if present.turn_state(node) == "done")

    def is_proved(self, name: str, change: Change) -> bool:
        """Return whether the wanted version is known to work.

        It is if nodes have had it before, as when a rollback returns to it, or if it is unchanged and was not unproved.
        """
        if self._wanted[name] in change.earlier_versions:
            return True
        return name not in self.changed and name not in self._present.unproved

    def must_try_secret(self, name: str, services: Sequence[Service]) -> bool:
        """Return whether a declaration has a changed secret that must succeed on one node before the others get it.

        If it has failover services and none runs on a node with the changed secret, no turn could prove anything.
        """
        nodes = [node for node in self.nodes if name in node.awaiting]
        if not nodes:
            return False
        own_services = services_of(self._wanted[name], services)
        return not own_services or any(service.runs_on(node.name) for service in own_services for node in nodes)

    def stays_unchecked(self, name: str, services: Sequence[Service]) -> bool:
        """Return whether an unproved change that is unchecked in the present rollout is so in the successor too.

        The same version always is. A new version is only if it has failover services, and none of them runs.
        """
        if name not in self._present.progress.unchecked:
            return False
        if name not in self.changed:
            return True
        own_services = services_of(self._wanted[name], services)
        return bool(own_services) and all(service.state != "running" for service in own_services)

    def goes_back(self, name: str, change: Change, services: Sequence[Service]) -> bool:
        """Return whether the nodes return to their earlier versions if a change that `stays_unchecked` fails its check.

        A new version is judged by itself: its predecessor may have had nothing to return to, but it has.
        """
        if self._wanted[name].policy is None:
            return False
        if self._present.progress.unchecked[name]:
            return True
        if name not in self._superseded or not change.earlier_versions:
            return False
        # The new version may be the cure for a failure, which must not be blamed on it.
        own_services = services_of(self._wanted[name], services)
        return not any(service.has_failed_everywhere or service.is_recovering for service in own_services)

    def ranks(self) -> dict[str, int]:
        """Return `Progress.ranks`: -1 for each node that goes first, and 1 for each that goes last.

        Besides those that `_rank` names, a node goes first if a parked change that has failed on it is retried now, or
        if it is in the middle of a turn with a limited pace.
        """
        failed_on = {failure.node for name, failure in self._present.parked.items() if name not in self._parked}
        ranks = {}
        for node in self.nodes:
            if node.id in failed_on or self._goes_on_applying(node):
                ranks[node.id] = -1
            elif rank := _rank(self._present, node):
                ranks[node.id] = rank
        return ranks

    def _goes_on_applying(self, node: Node) -> bool:
        """Return whether the successor interrupts a node's turn for a change whose `at_once` is a number.

        The node keeps a proved change and goes on applying it, so it must get one of the limited turns.
        """
        if self._present.turn_state(node) not in ACTIVE:
            return False
        names = (self._present.pending(node) & self._wanted.keys()) - self._parked.keys()
        policies = [self._wanted[name].rollout for name in names]
        return any(isinstance(policy.at_once, int) for policy in policies if policy)

    def _versions(self, name: str) -> Change:
        """Return a change that has only the versions of the nodes, and how far each got with the wanted one."""
        old = self._present.changes.get(name) or Change(previous=self._present.wanted.get(name))
        # A renamed declaration has no previous version of its own. It inherits the one that all nodes had.
        previous = old.previous or self._inherited[_FUTURE_NODE.id].get(name)
        received: list[Received] = []
        done = []
        begun = []
        for node in self.nodes:
            if not concerns(self._wanted[name], node):
                continue
            position = self._position(name, old, node)
            if position.reached == "done":
                done.append(node.id)
                continue
            if position.reached == "begun":
                begun.append(node.id)
            if own_version(position.version, node) != own_version(previous, node):
                if group := next((each for each in received if each.declaration == position.version), None):
                    group.nodes.append(node.id)
                else:
                    received.append(Received(position.version, [node.id]))
        return Change(previous, tuple(received), tuple(done), tuple(begun))

    def _position(self, name: str, old: Change, node: Node) -> _Position:
        """Return where a node stands with a declaration, given its change `old` in the present rollout."""
        present = self._present
        if name in node.given_up:
            return _Position(None)  # Its version has failed there, so it must not try that outside its next turn.
        # The declaration may have had another name before.
        version = _fallback(present, name, node, self._superseded) or self._inherited[node.id].get(name)
        is_unchanged = name not in self.changed
        if is_unchanged and name in present.progress.unchecked:
            # A node keeps an unchecked change, but is not done with it until the check has run.
            return _Position(version, "begun" if present.has_wanted(name, node) else "nothing")
        is_new_there = name in present.pending(node) and old.earlier(node) is None
        if is_new_there and node.id in self._undoing_rename:
            return _Position(None)  # The node takes the new resource back, together with the removal of the old one.
        # `is` tells the wanted version from an earlier one that merely equals it, as after a rollback.
        has_wanted = is_unchanged and version is present.wanted[name]
        if not has_wanted or name in node.awaiting or name in self._with_new_code:
            return _Position(version)  # It has yet to get the wanted version, or to try a changed secret or new code.
        has_passed_turn = present.turn_state(node) == "done" and name not in present.sidelined
        # It has succeeded in its last turn, in an earlier rollout, or in a turn that a service's check has reopened.
        if has_passed_turn or node.id in old.done or name in present.last_turn(node).kept:
            return _Position(version, "done")
        # The node has the wanted version but no outcome, so a failure still takes it back to its earlier one.
        return _Position(old.earlier(node), "begun")

    def _companions(self, removal: str) -> tuple[str, ...]:
        """Return the companions of a removal in the successor.

        For a new removal, they are the declarations that this apply changes. An older one keeps its companions. If this
        apply drops one of those, it may bring another replacement, so what it changes is added.
        """
        earlier = self._present.changes.get(removal, Change()).companions
        remaining = [name for name in earlier if name in self._wanted]
        if removal in self._present.wanted and len(remaining) == len(earlier):
            return earlier
        names = self._changed_declarations.union(remaining)
        return tuple(sorted(names)) if len(names) <= MAX_COMPANIONS else ()


def _park(
    present: Rollout, nodes: Sequence[Node], retried: Collection[str], acting_owners: set[str | None]
) -> dict[str, Failure]:
    """Return the failed changes that the successor leaves out, which are those that are not `retried`.

    A cluster file cannot list a removal. So a removal is retried when a change with the same failure is, unless one of
    its companions stays parked. If it has no recorded companions, any declaration may be one.

    The `acting_owners` are those who ask for the retry. What a failure of any other owner has stopped stays stopped.
    """
    failures = find_failed_changes(present, nodes)
    all_owners = acting_owners | {change.owner for change in present.changes.values()}
    if len(all_owners) > 1:
        for name, failure in find_stopped_changes(present, nodes).items():
            if present.changes[name].owner not in acting_owners:
                failures.setdefault(name, failure)
    parked = {name: failure for name, failure in failures.items() if name not in retried}
    retried_failures = {failure for name, failure in failures.items() if name in retried}
    parked_declarations = {name for name in parked if not present.is_removal(name)}
    for removal in parked.keys() - parked_declarations:
        companions = present.changes[removal].companions or parked_declarations
        if parked[removal] in retried_failures and parked_declarations.isdisjoint(companions):
            del parked[removal]
    return parked


def _with_trial_labels(present: Rollout, wanted: Mapping[str, Declaration], node: Node) -> Node:
    """Return a node with the labels of its turn, if it is trying an unproved change that no longer selects it.

    The node would otherwise keep that change unchecked, while a second node tried it.
    """
    labels = present.selecting_labels(node)
    if labels is None or present.turn_state(node) != "applying" or not node.is_online:
        return node
    other_labels = {key: value for key, value in node.labels.items() if key not in labels}
    former = node._replace(labels={**other_labels, **present.with_turn_labels(node).labels})
    lost = {name for name, each in wanted.items() if concerns(each, former) and not concerns(each, node)}
    if any(wanted[name] != present.wanted.get(name) for name in lost):
        return node  # Former labels must bring it nothing new.
    return former if lost & present.pending(node) & present.unproved else node


def _with_its_removals(node: Node, wanted: Mapping[str, Declaration]) -> Node:
    """Return a node with its pending removals added to `given_up`, if it has given up any declaration.

    The successor gives a node one turn for all that is in `given_up`. The removals must be part of that turn: they wait
    for the given-up declaration, which may itself succeed only once the old resource is removed.
    """
    if not node.given_up:
        return node
    removals = [name for name, each in wanted.items() if each.tombstone and concerns(each, node)]
    return node._replace(given_up={**node.given_up, **dict.fromkeys(removals, _NO_REASON)})


def _doubtful(present: Rollout, name: str, nodes: Sequence[Node], is_interrupted: bool) -> tuple[str, ...]:
    """Return the nodes that have tried a version without showing that it works, and have had no good turn since.

    A change `is_interrupted` if the successor replaces or parks it, so that the present attempts end without a result.
    """
    old = present.changes.get(name)
    if old is None:
        return ()

    def is_doubtful(node: Node) -> bool:
        state = present.turn_state(node) if name in present.pending(node) else None
        # The doubt from an earlier rollout lasts until the node passes a turn.
        was_doubtful = node.id in old.doubtful or name in present.last_turn(node).abandoned
        if was_doubtful and state != "done":
            return True
        if not is_interrupted:
            return False
        if state == "done":
            return name in present.progress.unchecked  # Its turn has passed, but without the check.
        return state in ACTIVE or state in HALTING

    return tuple(node.id for node in nodes if is_doubtful(node))


def _undoes_rename(present: Rollout, wanted: Mapping[str, Declaration], node: Node) -> bool:
    """Return whether a node must take back a half-done rename: the removal of one resource, and a new declaration.

    That is so if the node has been given both but has not passed its turn, and the new declaration is unproved, or is
    changed or dropped by `wanted`. Taking back only one would leave it with both resources, or with neither.
    """
    if present.turn_state(node) == "done":
        return False
    # The node enforces some version of these. A new declaration has no earlier one, so the node has been given it.
    enforced = [name for name in present.pending(node) if present.version(name, node)]
    if not any(map(present.is_removal, enforced)):
        return False
    for name in enforced:
        is_new = not present.is_removal(name) and present.changes[name].earlier(node) is None
        is_replaced = wanted.get(name) != present.wanted[name]
        if is_new and (is_replaced or name in present.unproved):
            return True
    return False


def _list_superseded(present: Rollout, wanted: Mapping[str, Declaration], nodes: Sequence[Node]) -> set[str]:
    """Return the changes that `wanted` replaces or drops while they await the start of a service, and have not failed.

    A removal is left out, as is a change that `wanted` only takes back.
    """
    awaiting_start = (present.changes.keys() & present.progress.unchecked.keys()).difference(present.progress.skipped)
    superseded = set()
    for name in awaiting_start - find_failed_changes(present, nodes).keys():
        known_versions = (present.wanted[name], *present.changes[name].earlier_versions)
        if wanted.get(name) not in known_versions and not present.is_removal(name):
            superseded.add(name)
    return superseded


def _fallback(present: Rollout, name: str, node: Node, superseded: Collection[str]) -> Declaration | None:
    """Return the version that a node keeps until its turn in the successor, and to which it returns after a failure.

    That is a proved version if the node has one to return to. Otherwise it is the unchecked one that is `superseded`:
    the service may have run with it, and may be unable to start without any.
    """
    version = present.version(name, node)
    if version is None or name not in present.unproved or name not in present.changes:
        return version
    earlier = present.changes[name].earlier(node)
    if name not in superseded:
        return earlier
    would_go_back = earlier is not None and present.progress.unchecked[name]
    return earlier if would_go_back else version


def _inherited(
    present: Rollout,
    wanted: Mapping[str, Declaration],
    names: Collection[str],
    node: Node,
    identify: Identify,
    superseded: Collection[str],
) -> dict[str, Declaration]:
    """Return, for each of `names` that continues a dropped declaration on a node, that dropped declaration.

    One continues another if it has the same resource, as after a rename. The node goes on enforcing the old values,
    under the new name, until its turn.
    """
    released: dict[Hashable, Declaration | None] = {}  # What `wanted` takes from the node, by its resource.
    for name, declaration in present.wanted.items():
        is_still_wanted = name in wanted and concerns(wanted[name], node)
        if declaration.tombstone or is_still_wanted:
            continue
        version = _fallback(present, name, node, superseded)
        own = own_version(version, node)
        if own is not None and (resource := identify(own)) is not None:
            released[resource] = version
    if not released:
        return {}
    inherited = {}
    for name in names:
        if wanted[name].tombstone:
            continue
        own = own_version(wanted[name], node)
        if own is not None and (version := released.get(identify(own))):
            inherited[name] = version
    return inherited


def _rank(present: Rollout, node: Node) -> int:
    """Return -1 for a node that goes first in the successor, 1 for one that goes last, and otherwise 0.

    A node that is trying an unproved change, or whose turn has halted the rollout, goes first, so that a bad change
    reaches no second host. A node that fails at what others have applied goes last, so that it holds nothing up.
    """
    state = present.turn_state(node) if present.progress.is_open else None
    is_trying = state in ACTIVE and not present.pending(node).isdisjoint(present.unproved)
    if is_trying or state in HALTING:
        return -1
    if state == "failing" or node.given_up:
        return 1
    return 0
