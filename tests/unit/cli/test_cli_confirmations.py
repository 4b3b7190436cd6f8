"""A command that asks acts on what it showed, or does nothing."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from covey.errors import Refused

DELETION = {"section": "failover", "name": "web", "action": "delete"}
STOP = {"service": "web", "node": "n1", "action": "stop", "certain": True}


def result(plan: bool, *changes: Any, **fields: Any) -> dict[str, Any]:
    return {"plan": plan, "changed": bool(changes), "changes": list(changes), "kept": {}, "revision": 7} | fields


@pytest.fixture
def file(tmp_path: Path) -> str:
    (tmp_path / "c.yaml").write_text("covey: 1\n")
    return str(tmp_path / "c.yaml")


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("cluster.confirmation", "core.waiting"):
        monkeypatch.setattr(f"covey.cli.{module}.sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))


def applies(bus: Any) -> list[dict[str, Any]]:
    return [arguments for _, verb, arguments in bus.calls if verb == "cluster_apply"]


def stopping(ask: Any = (), **_: Any) -> dict[str, Any]:
    return result("interruption" in ask, DELETION | {"action": "update"}, effects=[STOP], digest="d1")


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(("answer", "confirmed"), [("y\n", [None, "d1"]), ("n\n", [None])])
def test_a_terminal_is_asked_before_an_interruption(
    covey: Any, bus: Any, file: str, answer: str, confirmed: list[Any]
) -> None:
    bus.responses["dcm", "cluster_apply"] = stopping
    outcome = covey("cluster", "apply", file, input=answer)
    assert "will stop" in outcome.stderr and "Interrupt web?" in outcome.stderr
    assert [arguments.get("confirmed") for arguments in applies(bus)] == confirmed


@pytest.mark.usefixtures("terminal")
def test_an_apply_that_interrupts_nothing_is_planned_once(covey: Any, bus: Any, file: str) -> None:
    bus.responses["dcm", "cluster_apply"] = result(False, DELETION | {"action": "create"}, current_version=4)
    assert "now at version 4" in covey("cluster", "apply", file, "--prune").stdout
    assert len(applies(bus)) == 1


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("options", "answer", "code", "is_taken"),
    [
        ([], "y\n", 0, True),
        ([], "n\n", 130, False),
        (["--yes"], "y\n", 5, False),
        (["--if-reversible"], "y\n", 5, False),
        (["--allow-irreversible"], "", 0, True),
        (["--plan"], "", 0, False),
    ],
)
def test_an_irreversible_step_needs_an_answer_or_the_option(
    covey: Any, bus: Any, file: str, options: list[str], answer: str, code: int, is_taken: bool
) -> None:
    row = {"section": "resources", "name": "a", "nodes": ["n1"], "class": "Db", "key": "a", "action": "define"}
    commits = []

    def respond(plan: bool, if_reversible: bool, confirmed: str | None = None, **_: Any) -> Any:
        if if_reversible:
            return Refused("the plan has irreversible steps")
        if not plan:
            commits.append(confirmed)
        return result(plan, node_changes=[row | {"note": "", "is_irreversible": True}], digest="d1")

    bus.responses["dcm", "cluster_apply"] = respond
    outcome = covey("cluster", "apply", file, "--no-wait", *options, input=answer)
    assert (outcome.exit_code, bool(commits)) == (code, is_taken)
    assert ("destroy data of Db a on n1" in outcome.stderr) == (not options)
    assert options or commits in ([], ["d1"]), "an answer allows only the plan that was shown"


def test_a_script_is_warned_of_an_interruption_and_is_not_asked(covey: Any, bus: Any, file: str) -> None:
    bus.responses["dcm", "cluster_apply"] = stopping
    outcome = covey("cluster", "apply", file, "--no-wait")
    assert (outcome.exit_code, outcome.stderr) == (0, "warning: web on n1 will stop\n")
    assert [arguments["ask"] for arguments in applies(bus)] == [["hazard"]]


@pytest.mark.usefixtures("terminal")
def test_a_node_that_was_replaced_at_the_prompt_is_not_undefined(covey: Any, bus: Any) -> None:
    node = {"number": 3, "name": "n3", "id": "x", "boot_id": None, "state": "offline", "addresses": [], "port": 1}
    definitions = iter(["old", "new"])
    bus.responses["dcm", "node_ls"] = lambda: [node | {"definition_id": next(definitions)}]
    outcome = covey("node", "undefine", "3", input="y\n")
    assert outcome.exit_code == 3 and "core.changed_meanwhile" in outcome.stderr
    assert {verb for _, verb, _ in bus.calls} == {"node_ls"}


@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    ("options", "answers", "code"),
    [([], "y\ny\n", 0), ([], "y\nn\n", 130), (["--yes"], "y\n", 5), (["--if-reversible"], "y\ny\n", 5)],
)
def test_deleting_a_declared_resource_by_hand_needs_a_second_answer(
    covey: Any, bus: Any, options: list[str], answers: str, code: int
) -> None:
    row = {"class": "Db", "id": "1", "key": {"Name": "a"}, "node": 1, "attributes": {}, "age_s": None}
    deleted = []

    def undefine(if_reversible: bool = True, **_: Any) -> Any:
        if if_reversible:
            raise Refused("deleting Db a is irreversible", irreversible=["Db a on n1"])
        deleted.append(row)
        return row

    bus.responses |= {("resources", "show"): row, ("resources", "undefine"): undefine, ("resources", "deadline"): 1.0}
    bus.responses |= {("dcm", "node_ls"): [], ("resources", "declaration"): None}
    outcome = covey("resource", "undefine", "Db", "a", *options, input=answers)
    assert (outcome.exit_code, bool(deleted)) == (code, code == 0), outcome.stderr
