"""Seeded episodes of adoptions, owners, typos and bad listings, under the real plans and node planners.

`make sim MODEL=declared` runs many more.
"""

import asyncio
import os
import random
from functools import partial

import pytest
from covey.components.interfaces.fates import Fate
from covey.components.interfaces.resources import Origin
from covey.components.management.declared.apply import fates, planner
from covey.components.management.declared.node.class_decisions import due_changes, undo
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.execution import change_sender
from covey.components.management.declared.node.reporting import previews
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import ExpectedResult
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import Change, Failure, GivenUp, Undefine
from covey.components.resources.local.absences import Absences
from covey.errors import ResourceStays
from msgspec.structs import replace
from support.declared.removals.cluster import connect_plans
from support.declared.removals.fates import PlannedFates
from support.declared.removals.host import FOUND, Host
from support.declared.removals.node import Clock, connect_nodes
from support.declared.removals.world import CHOICES, UNTIL_SETTLED, VARIANTS, RemovalWorld, generate
from support.declared.world import play, shrink

EPISODES = int(os.environ.get("COVEY_EPISODES", VARIANTS))
BLOCKS = 1 + EPISODES // 1000

# Parts of a choice, which add up.
FILE, PAGE, BUCKET = range(3)
NEW_CONTENT = 3
WITH_MODE = 9
WITHOUT_UNDEFINE = 9
IN_TWO_STEPS = 18
LATE = 3
HALFWAY = 6
SLOW = 9
THEN_NO_EFFECT = 24
WITH_NAMESAKE = 3

# Variants.
EMPTY_HOST = 0
FULL_HOST = 7
GUARDED = 8
ZONE_FOR_BUCKET = 16
SECOND_HOST = 96


@pytest.fixture
def world(monkeypatch):
    clock = Clock()
    connect_nodes(monkeypatch, clock)
    connect_plans(monkeypatch)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield partial(RemovalWorld, runner, clock)


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_each_promise_holds(block, world):
    for seed in range(block, EPISODES, BLOCKS):
        variant = seed % VARIANTS
        if play(variant, episode := generate(seed), world):
            episode = shrink(variant, episode, world)
            pytest.fail(f"play({variant}, {episode}, world) breaks {play(variant, episode, world)}")


@pytest.mark.slow
@pytest.mark.parametrize("block", range(BLOCKS))
def test_no_copy_is_replaced_unmarked_after_a_journal_is_lost_or_reverted(block, world):
    for seed in range(block, EPISODES, BLOCKS):
        rng = random.Random(seed)
        weights = {"declare": 4, "drop": 3, "use": 1, "roll_back": 1, "revert": 2, "revert_in_deletion": 1}
        names = ["declare", *rng.choices(list(weights), list(weights.values()), k=9)]
        episode = [(name, rng.randrange(PAGE, CHOICES, 3), UNTIL_SETTLED) for name in names]
        variant = seed % VARIANTS
        if play(variant, episode, world):
            episode = shrink(variant, episode, world)
            pytest.fail(f"play({variant}, {episode}, world) breaks {play(variant, episode, world)}")


def steps(names, choice):
    return [(name, choice, UNTIL_SETTLED) for name in names.split()]


def test_a_rollback_restores_an_adopted_resource_that_was_deleted_and_declared_again(world):
    played = world(FULL_HOST)
    for name, choice, _ in steps("declare drop declare roll_back", PAGE + NEW_CONTENT):
        getattr(played, name)(choice)
        played.finish()
    assert played.hosts[0].resources["Page"] == FOUND


def test_a_resource_that_was_released_during_its_creation_is_adopted_when_declared_again(world):
    episode = [("declare", FILE, 1), *steps("drop", WITHOUT_UNDEFINE), *steps("declare roll_back", FILE)]
    assert play(EMPTY_HOST, episode, world) is None


@pytest.mark.parametrize("cls", [FILE, PAGE])
def test_a_resource_that_a_narrower_selector_has_released_is_adopted_when_selected_again(cls, world):
    episode = steps("declare narrow declare roll_back", cls + WITHOUT_UNDEFINE)
    assert play(FULL_HOST + SECOND_HOST, episode, world) is None


@pytest.mark.parametrize("variant", [EMPTY_HOST, FULL_HOST])
def test_a_host_that_waits_for_its_turn_remembers_the_origin_of_a_renamed_resource(variant, world):
    played = world(variant + SECOND_HOST)
    origins = []
    for operation in (played.declare, played.rename):
        operation(PAGE + NEW_CONTENT)
        played.finish()
        (record,) = played.hosts[1].convergence.workload.records["Page"].values()
        origins.append((record.apparent_origin, record.origin.has_original))
    assert origins[0] == origins[1]


