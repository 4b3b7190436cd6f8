"""The plan of a balance, for any pool and any places; and the file that says what is wanted, and when."""

from __future__ import annotations

import datetime
from collections import Counter
from pathlib import Path

import pytest
from covey.components.dcm.move.balance_file import load_balance, minimums_at
from covey.components.dcm.move.balance_planner import BalancePlan, NodePlacement, Pool, plan_moves
from covey.errors import InvalidFile, NotFound
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

CLUSTERS = ["a", "b", "c"]


def place(number: int, cluster: str | None, **changes: object) -> NodePlacement:
    return replace(NodePlacement(number, f"n{number}", cluster, "online", (*CLUSTERS, "day", "night")), **changes)


@st.composite
def situations(draw: st.DrawFn) -> tuple[Pool, dict[int, NodePlacement], int]:
    count = draw(st.integers(1, 12))
    places = {
        number: place(
            number,
            draw(st.sampled_from([*CLUSTERS, "other", None])),
            state=draw(st.sampled_from(["online", "online", "online", "offline"])),
            server=draw(st.integers(0, 5)) == 0,
            problem=draw(st.sampled_from(["", "", "", "silent"])),
        )
        for number in range(1, count + 1)
    }
    left = count
    wanted = {}
    for cluster in draw(st.lists(st.sampled_from(CLUSTERS), min_size=1, unique=True)):
        wanted[cluster] = draw(st.integers(0, left))
        left -= wanted[cluster]
    return Pool("p", tuple(places), wanted, "always"), places, draw(st.integers(0, count))


def after(made: BalancePlan, places: dict[int, NodePlacement]) -> dict[int, NodePlacement]:
    """Carry a plan out."""
    found = dict(places)
    for move in made.moves:
        assert found[move.number].cluster == move.source
        found[move.number] = replace(found[move.number], cluster=move.to)
    return found


def counted(places: dict[int, NodePlacement]) -> Counter[str | None]:
    return Counter(one.cluster for one in places.values() if one.state == "online" and not one.problem)


@given(situations())
def test_a_plan_meets_what_can_be_met_with_as_few_moves_and_then_nothing_is_left(
    situation: tuple[Pool, dict[int, NodePlacement], int],
) -> None:
    pool, places, own = situation
    made = plan_moves([pool], places, own)
    before, then = counted(places), counted(after(made, places))
    missing = sum(max(0, wanted - before[name]) for name, wanted in pool.wanted.items())
    spare = 0
    for name, wanted in pool.wanted.items():
        free = [one for one in places.values() if one.cluster == name and one.state == "online" and not one.problem]
        spare += min(max(0, before[name] - wanted), sum(not one.server for one in free))
    assert len(made.moves) == min(missing, spare)
    for name, wanted in pool.wanted.items():
        assert then[name] >= min(before[name], wanted), "it took from where none was over"
    assert len({move.number for move in made.moves}) == len(made.moves)
    for move in made.moves:
        left = places[move.number]
        assert (left.state, left.problem, left.server) == ("online", "", False)
        assert {move.source, move.to} <= set(pool.wanted)
    assert [move.number == own for move in made.moves] == sorted(move.number == own for move in made.moves)
    assert plan_moves([pool], after(made, places), own).moves == ()
    assert len(made.notes) >= (sum(max(0, wanted - then[name]) for name, wanted in pool.wanted.items()) > 0)


@given(situations(), st.data())
def test_a_node_goes_only_where_it_is_defined(
    situation: tuple[Pool, dict[int, NodePlacement], int], data: st.DataObject
) -> None:
    pool, places, own = situation
    known = {number: data.draw(st.sets(st.sampled_from(CLUSTERS))) for number in places}
    places = {number: replace(one, clusters=tuple(known[number])) for number, one in places.items()}
    places[0] = place(0, None)  # so that each cluster is known to one of them
    made = plan_moves([pool], places, own)
    assert all(move.to in known[move.number] for move in made.moves)
    then = after(made, places)
    have = counted(then)
    for target, wanted in pool.wanted.items():
        if have[target] < wanted:
            assert not [
                one
                for one in then.values()
                if (one.state, one.problem, one.server) == ("online", "", False)
                and one.cluster in pool.wanted
                and have[one.cluster] > pool.wanted[one.cluster]
                and target in one.clusters
            ], "somebody could still go"


