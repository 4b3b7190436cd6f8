"""Seeded episodes with good and broken versions of a shipped plugin. `make sim MODEL=declared` runs many more."""

import os

import pytest
from covey.components.management.declared.node.class_decisions import due_changes, undo
from covey.components.management.declared.node.node_decisions import providers
from covey.components.management.declared.rollouts import readings, succession
from support.declared.plugins import PLUGIN_OPERATIONS, SETTLE_SECONDS, PluginWorld
from support.declared.world import generate, play, shrink

EPISODES = int(os.environ.get("COVEY_EPISODES", "24"))
BLOCKS = 2 + EPISODES // 500

GOOD, DEAD, FAULTY, BLIND = range(4)
WITH_VALUES = 4
RENAMING = 8


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_each_promise_holds(block):
    for seed in range(block, EPISODES, BLOCKS):
        if play(seed % 6, episode := generate(seed, PLUGIN_OPERATIONS), PluginWorld):
            episode = shrink(seed % 6, episode, PluginWorld)
            pytest.fail(f"play({seed % 6}, {episode}, PluginWorld) breaks {play(seed % 6, episode, PluginWorld)}")


def describe_hosts(world):
    return [dict(each.values) for each in (world.actor, *world.hosts)]


@pytest.mark.parametrize("version", [DEAD, FAULTY + WITH_VALUES, FAULTY + RENAMING])
def test_a_broken_version_halts_at_the_first_host_and_is_undone(version):
    world = PluginWorld(1)
    before = describe_hosts(world)
    world.ship(version)
    assert world.run(SETTLE_SECONDS)
    assert (world.status.state, world.reached) == ("halted", {world.code: {"n1"}})
    assert describe_hosts(world) == before


def test_a_failed_first_version_is_removed():
    world = PluginWorld(0)
    world.ship(DEAD)
    assert world.run(SETTLE_SECONDS)
    assert (world.status.state, describe_hosts(world)) == ("halted", [{}] * 4)


@pytest.mark.parametrize(("version", "state"), [(GOOD + RENAMING, "complete"), (BLIND, "halted")])
def test_one_rollback_restores_code_and_declarations(version, state):
    world = PluginWorld(1)
    before = describe_hosts(world)
    world.ship(version)
    assert world.run(SETTLE_SECONDS)
    assert world.status.state == state
    world.roll_back(0)
    assert world.run(SETTLE_SECONDS)
    assert (world.status.state, describe_hosts(world)) == ("complete", before)


def test_a_host_that_catches_up_removes_the_plugin_last():
    episode = [("power", 0, 5), ("drop", 0, 60), ("power", 0, 0)]
    world = PluginWorld(3)
    for name, choice, seconds in episode:
        getattr(world, name)(choice)
        world.run(seconds)
    assert world.run(SETTLE_SECONDS)
    assert (describe_hosts(world), world.removals.items) == ([{}] * 4, [])


def test_a_version_that_replaces_one_on_trial_waits_for_its_undos():
    assert play(1, [("ship", GOOD + RENAMING, 2), ("ship", GOOD + WITH_VALUES, 20)], PluginWorld) is None


RULES = {
    "a class waits for its package": (due_changes, "_wait_for_package", lambda *_: None, 1, GOOD + RENAMING),
    "the restored code undoes": (providers, "_list_returning", lambda *_: (), 1, FAULTY + WITH_VALUES),
    "an undo fits the restored class": (undo._Review, "_omit_lost_attributes", lambda *_: None, 1, FAULTY + RENAMING),
    "an actor waits for its code": (readings, "find_packages_of_actors", lambda _: {}, 1, GOOD + WITH_VALUES),
    "an actor tries new code": (succession, "find_packages_of_actors", lambda _: {}, 1, BLIND),
}


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_an_episode_breaks_without_each_rule(rule, monkeypatch):
    owner, name, replacement, variant, version = RULES[rule]
    episode = [("ship", version, SETTLE_SECONDS)]
    assert play(variant, episode, PluginWorld) is None
    monkeypatch.setattr(owner, name, replacement)
    assert play(variant, episode, PluginWorld) is not None
