"""The last registry server cannot go. Who had just defined another one was told to define another one."""

from __future__ import annotations

import pytest
from covey.components.registry.raft.membership import apply_change
from covey.components.registry.state.entries import Configuration
from covey.errors import Refused


@pytest.mark.parametrize(
    ("learners", "advice"), [((), "define another one first"), ((2,), "node 2 is still catching up")]
)
def test_the_advice_knows_of_a_copy_that_is_being_filled(learners: tuple[int, ...], advice: str) -> None:
    with pytest.raises(Refused) as refused:
        apply_change(Configuration((1,), learners, ()), "undefine", 1)
    assert advice in refused.value.hint
