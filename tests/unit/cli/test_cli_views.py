"""The text and JSON output of the resource, group, plugin, bus, liveness and components commands."""

import json
from typing import Any

import pytest
from covey.cli.core.output import Table
from covey.errors import BadExpression, NotFound, Unreachable
from support.liveness.results import liveness_status
from support.status import node_status

MEMBER = {"node": 2, "boot_id": "b", "member": "a", "joined": 1}
TALLY = {
    "protocol": 7,
    "op": "message",
    "proposer": MEMBER,
    "target": None,
    "body": "x",
    "phases": 1,
    "default": "reject",
    "outcome": "rejected",
    "votes": [{"phase": 1, "node": 2, "member": "b", "vote": "reject", "why": "full", "how": "voted"}],
}
ROWS = [
    {
        "class": "Disk",
        "id": "1-aa",
        "key": {"Name": "a"},
        "node": 1,
        "attributes": {"Name": "a", "Size": 5},
        "age_s": 2.4,
    },
    {"class": "Disk", "id": "2-bb", "key": {"Name": "b"}, "node": 2, "attributes": {"Name": "b"}, "age_s": None},
]
NAMED_ROWS = [{**ROWS[0], "node_name": "n1"}, {**ROWS[1], "node_name": "n2"}]
CLASS = {
    "name": "Disk",
    "version": 1,
    "controller": "disk",
    "key": ["Name"],
    "nodes": [1],
    "attributes": [
        {"name": "Name", "type": "string", "kind": "persistent"},
        {"name": "Size", "type": "uint64", "unit": "By", "kind": "dynamic"},
    ],
    "actions": [
        {
            "name": "Format",
            "summary": "Empty it.",
            "deadline": 90.0,
            "arguments": [
                {"name": "Blocks", "type": "uint32", "many": True, "unit": "By"},
                {"name": "Fast", "type": "bool", "default": False, "has_default": True},
            ],
        }
    ],
}
GROUP = {
    "name": "g",
    "view": 3,
    "sequence": 9,
    "members": [MEMBER],
    "state": None,
    "voted": [],
    "fast": [3, 0, 0],
    "phase": "idle",
}
PLUGIN = {
    "name": "host",
    "group": "covey.controllers",
    "package": "covey",
    "version": "1",
    "state": "failed",
    "classes": [],
    "reason": "import: no such module",
}
GRAPHS = {
    "text": "functions: …",
    "dot": "digraph covey {\n}",
    **{name: {} for name in ("functions", "data", "offered_by", "waiting", "crashed")},
    **{name: [] for name in ("order", "ready", "running")},
}


@pytest.fixture
def cluster(bus: Any) -> Any:
    bus.responses |= {
        ("dcm", "node_ls"): [node_status(2)],
        ("resources", "classes"): {
            "items": [{"class": "Disk", "version": 1, "controller": "disk", "nodes": [1, 2]}],
            "warnings": ["node 3 has another Disk"],
            "told": [1, 2],
        },
        ("resources", "class"): CLASS,
        ("resources", "ls"): {"items": ROWS, "warnings": []},
        ("resources", "show"): lambda **_: {**ROWS[0], "warnings": []},
        ("resources", "refresh"): [{"name": "disk", "state": "done", "reason": "slow"}],
        ("resources", "deadline"): 60.0,
        ("groups", "ls"): [{"name": "g", "view": 3, "members": 2, "sequence": 9, "phase": "idle"}],
        ("groups", "show"): GROUP,
        ("groups", "transcript"): [TALLY],
        ("groups", "propose"): {"group": "g", "view": 3, "sequence": 10},
        ("groups", "broadcast"): {"group": "g", "view": 3, "sequence": 11},
        ("liveness", "status"): liveness_status(),
        ("dcm", "plugins"): [PLUGIN],
        ("dcm", "plugin_why"): {**PLUGIN, "story": ["found here", "failed there"]},
        ("dcm", "components"): GRAPHS,
    }
    return bus


