"""`covey bus status` and `covey ping` name nodes in their text, and keep the numbers in JSON."""

import json
from typing import Any

import msgspec
import pytest
from covey.bus.counters import LinkLoad, LinkStatus, SessionStatus
from covey.errors import NoService, Timeout
from support.bus.samples import NAMES, broker_status, congested_link, node_row, party
from support.nodes.output_schema import check


@pytest.fixture
def cluster(bus: Any) -> Any:
    bus.responses |= {
        ("dcm", "node_ls"): [node_row(number) for number in NAMES],
        ("dcm", "ping"): {"service": "dcm"},
        ("bus", "tap_names"): NAMES,
        ("bus", "status"): broker_status(),
    }
    return bus


def data_of(covey: Any, *words: str) -> Any:
    result = covey("-o", "json", *words)
    assert result.exit_code == 0, result.output
    check(["-o", "json", *words], result.stdout)
    return json.loads(result.stdout)["data"]


def link(peer: str, **fields: Any) -> LinkStatus:
    return LinkStatus(peer, ["a:1"], "a:1", up=True, state="up", calm=False, waiting=1, rtt=0.5, **fields)


def test_status_shows_clients_links_and_counters(covey: Any, cluster: Any) -> None:
    status = cluster.responses["bus", "status"] = broker_status(
        parties=[party("dcm", 7, "dcm")],
        callers=[2, 3, 9],
        links=[link("2"), link("3/bulk"), link("4", node_name="db"), link("9"), link("127.1.0.8:7400")],
        sessions=[SessionStatus("3", up=False, waiting=0)],
        counters={"requests": 12, "events_dropped": 9},
        losses={"events_dropped": 9},
    )
    assert data_of(covey, "bus", "status") == status | {"link_loads": None}
    lines = [" ".join(line.split()) for line in covey("bus", "status").stdout.splitlines()]
    for expected in (
        "pending requests 0",
        "number 1",
        "dcm dcm admin 0 7 0 0 0 0 0 no",
        "inbound peers n3, n2, #9",
        "n3 a:1 yes 1 0 0 0 0 0 0 500.00 -",
        "n2 no 0 0 0 0 0 0 0 0.00 -",
        "requests 12",
        "the load of the links is unknown",
        "events_dropped 9",
    ):
        assert lines.count(expected) == 1
    peers = [line.split()[0] for line in lines if " a:1 " in line]
    assert peers == ["n3", "n2/bulk", "db", "#9", "127.1.0.8:7400"]


@pytest.mark.parametrize(
    ("from_sender", "expected"),
    [
        ([congested_link(2, 1)], "n3 > n1 bus congested 80.0 1.0% 8 Mbit/s 1500 camera.frame events 97%"),
        (Timeout("no response"), "n3 > n1 bus unknown unknown unknown 4 kbit/s unknown -"),
    ],
)
def test_status_asks_the_sender_of_an_incoming_link(covey: Any, cluster: Any, from_sender: Any, expected: str) -> None:
    incoming = msgspec.to_builtins([LinkLoad("bus", "in", 2, 1, 500)])
    cluster.responses["bus", "links"] = lambda peer: from_sender if peer else incoming
    [load] = data_of(covey, "bus", "status")["link_loads"]
    assert load["direction"] == "in"
    assert expected in " ".join(covey("bus", "status").stdout.split())


def test_status_can_query_another_node(covey: Any, cluster: Any) -> None:
    assert covey("bus", "status", "--node", "n2").exit_code == 0
    assert cluster.options[-1]["node"] == 3


def test_ping_reports_its_route(covey: Any, cluster: Any) -> None:
    data = data_of(covey, "ping", "dcm", "--count", "2")
    assert (data["service"], data["node"], len(data["rtt_ms"])) == ("dcm", 1, 2)
    assert data["route"] == ["client-1", "broker@1", "dcm@1"]
    data = data_of(covey, "ping", "dcm@n2")
    assert (data["node"], data["node_name"], cluster.options[-1]["node"]) == (3, "n2", 3)
    assert data["route"] == ["client-1", "broker@1", "broker@3", "dcm@3"]
    first, *_, last = covey("ping", "dcm@3").stdout.splitlines()
    assert first.startswith("dcm@n2: ")
    assert last == "route: client-1 > broker@n1 > broker@n2 > dcm@n2"


def test_ping_reports_the_losses_of_brokers(covey: Any, cluster: Any) -> None:
    assert "dropped or rejected" not in covey("ping", "dcm@3").stdout
    cluster.responses["bus", "status"] = broker_status(losses={"events_dropped": 4, "no_target": 1})
    line = "dropped or rejected by broker@n2 since startup: events_dropped 4"
    assert line in covey("ping", "dcm@3").stdout.splitlines()


def test_ping_of_a_node_name_suggests_its_dcm(covey: Any, cluster: Any) -> None:
    for typed in ("3", "n2", "none"):
        cluster.responses[typed, "ping"] = NoService(f"no service '{typed}'")
    for typed in ("3", "n2"):
        result = covey("ping", typed)
        assert result.exit_code == 2 and f"covey ping dcm@{typed}" in result.stderr
    assert covey("ping", "none").exit_code == 4


@pytest.mark.parametrize("typed", ["@1", "dcm@"])
def test_ping_rejects_empty_service_or_node(typed: str, covey: Any) -> None:
    assert covey("ping", typed).exit_code == 2


def test_status_shows_a_field_that_only_some_clients_have(cluster: Any, covey: Any) -> None:
    status = cluster.responses["bus", "status"] = broker_status(parties=[party("dcm", 1), party("client-2", 2)])
    status["parties"][1]["label"] = "shop"
    assert "shop" in covey("bus", "status").stdout.split()
