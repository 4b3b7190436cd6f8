"""`covey cluster resume` asks on a terminal, and commits the plan that it has shown."""

import json
from types import SimpleNamespace

import pytest
from covey.cli.cluster import resume
from covey.components.operations import service_starts

PLAN = {
    "plan": True,
    "hold": {"since": "2026-01-01T00:00:00.000Z"},
    "node_changes": [],
    "services": [{"name": "db", "action": "start", "node": "n2", "note": "after fencing n1"}],
    "digest": "shown",
    "effects": [{"service": "Service nginx", "node": "n2", "action": "run", "certain": False, "note": "Reload"}],
    "warnings": ["n1 is not online"],
}


@pytest.fixture
def questions(bus, monkeypatch):
    asked = []
    bus.responses["dcm", "cluster_resume"] = PLAN
    monkeypatch.setattr(resume, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
    monkeypatch.setattr(resume, "confirm", lambda prompt, yes: asked.append(prompt))
    return asked


def test_the_confirmed_plan_is_sent_with_the_commit(covey, bus, questions):
    result = covey("cluster", "resume", "--no-wait")
    assert "after fencing n1" in result.stdout and result.stderr.count("n1 is not online") == 1
    assert "Service nginx" in result.stdout
    assert questions == ["Resume the cluster?"]
    assert [call[-1] for call in bus.calls if call[1] == "cluster_resume"] == [
        {"plan": True, "confirmed": None, "if_reversible": False},
        {"plan": False, "confirmed": "shown", "if_reversible": False},
    ]


def test_json_output_is_one_document_without_a_question(covey, bus, questions):
    assert json.loads(covey("cluster", "resume", "--no-wait", "-o", "json").stdout)["warnings"] == PLAN["warnings"]
    assert not questions and bus.calls[-1][-1]["if_reversible"]


def test_a_service_that_starts_on_no_node_fails_the_command(covey, bus, questions, monkeypatch):
    monkeypatch.setitem(service_starts.PATIENCE_SECONDS, "failed", 0.0)
    bus.responses["failover", "start_outcomes"] = [{"name": "db", "outcome": "failed", "detail": "db has failed"}]
    result = covey("cluster", "resume", "--yes")
    assert result.exit_code == 1 and "the cluster has resumed, but db has failed" in result.stderr


def test_nothing_is_asked_if_the_cluster_is_not_held(covey, bus, questions):
    bus.responses["dcm", "cluster_resume"] = PLAN | {"hold": None}
    assert "the cluster is not held" in covey("cluster", "resume").stdout
    assert (questions, len(bus.calls)) == ([], 1)


def test_a_pending_removal_is_shown_with_its_mark_and_its_note(covey, bus):
    row = {"section": "resources", "name": "a", "nodes": ["n1"], "class": "Db", "key": "a", "action": "undefine"}
    bus.responses["dcm", "cluster_resume"] = PLAN | {"node_changes": [row | {"note": "keep", "is_irreversible": True}]}
    shown = covey("cluster", "resume", "--plan").stdout
    assert "irreversible" in shown and "keep" in shown
