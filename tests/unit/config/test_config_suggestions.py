"""`covey.closest_match`, which all "did you mean" hints use."""

import covey
import pytest


@pytest.mark.parametrize(
    ("name", "candidates", "expected"),
    [
        ("stauts", ["start", "status", "stop"], "status"),
        ("STATE-DIR", ["state_dir", "state"], "state_dir"),
        ("zebra", ["start", "status"], None),
        ("status", [], None),
        ("", ["status"], None),
        ("/app/" + "ab/" * 50 + "colour", ["/app/" + "ab/" * 50 + end for end in ("color", "size")], "color"),
    ],
)
def test_the_most_similar_candidate_is_returned(name: str, candidates: list[str], expected: str | None) -> None:
    match = covey.closest_match(name, candidates)
    assert (match and match.rpartition("/")[2]) == expected


def test_a_tie_does_not_depend_on_the_order_of_the_candidates() -> None:
    assert covey.closest_match("node3", ["node1", "node2"]) == covey.closest_match("node3", ["node2", "node1"])


def test_a_very_long_name_gets_no_suggestion() -> None:
    assert covey.closest_match("x" * 5000, ["x" * 5001]) is None
