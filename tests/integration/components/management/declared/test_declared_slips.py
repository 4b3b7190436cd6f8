"""A slip removes nothing, a rollback can be finished, and the history says how each rollout has ended."""

from unittest.mock import patch

import pytest
import yaml
from covey.controllers.builtin.file.changes import Changer
from covey.errors import ResourceStays
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

WEB = {"role": "web"}


class Host:
    """One web host, whose files are in `root`."""

    def __init__(self, node, root):
        self.node = node
        self.root = root

    def file(self, name, **keys):
        return {name: {"class": "File", "values": {"Path": str(self.root / name), "Content": "ours"}, **keys}}

    def run(self, method, undefine=False, wait="4s", **arguments):
        """With `undefine`, confirm all that the plan releases, even what it says to leave."""
        if undefine:
            rows = self.node.call("dcm", method, plan=True, **arguments)["node_changes"]
            released = [row for row in rows if row["action"] == "release"]
            arguments["undefine"] = [("File", row["key"], node) for row in released for node in row["nodes"]]
        result = self.node.call("dcm", method, **arguments)
        self.node.clock.advance(wait)
        return result

    def apply(self, entries, owner="web", **options):
        text = yaml.safe_dump({"covey": 1, "owner": owner, "resources": entries})
        return self.run("cluster_apply", undefine=True, text=text, prune=True, **options)

    def files(self):
        return {path.name: path.read_text() for path in self.root.iterdir()}

    def endings(self):
        return [each["rollout"] for each in self.node.call("dcm", "cluster_history") if "rollout" in each]


@pytest.fixture
def host(cluster, tmp_path):
    (tmp_path / "www").mkdir()
    node = cluster(1, controllers={"file": {}}, labels={1: WEB})[1]
    node.clock.advance("2s")
    return Host(node, tmp_path / "www")


def test_a_selector_that_matches_no_node_removes_nothing(host):
    host.apply(host.file("site", nodes=WEB) | host.file("page", nodes=WEB) | host.file("old", nodes=WEB))
    typo = {"role": "Web"}
    host.apply(host.file("site", nodes=typo) | {"renamed": host.file("page", nodes=typo)["page"]})
    assert host.files() == {"site": "ours", "page": "ours"}


def test_the_original_outlasts_a_typo_in_a_selector(host):
    (host.root / "found").write_text("theirs")
    version = host.apply(host.file("site"))["current_version"]
    for nodes in (WEB, {"role": "Web"}, WEB):
        host.apply(host.file("site") | host.file("found", nodes=nodes) | host.file("new", nodes=nodes))
    rows = host.run("cluster_rollback", undefine=True, version=version)["node_changes"]
    assert host.files() == {"site": "ours", "found": "theirs"}
    assert {row["name"]: row["removal"] for row in rows} == {"found": "restore", "new": "delete"}


def test_the_record_kept_for_one_rollback_serves_no_later_one(cluster, tmp_path):
    nodes = cluster(2, controllers={"file": {}})
    host = Host(nodes[1], tmp_path / "www")
    host.root.mkdir()
    (host.root / "found").write_text("theirs")
    host.node.clock.advance("2s")
    site = host.file("site", nodes=["n1"])
    added = host.file("found", nodes=["n2"]) | host.file("new", nodes=["n2"])
    version = host.apply(site)["current_version"]
    host.apply(site | added)
    version = host.run("cluster_rollback", version=version)["current_version"]
    nodes[2].call("dcm", "node_offline")
    host.node.clock.advance("4s")
    host.apply(site | added)
    host.run("cluster_rollback", undefine=True, version=version)
    nodes[2].call("dcm", "node_online")
    host.node.clock.advance("10s")
    assert host.files() == dict.fromkeys(["site", "found", "new"], "ours")
    assert not nodes[2].call("resources", "declared")["items"]


def test_a_prune_leaves_what_the_file_of_another_owner_still_lists(host):
    both = host.file("moved") | host.file("dropped")
    host.apply(both)
    assert not host.apply(both, "db")["changed"]
    host.apply(host.file("moved"), "db")
    assert "the file of db also lists" in str(host.apply({})["warnings"])
    assert host.files() == {"moved": "ours"}
    host.apply(host.file("moved"), "db")
    host.apply({}, "db")
    assert host.files() == {}


