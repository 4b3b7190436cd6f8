"""The requests, output and exit codes of `covey registry` and `covey cluster`."""

import json
from typing import Any

import msgspec
import pytest
from covey.bus.messages import NodeInfo
from covey.cli.registry.commands import MAX_INPUT_BYTES
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.registry.runtime.peer_transport import LinkStats
from covey.errors import Compacted, CompareFailed, ConnectionLost, KeyNotFound, NoQuorum
from support.registry.results import registry_status
from support.status import cluster_status, node_status, registry_summary, server_status


def with_nodes(*states: str, quorate: bool = True, writable: bool = True) -> dict[str, Any]:
    nodes = [node_status(number, state) for number, state in enumerate(states, 1)]
    registry = registry_summary(writable=writable, phase="writes" if writable else "reads")
    return cluster_status(nodes, quorate=quorate, registry=registry)


def test_get_prints_strings_verbatim_and_other_values_as_json(covey, bus) -> None:
    response = {"key": "/app/a", "value": "hello", "revision": 9, "mod_revision": 7, "consistency": "linear"}
    bus.responses["registry", "get"] = response
    assert covey("registry", "get", "/app/a").stdout == "hello\n"
    assert bus.calls[-1] == ("registry", "get", {"key": "/app/a", "consistency": "linear"})
    assert json.loads(covey("registry", "get", "/app/a", "-o", "json").stdout)["data"] == response
    bus.responses["registry", "get"] = {**response, "value": {"x": [1, None]}}
    assert covey("registry", "get", "/app/a").stdout == '{"x": [1, null]}\n'


def test_a_stale_read_is_marked(covey, bus) -> None:
    response = {"key": "/a", "value": 1, "revision": 9, "mod_revision": 7, "consistency": "stale"}
    bus.responses["registry", "get"] = response
    result = covey("registry", "get", "/a", "--consistency", "stale")
    assert (result.stdout, "stale read" in result.stderr) == ("1\n", True)
    assert json.loads(covey("registry", "get", "/a", "-o", "json").stdout)["warnings"]


def test_a_missing_key_is_reported_although_the_search_for_a_similar_one_fails(covey, bus) -> None:
    bus.responses["registry", "get"] = KeyNotFound("no key /app/x")
    bus.responses["registry", "ls"] = NoQuorum("no response")
    assert covey("registry", "get", "/app/x").exit_code == 4


def test_get_of_missing_key_suggests_a_similar_key(covey, bus) -> None:
    bus.responses["registry", "get"] = KeyNotFound("no key /app/x")
    bus.responses["registry", "ls"] = {
        "items": [{"key": "/app/greeting", "value": 1, "mod_revision": 1}],
        "revision": 1,
        "consistency": "linear",
        "more": False,
    }
    result = covey("registry", "get", "/app/greting")
    assert result.exit_code == 4 and "did you mean /app/greeting?" in result.stderr
    assert "covey registry ls /app/" in covey("registry", "get", "/app/other").stderr


@pytest.mark.parametrize(
    ("words", "value"),
    [(["hello"], "hello"), (["7"], "7"), (["7", "--json"], 7), (['{"a": [1]}', "--json"], {"a": [1]})],
)
def test_put_takes_text_unless_json(words: list[str], value: Any, covey, bus) -> None:
    bus.responses["registry", "put"] = {"revision": 4, "succeeded": True}
    result = covey("registry", "put", "/app/a", *words, "--if-revision", "3")
    assert (result.exit_code, result.stdout) == (0, "revision 4\n")
    assert bus.calls[-1][2] == {"key": "/app/a", "value": value, "if_revision": 3, "ttl": None, "lease": None}


def test_put_takes_standard_input_for_a_dash(covey, bus) -> None:
    bus.responses["registry", "put"] = {"revision": 4, "succeeded": True}
    assert covey("registry", "put", "/app/a", "-", input="two\nlines\n").exit_code == 0
    assert bus.calls[-1][2]["value"] == "two\nlines\n"
    assert covey("registry", "put", "/app/a", "--json", "-", input="[1]").exit_code == 0
    assert bus.calls[-1][2]["value"] == [1]
    result = covey("registry", "put", "/app/a", "-", input=b"\xff\xfe")
    assert (result.exit_code, "UTF-8" in result.stderr) == (2, True)
    call_count = len(bus.calls)
    result = covey("registry", "put", "/app/a", "-", input="x" * (MAX_INPUT_BYTES + 1))
    assert (result.exit_code, "larger than 4 MiB" in result.stderr, len(bus.calls)) == (2, True, call_count)


