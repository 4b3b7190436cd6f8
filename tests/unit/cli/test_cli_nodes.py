"""The `covey node` commands, and the lookup of nodes by number or name."""

import json
from typing import Any
from unittest.mock import AsyncMock

import pytest
from covey.bus.messages import NodeInfo
from covey.components.operations import hazards
from support.status import cluster_status, node_definition, node_status, registry_keys

NODES = [node_status(1), node_status(2, "offline", name="db"), node_status(3, name="db")]


@pytest.fixture
def nodes(bus: Any, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(hazards, "_take_turn", AsyncMock())  # The fake bus has no locks.
    bus.responses["dcm", "node_uses"] = {"hazards": [], "warnings": []}
    bus.responses["dcm", "node_ls"] = NODES
    bus.responses["dcm", "cluster_status"] = cluster_status(NODES)
    bus.responses["registry", "ls"] = registry_keys()
    bus.responses["dcm", "node_show"] = lambda number: NODES[number - 1]
    return bus


def test_show_accepts_number_name_or_nothing(covey, nodes) -> None:
    for typed in (["1"], ["n1"], []):
        result = covey("node", "show", *typed, "-o", "json")
        assert json.loads(result.stdout)["data"] == NODES[0]
    assert covey("node", "show", "3").exit_code == 0


@pytest.mark.parametrize(
    ("typed", "code", "message"),
    [("db", 2, "numbers 2, 3"), ("n11", 4, "did you mean n1"), ("xyz", 4, "covey node ls")],
)
def test_unknown_or_ambiguous_name_is_rejected(typed: str, code: int, message: str, covey, nodes) -> None:
    result = covey("node", "show", typed)
    assert (result.exit_code, message in result.stderr) == (code, True)


def test_show_and_ls_say_that_a_node_is_down(covey, nodes) -> None:
    down = NODES[1] | {"health": "down"}
    nodes.responses["dcm", "node_show"] = down
    nodes.responses["dcm", "cluster_status"] = cluster_status([down])
    assert json.loads(covey("node", "show", "2", "-o", "json").stdout)["data"] == down
    assert covey("node", "ls").stdout.splitlines()[1].split()[:3] == ["2", "db", "down"]


def test_show_fails_and_ls_works_outside_a_cluster(covey, nodes) -> None:
    nodes.node = NodeInfo()
    result = covey("node", "show", "-o", "json")
    assert result.exit_code == 5
    assert json.loads(result.stdout)["error"]["code"] == "dcm.not_defined"
    envelope = json.loads(covey("node", "ls", "-o", "json").stdout)
    assert (envelope["cluster"], envelope["node"]) == (None, None)


def test_ls_prints_a_table_and_warns_without_quorum(covey, nodes) -> None:
    nodes.responses["dcm", "version"] = "0.3.0"
    lines = covey("node", "ls").stdout.splitlines()
    assert lines[0].split() == ["NUMBER", "NAME", "STATE", "ADDRESSES", "ID", "VERSION"]
    assert lines[2].split() == ["2", "db", "offline", "127.1.0.2/16", "id-2", "-"]
    assert covey("node", "ls").stderr == ""
    nodes.responses["dcm", "cluster_status"] = cluster_status(NODES, quorate=False)
    assert "has no quorum" in covey("node", "ls").stderr


def test_define_with_wait_checks_that_the_node_is_online(covey, nodes) -> None:
    nodes.responses["dcm", "node_define"] = node_definition(3, findings=[])
    nodes.responses["dcm", "cluster_places"] = [{"number": 3, "name": "n3", "cluster": None, "cluster_id": None}]
    result = covey("node", "define", "127.1.0.3:7400", "--number", "3", "--wait", "-o", "json")
    assert result.exit_code == 0, result.stdout
    assert json.loads(result.stdout)["data"] == {**node_definition(3), "labels": {}}
    arguments = {"address": "127.1.0.3:7400", "name": None, "number": 3, "id": None, "token": None}
    assert nodes.calls[0] == ("dcm", "node_define", arguments | {"if_absent": False, "replace": True})
    # The last call checks that the node is online.
    assert [verb for _, verb, _ in nodes.calls] == ["node_define", "cluster_places", "node_show"]


def test_online_waits_by_default_also_without_a_terminal(covey, nodes, monkeypatch) -> None:
    nodes.responses["dcm", "node_online"] = {"number": 2, "name": "db", "state": "checking", "reason": ""}
    assert covey("node", "online", "2", "--no-wait").exit_code == 0
    assert nodes.calls[-1][1] == "node_online"
    # No second poll fits the timeout.
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 3600.0)
    result = covey("node", "online", "2")
    assert (result.exit_code, "node db is offline" in result.stderr) == (7, True)


