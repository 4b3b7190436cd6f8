"""Seeded episodes in which databases are deleted and restored, while a client writes to them and calls go wrong.

`make sim MODEL=databases` runs many more.
"""

import asyncio
import os
from functools import partial

import pytest
from covey.components.management.declared.apply import halted_plan, node_preview, planner
from covey.components.management.declared.node.class_decisions import reports
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.execution import change_sender
from covey.components.management.declared.node.execution.journal import Journal
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.record import Record
from msgspec.structs import replace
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
from support.declared.removals.fates import PlannedFates
from support.declared.removals.node import Clock, connect_nodes
from support.declared.world import play, shrink

FIRST = int(os.environ.get("COVEY_FIRST", "0"))
EPISODES = int(os.environ.get("COVEY_EPISODES", 4 * VARIANTS))
BLOCKS = 1 + EPISODES // 1000

# Parts of a choice, which add up.
NEW_CONTENT = 4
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


def step(name, choice=0):
    return (name, choice, UNTIL_SETTLED)


def fault(name, kind):
    return (name, 2 * list(Fault).index(kind), 0)


BOTH = step("declare_both")
DELETED = [BOTH, step("drop")]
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


@pytest.mark.parametrize(
    ("variant", "episode"),
    [
        (20, [("pause_soon", 192, 0), step("edit_and_drop", 337)]),
        (14, [step("declare", 1), step("edit_and_drop", 1), step("declare", 5), step("edit_and_drop", 7)]),
        (6, [*DELETED, fault("break_restoration", Fault.NO_EFFECT), ("roll_back", 94, 3), step("declare", 14)]),
        (8, [BOTH, ("crash_soon", 14, 0), step("roll_back", 8), step("delete_by_hand")]),
        (13, [*DELETED, ("crash_soon", 16, 0), ("break_journal", 8, 0), step("declare", 4), step("roll_back", 2)]),
        (GUARDED, [*DELETED, fault("break_restoration", Fault.RETRY_HALFWAY), step("declare")]),
        (
            19,
            [
                *(step("declare", 1), ("drop", 1, 0), ("switch_client", 0, 0), step("edit_and_drop", 7)),
                *(fault("break_restoration", Fault.SLOW), step("roll_back", 4)),
            ],
        ),
        (
            31,
            [
                *(BOTH, fault("break_restoration", Fault.NO_EFFECT), step("edit_and_drop", 1737)),
                *(("drop", 1385, 3), step("declare", 2851)),
            ],
        ),
        (
            26,
            [
                *(step("declare"), fault("break_restoration", Fault.RETRY_HALFWAY), ("edit_and_drop", 3062, 1)),
                *(("crash_soon", 2107, 0), step("declare", 2464)),
            ],
        ),
        (23, [step("declare"), step("drop"), ("create_by_hand", 0, 2), ("hide", 2683, 0), step("roll_back", 1014)]),
        (12, [*DELETED, ("declare", 238, 2), step("declare", 1762)]),
        (1, [*DELETED, ("pause_soon", 1168, 0), ("declare", 4, 1), step("declare")]),
        (35, [BOTH, step("edit_and_drop", 7), ("delete_by_hand", 1, 3), step("roll_back"), step("rename")]),
        (1, [step("declare", 6), HALF_RESTORATION, step("roll_back"), step("declare"), step("roll_back")]),
        (
            7,
            [
                step("declare", 7),
                step("edit_and_drop", 7),
                step("roll_back"),
                step("delete_by_hand"),
                step("declare"),
                step("roll_back"),
            ],
        ),
        (7, [step("declare"), ("crash_soon", 1912, 0), step("roll_back"), step("declare", 4), step("roll_back")]),
        (
            8,
            [
                step("declare", 8),
                fault("break_restoration", Fault.NO_EFFECT),
                step("edit_and_drop", 6),
                fault("break_restoration", Fault.RETRY_HALFWAY),
                step("roll_back"),
            ],
        ),
        (
            0,
            [
                *DELETED,
                fault("break_restoration", Fault.NO_EFFECT),
                step("declare"),
                fault("break_restoration", Fault.RETRY_HALFWAY),
                step("apply_again"),
            ],
        ),
        (
            23,
            [
                step("declare", 1),
                step("edit_and_drop", 2351),
                *(step("roll_back", each) for each in (2971, 3315, 2709)),
            ],
        ),
    ],
    ids=[
        "a declaration is dropped during its save",
        "a removal that is confirmed again stays marked",
        "a restored database does not exist",
        "a turn fails after a deletion with an unknown outcome",
        "a node forgets that it has created a database",
        "a restoration asks for a retry after it has begun",
        "a turn fails during a call that succeeds",
        "a turn fails after it has removed what a failed undo has left",
        "a node restarts after its undo has asked for a retry",
        "a listing lacks a database that somebody has just created",
        "the earlier values are declared when a node has the turn for other ones",
        "the earlier values are declared during a creation with other ones",
        "a declaration is renamed after it was given up",
        "a found database that has never matched returns from its copy",
        "a database is created after a halted return to its original",
        "a copy replaces an original whose restoration is in doubt",
        "the rollout halts before a permitted restoration is made",
        "a marked restoration asks for a retry after it has begun",
        "a database that has stayed after a failed turn is declared again",
    ],
)
def test_an_episode_that_once_broke_a_promise(variant, episode, world):
    assert play(variant, episode, world) is None


