"""`covey bus services` and `covey tap hist` combine the brokers of a cluster, also restarted or silent ones."""

import json
from types import SimpleNamespace
from typing import Any

import pytest
from covey.bus.server.interface import PoolStatus
from covey.cli.tap.sources import brokers
from covey.errors import Unreachable
from support.bus.samples import broker_status, node_row, party
from support.nodes.output_schema import check

Scripts = dict[int, list[Any]]


def histogram(count: int, errors: int = 0, step: int = 40) -> dict[str, Any]:
    return {"errors": errors, "unanswered": 0, "steps": [(step, count)], "recent_steps": [(step, count)]}


@pytest.fixture
def readings(bus: Any, monkeypatch: pytest.MonkeyPatch) -> Scripts:
    """Set up two nodes with the services `shop` and `shop.admin`. Return the responses of each to `bus.latencies`."""
    scripts: Scripts = {}

    def status() -> dict[str, Any]:
        number = bus.options[-1]["node"] or 1
        parties = [party("client-1", 7, "shop", "shop.admin"), party("registry", 0, "registry", role="component")]
        pools = [PoolStatus("shop", balanced=True, capacity=1, queued=number, workers=[])]
        return broker_status(number, parties=parties, pools=pools)

    def reading_time() -> float:
        """The last reading of each node comes two seconds after the others."""
        return 0.0 if scripts[1] else 2.0

    monkeypatch.setattr(brokers, "time", SimpleNamespace(monotonic=reading_time))
    bus.responses |= {
        ("dcm", "node_ls"): [node_row(number) for number in (1, 2)],
        ("bus", "status"): status,
        ("bus", "latencies"): lambda **_: scripts[bus.options[-1]["node"] or 1].pop(0),
    }
    return scripts


def run(covey: Any, *words: str) -> dict[str, Any]:
    result = covey("-o", "json", *words)
    assert result.exit_code == 0, result.output
    check(["-o", "json", *words], result.stdout)
    return dict(json.loads(result.stdout))


def test_services_have_the_figures_of_all_nodes_even_if_a_broker_restarts(covey: Any, readings: Scripts) -> None:
    others = {"shop.admin.reset": histogram(3), "registry.watch": histogram(5, step=300), "registry.get": histogram(1)}
    readings[1] = [{"shop.buy": histogram(10)} | others, {"shop.buy": histogram(14, 1)} | others]
    readings[2] = [{"shop.buy": histogram(500)}, {"shop.buy": histogram(2)}]
    shop, admin, registry = run(covey, "bus", "services", "--for", "10ms")["data"]
    assert [shop[name] for name in ("requests", "errors", "rate", "error_rate")] == [16, 1, 3.0, 0.5]
    assert [(node["name"], node["requests"]) for node in shop["nodes"]] == [("n1", 14), ("n3", 2)]
    assert (shop["shared"], shop["queued"], admin["shared"], admin["requests"]) == ("cluster", 3, None, 3)
    assert registry["builtin"] and registry["requests"] == 6 and registry["p99_ms"] < 1


def test_recent_latency_ignores_earlier_calls(covey: Any, readings: Scripts) -> None:
    slowed = histogram(0) | {"steps": [(40, 10_000), (270, 20)]}
    readings[1] = [{"shop.buy": slowed | {"recent_steps": [(270, 20)]}}] * 2
    readings[2] = list(readings[1])
    shop = run(covey, "bus", "services", "--for", "1ms")["data"][0]
    assert shop["p99_ms"] < 1
    assert [round(row["recent_p99_ms"] / 1000) for row in (shop, *shop["nodes"])] == [1, 1, 1]


def test_a_forgotten_method_is_not_taken_for_a_restart(covey: Any, readings: Scripts) -> None:
    readings[1] = [{"shop.buy": histogram(10), "job.get": histogram(1)}, {"shop.buy": histogram(12)}]
    assert [row["count"] for row in run(covey, "tap", "hist", "--for", "1ms")["data"]] == [2]


def test_a_silent_node_is_left_out_with_a_warning(covey: Any, readings: Scripts) -> None:
    readings |= {1: [{}, {}], 2: [{}, Unreachable("no link")]}
    result = run(covey, "bus", "services", "--for", "1ms")
    assert [node["node"] for node in result["data"][0]["nodes"]] == [1]
    assert result["warnings"] == ["node n3 is left out: no link"]


