"""Run both demos, to their end and interrupted: `make long-test SUITE=demo`."""

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import entry_points
from pathlib import Path

import psutil
import pytest
from support.manual import ROOT
from support.waiting import block_until

pytestmark = pytest.mark.long


def processes_using(directory: str) -> list[psutil.Process]:
    """Return the processes that have inherited the mark of one run."""
    processes = psutil.process_iter(["environ"])
    return [process for process in processes if (process.info["environ"] or {}).get("DEMO_RUN") == directory]


@contextmanager
def running(script: str) -> Iterator[subprocess.Popen[str]]:
    """Start a demo. After the block, wait for its end, and require that it has left no process, file or plugin."""
    with tempfile.TemporaryDirectory(prefix="cv") as directory:
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = {**os.environ, "TMPDIR": directory, "DEMO_RUN": directory, "PATH": path}
        with subprocess.Popen(
            ["bash", ROOT / "examples/demo" / script],
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as demo:
            yield demo
        block_until(lambda: not processes_using(directory))
        assert not list(Path(directory).iterdir())
        assert not entry_points(group="covey.controllers", name="spool")


def test_the_tour_shows_each_step_on_a_few_screens() -> None:
    with running("tour.sh") as demo:
        output, _ = demo.communicate()
    print(output)
    assert demo.returncode == 0
    assert len(output.splitlines()) <= 165
    assert not [line for line in output.splitlines() if len(line) > 100]
    steps = ["elm +mail +3", "resources > resources@elm", "action Purge +ok", "oak +down", "elm +mail +0"]
    steps += ["to +night", "oak +mail +2", "What to try next"]
    assert re.search(".*".join(steps), output, re.DOTALL)


def test_the_failover_demo_succeeds() -> None:
    with running("failover.sh") as demo:
        output, _ = demo.communicate()
    assert demo.returncode == 0, output


@pytest.mark.parametrize(
    ("script", "cue", "number"),
    [
        ("tour.sh", "$ export", signal.SIGTERM),
        ("tour.sh", "$ covey cluster apply", signal.SIGHUP),
        ("tour.sh", "# 3.", signal.SIGINT),
        ("failover.sh", "lab: n2 started", signal.SIGINT),
    ],
)
def test_an_interrupted_demo_leaves_nothing_behind(script: str, cue: str, number: signal.Signals) -> None:
    with running(script) as demo:
        assert any(line.startswith(cue) for line in demo.stdout)
        os.killpg(demo.pid, number)
        demo.communicate()
    assert demo.returncode == 128 + number


def test_the_tour_leaves_nothing_behind_when_its_pipe_is_closed() -> None:
    with running("tour.sh") as demo:
        demo.stdout.readline()
    assert demo.returncode != 0
