"""Planning a balance for arbitrary pools and placements, and the balance file with its schedule."""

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


def placement(number: int, cluster: str | None, **changes: object) -> NodePlacement:
    return replace(NodePlacement(number, f"n{number}", cluster, "online", (*CLUSTERS, "day", "night")), **changes)


@st.composite
def situations(draw: st.DrawFn) -> tuple[Pool, dict[int, NodePlacement], int]:
    count = draw(st.integers(1, 12))
    nodes = {
        number: placement(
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
    return Pool("p", tuple(nodes), wanted, "always"), nodes, draw(st.integers(0, count))


def apply_plan(plan: BalancePlan, nodes: dict[int, NodePlacement]) -> dict[int, NodePlacement]:
    """Return the placements after the plan's moves."""
    result = dict(nodes)
    for move in plan.moves:
        assert result[move.number].cluster == move.source
        result[move.number] = replace(result[move.number], cluster=move.to)
    return result


def count_online(nodes: dict[int, NodePlacement]) -> Counter[str | None]:
    return Counter(node.cluster for node in nodes.values() if node.state == "online" and not node.problem)


@pytest.mark.slow
@given(situations())
def test_a_plan_meets_the_attainable_minimums_with_the_fewest_moves(
    situation: tuple[Pool, dict[int, NodePlacement], int],
) -> None:
    pool, nodes, own_number = situation
    plan = plan_moves([pool], nodes, own_number)
    before, afterwards = count_online(nodes), count_online(apply_plan(plan, nodes))
    missing = sum(max(0, wanted - before[name]) for name, wanted in pool.wanted.items())
    spare = 0
    for name, wanted in pool.wanted.items():
        free = [node for node in nodes.values() if node.cluster == name and node.state == "online" and not node.problem]
        spare += min(max(0, before[name] - wanted), sum(not node.server for node in free))
    assert len(plan.moves) == min(missing, spare)
    for name, wanted in pool.wanted.items():
        assert afterwards[name] >= min(before[name], wanted), "it took a node from a cluster without a surplus"
    assert len({move.number for move in plan.moves}) == len(plan.moves)
    for move in plan.moves:
        moved = nodes[move.number]
        assert (moved.state, moved.problem, moved.server) == ("online", "", False)
        assert {move.source, move.to} <= set(pool.wanted)
    assert [move.number == own_number for move in plan.moves] == sorted(
        move.number == own_number for move in plan.moves
    )
    assert plan_moves([pool], apply_plan(plan, nodes), own_number).moves == ()
    assert len(plan.notes) >= (sum(max(0, wanted - afterwards[name]) for name, wanted in pool.wanted.items()) > 0)


@pytest.mark.slow
@given(situations(), st.data())
def test_a_node_moves_only_to_a_cluster_that_it_is_defined_to(
    situation: tuple[Pool, dict[int, NodePlacement], int], data: st.DataObject
) -> None:
    pool, nodes, own_number = situation
    known = {number: data.draw(st.sets(st.sampled_from(CLUSTERS))) for number in nodes}
    nodes = {number: replace(node, clusters=tuple(known[number])) for number, node in nodes.items()}
    # This makes every cluster known to at least one node.
    nodes[0] = placement(0, None)
    plan = plan_moves([pool], nodes, own_number)
    assert all(move.to in known[move.number] for move in plan.moves)
    afterwards = apply_plan(plan, nodes)
    counts = count_online(afterwards)
    for target, wanted in pool.wanted.items():
        if counts[target] < wanted:
            assert not [
                node
                for node in afterwards.values()
                if (node.state, node.problem, node.server) == ("online", "", False)
                and node.cluster in pool.wanted
                and counts[node.cluster] > pool.wanted[node.cluster]
                and target in node.clusters
            ], "a node could still move"


def test_an_unmovable_node_gets_a_note_and_an_unknown_cluster_is_an_error() -> None:
    nodes = {3: placement(3, "day"), 4: placement(4, "day", clusters=("day",))}
    plan = plan_moves([Pool("p", (3, 4), {"day": 0, "night": 1}, "always")], nodes)
    assert [(move.number, move.to) for move in plan.moves] == [(3, "night")]
    assert plan.notes == ("p: n4 cannot go to night: not defined to it (`covey node define` on one of its nodes)",)
    with pytest.raises(NotFound, match="no node of the pools is defined to a cluster 'nigth'") as raised:
        plan_moves([Pool("p", (4, 3), {"day": 0, "nigth": 1}, "always")], nodes)
    assert "day, night" in raised.value.hint
    # A node that does not respond may know that cluster.
    nodes[5] = placement(5, None, clusters=(), problem="it does not answer")
    assert plan_moves([Pool("p", (3, 4, 5), {"day": 0, "nigth": 1}, "always")], nodes).moves == ()


def test_reasons_and_notes_explain_the_plan() -> None:
    pool = Pool("batch", (1, 2, 3, 4, 5), {"day": 1, "night": 3}, "mon-fri 18:00-08:00")
    nodes = {
        1: placement(1, "day", server=True),
        2: placement(2, "day"),
        3: placement(3, "day"),
        4: placement(4, "day", state="offline"),
        5: placement(5, None, problem="it does not answer"),
    }
    plan = plan_moves([pool], nodes, own_number=3)
    assert [(move.number, move.to) for move in plan.moves] == [(2, "night"), (3, "night")]
    assert plan.moves[0].reason == "night has 0 of 3, day has 3 and needs 1 (mon-fri 18:00-08:00)"
    assert plan.notes == (
        "batch: n4 is not counted: it is offline in day",
        "batch: n5 is not counted: it does not answer",
        "batch: night has 2 of 3, and there is no spare node",
    )
    lone = plan_moves([Pool("p", (1,), {"day": 0, "night": 1}, "always")], {1: placement(1, "day", server=True)})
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


def test_the_schedule_selects_the_minimums_by_time(tmp_path: Path) -> None:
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
def test_each_error_in_the_file_is_reported_with_its_position(tmp_path: Path, old: str, new: str, finding: str) -> None:
    path = tmp_path / "pools.yaml"
    path.write_text(FILE.replace(old, new, 1))
    with pytest.raises(InvalidFile) as raised:
        load_balance(path)
    assert f"pools.yaml:{finding}" in raised.value.message
