"""The `covey lab` commands, run against real daemons."""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from covey.cli.lab import processes
from covey.components.dcm.storage.lock import StateLock
from covey.testing import Answer, preloaded, run_covey
from support.daemon_logs import following
from support.waiting import block_until

pytestmark = pytest.mark.cluster

COVEY = [sys.executable, "-P", "-m", "covey.cli"]
TIMEOUT_SECONDS = 120


class Lab:
    """Runs commands on a lab whose directory path is short enough for Unix sockets."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def run(self, *words: str) -> Answer:
        return run_covey(words, os.environ, TIMEOUT_SECONDS)

    def lab(self, *words: str) -> Any:
        """Run `covey lab WORDS` and return the data, or the error."""
        result = self.run("lab", *words, "--dir", str(self.directory), "-o", "json")
        envelope = json.loads(result.out)
        assert (result.code == 0) is ("data" in envelope), result
        return envelope["data"] if "data" in envelope else envelope["error"]

    def pids(self) -> dict[str, int | None]:
        return {node["name"]: node["pid"] for node in self.lab("status")["nodes"]}


@pytest.fixture
def lab() -> Iterator[Lab]:
    with tempfile.TemporaryDirectory(prefix="cv", ignore_cleanup_errors=True) as name:
        lab_runner = Lab(Path(name) / "lab")
        try:
            with following(lab_runner.directory):
                yield lab_runner
        finally:
            if (lab_runner.directory / "lab.yaml").exists():
                lab_runner.run("lab", "down", "--dir", str(lab_runner.directory))
            shutil.rmtree(name, ignore_errors=True)


@pytest.mark.extended
def test_lab_commands_work_from_up_to_down(lab: Lab) -> None:
    up = lab.lab("up", "--nodes", "2", "--isolation", "inline", "--detach")
    assert [(node["name"], node["running"], node["state"]) for node in up["nodes"]] == [
        ("n1", True, "online"),
        ("n2", True, "online"),
    ]
    first = lab.pids()
    repeated = lab.lab("up", "--detach")
    assert [node["pid"] for node in repeated["nodes"]] == list(first.values())
    with subprocess.Popen([*COVEY, "lab", "up", "--dir", lab.directory], stdout=subprocess.PIPE, text=True) as watched:
        assert watched.stdout is not None
        assert json.loads(watched.stdout.readline())["nodes"][0]["pid"] == first["n1"]
        os.kill(watched.pid, signal.SIGINT)
        watched.communicate(timeout=TIMEOUT_SECONDS)
    assert (watched.returncode, lab.pids()) == (0, first), "previously started nodes keep running"

    assert lab.lab("pause", "2")["pid"] == first["n2"]
    block_until(lambda: psutil.Process(first["n2"]).status() == psutil.STATUS_STOPPED, "the signal to be delivered")
    assert lab.lab("resume", "2")["pid"] == first["n2"]
    assert psutil.Process(first["n2"]).status() in ("sleeping", "running", "disk-sleep")

    cut = lab.lab("cut", "1", "2", "--one-way")
    assert (cut["from_name"], cut["to_name"], cut["networks"]) == ("n1", "n2", ["default"])
    assert lab.lab("heal")["nodes"] == [1, 2]

    killed = lab.lab("kill", "2")
    assert killed["pid"] == first["n2"]
    assert lab.pids() == {"n1": first["n1"], "n2": None}
    assert lab.lab("kill", "n2")["code"] == "core.refused"
    started = lab.lab("start", "2")
    assert lab.pids()["n2"] == started["pid"] != first["n2"]
    waited = lab.run("--state", str(lab.directory / "n1"), "cluster", "wait-for", "online", "--timeout", "60s")
    assert waited.code == 0, waited.err

    assert lab.lab("stop", "n2")["how"] == "stopped"
    grown = lab.lab("up", "--nodes", "3", "--isolation", "inline", "--detach")
    assert [node["state"] for node in grown["nodes"]] == ["online"] * 3

    member = "--state", str(lab.directory / "n2")
    assert lab.run(*member, "registry", "define-server", "2", "--wait").code == 0
    assert lab.run(*member, "registry", "undefine-server", "1").code == 0
    assert lab.run(*member, "node", "undefine", "1", "--yes").code == 0
    repeated = lab.lab("up", "--detach")
    assert [node["state"] for node in repeated["nodes"]] == ["online"] * 3, "node 2 defines node 1 again"

    outcomes = lab.lab("down")
    assert [(outcome["name"], outcome["how"]) for outcome in outcomes][-1] == ("n1", "stopped")
    assert len(outcomes) == 3
    assert set(lab.pids().values()) == {None}
    assert lab.lab("down") == []
    assert (lab.directory / "n3.yaml").exists()


@pytest.mark.extended
def test_clone_and_swap_disk_trigger_identity_checks(lab: Lab) -> None:
    lab.lab("up", "--nodes", "3", "--servers", "1", "--isolation", "inline", "--detach")
    (copy,) = lab.lab("clone", "3")
    assert copy["state"] == "failed" and "clone" in copy["reason"]
    swapped = lab.lab("swap-disk", "2", "3")
    assert [(node["machine"], node["state"]) for node in swapped] == [("n2", "failed"), ("n3", "failed")]
    assert all("clone" in node["reason"] for node in swapped)
    assert [node["state"] for node in lab.lab("swap-disk", "2", "3")] == ["online", "online"]
    lab.lab("stop", "3")
    (copy,) = lab.lab("clone", "3")
    assert copy["state"] == "online" and "replaced" in copy["reason"], "the clone replaces the stopped node"
    assert [node["state"] for node in lab.lab("up", "--detach")["nodes"]] == ["online"] * 3
    assert not list(lab.directory.glob("n251*"))
    assert lab.lab("swap-disk", "2", "n2")["code"] == "core.refused"


def test_concurrent_up_is_refused(lab: Lab) -> None:
    with StateLock(lab.directory / ".up.lock"):
        error = lab.lab("up", "--nodes", "1", "--detach")
    assert error["code"] == "dcm.busy"
    assert str(os.getpid()) in error["message"]
    assert not (lab.directory / "lab.yaml").exists()


def test_a_node_that_does_not_start_shows_the_end_of_its_log(lab: Lab) -> None:
    lab.lab("up", "--nodes", "1", "--isolation", "inline", "--detach")
    lab.lab("down")
    file = lab.directory / "n1.yaml"
    file.write_text(file.read_text().replace("port:", "prot:"))
    for words in (["up", "--detach"], ["start", "1"]):
        error = lab.lab(*words)
        assert error["code"] == "lab.failed"
        assert "exited with code 10" in error["message"]
        assert "did you mean 'port'?" in error["message"]


def test_only_one_of_two_concurrent_starts_succeeds(lab: Lab) -> None:
    lab.lab("up", "--nodes", "1", "--isolation", "inline", "--detach")
    lab.lab("stop", "1")
    with ThreadPoolExecutor() as threads:
        answers = list(threads.map(lambda _: lab.run("lab", "start", "1", "--dir", str(lab.directory)), range(2)))
    assert sorted(answer.code for answer in answers) == [0, 5], answers
    pid = lab.pids()["n1"]
    assert f"n1 is already running, process {pid}" in "".join(answer.err for answer in answers)
    assert lab.lab("stop", "1")["pid"] == pid
    assert lab.pids() == {"n1": None}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            assert str(lab.directory).encode() not in path.read_bytes(), "a second daemon is still running"


def test_ctrl_c_stops_a_foreground_lab(lab: Lab) -> None:
    command = [*COVEY, "lab", "up", "--nodes", "1", "--isolation", "inline", "--dir", str(lab.directory)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as watched:
        assert watched.stdout is not None
        first = json.loads(watched.stdout.readline())  # The live table starts once all nodes are online.
        assert [node["state"] for node in first["nodes"]] == ["online"]
        pid = first["nodes"][0]["pid"]
        members = processes.daemon_processes(pid)
        os.kill(watched.pid, signal.SIGINT)
        watched.communicate(timeout=TIMEOUT_SECONDS)
    assert watched.returncode == 0
    for process in members:
        with suppress(psutil.NoSuchProcess):
            assert process.handle.status() == psutil.STATUS_ZOMBIE
    assert lab.pids() == {"n1": None}


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_during_startup_stops_the_started_nodes(lab: Lab, number: signal.Signals) -> None:
    """The command reports to a full pipe, so it cannot finish before the signal has been sent."""
    command = ["covey", "lab", "up", "--nodes", "1", "--isolation", "inline", "--dir", str(lab.directory), "--detach"]
    read_end, write_end = os.pipe()
    with os.fdopen(read_end) as reader:
        with os.fdopen(write_end, "wb", buffering=0) as writer:
            writer.write(b" " * fcntl.fcntl(writer, fcntl.F_GETPIPE_SZ))
            starting = preloaded().start(command, os.environ, writer, writer)
        block_until((lab.directory / "n1.pid").exists, "the node to be started")
        os.kill(starting.pid, number)
        output = reader.read().strip()
    assert (starting.wait(TIMEOUT_SECONDS), "n1 started" in output, "n1 stopped" in output) == (130, True, True), output
    assert lab.pids() == {"n1": None}


def test_closed_stdout_stops_a_foreground_lab(lab: Lab) -> None:
    command = ["covey", "lab", "up", "--nodes", "1", "--isolation", "inline", "--dir", str(lab.directory)]
    read_end, write_end = os.pipe()
    with os.fdopen(read_end) as reader:
        with os.fdopen(write_end, "wb") as writer, Path(os.devnull).open("wb") as null:
            watched = preloaded().start(command, os.environ, writer, null)
        pid = json.loads(reader.readline())["nodes"][0]["pid"]
    os.kill(pid, signal.SIGKILL)  # The resulting update is written to a closed pipe.
    assert watched.wait(TIMEOUT_SECONDS) == 141
    assert lab.pids() == {"n1": None}