def test_put_of_invalid_json_is_a_usage_error(covey, bus) -> None:
    result = covey("registry", "put", "/app/a", "{", "--json")
    assert result.exit_code == 2
    assert bus.calls == []


@pytest.mark.parametrize("outcome", [{"revision": 4, "succeeded": False}, CompareFailed("changed in between")])
def test_failed_revision_check_exits_with_3(outcome: Any, covey, bus) -> None:
    bus.responses["registry", "delete"] = outcome
    assert covey("registry", "delete", "/app/a", "--if-revision", "3").exit_code == 3


def test_ls_prints_one_row_per_key(covey, bus) -> None:
    items = [{"key": "/app/a", "value": "x" * 300, "mod_revision": 3}, {"key": "/app/b", "value": 1, "mod_revision": 4}]
    bus.responses["registry", "ls"] = {"items": items, "revision": 9, "consistency": "linear", "more": False}
    text = covey("registry", "ls", "/app/").stdout.splitlines()
    assert text[0].split() == ["KEY", "REVISION", "VALUE"]
    assert len(text) == 3
    assert json.loads(covey("registry", "ls", "/app/", "-o", "json").stdout)["data"] == items


def test_ls_reads_a_large_listing_in_pages(covey, bus) -> None:
    def list_page(after, limit, **_):
        assert limit, "the registry refuses a large listing without a limit"
        item = {"key": "/app/b" if after else "/app/a", "value": 1, "mod_revision": 3}
        return {"items": [item], "revision": 9, "consistency": "linear", "more": not after}

    bus.responses["registry", "ls"] = list_page
    listed = json.loads(covey("registry", "ls", "/app/", "-o", "json").stdout)["data"]
    assert [item["key"] for item in listed] == ["/app/a", "/app/b"]


def test_txn_reads_yaml_and_json(covey, bus, tmp_path) -> None:
    bus.responses["registry", "txn"] = {"revision": 5, "succeeded": True}
    file = tmp_path / "change.yaml"
    file.write_text("compare: [{key: /app/a, mod_revision: 0}]\nthen:\n- {op: put, key: /app/a, value: hi}\n")
    assert covey("registry", "txn", str(file)).exit_code == 0
    arguments = {
        "compare": [{"key": "/app/a", "mod_revision": 0}],
        "then": [{"op": "put", "key": "/app/a", "value": "hi"}],
        "otherwise": [],
    }
    sent = {"compare": (Comparison("/app/a", 0),), "then": (Operation("put", "/app/a", "hi"),), "otherwise": ()}
    assert bus.calls[-1][2] == sent
    assert covey("registry", "txn", "-", input=json.dumps(arguments)).exit_code == 0
    assert bus.calls[-1][2] == sent


@pytest.mark.parametrize("text", ["[1, 2]", "when: []", "then: {op: put}", "then: [", "then: [put]"])
def test_txn_rejects_malformed_files(text: str, covey, bus, tmp_path) -> None:
    file = tmp_path / "change.yaml"
    file.write_text(text)
    result = covey("registry", "txn", str(file))
    assert result.exit_code == 10
    assert "change.yaml" in result.stderr
    assert bus.calls == []


def in_sequence(*responses: Any) -> Any:
    """Return a handler that gives each response once, in order."""
    remaining = list(responses)
    return lambda **_: remaining.pop(0)


def event(revision: int, key: str, value: Any = None, type: str = "put") -> dict[str, Any]:
    return {"type": type, "key": key, "value": value, "revision": revision}


def test_watch_prints_one_line_per_revision_and_resumes_after_disconnect(covey, bus) -> None:
    bus.responses["registry", "watch"] = in_sequence(
        {"from": 13, "to": 12, "events": []},
        {"from": 13, "to": 14, "events": []},
        ConnectionLost("the broker was restarted"),
        {
            "from": 15,
            "to": 17,
            "events": [event(15, "/app/a", 1), event(15, "/app/b", 2), event(17, "/app/a", type="delete")],
        },
    )
    result = covey("registry", "watch", "/app/", "--count", "2")
    assert result.exit_code == 0, result.stderr
    assert [json.loads(line) for line in result.stdout.splitlines()] == [
        {
            "revision": 15,
            "events": [
                {"type": "put", "key": "/app/a", "value": 1},
                {"type": "put", "key": "/app/b", "value": 2},
            ],
        },
        {"revision": 17, "events": [{"type": "delete", "key": "/app/a", "value": None}]},
    ]
    start_revisions = [arguments["from_revision"] for _, verb, arguments in bus.calls if verb == "watch"]
    assert start_revisions == [0, 13, 15, 15]