def test_undefine_requires_confirmation(covey, nodes) -> None:
    nodes.responses["dcm", "node_undefine"] = {"number": 2, "name": "n2", "erased": True}
    result = covey("node", "undefine", "2")
    assert result.exit_code == 2
    assert "--yes" in result.stderr
    assert nodes.calls == []
    assert covey("node", "undefine", "2", "--yes").exit_code == 0
    assert nodes.calls[-1] == ("dcm", "node_undefine", {"number": 2})


def test_verdict_prints_text_and_json(covey, nodes) -> None:
    verdict = {"original": "a", "local": "a", "global": "a", "scenario": 1, "action": "join", "reason": "all agree"}
    verdict |= {"code": "", "fix": None}
    nodes.responses["dcm", "node_verdict"] = verdict
    assert "scenario  1" in covey("node", "verdict").stdout
    assert json.loads(covey("node", "verdict", "-o", "json").stdout)["data"] == verdict


def test_boot_log_prints_elapsed_times_and_pending_steps(covey, nodes) -> None:
    log = [
        {"step": 0, "component": "os", "event": "boot", "at": "t", "ms": 0.0, "how": "done", "waiting_for": None},
        {"step": 1, "component": "dcm", "event": "start", "at": "t", "ms": 12.4, "how": "done", "waiting_for": None},
        {
            "step": 5,
            "component": "registry",
            "event": "p1",
            "at": None,
            "ms": None,
            "how": "waiting",
            "waiting_for": "x",
        },
    ]
    nodes.responses["dcm", "node_boot_log"] = log
    lines = covey("node", "boot-log").stdout.splitlines()
    assert lines[2].split() == ["1", "12", "+12", "dcm", "done", "start", "-"]
    assert lines[3].split() == ["5", "-", "-", "registry", "waiting", "p1", "x"]
    covey("node", "boot-log", "3")
    assert json.loads(covey("node", "boot-log", "-o", "json").stdout)["data"] == log


def test_start_rejects_an_invalid_file(covey, tmp_path) -> None:
    file = tmp_path / "n1.yaml"
    file.write_text("node: {nmae: n1}\n")
    result = covey("node", "start", str(file))
    assert result.exit_code == 10
    assert "n1.yaml:1:8: error[config.unknown_key]" in result.stderr


@pytest.fixture
def started(monkeypatch, tmp_path) -> list:
    """The state directories of the nodes that `node start` would have run. The default one is `default`."""
    directories = []
    monkeypatch.chdir(tmp_path)
    for module in ("config.cluster", "cli.node.start"):
        monkeypatch.setattr(f"covey.{module}.default_state_dir", lambda: str(tmp_path / "default"))
    monkeypatch.setattr(
        "covey.components.daemon.process.supervisor.run", lambda config: directories.append(config.node.state_dir) or 0
    )
    standalone = "cluster: {name: trial, servers: [localhost]}\n"
    (tmp_path / "default.yaml").write_text(standalone)
    (tmp_path / "own.yaml").write_text(standalone + "node: {state_dir: own}\n")
    return directories


def test_start_refuses_a_state_option_that_differs_from_the_file(covey, started, tmp_path) -> None:
    for file in ("default.yaml", "own.yaml"):
        result = covey("node", "start", file, "--state", "other")
        assert result.exit_code == 2 and "node.state_dir" in result.stderr
    assert covey("node", "install", "own.yaml", "--unit", "unit", "--state", "other").exit_code == 2
    assert covey("node", "start", "own.yaml", "--state", "own").exit_code == 0
    assert started == [tmp_path / "own"]


def test_start_warns_that_the_variable_does_not_replace_the_default_directory(covey, started, tmp_path) -> None:
    assert "node.state_dir" in covey("node", "start", "default.yaml", env={"COVEY_STATE": "other"}).stderr
    assert "COVEY_STATE" not in covey("node", "start", "own.yaml", env={"COVEY_STATE": "other"}).stderr
    assert started == [tmp_path / "default", tmp_path / "own"]


# --- Moving and modifying nodes ---

STEPS = [
    {"step": "m1", "ms": 6.0, "what": "the target was asked, and nothing is against it"},
    {"step": "m2", "ms": 2.0, "what": "w"},
]
MOVING = {"state": "moving", "from": "A", "to": "B", "ms": 8.0, "steps": STEPS, "error": None}


