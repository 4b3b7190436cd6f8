"""An author debugs a controller in a terminal: breakpoints, log levels and secret arguments."""

import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from covey.testing import PATIENCE, Answer, run_covey

PROJECT = """\
[project]
name = "covey-safe"
version = "1"
[project.entry-points."covey.controllers"]
safe = "covey_safe:Safes"
"""

DESCRIPTION = """\
covey: 1
controller: safe
classes:
  Safe:
    version: 1
    summary: A safe.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
    actions:
      Open: {summary: Open it., deadline: 4s, result: {Turns: {type: int32, summary: How often it turned.}}}
      Try:
        summary: Try a code.
        arguments: {Code: {type: string, sensitive: true, summary: The code.}}
        result: {Right: {type: bool, summary: Whether it fits.}}
"""

CONTROLLER = """\
import logging
import covey

class Safes(covey.Controller):
    description = "safe.yaml"

    def discover(self):
        logging.getLogger("driver").debug("looking for safes")
        yield covey.Found("Safe", key={"Name": "a"})

    @covey.action("Safe", "Try")
    def try_code(self, resource, *, Code):
        logging.getLogger(__name__).debug("trying a code of %d characters", len(Code))
        return {"Right": Code == "open sesame"}

    @covey.action("Safe", "Open")
    def open(self, resource):
        turns = [1]
        breakpoint()
        return {"Turns": turns[0]}
"""

TESTS = """\
from covey.testing import contract
from covey_safe import Safes

test_contract = contract(Safes, actions={"Safe.Open": {}})

def test_on_a_node(node):
    assert node.call("resources", "run", cls="Safe", key="a", action="Open")["result"] == {"Turns": 7}

def test_deselected():
    assert False
"""

PAST_THE_DEADLINE = "import time; time.sleep(6.5); turns[0] = 7; print('slept', 'enough')"
"""A command for pdb that outlasts the action's deadline and the node's margin.

The deadline leaves a busy host time to import pdb before the breakpoint suspends it.
"""


class Terminal:
    """A `covey` command with a pseudo-terminal as its controlling terminal."""

    def __init__(self, descriptor: int, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.transcript = ""
        self._descriptor = descriptor
        self._position = 0

    def type(self, line: str) -> None:
        os.write(self._descriptor, f"{line}\n".encode())

    def expect(self, text: str) -> str:
        """Wait for a text, and return what came between the previous one and it."""
        deadline = time.monotonic() + PATIENCE
        while (index := self.transcript.find(text, self._position)) < 0:
            assert time.monotonic() < deadline, f"no {text!r} in:\n{self.transcript}"
            if select.select([self._descriptor], [], [], 1.0)[0]:
                self.transcript += os.read(self._descriptor, 65536).decode(errors="replace")
        skipped, self._position = self.transcript[self._position : index], index + len(text)
        return skipped

    def outlast_deadline(self) -> None:
        self.expect("(Pdb) ")
        self.type(PAST_THE_DEADLINE)
        self.expect("slept enough")
        self.type("continue")


@contextmanager
def in_terminal(directory: Path, *words: str) -> Iterator[Terminal]:
    ours, theirs = pty.openpty()
    command = ["setsid", "--ctty", sys.executable, "-m", "covey.cli", *words]
    with subprocess.Popen(command, cwd=directory, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        try:
            yield Terminal(ours, process)
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
            process.wait()
            os.close(ours)
            os.close(theirs)


@pytest.fixture
def package(tmp_path: Path) -> Path:
    (tmp_path / "src" / "covey_safe").mkdir(parents=True)
    (tmp_path / "src" / "covey_safe" / "__init__.py").write_text(CONTROLLER)
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "test_safe.py").write_text(TESTS)
    (tmp_path / "src" / "covey_safe" / "safe.yaml").write_text(DESCRIPTION)
    return tmp_path


@pytest.mark.extended
def test_a_controller_is_debugged_on_a_development_node(package: Path) -> None:
    with in_terminal(package, "plugin", "dev", "--pdb") as dev:
        dev.expect("COVEY_STATE=")
        state = dev.expect("\r\n")
        dev.expect("safe: running")

        def covey(*words: str) -> Answer:
            return run_covey(["--state", state, *words, "-o", "json"], os.environ)

        covey("resource", "refresh")
        run = covey("resource", "run", "Safe", "a", "Open", "--detach").data["run"]
        dev.outlast_deadline()
        assert covey("resource", "wait", run).data["result"] == {"Turns": 7}

        (package / "code").write_text("open sesame\n")
        from_file = ("resource", "run", "Safe", "a", "Try", "--from-file", f"Code={package / 'code'}")
        assert covey(*from_file).data["result"] == {"Right": True}
        assert "characters" not in covey("log", "show").out

        assert covey("plugin", "log-level", "safe", "debug").data == {"name": "safe", "level": "debug"}
        with in_terminal(package, "--state", state, "resource", "run", "Safe", "a", "Try", "--prompt", "Code") as asked:
            asked.expect("Code: ")
            asked.type("abracadabra!")
            asked.expect("Right")
            assert asked.process.wait(PATIENCE) == 0
            assert "abracadabra" not in asked.transcript
        dev.expect("trying a code of 12 characters")

        covey("resource", "run", "Safe", "a", "Open", "--detach")
        dev.expect("(Pdb) ")
        assert covey("plugin", "restart", "safe", "--force").data["state"] == "running"
        dev.expect("looking for safes")
        assert covey("plugin", "log-level", "safe").data["level"] == "debug"
        assert covey("plugin", "log-level", "safe", "default").data["level"] == "default"
        assert covey(*from_file).code == 0
        assert "11 characters" not in covey("log", "show").out
        assert "safe" in covey("plugin", "log-level", "save", "debug").error["hint"]
        assert "Fatal" not in dev.transcript


@pytest.mark.extended
def test_a_breakpoint_does_not_time_tests_out(package: Path) -> None:
    with in_terminal(package, "plugin", "test", "--", "-k", "not deselected", "--color=no") as tests:
        for _ in range(3):  # The contract runs the action twice.
            tests.outlast_deadline()
        tests.expect(" passed")
        assert tests.process.wait(PATIENCE) == 0


def test_quitting_pdb_ends_the_tests(package: Path) -> None:
    with in_terminal(package, "plugin", "test", "--", "-k", "on_a_node", "--color=no") as tests:
        tests.expect("(Pdb) ")
        tests.type("quit")
        tests.expect("1 failed")
        assert tests.process.wait(PATIENCE) == 1


def test_pdb_is_refused_without_a_terminal(package: Path) -> None:
    refused = run_covey(["plugin", "dev", str(package), "--pdb"], os.environ)
    assert (refused.code, "needs a terminal" in refused.err) == (2, True)
