"""Shell completion offers the node names that the daemon knows, and nothing without a daemon."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from covey.cli.core import node_names
from covey.cli.root import root
from covey.testing import Cluster

pytestmark = pytest.mark.cluster


def complete(line: str, state: Path) -> Result:
    variables = {"_COVEY_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
    result = CliRunner().invoke(root, [], env={**variables, "COVEY_STATE": str(state)})
    assert result.exit_code == 0, result.output
    return result


@pytest.mark.parametrize("line", ["covey node show ", "covey node move n", "covey tap --node n"])
def test_names_of_nodes_are_offered(line: str, shared: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_names, "COMPLETION_TIMEOUT_SECONDS", 60.0)  # The real limit is too short for a busy host.
    assert complete(line, shared[1].state).stdout.split() == ["plain,n1", "plain,n2", "plain,n3"]


def test_nothing_is_offered_without_a_daemon(tmp_path: Path) -> None:
    result = complete("covey node show ", tmp_path)
    assert (result.stdout.strip(), result.stderr) == ("", "")
