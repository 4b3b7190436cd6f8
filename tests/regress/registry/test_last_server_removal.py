"""The last registry server cannot be removed, and the hint takes a learner into account."""

import pytest
from covey.components.registry.raft.membership import apply_change
from covey.components.registry.state.entries import Configuration
from covey.errors import Refused


@pytest.mark.parametrize(
    ("learners", "advice"), [((), "define another one first"), ((2,), "node 2 is still catching up")]
)
def test_the_hint_names_a_learner_that_is_catching_up(learners: tuple[int, ...], advice: str) -> None:
    with pytest.raises(Refused) as raised:
        apply_change(Configuration((1,), learners, ()), "undefine", 1)
    assert advice in raised.value.hint