@pytest.mark.parametrize(
    ("words", "expected_lines", "data"),
    [
        ("resource classes", ["Disk   1        disk        n1, n2"], [{"nodes": [1, 2], "node_names": ["n1", "n2"]}]),
        (
            "resource class Disk",
            [
                "nodes       n1",
                "Size       uint64  dynamic     By",
                "Format  Blocks: list of uint32 in By, Fast: bool = no  1m30s     Empty it.",
            ],
            CLASS,
        ),
        ("resource ls Disk", ["node  Name  Size  age", "n1    a     5 B   2s", "n2    b     -     -"], NAMED_ROWS),
        ("resource show Disk a", ["node   n1", "key    Name=a", "Size  5 B"], NAMED_ROWS[0]),
        ("resource refresh", ["disk        done     slow"], [{"name": "disk"}]),
        ("group ls", ["g     2        3     9"], [{"name": "g"}]),
        ("group show g", ["view   3", "n2    a"], GROUP | {"members": [MEMBER | {"node_name": "n2"}]}),
        ("group transcript g", ["7: message x by a@n2: rejected", "1      n2    b       reject  full"], [TALLY]),
        ("group propose g x --phases 2", ["done, event 10 of g"], {"group": "g"}),
        ("group broadcast g hello", ["done, event 11 of g"], {"sequence": 11}),
        ("group state g", ["-"], {"name": "g", "state": GROUP["state"]}),
        ("liveness status", ["view     2.4, members n1", "1       n1    online  b"], liveness_status()),
        ("plugin ls", ["host  covey    1        failed  -        import: no such module"], [PLUGIN]),
        ("plugin why host", ["reason   import: no such module", "found here", "failed there"], {"state": "failed"}),
        ("components", ["functions: …"], GRAPHS),
        ("components --dot", ["digraph covey {"], GRAPHS),
    ],
)
def test_command_prints_text_and_json(words: str, expected_lines: list[str], data: Any, covey, cluster) -> None:
    result = covey(*words.split())
    assert result.exit_code == 0, result.stderr
    lines = result.stdout.splitlines()
    for line in expected_lines:
        assert line in lines, result.stdout
    envelope = json.loads(covey(*words.split(), "-o", "json").stdout)
    assert (
        envelope["schema"]
        == f"covey/{'.'.join(word for word in words.split()[:2] if word.islower() and '-' not in word)}/1"
    )
    assert covers(envelope["data"], data)


def covers(actual: Any, expected: Any) -> bool:
    """Return whether `actual` contains everything in `expected`; mappings may have extra keys."""
    if isinstance(expected, dict):
        return all(name in actual and covers(actual[name], value) for name, value in expected.items())
    if isinstance(expected, list):
        return len(actual) == len(expected) and all(map(covers, actual, expected, strict=True))
    return bool(actual == expected)


def last_call(bus: Any, verb: str) -> int:
    return max(index for index, call in enumerate(bus.calls) if call[1] == verb)


def class_with(kinds: dict[str, str]) -> dict[str, Any]:
    return {**CLASS, "attributes": [{"name": name, "type": "string", "kind": kind} for name, kind in kinds.items()]}


def test_a_listing_shows_numbers_if_the_names_are_unavailable(covey, cluster) -> None:
    cluster.responses["dcm", "node_ls"] = Unreachable("the DCM is restarting")
    assert [line.split()[0] for line in covey("resource", "ls", "Disk").stdout.splitlines()] == ["node", "n1", "2"]


def test_listing_warnings_appear_in_text_and_json(covey, cluster) -> None:
    assert "warning: node 3 has another Disk" in covey("resource", "classes").stderr
    assert json.loads(covey("resource", "classes", "-o", "json").stdout)["warnings"] == ["node 3 has another Disk"]


@pytest.mark.parametrize(("typed", "sent"), [("a", "a"), ("a@2", "a@2"), ("a@n2", "a@2")])
def test_group_expel_takes_a_node_by_name_or_number(typed: str, sent: str, covey, cluster) -> None:
    cluster.responses["groups", "expel"] = {"group": "g", "view": 4, "sequence": 10}
    assert covey("group", "expel", "g", typed, "--yes").exit_code == 0
    assert cluster.calls[-1][2]["member"] == sent


def test_node_option_selects_resources_of_one_node(covey, cluster) -> None:
    assert covey("resource", "ls", "Disk", "--node", "n2", "--fresh").exit_code == 0
    assert ("resources", "ls", {"cls": "Disk", "of_node": 2, "fresh": True, "select": ""}) in cluster.calls
    assert covey("resource", "show", "Disk", "a", "--node", "2").exit_code == 0
    assert cluster.calls[-2][2]["of_node"] == 2


def test_a_fresh_listing_waits_as_long_as_its_reads_may_take(covey, cluster) -> None:
    covey("resource", "ls", "Disk", "--fresh")
    assert cluster.options[last_call(cluster, "ls")]["timeout"] == 70.0
    covey("resource", "show", "Disk", "a", "--fresh", "--timeout", "3s")
    assert cluster.options[-2]["timeout"] <= 3.0


