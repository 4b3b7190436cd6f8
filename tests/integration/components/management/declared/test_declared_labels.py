"""Declarations that select nodes by labels: real files on three in-process nodes, judged by what is on disk."""

import pytest
import yaml
from covey.components.records.catch_up import CAUGHT_UP_PREFIX
from covey.errors import InvalidFile
from covey.testing import clock, cluster

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

NODES = ("n1", "n2", "n3")
WEB = {"role": "web"}


class Hosts:
    """n1 and n2 are web hosts. Each node has its own path for each file."""

    def __init__(self, nodes, root):
        self.nodes = nodes
        self.root = root

    def file(self, nodes, name="site", **values):
        per_node = {node: {"Path": str(self.root / f"{name}.{node}")} for node in NODES}
        if isinstance(nodes, list):
            per_node = {node: per_node[node] for node in nodes}
        return {"class": "File", "nodes": nodes, "values": values, "per_node": per_node}

    def run(self, method, **arguments):
        result = self.nodes[1].call("dcm", method, **arguments)
        self.nodes[1].clock.advance("4s")
        return result

    def apply(self, entries, **options):
        return self.run("cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": entries}), **options)

    def undefine(self, entries):
        """Confirm all that the plan releases, as `--prune --undefine --yes` does."""
        rows = [row for row in self.apply(entries, prune=True, plan=True)["node_changes"] if row["action"] == "release"]
        removals = [("File", row["key"], node) for row in rows for node in row["nodes"]]
        return self.apply(entries, prune=True, undefine=removals)

    def relabel(self, number, labels):
        self.nodes[number].set_labels(labels)
        self.nodes[1].clock.advance("4s")

    def on_disk(self, name="site"):
        paths = [self.root / f"{name}.{node}" for node in NODES]
        return [path.read_text() if path.exists() else None for path in paths]

    def caught_up(self, number):
        value = self.nodes[1].call("registry", "get", key=f"{CAUGHT_UP_PREFIX}{number}")["value"]
        return value["labels"], value["waiting_for"]

    def errors(self):
        findings = self.nodes[1].call("resources", "findings")
        return [each["message"] for each in findings if each["severity"] == "error"]


@pytest.fixture
def hosts(cluster, tmp_path):
    nodes = cluster(3, controllers={"file": {}}, labels={1: WEB, 2: WEB})
    nodes[1].clock.advance("2s")
    return Hosts(nodes, tmp_path)


def test_a_node_catches_up_when_it_begins_to_match_and_keeps_its_file_when_it_stops(hosts):
    assert hosts.caught_up(1) == (WEB, "")
    first = hosts.apply({"site": hosts.file(WEB, Content="one")})
    assert first["changes"][0]["matching_nodes"] == ["n1", "n2"]
    assert hosts.on_disk() == ["one", "one", None]
    hosts.relabel(3, WEB)
    hosts.relabel(2, {})
    assert hosts.on_disk() == ["one"] * 3
    assert [hosts.caught_up(2), hosts.caught_up(3)] == [({}, ""), (WEB, "")]
    hosts.apply({"site": hosts.file(WEB, Content="two")})
    assert hosts.on_disk() == ["two", "one", "two"]

    dump = hosts.run("cluster_dump")
    assert dump["resources"]["site"]["nodes"] == WEB
    assert not hosts.run("cluster_apply", text=yaml.safe_dump(dump))["changed"]
    hosts.run("cluster_rollback", version=first["current_version"])
    assert hosts.on_disk() == ["one"] * 3
    hosts.undefine({})
    assert hosts.on_disk() == [None, "one", None]


def test_a_rollback_gives_back_what_a_node_had_although_it_has_lacked_the_label_meanwhile(hosts, tmp_path):
    path = tmp_path / "site.n2"
    path.touch()
    path.chmod(0o640)
    version = hosts.apply({"site": hosts.file(WEB)})["current_version"]
    hosts.apply({"site": hosts.file(WEB, Mode="0600")})
    hosts.relabel(2, {})
    hosts.relabel(2, WEB)
    assert path.stat().st_mode & 0o777 == 0o600
    hosts.run("cluster_rollback", version=version)
    assert path.stat().st_mode & 0o777 == 0o640