def test_what_another_owner_lists_stays_protected_after_a_rename(host):
    host.apply(host.file("moved"))
    host.apply(host.file("moved"), "db")
    edited = host.file("moved")["moved"]
    edited["values"]["Mode"] = "0600"
    host.apply({"renamed": edited})
    host.apply({})
    assert host.files() == {"moved": "ours"}


def test_a_rollback_gives_back_the_files_that_another_owner_has_handed_over(host):
    both = host.file("same") | host.file("edited")
    host.apply(both)
    host.apply(both, "db")
    version = host.apply({})["current_version"]
    both["edited"]["values"]["Content"] = "db's"
    host.apply(both, "db")
    rows = host.run("cluster_rollback", undefine=True, version=version)["node_changes"]
    assert [row["removal"] for row in rows] == ["restore"] * 2
    assert host.files() == {"same": "ours", "edited": "ours"}


@pytest.mark.parametrize("owner", [None, "web"])
def test_a_rollback_is_finished_by_repeating_it_with_undefine(host, owner):
    (host.root / "found").write_text("theirs")
    version = host.apply(host.file("site"))["current_version"]
    host.apply(host.file("site") | host.file("found") | host.file("harmful", nodes=WEB))
    arguments = {"owner": owner} if owner else {"version": version}
    host.run("cluster_rollback", **arguments)
    assert host.files() == dict.fromkeys(["site", "found", "harmful"], "ours")
    assert "neither restores" not in str(host.run("cluster_rollback", undefine=True, **arguments)["warnings"])
    assert host.files() == {"site": "ours", "found": "theirs"}
    assert not host.run("cluster_rollback", version=version, owner=owner, plan=True)["node_changes"]


def test_finishing_a_rollback_leaves_a_file_that_was_rewritten_meanwhile(host):
    version = host.apply(host.file("site"))["current_version"]
    host.apply(host.file("site") | host.file("rewritten") | host.file("harmful"))
    host.run("cluster_rollback", version=version)
    (host.root / "rewritten").write_text("by hand")
    host.run("cluster_rollback", undefine=True, version=version)
    assert host.files() == {"site": "ours", "rewritten": "by hand"}


def test_neither_another_owner_nor_a_later_version_finishes_a_rollback(host):
    version = host.apply(host.file("table"), "db")["current_version"]
    host.apply(host.file("site"))
    host.run("cluster_rollback", version=version, owner="web")
    host.run("cluster_rollback", undefine=True, version=version, owner="db")
    host.apply({}, "db")
    host.run("cluster_rollback", undefine=True, version=version, owner="web")
    assert host.files() == {"site": "ours"}


def test_the_history_keeps_the_ending_of_each_rollout(host):
    version = host.apply(host.file("site"))["current_version"]
    bad = host.file("bad", rollout={"at_once": 1})
    bad["bad"]["values"]["Path"] = str(host.root / "site/below")
    host.apply(host.file("site") | bad, wait="20s")
    host.apply(host.file("table"), "db")
    assert host.endings() == ["complete", "halted", "complete"]
    host.run("cluster_rollback", version=version)
    assert host.endings() == ["complete", "halted", "complete", "complete"]


def test_the_history_names_more_declined_removals_than_a_turn_reports(host):
    names = [f"d{number}" for number in range(9)]
    values = {name: {"Path": str(host.root / name), "Type": "directory"} for name in names}
    host.apply({name: {"class": "File", "values": values[name]} for name in names})
    with patch.object(Changer, "release", side_effect=ResourceStays("it is in use")):
        host.apply({})
    latest = host.node.call("dcm", "cluster_history")[-1]
    assert (latest["rollout"], latest["skipped_removals"]) == ("skipped", names)


def test_renaming_a_declaration_keeps_the_drift_that_it_only_reports(host):
    entries = host.file("seed", drift="report")
    host.apply(entries)
    (host.root / "seed").write_text("edited")
    host.node.clock.advance("3s")
    rows = host.apply({"renamed": entries["seed"]})["node_changes"]
    assert "set" not in [row["action"] for row in rows]
    assert host.files() == {"seed": "edited"}