def test_an_unreadable_value_is_shown_as_unknown(covey, cluster) -> None:
    row = {**ROWS[0], "attributes": {"Name": "a", "Size": None}, "unreadable": True, "reason": "no bus"}
    row |= {"unreadable_since": "2026-03-01T12:00:00Z", "last_known": {"Size": {"value": 5, "age_s": 125.0}}}
    cluster.responses["resources", "class"] = NotFound("no node answers")
    cluster.responses["resources", "ls"] = {"items": [row], "warnings": []}
    cluster.responses["resources", "show"] = {**row, "warnings": []}
    assert "n1    a     unknown  2s" in covey("resource", "ls", "Disk").stdout
    text = covey("resource", "show", "Disk", "a").stdout
    assert "Size  unknown (was 5, 2m5s ago)" in text and "unreadable since  2026-03-01T12:00:00Z" in text


def test_only_dynamic_attributes_are_unknown(covey, cluster) -> None:
    kinds = {"Name": "persistent", "Model": "persistent", "Size": "dynamic"}
    cluster.responses["resources", "class"] = class_with(kinds)
    read = {**ROWS[0], "attributes": {"Name": "a", "Model": "x", "Size": 5}}
    down = {**read, "node": 2, "attributes": {"Name": "a", "Model": None}, "unreadable": True, "age_s": None}
    cluster.responses["resources", "ls"] = {"items": [read, down], "warnings": []}
    assert covey("resource", "ls", "Disk").stdout.splitlines()[-1].split() == ["n2", "a", "-", "unknown", "-"]


def test_a_discarded_persistent_value_is_unknown(covey, cluster) -> None:
    cluster.responses["resources", "class"] = class_with({"Name": "persistent", "Model": "persistent"})
    row = {**ROWS[0], "attributes": {"Name": "a", "Model": None}, "unreadable": True}
    cluster.responses["resources", "ls"] = {"items": [row], "warnings": []}
    assert covey("resource", "ls", "Disk").stdout.splitlines()[-1].split()[:3] == ["n1", "a", "unknown"]


def test_a_null_that_was_read_is_not_called_unknown(covey, cluster) -> None:
    row = {**ROWS[0], "attributes": {"Name": "a", "Size": None}, "last_known": {"Size": {"value": 5, "age_s": 125.0}}}
    cluster.responses["resources", "class"] = NotFound("no node answers")
    cluster.responses["resources", "ls"] = {"items": [row], "warnings": []}
    cluster.responses["resources", "show"] = {**row, "warnings": []}
    assert "n1    a     -     2s" in covey("resource", "ls", "Disk").stdout
    assert "Size  - (was 5, 2m5s ago)" in covey("resource", "show", "Disk", "a").stdout


def test_refresh_exits_with_1_if_a_controller_failed(covey, cluster) -> None:
    outcomes = [{"name": state, "state": state, "reason": ""} for state in ("done", "late", "failed")]
    cluster.responses["resources", "refresh"] = outcomes
    assert covey("resource", "refresh").exit_code == 1


def test_listing_for_an_unknown_node_is_an_error(covey, cluster) -> None:
    cluster.responses["resources", "ls"] = {"items": [], "warnings": []}
    assert "no resources" in covey("resource", "ls", "Disk", "--node", "2").stdout
    result = covey("resource", "ls", "Disk", "--node", "99")
    assert (result.exit_code, "no node has the number 99" in result.stderr) == (4, True)


def test_columns_are_chosen_and_checked(covey, cluster) -> None:
    assert covey("resource", "ls", "Disk", "--columns", "Name").stdout.splitlines()[0] == "node  Name  age"
    result = covey("resource", "ls", "Disk", "--columns", "Nam,Size")
    assert (result.exit_code, "available: Size, Name" in result.stderr) == (2, True)


def test_undescribed_class_is_listed_without_units(covey, cluster) -> None:
    cluster.responses["resources", "class"] = NotFound("no node answers")
    assert "n1    a     5     2s" in covey("resource", "ls", "Disk").stdout


def test_column_priority_alternates_persistent_and_dynamic_attributes(covey, cluster, monkeypatch) -> None:
    tables: list[Table] = []
    monkeypatch.setattr("covey.cli.core.output.print_blocks", tables.extend)
    names = [("Model", "persistent"), ("Maker", "persistent"), ("Load", "dynamic"), ("Heat", "dynamic")]
    cluster.responses["resources", "class"] = class_with(dict(names))
    attributes = {"Name": "a", **{name: 1 for name, _ in names}}
    cluster.responses["resources", "ls"] = {"items": [{**ROWS[0], "attributes": attributes}], "warnings": []}
    assert covey("resource", "ls", "Disk").exit_code == 0
    assert [tables[0].columns[index] for index in tables[0].fit] == ["Model", "Load", "Maker", "Heat", "age"]