def test_a_rollout_that_a_lost_host_has_halted_is_finished_by_a_retry(world):
    assert play(FULL_HOST + GUARDED + SECOND_HOST, [("declare", FILE, 2), *steps("power", 0)], world) is None


def test_a_resource_stays_adopted_if_a_declaration_overtakes_its_deletion(world):
    episode = [*steps("declare", PAGE), ("drop", PAGE, 1), *steps("declare roll_back", PAGE + NEW_CONTENT)]
    assert play(FULL_HOST, episode, world) is None


@pytest.mark.parametrize("choice", [FILE, PAGE, PAGE + IN_TWO_STEPS])
@pytest.mark.parametrize("outage", ["", "power"])
def test_a_rollback_leaves_a_released_resource_on_a_host_that_the_apply_has_not_reached(outage, choice, world):
    released = steps(f"declare drop {outage}", choice % 3 + WITHOUT_UNDEFINE)
    episode = [*released, ("declare", choice % 3, 0), *steps("roll_back", choice)]
    played = world(FULL_HOST + SECOND_HOST)
    assert play(None, episode, lambda _: played) is None
    assert played.hosts[1].resources["File" if choice == FILE else "Page"]


@pytest.mark.parametrize("choice", [FILE, PAGE])
@pytest.mark.parametrize("variant", [EMPTY_HOST, FULL_HOST])
@pytest.mark.parametrize("returns_early", [False, True])
def test_the_record_kept_for_one_rollback_serves_no_later_one(returns_early, variant, choice, world):
    played = world(variant + SECOND_HOST)
    played.declare(choice + NEW_CONTENT)
    played.finish()
    played.roll_back_all(undefine=False)
    left = dict(played.hosts[1].resources)
    played.power(0)
    played.declare(choice)
    played.run(UNTIL_SETTLED)
    if returns_early:
        played.roll_back_all(undefine=False)
        played.finish()
    played.roll_back_all(undefine=True, is_repeated=returns_early)
    played.finish()
    assert played.hosts[1].resources == left


@pytest.mark.parametrize(("variant", "cls"), [(FULL_HOST, FILE), (FULL_HOST, PAGE), (EMPTY_HOST, PAGE)])
@pytest.mark.parametrize("rollback", [0, IN_TWO_STEPS])
def test_a_rollback_leaves_a_resource_on_a_host_that_has_missed_its_release(rollback, variant, cls, world):
    declare = steps("declare", cls + NEW_CONTENT)
    episode = [*declare, *steps("power drop", cls + WITHOUT_UNDEFINE), *declare, *steps("roll_back", rollback)]
    played = world(variant + SECOND_HOST)
    assert play(None, episode, lambda _: played) is None
    resources = [host.resources["File" if cls == FILE else "Page"] for host in played.hosts]
    assert [each and each.content for each in resources] == ["first", "first"]


@pytest.mark.parametrize(("choice", "cls"), [(FILE, "File"), (BUCKET, "Bucket")])
def test_a_missed_release_counts_although_the_host_returns_before_the_rollback(choice, cls, world):
    episode = steps("declare power drop declare power roll_back", choice + WITHOUT_UNDEFINE)
    played = world(FULL_HOST + SECOND_HOST)
    assert play(None, episode, lambda _: played) is None
    assert played.hosts[1].resources[cls]


@pytest.mark.parametrize(("choice", "cls"), [(FILE, "File"), (PAGE, "Page")])
@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize(
    ("missed", "stays"),
    [("drop declare", True), ("drop declare rename power", True), ("rename", False), ("mistype declare", False)],
)
def test_a_missed_release_counts_in_a_rollback_to_before_the_creation(missed, stays, is_repeated, choice, cls, world):
    played = world(FULL_HOST + SECOND_HOST)
    for name in f"declare power {missed}".split():
        getattr(played, name)(choice + WITHOUT_UNDEFINE)
        played.run(UNTIL_SETTLED)
    if is_repeated:
        played.roll_back_all(undefine=False)
    played.roll_back_all(undefine=True, is_repeated=is_repeated)
    played.finish()
    assert bool(played.hosts[1].resources[cls]) == stays


def test_a_rollback_of_more_resources_than_a_node_remembers_removals_can_be_finished(world, monkeypatch):
    monkeypatch.setattr(undo, "MAX_FORMER_RESOURCES", 0)
    assert play(EMPTY_HOST, steps("declare roll_back", PAGE + IN_TWO_STEPS), world) is None