def test_watch_from_compacted_revision_reports_where_to_resume(covey, bus) -> None:
    bus.responses["registry", "watch"] = Compacted("gone", "list again", compacted=90, revision=99)
    result = covey("registry", "watch", "--from", "1", "-o", "json")
    assert result.exit_code == 1
    assert json.loads(result.stdout) == {"compacted": 90}


def test_watch_fails_when_the_registry_stays_unavailable(covey, bus) -> None:
    bus.responses["registry", "watch"] = NoQuorum("no primary")
    assert covey("registry", "watch", "--from", "1", "--timeout", "1ms").exit_code == 6


OFFLINE, DAMAGED = server_status(2, "offline"), server_status(3, "damaged")


def direct_link(number: int, up: bool) -> dict[str, Any]:
    return {"number": number, "up": up, "silence": None, "resent": 0, **msgspec.structs.asdict(LinkStats())}


def test_registry_status_names_the_nodes(covey, bus) -> None:
    servers = [server_status(1, name="a"), server_status(2, "primary", name="c", disk_full="no space")]
    links = [direct_link(1, True)]
    bus.responses["registry", "status"] = registry_status(primary=2, servers=servers, direct=links)
    lines = [" ".join(line.split()) for line in covey("registry", "status").stdout.splitlines()]
    assert {"primary c", "direct links to a", "a follower - -", "c primary - -"} <= set(lines)
    assert "disk full: node c cannot write until space is freed: no space" in lines


@pytest.mark.parametrize(
    ("tolerates", "others", "text"),
    [
        (1, [OFFLINE, OFFLINE], "too many servers have failed (2 offline); 1 must recover"),
        (1, [OFFLINE], "no more server failures (1 offline)"),
        (1, [server_status(2, disk_full="no space")], "no more server failures (1 with a full disk)"),
        (1, [server_status(2, far_behind=True)], "no more server failures (1 far behind)"),
        (1, [OFFLINE | {"voter": False}], "1 server failure"),
        (2, [OFFLINE], "1 more server failure (1 offline)"),
        (2, [OFFLINE, DAMAGED], "no more server failures (1 offline and 1 damaged)"),
        (1, [DAMAGED, DAMAGED], "too many servers have failed (2 damaged); run `covey doctor`"),
    ],
)
def test_the_tolerance_accounts_for_failed_servers(tolerates, others, text, covey, bus) -> None:
    bus.responses["registry", "status"] = registry_status(tolerates=tolerates, servers=[server_status(1), *others])
    assert f"tolerates    {text}\n" in covey("registry", "status").stdout


def test_registry_status_shows_tolerance_links_and_damage(covey, bus) -> None:
    bus.responses["registry", "status"] = registry_status()
    text = covey("registry", "status").stdout
    assert "tolerates    no server failures" in text
    assert json.loads(covey("registry", "status", "-o", "json").stdout)["data"] == registry_status()
    bus.responses["registry", "status"] = registry_status(
        writable=False,
        closed_because="no group yet",
        damaged=[
            {"path": "/x/log", "position": 17, "reason": "bad digest"},
            {"path": "/x", "position": None, "reason": "lost"},
        ],
        direct=[direct_link(2, True), direct_link(3, False), direct_link(4, True)],
        direct_refused={"malformed version": 2, "refused_stranger": 1},
    )
    text = covey("registry", "status").stdout
    assert "direct links    to 2, 4; via brokers to 3" in text
    assert "rejected        malformed version 2, refused_stranger 1" in text
    assert "closed because  no group yet" in text
    assert "damaged: /x/log at byte 17: bad digest\ndamaged: /x: lost" in text


@pytest.mark.parametrize(
    ("fields", "shows_reason"),
    [
        ({"enrolling": True, "reason": "db1 has not responded"}, True),
        ({"enrolling": False, "reason": "waiting for something else"}, False),
    ],
)
def test_cluster_status_shows_what_an_enrolling_node_waits_for(fields, shows_reason, covey, bus) -> None:
    bus.node = NodeInfo()
    bus.responses["dcm", "cluster_status"] = with_nodes(quorate=False) | fields
    warning = covey("cluster", "status").stderr
    assert (fields["reason"] in warning, "covey cluster define" in warning) == (shows_reason, not shows_reason)