def test_who_cannot_go_is_told_with_the_reason_and_an_unknown_cluster_is_a_mistake() -> None:
    places = {3: place(3, "day"), 4: place(4, "day", clusters=("day",))}
    made = plan_moves([Pool("p", (3, 4), {"day": 0, "night": 1}, "always")], places)
    assert [(move.number, move.to) for move in made.moves] == [(3, "night")]
    assert made.notes == ("p: n4 cannot go to night: not defined to it (`covey node define` on one of its nodes)",)
    with pytest.raises(NotFound, match="no node of the pools is defined to a cluster 'nigth'") as raised:
        plan_moves([Pool("p", (4, 3), {"day": 0, "nigth": 1}, "always")], places)
    assert "day, night" in raised.value.hint
    places[5] = place(5, None, clusters=(), problem="it does not answer")  # and may know that cluster
    assert plan_moves([Pool("p", (3, 4, 5), {"day": 0, "nigth": 1}, "always")], places).moves == ()


def test_what_a_person_reads() -> None:
    pool = Pool("batch", (1, 2, 3, 4, 5), {"day": 1, "night": 3}, "mon-fri 18:00-08:00")
    places = {
        1: place(1, "day", server=True),
        2: place(2, "day"),
        3: place(3, "day"),
        4: place(4, "day", state="offline"),
        5: place(5, None, problem="it does not answer"),
    }
    made = plan_moves([pool], places, own_number=3)
    assert [(move.number, move.to) for move in made.moves] == [(2, "night"), (3, "night")]
    assert made.moves[0].reason == "night has 0 of 3, day has 3 and needs 1 (mon-fri 18:00-08:00)"
    assert made.notes == (
        "batch: n4 is not counted: it is offline in day",
        "batch: n5 is not counted: it does not answer",
        "batch: night has 2 of 3, and there is no spare node",
    )
    lone = plan_moves([Pool("p", (1,), {"day": 0, "night": 1}, "always")], {1: place(1, "day", server=True)})
    assert lone.moves == ()
    assert "the surplus consists of registry servers (n1)" in lone.notes[0]


FILE = """\
covey: 1
pools:
  batch:
    nodes: [n3, 4]
    clusters: {day: 1, night: 1}
    schedule:
      - {days: fri-mon, hours: 18:00-08:00, clusters: {night: 2}}
"""


def test_a_file_and_its_schedule(tmp_path: Path) -> None:
    path = tmp_path / "pools.yaml"
    path.write_text(FILE)
    pool = load_balance(path).pools["batch"]
    assert pool.nodes == ("n3", 4)
    friday, monday = map(datetime.datetime.fromisoformat, ("2026-11-27 20:00", "2026-11-23 12:00"))
    assert minimums_at(pool, friday) == ({"day": 0, "night": 2}, "fri-mon 18:00-08:00")
    assert minimums_at(pool, monday) == ({"day": 1, "night": 1}, "at all other times")


@pytest.mark.parametrize(
    ("old", "new", "finding"),
    [
        ("[n3, 4]", "[n3, n3]", "4:17: error[balance.duplicate_node]"),
        ("{day: 1, night: 1}", "{day: 2, night: 1}", "5:15: error[balance.too_many]"),
        ("{night: 2}", "{nigth: 2}", "7:56: error[balance.unknown_cluster]"),
        ("{night: 2}", "{night: 3}", "7:55: error[balance.too_many]"),
        ("fri-mon", "fri-moon", "7:16: error[balance.bad_value]"),
        ("18:00-08:00", "18-8", "7:32: error[balance.bad_value]"),
        ("18:00-08:00", "08:00-08:00", "7:32: error[balance.bad_value]"),
        ("day: 1", "day: -1", "5:21: error[balance.out_of_range]"),
        ("nodes:", "node:", "4:5: error[balance.unknown_key]"),
        ("covey: 1", "covey: 2", "1:8: error[balance.wrong_type]"),
    ],
)
def test_every_mistake_has_its_place(tmp_path: Path, old: str, new: str, finding: str) -> None:
    path = tmp_path / "pools.yaml"
    path.write_text(FILE.replace(old, new, 1))
    with pytest.raises(InvalidFile) as raised:
        load_balance(path)
    assert f"pools.yaml:{finding}" in raised.value.message