@pytest.mark.parametrize("names", ["declare mistype declare", "declare mistype rename restart declare"])
@pytest.mark.parametrize("variant", [EMPTY_HOST, FULL_HOST])
def test_the_original_outlasts_a_typo_in_a_selector(variant, names, world):
    played = world(variant + SECOND_HOST)
    found = [dict(host.resources) for host in played.hosts]
    for name in names.split():
        getattr(played, name)(PAGE + NEW_CONTENT)
        played.finish()
    played.roll_back_all(undefine=True)
    assert [host.resources for host in played.hosts] == found


def test_the_removal_of_a_resource_that_is_already_deleted_keeps_its_copy(world):
    episode = [*steps("declare drop", PAGE), ("declare", PAGE, 3), *steps("roll_back", PAGE)]
    assert play(2 + GUARDED + SECOND_HOST, episode, world) is None


def test_a_deletion_that_a_reverted_host_repeats_keeps_its_copy(world, monkeypatch):
    played = world(EMPTY_HOST + GUARDED)
    (host,) = played.hosts
    played.declare(PAGE)
    played.finish()
    journal = host.saved_journal
    with monkeypatch.context() as patch:
        patch.setattr(played.cluster, "_drop_removals", store_nothing)  # The removal stays pending.
        played.roll_back_all(undefine=True)
    host.restart(journal)
    played.cluster.distribute()
    played.finish()
    assert asyncio.run(host.has_removal_copy("Page", [])) == [True]


@pytest.mark.parametrize("variant", [EMPTY_HOST, FULL_HOST, GUARDED])
@pytest.mark.parametrize("journal", [0, 3, 6], ids=["wiped", "reverted", "reverted to the save"])
def test_a_forgotten_attempt_at_a_deletion_keeps_its_copy(variant, journal, world):
    assert play(variant, steps("declare revert_in_deletion", PAGE + journal), world) is None


def test_a_restoration_that_deletes_is_marked_although_a_reverted_host_takes_the_resource_for_adopted(world):
    names = ["declare", "revert", "drop", "declare", "revert", "drop", "declare", "roll_back"]
    choices = [10, 64, 31, 55, 7, 4, 10, 46]
    assert play(83, [(*step, UNTIL_SETTLED) for step in zip(names, choices, strict=True)], world) is None


def test_a_rollback_removes_a_resource_whose_creation_is_in_flight(world):
    episode = [*steps("break_call", PAGE + SLOW), ("declare", PAGE, 3), *steps("roll_back", PAGE)]
    assert play(EMPTY_HOST, episode, world) is None


@pytest.mark.parametrize("fault", [LATE, HALFWAY])
def test_a_plan_does_not_promise_to_delete_what_a_failed_creation_has_left(fault, world):
    episode = steps("break_call", PAGE + fault) + steps("declare roll_back", PAGE)
    assert play(EMPTY_HOST, episode, world) is None


@pytest.mark.parametrize("switches", [False, True])
def test_a_record_without_a_digest_of_the_options_gets_the_present_one(switches, world):
    played = world(EMPTY_HOST)
    played.declare(BUCKET)
    played.finish()
    (record,) = played.hosts[0].convergence.workload.records["Bucket"].values()
    record.options_digest = ""  # As 0.7.0 has written it.
    played.restart(BUCKET)
    played.finish()
    if switches:
        played.switch(BUCKET + WITH_NAMESAKE)
    played.roll_back_all(undefine=True)
    assert bool(played.hosts[0].resources["Bucket"]) == switches


def test_an_apply_deletes_what_a_failed_creation_has_left(world):
    episode = [*steps("break_call", BUCKET + HALFWAY), ("declare", BUCKET, 2), *steps("drop", BUCKET)]
    assert play(6 + GUARDED + SECOND_HOST, episode, world) is None


def test_a_plan_does_not_promise_a_deletion_just_after_a_change_of_options(world):
    episode = [*steps("declare", BUCKET), ("switch", BUCKET + WITH_NAMESAKE, 0), *steps("drop", BUCKET)]
    assert play(EMPTY_HOST, episode, world) is None


def test_the_copy_of_a_resource_that_has_never_matched_is_not_replaced_unmarked(world):
    episode = [*steps("break_call", 64), ("declare", 64, 2), *steps("drop", 64), *steps("declare roll_back", PAGE)]
    assert play(FULL_HOST, episode, world) is None


