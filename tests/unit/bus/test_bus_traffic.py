"""Traffic counters by network and service, and the simulated partitions of a lab."""

import pytest
from covey.bus.messages import SubnetRoute
from covey.bus.transport.prefix_table import Prefixes
from covey.bus.transport.traffic import MAX_COUNTERS, Traffic, service_of
from covey.config.host_port import host_of
from msgspec.structs import astuple

ROUTES = {
    "10.1.0.0/16": SubnetRoute("A", "10.1.0.1"),
    "fd00::/16": SubnetRoute("six"),
    "10.0.0.0/8": SubnetRoute("wide"),
}


def rows(traffic: Traffic) -> list[tuple[object, ...]]:
    return [astuple(row) for row in traffic.counters()]


def test_traffic_is_counted_by_network_and_service() -> None:
    traffic = Traffic()
    traffic.sent("10.1.0.2", "registry", 5)
    traffic.set_routes(ROUTES)
    traffic.sent("10.1.0.2", "registry", 100)
    traffic.received("10.1.0.9", "registry", 7)
    traffic.sent("fd00::2", "", 34)
    traffic.received("10.9.0.1", "dcm", 1)
    traffic.sent("nowhere", "dcm", 2)
    assert rows(traffic) == [
        ("", "dcm", 1, 2, 0, 0),
        ("", "registry", 1, 5, 0, 0),
        ("A", "registry", 1, 100, 1, 7),
        ("six", "bus", 1, 34, 0, 0),
        ("wide", "dcm", 0, 0, 1, 1),
    ]
    assert (traffic.source_for("10.1.0.2"), traffic.source_for("192.168.0.1")) == ("10.1.0.1", "")


def test_a_reassigned_subnet_leaves_its_old_counts_behind() -> None:
    traffic = Traffic()
    traffic.set_routes({"10.1.0.0/16": SubnetRoute("A")})
    traffic.sent("10.1.0.2", "dcm", 1)
    traffic.set_routes({"10.1.0.0/16": SubnetRoute("B")})
    traffic.sent("10.1.0.2", "dcm", 2)
    assert rows(traffic) == [("A", "dcm", 1, 1, 0, 0), ("B", "dcm", 1, 2, 0, 0)]


def test_the_number_of_counters_is_bounded() -> None:
    traffic = Traffic()
    for number in range(MAX_COUNTERS + 10):
        traffic.received("10.1.0.2", f"made-up-{number}", 1)
    assert len(traffic.counters()) == MAX_COUNTERS + 1
    assert [row.messages_in for row in traffic.counters() if row.service == "other"] == [10]


def test_a_cut_affects_only_the_given_direction_and_host() -> None:
    traffic = Traffic()
    traffic.cut(["10.1.0.2"], [])
    assert (
        traffic.allows_outbound("10.1.0.2"),
        traffic.allows_inbound("10.1.0.2"),
        traffic.allows_outbound("10.1.0.3"),
    ) == (
        False,
        True,
        True,
    )
    traffic.cut([], [])
    assert traffic.allows_outbound("10.1.0.2")


@pytest.mark.parametrize(
    ("topic", "service"),
    [
        ("registry.put", "registry"),
        ("a.b.c", "a"),
        ("hello", ""),
        ("", ""),
        ("*", ""),
        ("registry.backup", "registry"),
        ("registry.backup_part", "bulk"),
        ("registry.message.part", "bulk"),
        ("registry.message.parttaken", "registry"),
        ("bus.tap_next", "bulk"),
        ("app.part", "app"),
    ],
)
def test_a_topic_names_its_service(topic: str, service: str) -> None:
    assert service_of(topic) == service


def test_an_address_is_found_by_its_longest_prefix() -> None:
    table = Prefixes({"10.0.0.0/8": 1, "10.1.0.0/16": 2, "10.1.2.3/32": 3, "::/1": 4})
    assert [table.find(address) for address in ("10.1.2.3/8", "10.1.2.4", "10.2.0.0", "11.0.0.1", "::5", "f000::")] == [
        3, 2, 1, None, 4, None
    ]  # fmt: skip
    assert [host_of(address) for address in ("10.0.0.1:7", "[::1]:7")] == ["10.0.0.1", "::1"]