def returning(value):
    return lambda *_: value


def responding(value):
    async def respond(*_):
        return value

    return respond


def permit_without_mark(*arguments, permit=halted_plan.HaltedSteps._permit):
    row = permit(*arguments)
    return replace(row, fate=replace(row.fate, is_irreversible=False))


def overlook_copies(self, node, rows, existing, decide=node_preview.NodePreview._decide_fates):
    return decide(self, node, [replace(row, restores_copy=False) for row in rows], existing)


REFUSED = [BOTH, REFUSED_DELETION, step("drop")]
HALF_RESTORED = [*DELETED, HALF_RESTORATION, step("declare")]
LEFT_UNDECLARED = [*HALF_RESTORED, step("roll_back", WITHOUT_UNDEFINE)]

FAULTS = {
    "a deletion is retried": ((DeclaredClass, "find_halted_step", returning(None)), REFUSED, "attempt"),
    "a restoration is retried": ((DeclaredClass, "find_halted_step", returning(None)), HALF_RESTORED, "overwritten"),
    "an attempt is not stored": (
        (Journal, "save", responding("")),
        [*DELETED, step("declare"), REFUSED_DELETION, step("drop"), step("restart")],
        "visible",
    ),
    "a further attempt is not marked": ((halted_plan.HaltedSteps, "_permit", permit_without_mark), REFUSED, "attempt"),
    "no copy is saved": ((PlannedChange, "_needs_removal_copy", returning(False)), DELETED, "lost"),
    "incomplete data count as restored": ((Record, "is_restoring", False), HALF_RESTORED, "adopted"),
    "the drift omits a halted step": ((reports, "list_halted", returning([])), LEFT_UNDECLARED, "visible"),
    "a plan omits a halted step": ((planner, "read_halts", responding([])), LEFT_UNDECLARED, "visible"),
    "a call that never ran is an attempt": (
        (change_sender, "was_unavailable", returning(False)),
        [BOTH, fault("break_deletion", Fault.UNAVAILABLE), step("drop")],
        "unused",
    ),
    "a copy is ignored": ((PlannedChange, "copy_request", returning(None)), [*DELETED, step("declare")], "returned"),
    "a decision is ignored": ((DeclaredClass, "note_verdicts", returning(None)), REFUSED, "progress"),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_breaks_its_promise(name, world, monkeypatch):
    patch, episode, promise = FAULTS[name]
    assert play(0, episode, world) is None
    monkeypatch.setattr(*patch)
    monkeypatch.setattr(PlannedFates, "expect", returning(None))  # That would notice some of the faults first.
    assert play(0, episode, world).args[0] == promise


@pytest.mark.parametrize(
    ("patch", "episode"),
    [
        ((PlannedChange, "copy_request", returning(None)), [*DELETED, step("declare")]),
        ((PlannedChange, "_removal_request", returning(None)), DELETED),
        ((node_preview.NodePreview, "_decide_fates", overlook_copies), [*DELETED, step("declare")]),
    ],
    ids=["a node creates what is to return", "a node omits a deletion", "a plan overlooks a copy"],
)
def test_a_node_that_departs_from_its_plan_is_noticed(patch, episode, world, monkeypatch):
    monkeypatch.setattr(*patch)
    assert play(0, episode, world).args[0] == "fate"
