"""The hint with which `covey node replace` refuses a node that may still run failover services."""

from typing import Any

import pytest
from covey.components.dcm.membership.replacement import advise_on_unconfirmed
from covey.components.dcm.node.name_uses import FailoverUses
from covey.components.records.failover import State

WAIT, FENCE, CLEAR = "wait for a takeover", "`covey failover fence n2`", "`covey failover clear first --force`"


@pytest.mark.parametrize(
    ("fields", "is_held", "expected"),
    [
        ({}, False, [WAIT, FENCE, CLEAR]),
        ({}, True, [FENCE, CLEAR]),
        ({"stopped": True}, False, [FENCE, CLEAR]),
        ({"unguarded": True}, False, [FENCE, CLEAR]),
        ({"blocked": {"n2": "the stop failed"}}, False, [FENCE, CLEAR]),
        ({"paused": True}, False, [CLEAR]),
    ],
)
def test_the_hint_names_only_the_ways_that_suit_every_service(
    fields: dict[str, Any], is_held: bool, expected: list[str]
) -> None:
    states = {"first": State(owner="n2", active=True), "second": State(owner="n2", active=True, **fields)}
    failover = FailoverUses("n2", states, locks=(), is_in_standby=False, is_being_fenced=False)
    hint = advise_on_unconfirmed(failover, is_held=is_held)
    assert [way for way in (WAIT, FENCE, CLEAR) if way in hint] == expected