def test_move_waits_and_prints_each_step(covey, nodes) -> None:
    nodes.responses["dcm", "cluster_status"] = cluster_status(NODES[:1])
    states = iter([MOVING, {**MOVING, "state": "idle", "ms": 250.0}])
    nodes.responses["dcm", "node_move"] = MOVING
    nodes.responses["dcm", "node_moving"] = lambda: next(states)
    result = covey("node", "move", "--to", "B", "-o", "json")
    assert json.loads(result.stdout)["data"] == {"from": "A", "to": "B", "ms": 250.0, "steps": STEPS}
    arguments = {"to": "B", "force": False, "wait": False, "number": None}
    assert [call for call in nodes.calls if call[1] == "node_move"] == [("dcm", "node_move", arguments)]
    lines = covey("node", "move", "--to", "B", "--no-wait").stdout.splitlines()
    assert lines[:3] == ["from  A", "to    B", "ms    8"]
    assert lines[4].split()[:2] == ["m1", "6"]


def test_failed_move_is_an_error(covey, nodes) -> None:
    nodes.responses["dcm", "cluster_status"] = cluster_status(NODES[:1])
    nodes.responses["dcm", "node_move"] = MOVING
    error = {"code": "dcm.move_failed", "message": "the node was not online there within 30 s", "hint": "look"}
    nodes.responses["dcm", "node_moving"] = {**MOVING, "state": "idle", "error": error}
    result = covey("node", "move", "--to", "B")
    assert (result.exit_code, result.stderr.splitlines()[0]) == (1, f"error[dcm.move_failed]: {error['message']}")


def test_move_of_another_node_does_not_wait(covey, nodes) -> None:
    nodes.responses["dcm", "node_move"] = MOVING
    assert covey("node", "move", "2", "--to", "B").exit_code == 0
    assert nodes.calls[-1] == ("dcm", "node_move", {"to": "B", "force": False, "wait": False, "number": 2})


def test_modify_sends_changes_and_prints_the_definition(covey, nodes) -> None:
    nodes.responses["dcm", "node_modify"] = node_definition(2, name="web", port=7402)
    result = covey("node", "modify", "2", "--name", "web", "--address", "127.1.0.2/16", "--port", "7402")
    fields = {"number": "2", "name": "web", "id": "id-2", "addresses": "127.1.0.2/16", "port": "7402"}
    assert dict(map(str.split, result.stdout.splitlines())) == fields
    arguments = {"number": 2, "name": "web", "addresses": ["127.1.0.2/16"], "port": 7402, "force": False}
    assert nodes.calls[-1] == ("dcm", "node_modify", arguments)


def test_cluster_online_and_offline_report_each_node(covey, nodes) -> None:
    succeeded = {"number": 1, "name": "n1", "state": "checking", "error": None}
    failed = {
        "number": 2,
        "name": "db",
        "state": None,
        "error": {"code": "bus.unreachable", "message": "nobody there", "hint": ""},
    }
    nodes.responses["dcm", "cluster_online"] = [succeeded, failed]
    result = covey("cluster", "online", "--wait")
    assert result.exit_code == 1
    assert [line.split()[:3] for line in result.stdout.splitlines()[1:]] == [["1", "n1", "online"], ["2", "db", "-"]]
    nodes.responses["dcm", "cluster_offline"] = [{**failed}, {**succeeded, "state": "leaving"}]
    nodes.responses["dcm", "cluster_status"] = cluster_status(node_state="offline")
    data = json.loads(covey("cluster", "offline", "--wait", "-o", "json").stdout)["data"]
    assert [row["state"] for row in data] == [None, "offline"]


def test_cluster_undefine_confirms_and_reports_unreachable_nodes(covey, nodes) -> None:
    outcomes = [{"number": 1, "name": "n1", "erased": True}, {"number": 2, "name": "db", "erased": False}]
    nodes.responses["dcm", "cluster_undefine"] = {"name": "lab", "id": "c", "nodes": outcomes, "warnings": ["web runs"]}
    assert covey("cluster", "undefine", "lab").exit_code == 2
    result = covey("cluster", "undefine", "lab", "--yes", "--force")
    assert [line.split()[1:] for line in result.stdout.splitlines()[1:]] == [
        ["n1", "erased"],
        ["db", "kept"],
        ["`covey", "node", "forget", "c`", "on", "db"],
    ]
    assert "web runs" in result.stderr
    assert nodes.calls[-1] == ("dcm", "cluster_undefine", {"which": "lab", "force": True})


def test_cluster_modify_prints_the_new_name(covey, nodes) -> None:
    nodes.responses["dcm", "cluster_modify"] = {"name": "night", "id": "c"}
    assert covey("cluster", "modify", "--name", "night").stdout.splitlines() == ["name  night", "id    c"]
