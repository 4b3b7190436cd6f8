"""Seeded episodes of applies, removals, adoptions, rollbacks, secrets, stops, moves and lost nodes, on modelled hosts.

`make sim MODEL=declared` runs many more.
"""

import os

import pytest
from covey.components.management.declared.model.declaration import Declaration
from covey.components.management.declared.node.class_decisions import comparison, due_changes, undo
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.node_decisions import sources, waits
from covey.components.management.declared.node.reporting import labels
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.rollouts import blame, succession, turns
from covey.components.management.declared.rollouts.state import Rollout
from support.declared.labels import LABEL_OPERATIONS, LabelledWorld
from support.declared.references import REFERENCE_OPERATIONS, ReferringWorld
from support.declared.world import OPERATIONS, PACKAGED, SETTLE_SECONDS, OwnedWorld, World, generate, play, shrink

EPISODES = int(os.environ.get("COVEY_EPISODES", "24"))
BLOCKS = 2 + EPISODES // 500


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_each_promise_holds(block):
    for seed in range(block, EPISODES, BLOCKS):
        if play(seed % 6, episode := generate(seed)):
            episode = shrink(seed % 6, episode)
            pytest.fail(f"play({seed % 6}, {episode}) breaks {play(seed % 6, episode)}")


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_each_promise_holds_while_labels_change(block):
    for seed in range(block, EPISODES, BLOCKS):
        if play(seed % 6, episode := generate(seed, LABEL_OPERATIONS), LabelledWorld):
            episode = shrink(seed % 6, episode, LabelledWorld)
            pytest.fail(f"play({seed % 6}, {episode}, LabelledWorld) breaks {play(seed % 6, episode, LabelledWorld)}")


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_each_promise_holds_with_two_owners(block):
    for seed in range(block, EPISODES, BLOCKS):
        if play(seed % 6, episode := generate(seed, OPERATIONS | {"other_team": 10}), OwnedWorld):
            episode = shrink(seed % 6, episode, OwnedWorld)
            pytest.fail(f"play({seed % 6}, {episode}, OwnedWorld) breaks {play(seed % 6, episode, OwnedWorld)}")


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_each_promise_holds_with_references(block):
    for seed in range(block, EPISODES, BLOCKS):
        if play(seed % 6, episode := generate(seed, REFERENCE_OPERATIONS), ReferringWorld):
            episode = shrink(seed % 6, episode, ReferringWorld)
            pytest.fail(f"play({seed % 6}, {episode}, ReferringWorld) breaks {play(seed % 6, episode, ReferringWorld)}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "name", "mutant", "promise"),
    [
        (sources.Sources, "readable_from", lambda *_: 0.0, "stale"),
        (sources.Sources, "_is_acting", lambda *_: False, "stale"),
        (sources, "list_successors", lambda _, names: names, "protect"),
        (succession, "find_queued", lambda *_: (), "partial"),
    ],
)
def test_an_episode_with_references_breaks_without_a_rule(monkeypatch, target, name, mutant, promise):
    episode = [("retry", 0, 60), ("edit_backend", 0, 60)]
    monkeypatch.setattr(target, name, mutant)
    assert play(1, episode, ReferringWorld).args[0] == promise


def test_an_episode_with_two_owners_breaks_without_a_continuation(monkeypatch):
    episode = [("edit", 1, 0), ("other_team", 0, 20)]
    assert play(1, episode, OwnedWorld) is None
    monkeypatch.setattr(blame, "needs_continuation", lambda *_: False)
    assert play(1, episode, OwnedWorld) is not None


def take_for_granted(self, entry, record, assessment):
    self._accept_values(record)
    return assessment


RULES = {
    "done is observed": (due_changes._Planner, "_verify", take_for_granted, 0, [("edit", 3, 20)]),
    "unchecked is a state": (turns, "services_of", lambda *_: [], 4, [("stop_or_start", 0, 2), ("edit", 2, 8)]),
    "a removal is undone": (
        undo._Review,
        "_choose_undo",
        lambda self, _: self._record.skip_undo(),
        1,
        [("rename", 1, 20)],
    ),
    "a removal awaits the check": (waits._Walk, "_postponement", lambda *_: None, 1, [("drop_database", 1, 20)]),
    "an original is given back": (
        PlannedChange,
        "original_request",
        lambda _: None,
        1,
        [("adopt", 0, 20), ("roll_back", 0, 20)],
    ),
    "an attribute is given back": (
        DeclaredClass,
        "values_to_give_back",
        lambda *_: {},
        1,
        [("page", 2, 20), ("page", 1, 20), ("roll_back", 0, 20)],
    ),
    "a secret takes turns": (comparison, "_must_wait_with_secrets", lambda *_: False, 1, [("rotate", 0, 20)]),
    "a rollback is a turn": (succession, "_doubtful", lambda *_: (), 5, [("edit", 2, 2), ("roll_back", 0, 8)]),
    "a halt is parked": (succession, "_park", lambda *_: {}, 1, [("edit", 1, 20), ("other_team", 0, 8)]),
}


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_an_episode_breaks_without_each_rule(rule, monkeypatch):
    owner, name, replacement, variant, episode = RULES[rule]
    assert play(variant, episode) is None
    monkeypatch.setattr(owner, name, replacement)
    assert play(variant, episode) is not None


