"""`covey cluster wait-for ready` and its counterparts in `covey.testing`, with real daemons."""

import os
from functools import partialmethod
from pathlib import Path

import pytest
from covey.testing import Cluster, run_covey, running_cluster
from support.nodes import output_schema  # noqa: F401  (validates all `run_covey` output against its schema)
from support.nodes.fake_packages import put_controller
from support.waiting import block_until

pytestmark = pytest.mark.cluster

DISCOVER = """\
while os.path.exists({gate!r}):
    time.sleep(0.02)
yield covey.Found("Slow", key={{"Index": 2 if os.path.exists({gate!r} + ".opened") else 1}})
"""


def test_the_wait_ends_only_when_a_slow_controller_has_reported(tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    put_controller(tmp_path / "site", "slow", DISCOVER.format(gate=str(gate)))
    with running_cluster(2, environment={"PYTHONPATH": str(tmp_path / "site")}) as cluster:
        first, second = cluster
        second.stop()
        gate.touch()
        second.start()
        cluster.wait_online()

        def command_names_the_controller() -> bool:
            early = first.covey("-o", "json", "cluster", "wait-for", "ready", "--timeout", "2s")
            assert (early.code, early.error["code"]) == (7, "core.timeout")
            assert early.error["message"].startswith("timed out after 2 s waiting for all nodes to be ready")
            return "n2: controller slow" in early.error["message"]

        def fixture_names_the_controller() -> bool:
            with pytest.raises(AssertionError, match="to be ready") as early:
                second.wait_ready(0.5)
            return "n2: controller slow" in str(early.value)

        block_until(command_names_the_controller, "the slow controller to be the first obstacle")
        block_until(fixture_names_the_controller, "the slow controller to be the first obstacle")
        first.wait_ready()

        gate.rename(tmp_path / "gate.opened")
        assert first.covey("-o", "json", "cluster", "wait-for", "ready").data["quorate"]
        rows = first.call("resources", "ls", cls="Slow", of_node=2)["items"]
        assert [row["key"] for row in rows] == [{"Index": 2}]


def test_a_lab_comes_up_and_reports_a_controller_that_has_failed(tmp_path: Path) -> None:
    put_controller(tmp_path / "site", "broken", 'raise covey.Failed("no such device")')
    environment = {**os.environ, "PYTHONPATH": str(tmp_path / "site")}
    lab = ["--dir", str(tmp_path / "lab")]
    try:
        up = run_covey(["lab", "up", "--nodes", "1", "--isolation", "inline", "--detach", *lab], environment)
    finally:
        run_covey(["lab", "down", *lab], environment)
    assert up.code == 0, up.err
    assert up.err.splitlines()[-1].startswith("lab: n1: controller broken failed: ")
    assert "no such device" in up.err


def test_a_cluster_that_does_not_become_ready_is_yielded_with_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = tmp_path / "gate"
    gate.touch()
    put_controller(tmp_path / "site", "slow", DISCOVER.format(gate=str(gate)))
    monkeypatch.setattr(Cluster, "wait_ready", partialmethod(Cluster.wait_ready, 2.0))
    with (
        pytest.warns(RuntimeWarning, match="the cluster is not ready: n1: "),
        running_cluster(environment={"PYTHONPATH": str(tmp_path / "site")}) as cluster,
    ):
        assert cluster[1].call("dcm", "cluster_status")["node_state"] == "online"
