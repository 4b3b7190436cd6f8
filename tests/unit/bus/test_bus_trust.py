"""Which keys a broker trusts, and that its tables stay bounded under any load."""

from collections import Counter

import pytest
from covey.bus.transport.trust import (
    MAX_REFUSAL_KINDS,
    MAX_REVOKED_KEYS,
    MAX_SOURCES,
    REPORT_BURST,
    REPORT_INTERVAL_SECONDS,
    RateLimit,
    Refusal,
    Refusals,
    Trust,
    rate_limit_key,
)

A, B, C = "a" * 64, "b" * 64, "c" * 64


def test_only_keys_of_defined_nodes_are_trusted_and_only_for_their_node() -> None:
    trust = Trust()
    assert trust.refusal_reason(A) == "unknown_key"
    assert trust.set_keys({1: A, 2: B, 3: ""}) == frozenset()
    assert trust.is_trusted(A)
    assert not trust.is_trusted("")
    assert not trust.is_trusted(C)
    assert [trust.node_of(key) for key in (A, B, C)] == [1, 2, 0]
    assert trust.refusal_reason(A, 1) == ""
    assert trust.refusal_reason(A, 2) == "wrong_node"
    assert trust.refusal_reason(C, 3) == "unknown_key"


def test_set_keys_returns_the_revoked_pairs() -> None:
    trust = Trust()
    trust.set_keys({1: A, 2: B})
    assert trust.set_keys({1: A}) == {(B, 2)}
    assert trust.refusal_reason(B, 2) == "revoked"
    assert trust.set_keys({1: A, 3: B}) == frozenset()
    assert trust.refusal_reason(B, 2) == "wrong_node"
    assert trust.set_keys({1: C, 3: B}) == {(A, 1)}
    assert trust.set_keys({2: C, 3: B}) == {(C, 1)}
    assert trust.refusal_reason(C, 2) == ""
    assert trust.set_keys({}) == {(C, 2), (B, 3)}


def test_the_list_of_revoked_keys_is_bounded() -> None:
    trust = Trust()
    for number in range(MAX_REVOKED_KEYS + 2):
        trust.set_keys({1: f"{number:064x}"})
    assert trust.refusal_reason(f"{0:064x}") == "unknown_key"
    assert trust.refusal_reason(f"{1:064x}") == "revoked"
    assert trust.is_trusted(f"{MAX_REVOKED_KEYS + 1:064x}")


def test_a_key_listed_for_two_nodes_is_trusted_for_both() -> None:
    trust = Trust()
    trust.set_keys({4: A, 2: A})
    assert trust.node_of(A) == 2
    assert trust.refusal_reason(A, 4) == trust.refusal_reason(A, 2) == ""
    assert trust.set_keys({2: A}) == {(A, 4)}
    assert trust.refusal_reason(A, 4) == "wrong_node"


def test_each_source_has_its_own_rate_limit() -> None:
    limit = RateLimit(rate=5.0, burst=10.0)
    assert [limit.allow(0.0, "x") for _ in range(12)] == [True] * 10 + [False] * 2
    assert limit.allow(0.0, "y")
    assert not limit.allow(0.1, "x")
    assert limit.allow(0.21, "x")
    assert sum(limit.allow(100.0 + step / 100, "x") for step in range(1000)) in range(58, 61)  # 10 + 5/s for 10 s


def test_refused_attempts_consume_no_tokens() -> None:
    limit = RateLimit(rate=5.0, burst=1.0)
    allowed = sum(limit.allow(step / 1000, "x") for step in range(10_000))
    assert allowed in (49, 50, 51)


def test_a_clock_that_stops_or_goes_back_adds_no_tokens() -> None:
    limit = RateLimit(rate=5.0, burst=2.0)
    assert [limit.allow(now, "x") for now in (10.0, 5.0, 5.0, 5.1)] == [True, True, False, False]


def test_the_table_of_sources_is_bounded_and_evicts_idle_ones() -> None:
    limit = RateLimit(rate=5.0, burst=1.0, max_sources=100)
    assert limit.allow(0.0, "busy")
    for number in range(1000):
        limit.allow(0.0, f"s{number}")
        assert not limit.allow(0.0, "busy")
        assert limit.sources <= 100
    assert MAX_SOURCES >= 1024


@pytest.mark.parametrize(
    ("address", "source"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("2001:db8::1:2:3:4", "2001:db8::/64"),
        ("2001:db8::ffff", "2001:db8::/64"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("fe80::1%eth0", "fe80::/64"),
        ("nonsense", "nonsense"),
        ("x" * 1000, "x" * 64),
    ],
)
def test_addresses_of_one_host_share_a_rate_limit_key(address: str, source: str) -> None:
    assert rate_limit_key(address) == source


def test_every_refusal_is_counted_and_each_kind_is_reported_periodically() -> None:
    counters: Counter[str] = Counter()
    refusals = Refusals(counters)
    assert refusals.record(0.0, "unknown_key", "10.0.0.1", A) == [Refusal("unknown_key", "10.0.0.1", A)]
    for step in range(99):
        assert refusals.record(step / 10, "unknown_key", "10.0.0.1", A) == []
    assert counters == {"refused_unknown_key": 100}
    assert refusals.record(1.0, "revoked", "10.0.0.1", A) == [Refusal("revoked", "10.0.0.1", A)]
    assert refusals.due(REPORT_INTERVAL_SECONDS - 0.1) == []
    assert refusals.due(REPORT_INTERVAL_SECONDS) == [Refusal("unknown_key", "10.0.0.1", A, 99)]
    assert refusals.due(5 * REPORT_INTERVAL_SECONDS) == []
    assert refusals.record(5 * REPORT_INTERVAL_SECONDS, "unknown_key", "10.0.0.1", A) == [
        Refusal("unknown_key", "10.0.0.1", A)
    ]


@pytest.mark.slow
def test_reports_are_few_and_add_up_to_the_counters() -> None:
    counters: Counter[str] = Counter()
    refusals = Refusals(counters)
    reports: list[Refusal] = []
    for step in range(2000):  # Ten refusals a second for 200 s, each with another address and key.
        reports += refusals.record(step / 10, "unknown_key", f"10.0.{step % 200}.{step % 7}", f"{step:064x}")
        reports += refusals.due(step / 10)
        assert len(refusals._kinds) <= MAX_REFUSAL_KINDS + 1
    assert len(reports) <= REPORT_BURST + 200 * 0.2 + 1
    now = 200.0
    while len(reports) < 5000 and any(unreported for _, unreported in refusals._kinds.values()):
        now += 1.0
        reports += refusals.due(now)
    assert sum(report.count for report in reports) == counters["refused_unknown_key"] == 2000


def test_a_flood_of_one_kind_does_not_hide_another() -> None:
    refusals = Refusals(Counter())
    for step in range(1000):
        refusals.record(0.0, "unknown_key", f"10.0.0.{step % 250}", f"{step:064x}")
    assert refusals.record(0.0, "wrong_node", "10.0.0.9", A)[0].reason == "wrong_node"
