"""`doctor` warns before a broker refuses clients, services or subscriptions."""

from covey.components.management.diagnostics.doctor.providers import check_clients
from msgspec.structs import replace
from support.bus.samples import party


def test_limits_are_reported_from_80_percent() -> None:
    others = [party("idle", 1)] * 1599
    assert not list(check_clients(others, 1, "n1"))
    leaking = replace(party("shop", 7, *(f"job{number}" for number in range(80))), subscriptions=900)
    assert [finding.message for finding in check_clients([*others, leaking], 1, "n1")] == [
        "the clients of n1 are at 80% of their limit: 1,600 of 2,000",
        "the services of shop (process 7) on n1 are at 80% of their limit: 80 of 100",
        "the subscriptions of shop (process 7) on n1 are at 90% of their limit: 900 of 1,000",
    ]