LABEL_RULES = {
    "a turn keeps its labels": (
        Rollout,
        "with_turn_labels",
        lambda _, node, *states: node,
        [("edit", 1, 20), ("relabel", 0, 2), ("other_team", 0, 1)],
    ),
    "neither rival acts": (DeclaredClass, "_note_rivals", lambda *_: None, [("conflict", 3, 0)]),
    "a service waits for its site": (labels, "_find_unapplied", lambda *_: None, [("relabel", 2, 20)]),
}


@pytest.mark.parametrize("rule", LABEL_RULES)
def test_an_episode_with_labels_breaks_without_each_rule(rule, monkeypatch):
    owner, name, replacement, episode = LABEL_RULES[rule]
    assert play(1, episode, LabelledWorld) is None
    monkeypatch.setattr(owner, name, replacement)
    assert play(1, episode, LabelledWorld) is not None


@pytest.mark.parametrize(
    ("variant", "episode"),
    [
        (2, [("rename", 3, 2), ("other_team", 4, 20), ("other_team", 9, 1)]),
        (0, [("rename", 4, 8), ("rename", 9, 20)]),
        (1, [("power", 2, 2), ("rename", 0, 20), ("power", 2, 20)]),
        (0, [("stop_or_start", 0, 2), ("edit", 1, 8), ("other_team", 0, 8), ("stop_or_start", 0, 20)]),
        (3, [("rename", 0, 8), ("edit", 4, 1)]),
        (3, [("rename", 8, 8), ("rename", 7, 8)]),
        (2, [("rename", 0, 8), ("move", 11, 2), ("drop_database", 5, 2)]),
        (1, [("adopt", 2, 1), ("rename", 6, 4), ("edit", 6, 2)]),
        (4, [("power", 0, 2), ("rename", 8, 2), ("edit", 10, 8), ("edit", 6, 0), ("move", 4, 0)]),
        (2, [("rename", 8, 8), ("power", 7, 0), ("rename", 9, 2), ("power", 4, 0)]),
        (3, [("power", 1, 20), ("rename", 0, 20), ("rename", 2, 0), ("power", 1, 8)]),
        (2, [("drop_database", 1, 2), ("stop_or_start", 8, 2)]),
        (0, [("power", 1, 20), ("edit", 2, 20), ("rename", 0, 4), ("stop_or_start", 7, 20)]),
        (2, [("page", 1, 1), ("other_team", 2, 20), ("roll_back", 3, 2), ("edit", 6, 2)]),
        (1, [("rename", 4, 4), ("retry", 3, 2), ("rename", 2, 0)]),
        (2, [("rotate", 2, 2), ("adopt", 8, 8), ("roll_back", 0, 8)]),
        (3, [("rename", 0, 0), ("rotate", 6, 8), ("page", 10, 8), ("other_team", 0, 4)]),
        (2, [("page", 10, 20), ("roll_back", 11, 2), ("page", 8, 2)]),
    ],
)
def test_an_episode_that_once_broke_a_promise(variant, episode):
    assert play(variant, episode) is None


def test_a_failed_restart_is_not_forgotten_during_a_conflict():
    assert play(5, [("edit", 2, 2), ("conflict", 9, 20)], LabelledWorld) is None


def page(text):
    return {"index": Declaration(cls="Page", values={"Path": "index", "Content": text})}


def pages_after(*steps):
    """Apply or roll back to each set of further declarations, with a restart of every node, and return their pages."""
    world = World(1)
    base = world.declarations
    for declarations, is_rollback in steps:
        world.apply(base | declarations, None, is_rollback)
        world.run(SETTLE_SECONDS)
        for number in range(3):
            world.crash(number)
        world.run(SETTLE_SECONDS)
    return [host.resources["Page"].get("index") for host in world.hosts]


@pytest.mark.parametrize("text", ["good 1", PACKAGED])
def test_an_original_outlasts_a_removal_that_is_rolled_back(text):
    removed_and_back = [({}, False), (page(text), True)]
    assert pages_after((page(text), False), *removed_and_back * 2, ({}, True)) == [PACKAGED] * 3


def test_a_new_resource_in_place_of_a_removed_one_has_no_original():
    assert pages_after((page("good 1"), False), ({}, False), (page("good 2"), False), ({}, True)) == [None] * 3
