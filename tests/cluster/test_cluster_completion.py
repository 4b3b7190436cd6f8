"""Shell completion offers the node names that the daemon knows, and nothing without a daemon."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from covey.testing import Cluster

pytestmark = pytest.mark.cluster


def complete(line: str, state: Path) -> subprocess.CompletedProcess[str]:
    variables = {"_COVEY_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
    return subprocess.run(
        [Path(sys.executable).with_name("covey")],
        env={**os.environ, **variables, "COVEY_STATE": str(state)},
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )


@pytest.mark.parametrize("line", ["covey node show ", "covey node move n", "covey tap --node n"])
def test_names_of_nodes_are_offered(line: str, shared: Cluster) -> None:
    assert complete(line, shared[1].state).stdout.split() == ["plain,n1", "plain,n2", "plain,n3"]


def test_nothing_is_offered_where_no_daemon_answers(tmp_path: Path) -> None:
    result = complete("covey node show ", tmp_path)
    assert (result.stdout.strip(), result.stderr) == ("", "")
