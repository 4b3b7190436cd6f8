"""A daemon takes up what a release left unfinished on declared resources. Part of `make long-test SUITE=upgrade`."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from covey.testing import Cluster, Node
from support.failover.flags import kill_guard
from support.nodes.backup_package import put_backup
from support.waiting import block_until
from upgrade.mixed_cluster import working_in
from upgrade.releases import FIXTURES, V0_2, V0_4, V0_5, V0_10, since
from upgrade.test_released_declarations import read_json
from upgrade.test_released_files import check_cluster_file, check_output, contains, unpack

pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("release", [FIXTURES / name / "declared" for name in since(V0_4)], ids=since(V0_4)),
]

FAILING_RETURN = "; the same error occurred during the return"


@pytest.fixture
def node() -> Iterator[Node]:
    """A node that has never been started. Its daemon is not forked, and so inherits the working directory."""
    with closing(Cluster(1, isolation="inline", fresh=True)) as cluster, working_in(cluster):
        node = cluster[1]
        put_backup(cluster.folder / "site", (FIXTURES / V0_2 / "description.yaml").read_text())
        node.environment["PYTHONPATH"] = str(cluster.folder / "site")
        node.environment["PATH"] += f":{cluster.folder}"
        yield node
        cluster.show()
        kill_guard(node.state)


def wait_for_text(file: Path, text: str) -> None:
    block_until(lambda: file.exists() and file.read_text() == text, f"{file.name} to contain {text!r}")


@pytest.mark.cluster
def test_a_node_finishes_what_was_pending_and_keeps_the_rollout_halted(release: Path, node: Node) -> None:
    unpack(node, release / "state.tar.gz", release / "n1.yaml")
    directory = node.file.parent
    (directory / "refuse").unlink()
    (directory / "host/upstreams.conf").unlink()
    pages = (directory / "pages").read_text()
    node.start()
    node.wait_online()
    # From 0.10.0 on, a failed action undoes its correction, and is then owed for the earlier value.
    wait_for_text(directory / "published", "rumour\n" if release.parent.name in since(V0_10) else "headline\n")
    wait_for_text(directory / "host/upstreams.conf", "n1:8080 throwaway\n")

    # The owed action has succeeded by now.
    halted = json.loads((release / "rollout.json").read_text().replace(FAILING_RETURN, ""))
    node.wait("the recorded status", lambda status: contains(status, halted), ask=("resources", "rollout_status"))
    check_output(node, release / "class.json", "resource", "class", "Note")
    check_cluster_file(node, release)
    assert (directory / "notes/shopping").read_text() == "milk\n"
    assert (directory / "pages").read_text().count("sent fired") == pages.count("sent fired") == 1

    if release.parent.name in since(V0_5):  # The removal had a part in the failed turn, and is parked with it.
        assert (directory / "notes/old").exists()
        corrected = (release / "cluster.yaml").read_text().replace("beer", "more milk")
        # Without `--undefine`, the correction would cancel the removal.
        file = directory / "corrected.yaml"
        file.write_text(corrected)
        result = node.covey("cluster", "apply", str(file), "--prune", "--undefine", "--yes", "--allow-irreversible")
        assert result.code == 0, result
        node.wait("the rollout", lambda status: status["state"] == "complete", ask=("resources", "rollout_status"))
    block_until(lambda: not (directory / "notes/old").exists(), "the pending removal")


@pytest.mark.cluster
def test_a_held_cluster_changes_nothing_until_it_is_resumed(release: Path, node: Node) -> None:
    unpack(node, release / "held-state.tar.gz", release / "n1.yaml")
    motd = node.file.parent / "host/motd"
    motd.write_text("edited\n")
    node.start()
    node.wait_ready()
    plan = node.call("dcm", "cluster_resume", plan=True)
    assert plan["hold"] == read_json(release / "hold.json")["/hold"]
    assert "motd" in [change["name"] for change in plan["node_changes"]]
    assert motd.read_text() == "edited\n"
    node.call("dcm", "cluster_resume")
    wait_for_text(motd, "second\n")
