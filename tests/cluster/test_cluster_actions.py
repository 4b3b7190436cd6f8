"""Long actions, secrets and the memory limit with a real daemon and the command line."""

import os
import signal
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from covey.testing import Cluster, Node, preloaded
from support.nodes.fake_components import put_component, source, states
from support.nodes.job_controller import Jobs

pytestmark = pytest.mark.cluster

RUN = ("resource", "run", "Job", "a")
OPTIONS = """\
from pydantic import BaseModel, model_validator
class Options(BaseModel):
    token: covey.Secret
    @model_validator(mode="after")
    def check(self):
        if __name__ == "covey_picky":
            raise ValueError(f"rejected {self.token.get_secret_value()!r}")
        return self
"""
CRASH = 'raise RuntimeError(f"refused {context.options.token.get_secret_value()!r}")'


def start_node(nodes: Callable[..., Cluster], jobs: Jobs, isolation: str, **sections: object) -> Node:
    cluster = nodes(1, isolation, environment={"PYTHONPATH": str(jobs.site)})
    node = cluster[1]
    settings = yaml.safe_load(node.file.read_text())
    settings.setdefault("controllers", {}).update(jobs.settings)
    node.file.write_text(yaml.safe_dump(settings | sections))
    cluster.up()
    return node


def wait_for_states(node: Node, *states: str) -> list[str]:
    """Wait until the last actions have these states and the running ones have reported; return their ids."""

    def has_states(listing: dict) -> bool:
        last = listing["items"][-len(states) :]
        return [run_item["state"] for run_item in last] == list(states) and all(
            run_item["progress"] for run_item in last if run_item["state"] == "running"
        )

    return [
        run_item["run"]
        for run_item in node.wait(f"{states}", has_states, ask=("resources", "actions"))["items"][-len(states) :]
    ]


@pytest.mark.logs_traceback("RuntimeError: refused '<redacted>'", "CalledProcessError: Command '['false'")
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_no_secret_is_shown_or_written(nodes: Callable[..., Cluster], tmp_path: Path, isolation: str) -> None:
    jobs = Jobs(tmp_path)
    (tmp_path / "other").touch(0o600)
    (tmp_path / "other").write_text("component-s3cr3t")
    components = {name: {"options": {"token": {"file": str(tmp_path / "other")}}} for name in ("leaky", "picky")}
    for name in components:
        put_component(jobs.site, name, source(name, CRASH, declare="options=Options", before=OPTIONS))
    node = start_node(nodes, jobs, isolation, components=components)

    def both_failed(plugins: list[dict[str, str]]) -> bool:
        return "refused '" in states(plugins)["leaky"] and "rejected '" in states(plugins)["picky"]

    plugins = node.wait("the components to fail", both_failed, ask=("dcm", "plugins"))
    failed = node.covey(*RUN, "Leak", "Password=argument-s3cr3t")
    assert failed.code == 1
    assert "['false', '<redacted>', '<redacted>', '<redacted>']" in failed.err
    assert "issued-s3cr3t" in node.covey(*RUN, "Issue", "Password=argument-s3cr3t").out
    log = node.state / "dcm" / "logs" / "node.log"
    logged = ("Traceback", "printed <redacted> <redacted> <redacted>", "complained [", "logged [")
    node.wait(f"{logged} in the log", lambda _: all(text in log.read_text() for text in logged))
    assert node.covey("tap", "snap", str(tmp_path / "all.pcapng")).code == 0
    tap = (tmp_path / "all.pcapng").read_text(errors="replace")
    assert all(text in tap for text in ("CalledProcessError", "Uses", "refused '<redacted>'"))
    shown = [str(plugins), failed.err, tap, node.covey("resource", "actions", "-o", "json").out]
    assert node.stop() == 0  # A running node renames files while they are being read, and may have queued lines.
    shown += [file.read_text(errors="replace") for file in (node.log, *node.state.rglob("*")) if file.is_file()]
    assert [text for text in shown if "s3cr3t" in text or "xargument" in text] == []


def test_the_cli_detaches_follows_and_cancels_long_actions(nodes: Callable[..., Cluster], tmp_path: Path) -> None:
    jobs = Jobs(tmp_path)
    node = start_node(nodes, jobs, "process")
    jobs.release("0")
    result = node.covey(*RUN, "Plain", "Tag=0", "-o", "json")
    assert (result.data["result"], result.err) == ({"Tag": "0"}, "25% working on 0\nfinishing\n")

    run = node.covey(*RUN, "Async", "Tag=1", "--detach", "-o", "json").data["run"]
    wait_for_states(node, "running")
    assert "25% working on 1" in node.covey("resource", "actions", "--running").out
    assert node.covey("resource", "wait", run, "--timeout", "300ms").code == 7

    with tempfile.TemporaryFile() as output:
        queued = preloaded().start(["covey", *RUN, "Plain", "Tag=2"], node.environment, output, output)
        wait_for_states(node, "running", "queued")
        os.kill(queued.pid, signal.SIGINT)
        queued.wait(60)
    wait_for_states(node, "running", "cancelled")

    assert node.covey("resource", "cancel", run, "-o", "json").data["state"] == "cancelled"
    assert node.covey("resource", "wait", run, "-o", "json").error["code"] == "resource.cancelled"
    assert node.covey("resource", "wait", "unheard-of").code == 4
    first = node.covey("resource", "actions", "Job", "-o", "json").data[0]["run"]
    assert node.covey("resource", "wait", first, "-o", "json").data["result"] == {"Tag": "0"}

    node.covey(*RUN, "Async", "Tag=3", "--detach")
    node.covey("resource", "run", "Job", "b", "Plain", "Tag=4", "--detach")
    wait_for_states(node, "running", "running")
    assert node.stop() == 0
    assert {"cleaned-1", "cleaned-3", "end-3", "end-4"} <= set(jobs.marks)
    assert "begin-2" not in jobs.marks


@pytest.mark.extended
@pytest.mark.logs_traceback("MemoryError")
def test_the_memory_limit_applies_to_the_controller_but_not_its_commands(
    nodes: Callable[..., Cluster], tmp_path: Path
) -> None:
    node = start_node(nodes, Jobs(tmp_path), "process")
    assert node.covey(*RUN, "Spawn", "-o", "json").data["result"] == {"Limits": ["unlimited", "unlimited"]}
    assert node.covey(*RUN, "Eat").code == 1
    node.wait(
        "the reason",
        lambda _: "memory limit exceeded" in node.log.read_text(),
        ask=("dcm", "plugins"),
    )