def test_two_declarations_that_meet_on_a_node_are_reported_and_neither_acts(hosts):
    entries = {"site": hosts.file(WEB, Content="web"), "other": hosts.file({"zone": "b"}, Content="b")}
    hosts.apply(entries)
    hosts.relabel(3, WEB | {"zone": "b"})
    assert hosts.on_disk() == ["web", "web", None]
    items = hosts.nodes[3].call("resources", "declared")["items"]
    assert [(item["name"], item["state"]) for item in items] == [("other", "invalid"), ("site", "invalid")]
    assert "also declared as site, so this node applies neither" in hosts.errors()[0]
    assert hosts.caught_up(3) == ({}, "other")
    with pytest.raises(InvalidFile, match="already declared as other"):
        hosts.apply({"site": hosts.file(WEB, Content="new")})
    hosts.relabel(3, {"zone": "b"})
    assert (hosts.on_disk(), hosts.errors()) == (["web", "web", "b"], [])


def test_nothing_is_removed_from_a_node_that_matches_but_has_never_had_the_declaration(hosts, tmp_path):
    (tmp_path / "site.n3").write_text("its own")
    hosts.apply({"site": hosts.file(WEB, Content="new", Owner="no-such-user") | {"rollout": {"at_once": 1}}})
    hosts.relabel(3, WEB)
    assert hosts.caught_up(3) == ({}, "site")
    result = hosts.undefine({})
    assert not any("n3" in row["nodes"] for row in result["node_changes"])
    assert any("n3 is not known to have applied resources/site" in each for each in result["warnings"])
    assert hosts.on_disk()[2] == "its own"


def test_labels_that_declare_a_resource_again_cancel_its_pending_removal(hosts):
    hosts.relabel(3, {"zone": "b"})  # A selector that matches no node would prevent the removal.
    other = {"other": hosts.file({"zone": "b"}, Content="b")}
    hosts.apply(other | {"site": hosts.file(WEB, Content="web")})
    broken = hosts.file(["n1"], "broken", Content="", Owner="no-such-user") | {"rollout": {"at_once": 1}}
    hosts.undefine(other | {"broken": broken})
    hosts.relabel(2, {"zone": "b"})
    hosts.undefine(other)  # A failure has held the removal up, so it must be confirmed again.
    assert hosts.nodes[1].call("resources", "rollout_status")["state"] == "complete"
    hosts.relabel(2, {})
    assert hosts.on_disk() == [None, "b", "b"]


def test_a_newly_selected_template_sees_the_labels_that_have_selected_it(hosts):
    site = hosts.file(WEB, Template="{{ node.labels.role }}") | {"rollout": {"at_once": 1}}
    members = "{{ nodes | selectattr('labels.role', 'eq', 'web') | map(attribute='name') | join(' ') }}"
    hosts.apply({"site": site, "pool": hosts.file(["n3"], "pool", Template=members)})
    assert hosts.on_disk("pool")[2] == "n1 n2"
    hosts.relabel(3, WEB)
    assert (hosts.on_disk(), hosts.on_disk("pool")[2]) == (["web"] * 3, "n1 n2 n3")


def test_a_selector_is_checked_and_stored_beside_a_name_that_no_node_has(hosts):
    result = hosts.apply({"site": hosts.file({"role": "wbe"}, Content="one")})
    assert any("did you mean role=web?" in each for each in result["warnings"])
    assert hosts.on_disk() == [None] * 3
    assert hosts.nodes[1].call("registry", "get", key="/declared/site")["value"]["nodes"] == ["(selector)"]
    with pytest.raises(InvalidFile, match="at least one label"):
        hosts.apply({"site": hosts.file({}, Content="one")})