@pytest.mark.parametrize(("words", "count"), [([], 1), (["--long-polls"], 3)])
def test_hist_leaves_out_long_polls_unless_asked(covey: Any, readings: Scripts, words: list[str], count: int) -> None:
    readings[1] = [dict.fromkeys(("registry.watch", "controller.host.reports", "app.watch"), histogram(1))]
    topics = [row["topic"] for row in run(covey, "tap", "hist", *words)["data"]]
    assert (topics[0], len(topics)) == ("app.watch", count)


def test_the_service_of_a_third_party_plugin_is_not_built_in(covey: Any, bus: Any, readings: Scripts) -> None:
    readings |= {1: [{}, {}], 2: [{}, {}]}
    parties = [
        party("tally", 8, "tally", role="component"),
        party("controllers", 9, "controller.host", role="component"),
    ]
    bus.responses["bus", "status"] = broker_status(1, parties=parties)
    rows = run(covey, "bus", "services", "--for", "1ms")["data"]
    assert {row["service"]: row["builtin"] for row in rows} == {"tally": False, "controller.host": True}


def test_subscribers_that_match_a_topic_but_would_miss_it_are_named(covey: Any, bus: Any, readings: Scripts) -> None:
    readings[1] = []

    def entry(client: str, nodes: list[int], unreachable: list[int]) -> dict[str, Any]:
        same = {"services": [], "pid": 7, "builtin": False, "pattern": "app.*", "backlog": None, "lost": 0}
        same["lost_is_exact"] = False
        return {"client": client, "nodes": nodes, "all_nodes": len(nodes) > 1, "unreachable": unreachable, **same}

    def subscriptions(topic: str) -> dict[str, Any]:
        is_local = bus.options[-1]["node"] is None
        entries = [] if is_local else [entry("cut", [1, 2], [1]), entry("far", [1, 2], []), entry("near", [2], [])]
        return {"subscriptions": entries, "is_published": is_local, "plain_subscribers": 0}

    bus.responses |= {("bus", "subscriptions"): subscriptions, ("bus", "tap_names"): {1: "n1", 2: "n3"}}
    assert {row["name"]: row["reason"] for row in run(covey, "bus", "subscriptions", "app.order")["data"]} == {
        "cut": "its broker cannot reach n1",
        "far": "",
        "near": 'it would miss the events published on n1; subscribe with node="all"',
    }
    both = entry("near", [2], []) | {"lost": 4}
    bus.responses["bus", "subscriptions"] = lambda topic: (
        subscriptions(topic) | {"subscriptions": [both], "is_published": True}
    )
    table = covey("bus", "subscriptions", "app.order", "-o", "table").stdout
    assert "about 4" in table and "partly" in table
    bus.responses["bus", "subscriptions"] = lambda topic: (
        subscriptions(topic) | ({"subscriptions": []} if topic else {})
    )
    assert run(covey, "bus", "subscriptions", "app.x")["warnings"] == ["there is a subscription to the similar 'app.*'"]


@pytest.mark.parametrize(("events", "shown"), [(40, "42 (40 on links)"), (None, "2 (unknown on links)")])
def test_a_backlog_includes_the_events_on_the_publishers_node(
    covey: Any, bus: Any, readings: Scripts, events: int | None, shown: str
) -> None:
    readings[1] = []
    client = {"client": "viewer", "services": [], "pid": 7, "builtin": False}
    scope = {"pattern": "app.*", "nodes": [2], "all_nodes": False, "unreachable": []}
    entry = client | scope | {"backlog": 2, "lost": 0, "lost_is_exact": True}
    bus.responses["bus", "subscriptions"] = {"subscriptions": [entry], "is_published": False, "plain_subscribers": 0}
    bus.responses["bus", "link_backlogs"] = [
        {"node": 3, "pattern": "app.*", "events": 5},
        {"node": 1, "pattern": "other.*", "events": 6},
        {"node": 1, "pattern": "app.*", "events": events},
    ]
    assert shown in covey("bus", "subscriptions", "--node", "1", "-o", "table").stdout