def test_an_apply_deletes_what_a_creation_brings_after_its_timeout(world):
    episode = [*steps("break_call", BUCKET + LATE), ("declare", BUCKET, 2), *steps("drop", BUCKET)]
    assert play(GUARDED + ZONE_FOR_BUCKET, episode, world) is None


def test_a_declaration_that_is_renamed_after_its_failure_is_tried_again(world):
    episode = [("declare", 17, 1), ("switch", 17, 1), *steps("rename", BUCKET)]
    assert play(3 + GUARDED, episode, world) is None


def test_a_rollback_keeps_the_copy_whose_restoration_has_had_no_effect(world):
    episode = [*steps("declare drop break_call", PAGE), ("declare", PAGE, 3), *steps("roll_back", PAGE)]
    assert play(GUARDED, episode, world) is None


def record_plans(played):
    plans, apply = [], played.cluster.apply

    async def recording(*arguments, **options):
        plans.append(await apply(*arguments, **options))
        return plans[-1]

    played.cluster.apply = recording
    return plans


def test_plans_say_that_a_failed_removal_may_have_left_only_the_copy_intact(world):
    played = world(EMPTY_HOST)
    (host,) = played.hosts
    played.declare(PAGE)
    played.finish()
    plans = record_plans(played)
    host._do_half = lambda request, _: host.resources["Page"]  # No listing shows the damage.
    played.break_call(PAGE + HALFWAY)
    played.drop(PAGE)
    played.run(1)
    played.declare(PAGE)
    assert any("may have damaged it" in warning for warning in plans[-1].warnings)
    played.finish()
    played.drop(PAGE)
    assert [row.is_irreversible for row in plans[-1].node_changes] == [True]


def test_a_failure_says_that_its_undo_saves_no_new_copy():
    undone = Change(version="v", undo=Undefine({"Path": "one"}), is_new=True)
    record = Record(name="page", state=GivenUp(undone, Failure("the check failed")))
    record.note_copy_saved(("a",), is_needed=True)
    assert "lacks anything written during this turn" in record.describe_failure()


def test_a_plan_warns_that_a_copy_is_from_before_a_change_of_options(world):
    played = world(EMPTY_HOST)
    for operation in (played.declare, played.drop, played.switch):
        operation(PAGE)
        played.finish()
    plans = record_plans(played)
    played.declare(PAGE)
    assert any("its copy may be another's" in warning for warning in plans[-1].warnings)


def test_a_turn_reports_a_resource_that_has_returned_without_its_data(world, monkeypatch):
    played = world(EMPTY_HOST)
    (host,) = played.hosts
    for operation in (played.declare, played.drop):
        operation(PAGE)
        played.finish()
    carry_out = host._carry_out

    def lack_copy(request, stored):
        if request.what == "restore":
            raise ResourceStays("its copy is gone")
        return carry_out(request, stored)

    monkeypatch.setattr(host, "_carry_out", lack_copy)
    played.declare(PAGE)
    played.finish()
    assert "is defined without its earlier data: its copy is gone" in host.report.message


def returning(value):
    return lambda *_: value


def believe_change(self, entry, record, assessment):
    self._accept_values(record)
    return assessment


async def store_nothing(*_):
    pass


def decide_without_mark(*arguments, decide=fates.decide_fate):
    return replace(decide(*arguments), is_irreversible=False)


async def deny_copies(_self, rows, _declared):
    return [replace(row, has_copy=False) if row.action == "release" else row for row in rows]


async def ask_nothing(_self, rows, _declared):
    return rows


