"""The longest pause that `covey failover why` states."""

import pytest
from covey.components.client.locks.lease_machine import RENEWALS_PER_TTL
from covey.components.management.failover.component.explanations.longest_pause import (
    SHARE_LEFT_AT_RENEWAL,
    explain_longest_pause,
)
from covey.components.management.failover.model.fencing import Target
from covey.components.management.failover.model.messages import Device, Member, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.records.failover import Definition, ResourceRef, State

WEB = Definition((ResourceRef("Pump", "main"),), lease=60)


def explain(leases=(60,), afters=(), has_watchdog=False):
    """Explain the first of the services that n1 has taken under these leases. It has a device for each `after`."""
    members = {"n1": Member({"s0": Status("running", WEB.fingerprint)}, has_watchdog=has_watchdog)}
    devices = {f"d{index}": Device(("n1",), "agent", after=after) for index, after in enumerate(afters)}
    fenceable = frozenset(members if devices else ())
    states = [State("n1", 1, WEB.fingerprint, active=True, terms=(lease, 4)) for lease in leases]
    services = [Situation(f"s{index}", WEB, state, members, fenceable=fenceable) for index, state in enumerate(states)]
    (sentence,) = explain_longest_pause(services[0], Target("n1", tuple(services), devices))
    return sentence


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "21 s, limited by its `lease`"),
        ({"leases": [10]}, "about 2 s, limited by its `lease`"),
        ({"leases": [20]}, "about 3 s, limited by its `lease`"),
        ({"leases": [60, 10]}, "21 s"),
        ({"leases": [60, 10], "afters": [None]}, "about 3 s, limited by the `lease` of s1"),
        ({"afters": [10, 30]}, "13 s, limited by `after` of the fence device d1"),
        ({"afters": [10, None]}, "21 s"),
        ({"afters": [10]}, "from the view, limited by `after`"),
        ({"has_watchdog": True}, "about 4 s, limited by the watchdog"),
    ],
)
def test_the_tightest_limit_is_named(settings, expected):
    assert expected in explain(**settings)


def test_the_estimate_follows_the_renewals_of_a_lock():
    assert SHARE_LEFT_AT_RENEWAL == 1 - 1 / RENEWALS_PER_TTL
