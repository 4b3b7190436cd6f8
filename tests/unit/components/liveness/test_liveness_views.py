"""The chain of views: which views can be appended, and what is retained."""

import msgspec
import pytest
from covey.components.liveness.messages import NO_VIEW, Member, View
from covey.components.liveness.views import ViewChain, diff_members, hash_view, next_view

A, B, C = Member(1, "a"), Member(2, "b"), Member(3, "c")


def chain_of(*lists: tuple[Member, ...], retained_views: int = 256) -> ViewChain:
    chain = ViewChain(retained_views)
    for members in lists:
        chain.append(next_view(chain.last, 1, members))
    return chain


def test_a_view_follows_the_one_before_by_id_and_hash() -> None:
    chain = chain_of((A,), (B, A))
    first, second = chain.views
    assert (first.id, first.previous, first.previous_hash) == ((1, 1), NO_VIEW, "")
    assert (second.id, second.previous, second.previous_hash) == ((1, 2), first.id, first.hash)
    assert second.members == (A, B)
    assert next_view(second, 7, (A,)).id == (7, 3)
    chain.check_invariants()


@pytest.mark.parametrize(
    "change",
    [{"id": (1, 4)}, {"previous": (1, 1)}, {"previous_hash": "00"}, {"members": (A, C)}, {"at": 5.0}, {"hash": "00"}],
)
def test_a_modified_view_cannot_be_appended(change: dict[str, object]) -> None:
    chain = chain_of((A,), (A, B))
    view = next_view(chain.last, 1, (A, B, C))
    assert chain.can_append(view)
    assert not chain.can_append(msgspec.structs.replace(view, **change))


def test_a_valid_view_of_another_chain_cannot_be_appended() -> None:
    chain, other = chain_of((A,), (A, B)), chain_of((A,), (A, C))
    view = next_view(other.last, 1, (A,))
    assert view.hash == hash_view(view)
    assert not chain.can_append(view)
    with pytest.raises(AssertionError, match="does not follow"):
        chain.append(view)


def test_views_since_accepts_an_id_that_is_not_in_the_chain() -> None:
    chain = chain_of((A,), (A, B), (A, B, C))
    assert [v.id for v in chain.views_since((1, 2))] == [(1, 3)]
    assert chain.views_since((1, 3)) == ()
    assert [v.id for v in chain.views_since(NO_VIEW)] == [(1, 1), (1, 2), (1, 3)]
    chain.append(next_view(chain.last, 9, (A,)))
    assert [v.id for v in chain.views_since((2, 17))] == [(9, 4)], "the id of a view that a restore discarded"


def test_departures_are_retained_longer_than_views_and_both_are_bounded() -> None:
    lists = [(A, Member(2, f"b{n}")) for n in range(10)]
    chain = chain_of(*lists, retained_views=3)
    assert [v.id[1] for v in chain.views] == [8, 9, 10]
    assert set(chain.departed) == {f"b{n}" for n in range(9)}
    long_chain = chain_of(*[(Member(2, f"b{n}"),) for n in range(100)], retained_views=3)
    assert len(long_chain.departed) == 24


def test_a_returning_boot_id_violates_an_invariant() -> None:
    chain = chain_of((A, B), (A,))
    chain.check_invariants()
    chain.append(next_view(chain.last, 1, (A, B)))
    with pytest.raises(AssertionError, match="INV-20"):
        chain.check_invariants()


def test_a_duplicate_boot_id_or_number_violates_an_invariant() -> None:
    with pytest.raises(AssertionError, match="duplicate boot id"):
        chain_of((A, Member(2, "a"))).check_invariants()
    with pytest.raises(AssertionError, match="not unique"):
        chain_of((A, Member(1, "b"))).check_invariants()


def test_a_restart_after_a_gap_records_the_departures() -> None:
    chain = chain_of((A, B))
    after_gap = next_view(View((1, 8), (1, 7), "77", (A, C), 0.0, "88"), 1, (A, C))
    assert not chain.can_append(after_gap)
    chain.restart(after_gap)
    chain.append(after_gap)
    chain.check_invariants()
    assert set(chain.departed) == {"b"}


def test_a_member_that_left_in_a_rolled_back_view_may_return() -> None:
    """The registry was restored to a state in which the second view was the last."""
    chain, restored = chain_of((A, B), (A, B, C), (A, C), (A,)), chain_of((A, B), (A, B, C))
    view = next_view(restored.last, 7, (B, C))
    chain.restart(view)
    chain.append(view)
    chain.check_invariants()
    assert set(chain.departed) == {"a"}


def test_a_node_with_a_new_boot_id_counts_as_left_and_joined() -> None:
    new = Member(2, "b2")
    assert diff_members((A, B), (A, new)) == ((new,), (B,))
    assert diff_members((A, B), (A, Member(2, "b", "online"))) == ((), ())


def test_changes_are_unknown_only_if_the_previous_view_was_dropped() -> None:
    chain = chain_of((A,), (A, B), (B,), retained_views=2)
    assert chain.joined_and_left(chain.views[0]) == ((), ())
    assert chain.joined_and_left(chain.views[1]) == ((), (A,))
    whole = chain_of((A,))
    assert whole.joined_and_left(whole.views[0]) == ((A,), ())