FAULTS = {
    "an empty listing is believed": (
        (Absences, "is_in_doubt", returning(False)),
        (FULL_HOST, steps("declare hide", BUCKET)),
        "marked",
    ),
    "a plan omits that data is lost": (
        (fates, "decide_fate", returning(Fate("delete"))),
        (FULL_HOST, steps("declare drop", BUCKET)),
        "marked",
    ),
    "a plan says restore, and the node deletes": (
        (fates, "decide_fate", returning(Fate("restore_original"))),
        (FULL_HOST, steps("declare drop", FILE)),
        "marked",
    ),
    "a restoration counts as reversible": (
        (fates, "decide_fate", decide_without_mark),
        (FULL_HOST, steps("declare use roll_back", PAGE + NEW_CONTENT)),
        "marked",
    ),
    "a journal knows every attempt": (
        (change_sender.ChangeSender, "_look_for_forgotten_attempt", store_nothing),
        (EMPTY_HOST, steps("declare revert_in_deletion", PAGE + NEW_CONTENT)),
        "marked",
    ),
    "a typo is an order": (
        (planner, "find_unmatched", returning(set())),
        (EMPTY_HOST, steps("declare mistype", FILE)),
        "slip",
    ),
    "another owner's file is ignored": (
        (planner, "explain_slips", returning({})),
        (EMPTY_HOST, steps("declare list_too drop", PAGE)),
        "slip",
    ),
    "everything counts as created": (
        (Record, "apparent_origin", Origin.CREATED),
        (FULL_HOST, steps("declare roll_back", BUCKET)),
        "adopted",
    ),
    "a cluster-scoped resource counts as created": (
        (Record, "apparent_origin", Origin.CREATED),
        (FULL_HOST + ZONE_FOR_BUCKET, steps("declare restart roll_back", BUCKET)),
        "adopted",
    ),
    "a removal is skipped": (
        (PlannedChange, "_removal_request", returning(None)),
        (FULL_HOST, steps("declare drop", BUCKET)),
        "reported",
    ),
    "a removal is believed": (
        (ExpectedResult, "find_contradiction", returning("")),
        (FULL_HOST, steps("declare break_call drop", BUCKET)),
        "reported",
    ),
    "an undo is believed": (
        (undo._Review, "_find_contradiction", returning("")),
        (GUARDED, [*steps("break_call", SLOW + THEN_NO_EFFECT), ("declare", FILE, 3), *steps("roll_back", FILE)]),
        "reported",
    ),
    "giving an attribute back is believed": (
        (DeclaredClass, "lacks_earlier_values", returning(False)),
        (FULL_HOST, steps("declare", PAGE) + steps("declare", PAGE + WITH_MODE) + steps("break_call roll_back", PAGE)),
        "as it was",
    ),
    "a change is believed": (
        (due_changes._Planner, "_verify", believe_change),
        (FULL_HOST, steps("break_call", PAGE) + steps("declare", PAGE + NEW_CONTENT)),
        "reported",
    ),
    "another backend is the same": (
        (DeclaredClass, "has_other_options", returning(False)),
        (EMPTY_HOST, steps("declare switch roll_back", BUCKET + WITH_NAMESAKE)),
        "adopted",
    ),
    "a call that has timed out is over": (
        (Host, "is_outstanding", returning(False)),
        (FULL_HOST, [*steps("declare break_call", PAGE + LATE), ("drop", PAGE, 3), *steps("roll_back", PAGE)]),
        "as it was",
    ),
    "an original is not restored": (
        (PlannedChange, "original_request", returning(None)),
        (FULL_HOST, steps("declare roll_back", FILE + NEW_CONTENT)),
        "as it was",
    ),
    "a deleted resource is defined anew": (
        (PlannedChange, "copy_request", returning(None)),
        (FULL_HOST, steps("declare drop roll_back", PAGE)),
        "as it was",
    ),
    "an attribute is not given back": (
        (DeclaredClass, "values_to_give_back", returning({})),
        (FULL_HOST, steps("declare", PAGE) + steps("declare roll_back", PAGE + WITH_MODE)),
        "as it was",
    ),
    "a rollback cannot be finished": (
        (planner, "plan_leftovers", store_nothing),
        (EMPTY_HOST, steps("declare", FILE) + steps("roll_back", IN_TWO_STEPS)),
        "as it was",
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_breaks_its_promise(fault, world, monkeypatch):
    patch, (variant, episode), promise = FAULTS[fault]
    assert play(variant, episode, world) is None
    monkeypatch.setattr(*patch)
    monkeypatch.setattr(PlannedFates, "expect", returning(None))  # That would notice some of the faults first.
    assert play(variant, episode, world).args[0] == promise


DELETED = steps("declare drop", PAGE)


@pytest.mark.parametrize(
    ("patch", "episode"),
    [
        (("_with_copies", deny_copies), [*DELETED, *steps("declare roll_back", PAGE + NEW_CONTENT)]),
        (("_with_copies", ask_nothing), steps("declare drop revert declare drop", PAGE)),
    ],
    ids=["the plan denies it", "the plan trusts the journal"],
)
def test_a_deletion_halts_at_a_copy_that_its_plan_has_not_seen(patch, episode, world, monkeypatch):
    def count_halts():
        played = world(EMPTY_HOST)
        assert play(None, episode, lambda _: played) is None
        return played.decided_steps

    assert count_halts() == 0
    monkeypatch.setattr(previews.NodePreview, *patch)
    assert count_halts() == 1
