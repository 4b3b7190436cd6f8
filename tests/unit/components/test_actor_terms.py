"""The checker of `make long-test SUITE=actor` attributes each time to the right holders of the lock."""

import pytest
from support.actors.terms import Sample, Terms


@pytest.mark.parametrize(
    ("moment", "actors"),
    [(1.5, {"n1"}), (2.5, {"n1", "n2"}), (3.5, {"n2"}), (5.5, set()), (6.5, {"n1"})],
)
def test_only_the_holders_of_the_adjacent_samples_may_act(moment: float, actors: set[str]) -> None:
    queues = [{4: "n1", 7: "n2"}, {4: "n1", 7: "n2", 9: "n3"}, {7: "n2", 9: "n3"}, {7: "n2"}, {}, {}, {70: "n1"}]
    terms = Terms("roles")
    terms.samples = [Sample(second, second + 0.1, 10 * second, queue) for second, queue in enumerate(queues, 1)]
    assert terms.possible_actors(moment) == actors