def test_cluster_status_counts_nodes_and_exits_with_3_without_quorum(covey, bus) -> None:
    bus.responses["dcm", "cluster_status"] = with_nodes("online", "pending online", "offline")
    result = covey("cluster", "status")
    assert result.exit_code == 0
    assert "1 of 3 online" in result.stdout
    assert "1.1, members n1, n2" in result.stdout
    bus.responses["dcm", "cluster_status"] = with_nodes("online", quorate=False)
    result = covey("cluster", "status", "-o", "json")
    assert (result.exit_code, json.loads(result.stdout)["data"]["quorate"]) == (3, False)


def with_servers(*states: str) -> dict[str, Any]:
    status = with_nodes("online")
    servers = [server_status(number, state) for number, state in enumerate(states, 1)]
    return status | {"registry": status["registry"] | {"servers": servers}}


@pytest.mark.parametrize(
    ("predicate", "states"),
    [
        ("online", [with_nodes("online", "offline"), with_nodes("online", "online")]),
        ("quorate", [with_nodes("online", quorate=False), with_nodes("online")]),
        ("writable", [with_nodes("online", writable=False), with_nodes("online")]),
        ("members=1", [with_nodes("online", "online"), with_nodes("online", "offline")]),
        ("servers=2", [with_servers("primary", "learner", "offline"), with_servers("primary", "follower")]),
    ],
)
def test_wait_for_polls_until_the_condition_holds(predicate: str, states: list[Any], covey, bus, monkeypatch) -> None:
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.001)
    bus.responses["dcm", "cluster_status"] = in_sequence(ConnectionLost("restarting"), *states)
    result = covey("cluster", "wait-for", predicate, "-o", "json")
    assert result.exit_code == 0, result.stdout
    assert json.loads(result.stdout)["data"] == states[-1]
    assert len(bus.calls) == 3


def test_wait_for_times_out_and_names_the_offline_node(covey, bus, monkeypatch) -> None:
    # No second poll fits the timeout.
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 3600.0)
    bus.responses["dcm", "cluster_status"] = with_nodes("online", "offline")
    result = covey("cluster", "wait-for", "online")
    assert result.exit_code == 7
    assert "n2 offline" in result.stderr


@pytest.mark.parametrize("predicate", ["offline", "members=", "members=x"])
def test_wait_for_rejects_unknown_conditions(predicate: str, covey) -> None:
    assert covey("cluster", "wait-for", predicate).exit_code == 2


def test_cluster_views_ls_and_define_print_their_responses(covey, bus) -> None:
    views = [{"id": [1, 2], "members": [1, 2], "joined": [2], "left": [], "at": "2026-01-01T00:00:00Z"}]
    views[0] |= {"boot_ids": ["a", "b"], "hash": "h", "names": {"1": "web", "2": "db"}}
    bus.responses["liveness", "views"] = views
    assert covey("cluster", "views", "--last", "1").stdout.splitlines()[1].split()[:4] == ["1.2", "web,", "db", "db"]
    assert json.loads(covey("cluster", "views", "-o", "json").stdout)["data"] == views
    bus.responses["dcm", "cluster_ls"] = [{"name": "lab", "id": "x", "current": True, "target": True}]
    assert covey("cluster", "ls").stdout.splitlines()[1].split() == ["lab", "x", "yes", "yes"]
    bus.responses["dcm", "cluster_define"] = {"name": "lab", "id": "x", "node": None}
    assert covey("cluster", "define", "lab", "--no-wait").stdout == "name  lab\nid    x\n"


def test_cluster_define_waits_until_the_node_is_online(covey, bus, monkeypatch) -> None:
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.001)
    bus.responses["dcm", "cluster_define"] = {"name": "lab", "id": "x", "node": None}
    states = [cluster_status(node_state=state) for state in ("checking", "starting", "online")]
    bus.responses["dcm", "cluster_status"] = in_sequence(*states)
    assert covey("cluster", "define", "lab", "--wait").exit_code == 0
    assert [verb for _, verb, _ in bus.calls] == ["cluster_define", *["cluster_status"] * 3]


@pytest.mark.parametrize(
    ("otherwise", "message"),
    [("[{op: delete, key: /app/a}]", "`otherwise` was applied"), ("[]", "nothing was written")],
)
def test_failed_comparison_exits_with_3_and_reports_the_branch(otherwise: str, message: str, covey, bus) -> None:
    bus.responses["registry", "txn"] = {"revision": 5, "succeeded": False}
    result = covey("registry", "txn", "-", input=f"otherwise: {otherwise}")
    assert result.exit_code == 3
    assert message in result.stdout
