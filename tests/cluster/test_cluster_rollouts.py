"""Rollouts on real daemons: a halt with its reports, a rollback, and the loss of the first node."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from covey.testing import Answer, Cluster, Node
from support.nodes.fake_packages import put_example
from support.waiting import block_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    put_example(tmp_path, Path(__file__).parents[2] / "examples" / "controller-notes")
    return {"PYTHONPATH": str(tmp_path), "COVEY_NOTES": str(tmp_path / "{node}")}


def apply(node: Node, directory: Path, entry: str, *options: str) -> Answer:
    file = directory / "cluster.yaml"
    file.write_text(f"covey: 1\nresources:\n  list: {{class: Note, {entry}}}\n")
    return node.covey("cluster", "apply", str(file), *options, "-o", "json", timeout=90)


@pytest.mark.extended
def test_a_bad_change_reaches_one_node_even_if_that_node_is_lost(
    nodes: Callable[..., Cluster], environment: dict[str, str], tmp_path: Path
) -> None:
    first, second, third = cluster = nodes(3, servers=3, environment=environment)
    cluster.up()

    def texts(name: str = "list") -> list[str | None]:
        paths = [tmp_path / node.name / f"{name}.txt" for node in cluster]
        return [path.read_text() if path.exists() else None for path in paths]

    def checked(text: str, script: str) -> str:
        return f"values: {{Name: list, Text: {text}}}, rollout: {{timeout: 30s, check: [sh, -c, '{script}']}}"

    assert apply(third, tmp_path, "values: {Name: old, Text: milk}").data["rollout"]["state"] == "complete"
    assert (
        apply(third, tmp_path, "values: {Name: list, Text: milk}", "--undefine", "--yes", "--allow-irreversible").code
        == 0
    )
    assert (texts("old"), texts()) == ([None] * 3, ["milk"] * 3)

    failed = apply(third, tmp_path, checked("beer", "exit 1").replace("30s", "1s"))
    assert failed.code == 1 and "the rollout has halted on n1: resources/list" in failed.error["message"]
    assert texts() == ["milk"] * 3
    drift = second.covey("cluster", "drift", "-o", "json")
    assert [(row["kind"], row["node_name"]) for row in drift.data["differences"]] == [("rollout", "n1")]
    assert "the rollout has halted" in second.covey("cluster", "status").out

    def alerts() -> list[str]:
        return [row["name"] for row in second.call("resources", "condition_ls", built_in=True) if row["fired"]]

    block_until(lambda: "rollout-failed" in alerts(), "the alert")
    retried = third.covey("cluster", "apply", str(tmp_path / "cluster.yaml"), timeout=90)
    assert retried.code == 1 and "no changes" in retried.out
    rolled_back = second.covey("cluster", "rollback", "2", "--yes")
    assert rolled_back.code == 0 and rolled_back.out.count('values.Text: "beer" -> "milk"') == 1
    block_until(lambda: "rollout-failed" not in alerts(), "the end of the alert")

    script = f"touch {tmp_path}/began; while [ $COVEY_NODE_NAME = n1 -a -e {tmp_path}/began ]; do sleep 0.1; done"
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(apply, third, tmp_path, checked("wine", script))
        block_until((tmp_path / "began").exists, "the check on n1")
        first.kill()
        (tmp_path / "began").unlink()
        assert "n1: it went offline during its turn" in waiting.result().error["message"]
    assert texts() == ["wine", "milk", "milk"]
    first.start()
    block_until(lambda: texts() == ["milk"] * 3, "n1 to return to the previous text")


def test_each_owner_in_a_shared_rollout_gets_its_own_outcome(
    nodes: Callable[..., Cluster], environment: dict[str, str], tmp_path: Path
) -> None:
    cluster = nodes(2, environment=environment)
    cluster.up()

    def apply_as(owner: str, names: str, script: str, *options: str) -> Answer:
        rollout = f"{{at_once: 1, timeout: 60s, check: [sh, -c, '{script}']}}"
        entry = f"{{class: Note, nodes: [{names}], values: {{Name: {owner}, Text: new}}, rollout: {rollout}}}"
        file = tmp_path / f"{owner}.yaml"
        file.write_text(f"covey: 1\nowner: {owner}\nresources:\n  {owner}-note: {entry}\n")
        return cluster[2].covey("cluster", "apply", str(file), *options, timeout=90)

    def declarations() -> list[str]:
        return cluster[2].call("resources", "rollout_status")["declarations"]

    with ThreadPoolExecutor(2) as pool:
        script = f"until [ -e {tmp_path}/go ]; do sleep 0.1; done; exit 1"
        web = pool.submit(apply_as, "web", "n1, n2", script)
        block_until(lambda: "web-note" in declarations(), "the apply of web")
        db = pool.submit(apply_as, "db", "n1, n2", "true")
        block_until(lambda: "db-note" in declarations(), "the apply of db")
        (tmp_path / "go").touch()
    assert db.result().code == 0, db.result().err
    assert "web" not in db.result().out
    assert len(list(tmp_path.glob("n?/db.txt"))) == 2
    assert not (tmp_path / "n2" / "web.txt").exists()
    assert web.result().code == 1
    assert "rollback --owner web" in web.result().err

    failed = apply_as("db", "n2", "exit 2", "-o", "json")
    assert "n2: resources/db-note" in failed.error["message"]
    assert "rollback --owner db" in failed.error["hint"]
