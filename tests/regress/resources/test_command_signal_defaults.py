"""Commands start with default signal handling, so that a daemon that an action starts can be signalled."""

import sys
from contextlib import closing
from pathlib import Path

import pytest
from covey.testing import Cluster

LAUNCHER = f"""#!{sys.executable}
import os, signal, sys
for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGTTOU, signal.SIGUSR2):
    signal.signal(number, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
"""

DESCRIPTION = """
covey: 1
controller: exec
classes:
  Probe:
    version: 1
    summary: Records the signal state of a command.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
    actions:
      Record: {summary: Copy the process status to a file.}
    exec:
      resources: [{Name: p}]
      actions:
        Record: [cp, /proc/self/status, status]
"""


@pytest.mark.system
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_an_action_has_no_ignored_or_blocked_signals(tmp_path: Path, isolation: str) -> None:
    launcher = tmp_path / "python"
    launcher.write_text(LAUNCHER)
    launcher.chmod(0o755)
    (tmp_path / "probe.yaml").write_text(DESCRIPTION)
    with closing(Cluster(1, isolation=isolation, hardware=True)) as cluster:
        node = cluster[1]
        node.python = str(launcher)
        with node.file.open("a") as file:
            file.write(f"controllers: {{exec: {{options: {{files: [{tmp_path}/probe.yaml]}}}}}}\n")
        cluster.up()
        result = node.covey("resource", "run", "Probe", "p", "Record")
        assert result.code == 0, result.err
    status = dict(line.split(":", 1) for line in (tmp_path / "status").read_text().splitlines())
    standard = 2**31 - 1  # the C library keeps the two signals above these for itself
    assert (int(status["SigIgn"], 16) & standard, int(status["SigBlk"], 16)) == (0, 0)
