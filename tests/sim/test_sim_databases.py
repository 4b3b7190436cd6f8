"""Seeded episodes in which databases are deleted and restored, while a client writes to them and calls go wrong.

`make sim MODEL=databases` runs many more.
"""

import asyncio
import os
from functools import partial

import pytest
from support.declared.removals.cluster import connect_plans
from support.declared.removals.database_world import (
    CLUSTER_SCOPE,
    GUARDED,
    UNTIL_SETTLED,
    VARIANTS,
    DatabaseWorld,
    generate,
)
from support.declared.removals.databases import Fault
from support.declared.removals.node import Clock, connect_nodes
from support.declared.world import play, shrink

FIRST = int(os.environ.get("COVEY_FIRST", "0"))
EPISODES = int(os.environ.get("COVEY_EPISODES", 4 * VARIANTS))
BLOCKS = 1 + EPISODES // 1000

# Parts of a choice, which add up.
A, B = range(2)
NEW_CONTENT = 4
UNHEALTHY = 8
WITHOUT_UNDEFINE = 10


@pytest.fixture
def world(monkeypatch):
    clock = Clock()
    connect_nodes(monkeypatch, clock)
    connect_plans(monkeypatch)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield partial(DatabaseWorld, runner, clock)


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_each_promise_holds(block, world):
    for seed in range(FIRST + block, FIRST + EPISODES, BLOCKS):
        variant = seed % VARIANTS
        if play(variant, episode := generate(seed), world):
            episode = shrink(variant, episode, world)
            pytest.fail(f"seed {seed}: play({variant}, {episode}, world) breaks {play(variant, episode, world)}")


def step(name, choice=A):
    return (name, choice, UNTIL_SETTLED)


def fault(name, kind):
    return (name, 2 * list(Fault).index(kind), 0)


BOTH = step("declare_both")
REFUSED_DELETION = fault("break_deletion", Fault.REFUSED)
HALF_RESTORATION = fault("break_restoration", Fault.HALFWAY)

INCIDENTS = {
    "a deletion is refused beside an edit": (GUARDED, [BOTH, REFUSED_DELETION, step("edit_and_drop", NEW_CONTENT)]),
    "a refused deletion is rolled back": (0, [BOTH, REFUSED_DELETION, step("drop"), step("roll_back")]),
    "a failed restoration is rolled back and declared again": (
        GUARDED,
        [BOTH, step("drop"), HALF_RESTORATION, step("declare"), step("roll_back", WITHOUT_UNDEFINE), step("declare")],
    ),
    "a restoration times out": (0, [BOTH, step("drop"), fault("break_restoration", Fault.TIMED_OUT), step("declare")]),
}


@pytest.mark.parametrize("scope", [0, CLUSTER_SCOPE])
@pytest.mark.parametrize("incident", INCIDENTS)
def test_no_row_is_lost_unmarked(incident, scope, world):
    variant, episode = INCIDENTS[incident]
    assert play(variant + scope, episode, world) is None