@pytest.mark.slow
def test_resource_watch_retries_and_reports_missed_changes(covey, cluster) -> None:
    event = {
        "type": "changed",
        "class": "Disk",
        "id": "1-aa",
        "key": {"Name": "a"},
        "node": 1,
        "attributes": {"Name": "a", "Size": 6, "Used": 2},
        "changed": ["Used"],
    }
    batches = [
        {"token": "t", "to": 4, "missed": 0, "events": []},
        Unreachable("node 1 is restarting"),
        {"token": "u", "to": 9, "missed": 2, "events": [event, event]},
    ]
    cluster.responses["resources", "watch"] = {"from": 1, "to": 1, "events": []}
    cluster.responses["resources", "watch_local"] = lambda **_: batches.pop(0)
    result = covey("resource", "watch", "Disk", "-s", "Used > 1", "--count", "1", "-o", "table")
    assert result.stdout == "changed  Disk/Name=a@n1  Used=2\n"
    assert "node 1 is restarting; retrying" in result.stderr and "2 changes were missed" in result.stderr
    requests = [arguments for _, verb, arguments in cluster.calls if verb == "watch_local"]
    assert [(arguments.get("token"), arguments.get("since")) for arguments in requests] == [
        ("", 0),
        ("t", 4),
        ("t", 4),
    ]
    assert {arguments["select"] for arguments in requests} == {"Used > 1"}
    batches.append({"token": "u", "to": 9, "missed": 0, "events": [event]})
    line = json.loads(covey("resource", "watch", "Disk", "--count", "1").stdout)
    assert line.pop("at").endswith("Z") and line == {**event, "node_name": "n1"}


def test_set_define_and_undefine_send_values_as_typed(covey, cluster) -> None:
    row = {**ROWS[0], "warnings": ["Disk reports 'Heat'"]}
    for verb in ("set", "define", "undefine"):
        cluster.responses["resources", verb] = lambda **_: {**row}
    result = covey("resource", "set", "Disk", "a", "Size=5kB", "Label=x=y", "--node", "n2")
    assert (result.exit_code, "Size  5 B" in result.stdout) == (0, True)
    assert "warning: Disk reports 'Heat'" in result.stderr
    values = {"Size": "5kB", "Label": "x=y"}
    request = {"cls": "Disk", "key": "a", "values": values, "as_text": True, "of_node": 2}
    assert ("resources", "set", request) in cluster.calls
    assert covey("resource", "define", "Disk", "Name=a", "-o", "json").exit_code == 0
    assert cluster.calls[-1][2] == {"cls": "Disk", "values": {"Name": "a"}, "as_text": True, "of_node": None}
    result = covey("resource", "undefine", "Disk", "a")
    assert (result.exit_code, cluster.calls[-1][1]) == (2, "define"), "undefine requires confirmation"
    assert covey("resource", "undefine", "Disk", "a", "--yes").stdout == "Disk Name=a on node n1: removed\n"
    for words in (["Size"], ["=5"], ["Size=5", "Size=6"]):
        assert covey("resource", "set", "Disk", "a", *words).exit_code == 2


def test_an_action_is_waited_for_until_its_own_deadline(covey, cluster) -> None:
    cluster.responses["resources", "class"] = {**CLASS, "actions": [{"name": "Format", "deadline": 3600.0}]}
    cluster.responses["resources", "deadline"] = 7200.0
    response = {**ROWS[0], "action": "Format", "result": {"Blocks": 7}}
    cluster.responses["resources", "run"] = lambda **_: {**response, "warnings": []}
    text = covey("resource", "run", "Disk", "a", "Format", "Fast=true").stdout
    assert text == "Format of Disk Name=a on node n1: done\nBlocks  7\n"
    assert cluster.calls[last_call(cluster, "run")][2]["arguments"] == {"Fast": "true"}
    assert covey("resource", "run", "Disk", "a", "Format").exit_code == 0
    assert cluster.options[last_call(cluster, "run")]["timeout"] > 7200
    assert covey("resource", "run", "Disk", "a", "Format", "--timeout", "5s").exit_code == 0
    assert cluster.options[last_call(cluster, "run")]["timeout"] == 5.0


def test_selection_is_forwarded_and_a_bad_one_is_a_usage_error(covey, cluster) -> None:
    assert covey("resource", "ls", "Disk", "-s", "Size > 3").exit_code == 0
    assert cluster.calls[last_call(cluster, "ls")][2]["select"] == "Size > 3"
    cluster.responses["resources", "watch"] = BadExpression("there is no attribute 'Siz'")
    result = covey("resource", "watch", "Disk", "-s", "Siz > 3", "-o", "json")
    assert (result.exit_code, cluster.calls[-1][2]["select"]) == (2, "Siz > 3")
