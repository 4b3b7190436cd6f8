"""covey takes away only what it gave, changed secrets take turns, and a skipped check proves nothing."""

import stat

import pytest
import yaml
from covey.testing import clock, cluster
from support.waiting import block_until

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow


class Site:
    """A cluster with the class File. A path in a declaration is relative to `root`."""

    def __init__(self, nodes, root):
        self.node, self.root = nodes[1], root
        self.version = self.apply({})["current_version"]

    def run(self, method, wait="8s", **arguments):
        result = self.node.call("dcm", method, **arguments)
        self.node.clock.advance(wait)
        return result

    def file(self, name, keys=None, **values):
        return {name: {"class": "File", "values": {"Path": str(self.root / name), **values}, **(keys or {})}}

    def apply(self, resources, **options):
        return self.run(
            "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": resources}), prune=True, **options
        )

    def undefine(self, method, **arguments):
        """Confirm the removal of all that the plan releases, as `--undefine` does."""
        rows = self.run(method, wait="0s", plan=True, **arguments)["node_changes"]
        released = [(row["class"], row["key"], "n1") for row in rows if row["action"] == "release"]
        return self.run(method, undefine=released, **arguments)

    def prune(self, resources):
        return self.undefine("cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": resources}), prune=True)

    @property
    def rollout(self):
        return self.node.call("resources", "rollout_status")

    def state(self, name):
        path = self.root / name
        return path.read_text(), stat.S_IMODE(path.stat().st_mode)


@pytest.fixture
def site(cluster, tmp_path):
    (tmp_path / "found").write_text("theirs")
    (tmp_path / "found").chmod(0o644)
    return Site(cluster(1, controllers={"file": {}}), tmp_path)


def test_a_plan_says_that_it_could_not_check_the_target_of_an_action(site, monkeypatch):
    async def run_out_of_time(*_, deadline):
        return []

    action = {"class": "File", "key": str(site.root / "found"), "action": "Diff"}
    resources = site.file("new", {"on_change": [action]}, Content="ours")
    warning = "resources/new: the File of its `on_change` could not be checked"
    assert warning not in str(site.apply(resources, plan=True)["warnings"])
    monkeypatch.setattr("covey.controllers.runtime.rpc.collect_previews", run_out_of_time)
    assert warning in str(site.apply(resources, plan=True)["warnings"])


def test_a_pruned_path_is_removed_only_if_its_content_is_coveys(site):
    (site.root / "same").write_text("same")
    declared = site.file("found", Mode="0600") | site.file("log") | site.file("same", Content="same")
    version = site.apply(declared | site.file("full", Type="directory") | site.file("new"))["current_version"]
    (site.root / "log").write_text("data")
    (site.root / "full/data").touch()
    planned = {row["name"]: row["removal"] for row in site.prune({})["node_changes"]}
    assert planned == {"found": "restore", "log": "leave", "full": "leave", "same": "delete", "new": "delete"}
    assert [(site.root / name).exists() for name in ("log", "full", "same", "new")] == [True, True, False, False]
    assert (site.state("found"), site.rollout["state"]) == (("theirs", 0o644), "complete")
    assert "neither written nor managed" in site.rollout["nodes"][0]["message"]
    assert not site.node.call("resources", "declared")["items"]
    site.run("cluster_rollback", version=version)
    assert site.state("found") == ("theirs", 0o600)


@pytest.mark.parametrize("keys", [{}, {"rollout": {"check": ["sh", "-c", "exit 0"]}}])
def test_a_rollback_brings_back_what_failed_attempts_have_declared_absent(site, keys):
    version = site.apply(site.file("other"))["current_version"]
    for text in ("bad", "worse"):
        bad = site.file("new", {"after": ["found"], **keys}, Content=text, Validate=["false"])
        site.apply(site.file("other") | site.file("found", Type="absent") | bad, wait="20s")
    site.undefine("cluster_rollback", version=version)
    assert (site.state("found"), site.rollout["state"]) == (("theirs", 0o644), "complete")


@pytest.mark.parametrize("values", [{"Type": "absent"}, {"Content": "ours"}])
def test_a_declared_file_is_not_removed_by_another_path_to_it(site, values):
    (site.root / "link").symlink_to(site.root)
    own = site.file("page", {"drift": "report"}, Content="ours")
    site.apply(own)
    site.apply(own | {"alias": site.file("link/page", **values)["link/page"]}, wait="20s")
    assert ("is the same file as" in site.rollout["message"]) == ("Type" in values)
    site.prune(own)
    assert (site.root / "page").read_text() == "ours"


def test_a_rollback_from_absent_brings_back_the_content(site):
    version = site.apply(site.file("found", Mode="0600"))["current_version"]
    site.apply(site.file("found", Type="absent"))
    site.run("cluster_rollback", version=version)
    assert site.state("found") == ("theirs", 0o600)


def test_a_rollback_gives_back_the_attributes_that_it_drops_and_an_edit_does_not(site):
    version = site.apply(site.file("found"))["current_version"]
    site.apply(site.file("found", Mode="0600", Content="ours"))
    site.apply(site.file("found", Mode="0400", Content="ours"))
    (row,) = site.run("cluster_rollback", version=version, plan=True)["node_changes"]
    assert 'Mode goes back to "0644"' in row["note"].replace("'", '"')
    site.run("cluster_rollback", version=version)
    assert (site.state("found"), site.rollout["state"]) == (("theirs", 0o644), "complete")
    assert "gives_back" not in site.run("cluster_dump")["resources"]["found"]

    site.apply(site.file("found", Mode="0640"))
    version = site.apply(site.file("found"))["current_version"]
    site.apply(site.file("found", Mode="0600"))
    site.run("cluster_rollback", version=version)
    assert site.state("found") == ("theirs", 0o640)


def test_a_declaration_that_cancels_the_removal_of_a_rollback_gives_back_what_it_omits(site, monkeypatch):
    version = site.apply(site.file("other"))["current_version"]
    site.apply(site.file("other") | site.file("found", Mode="0600", Content="ours"))
    with monkeypatch.context() as patch:
        patch.setattr(
            "covey.components.management.declared.node.class_decisions.due_changes._Planner._schedule", lambda *_: None
        )
        site.undefine("cluster_rollback", version=version)
        assert site.state("found") == ("ours", 0o600)
        site.apply(site.file("found", Content="newer"), wait="1s")
    site.run("cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": site.file("found", Content="newest")}))
    assert (site.state("found"), site.rollout["state"]) == (("newest", 0o644), "complete")


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"Type": "absent"}, {"Content": "text"}),
        ({"Type": "absent"}, {"Mode": "0600"}),
        ({"Type": "link", "Target": "found"}, {"Content": "text"}),
    ],
)
def test_a_type_that_does_not_stay_gives_no_warning(site, before, after):
    site.apply(site.file("new", **before))
    assert not site.apply(site.file("new", **after))["warnings"]
    assert stat.S_ISREG((site.root / "new").lstat().st_mode)


def test_a_change_whose_check_no_node_has_run_is_unchecked_until_one_does(site, monkeypatch):
    checked = site.file("new", {"rollout": {"check": ["true"]}}, Content="text")
    with monkeypatch.context() as patch:
        patch.setattr("covey.components.management.declared.node.state.workload.Workload.is_stopped", lambda *_: True)
        site.apply(checked)
        site.apply(checked | site.file("other"))
        assert (site.rollout["state"], site.rollout["unchecked"]) == ("waiting", ["new"])
        assert site.state("new")[0] == "text" and (site.root / "other").exists()
    site.node.call("resources", "rollout_retry")
    site.node.clock.advance("8s")
    assert site.rollout["state"] == "complete"


@pytest.mark.extended
def test_a_changed_secret_takes_turns_and_a_failure_stops_the_others(cluster, tmp_path):
    site, secret = Site(cluster(2, controllers={"file": {}}), tmp_path), tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("first-secret")
    script = f"cd {tmp_path}; echo $COVEY_NODE_NAME >> checks; ! grep -q bad $COVEY_NODE_NAME"
    keys = {"per_node": {name: {"Path": str(tmp_path / name)} for name in ("n1", "n2")}}
    keys["rollout"] = {"at_once": 1, "check": ["sh", "-c", script]}
    site.apply(site.file("conf", keys, Template="{{ key }}", Variables={"key": {"file": str(secret)}}), wait="12s")

    def change(text, until):
        (tmp_path / "checks").write_text("")
        before = site.rollout["id"]
        secret.write_text(text)
        until_rollout(lambda status: status["id"] != before and status["state"] == until)
        return [site.state(name)[0] for name in ("n1", "n2")], (tmp_path / "checks").read_text().split()

    def until_rollout(is_reached):
        def step():
            site.node.clock.advance("0.2s")
            return is_reached(site.rollout)

        block_until(step, "the rollout of the secret")

    assert change("second-secret", "complete") == (["second-secret"] * 2, ["n1", "n1", "n2", "n2"])
    assert change("bad-secret", "halted") == (["second-secret"] * 2, ["n1"] * 4)
    site.node.clock.advance("20s")
    assert (site.rollout["state"], site.state("n2")[0]) == ("halted", "second-secret")


class Renewal:
    """Two nodes with their own copies of some secret files, and a check that rejects the text `bad`."""

    def __init__(self, cluster, root):
        self.nodes = cluster(2, controllers={"file": {}})
        self.site = Site(self.nodes, root)
        script = f"cd {root}; echo $COVEY_NODE_NAME >> checks; ! grep -q bad *.$COVEY_NODE_NAME"
        self.rollout = {"at_once": 1, "check": ["sh", "-c", script]}

    def file(self, name, keys, **values):
        secret = self.site.root / f"{name}.secret"
        secret.touch(0o600)
        secret.write_text("first-secret")
        per_node = {node: {"Path": str(self.site.root / f"{name}.{node}")} for node in ("n1", "n2")}
        variables = {"text": {"file": str(secret)}}
        return self.site.file(name, keys | {"per_node": per_node}, Template="{{ text }}", Variables=variables, **values)

    def until(self, is_reached, description):
        def step():
            self.site.node.clock.advance("0.2s")
            return is_reached()

        block_until(step, description)

    def fail(self, *names):
        for name in names:
            (self.site.root / f"{name}.secret").write_text("bad-secret")
        self.until(lambda: self.site.rollout["state"] == "halted", "the halt")
        self.site.node.clock.advance("5s")


@pytest.mark.parametrize("guarded", ["key", "certificate"])
def test_a_failed_renewal_takes_both_secrets_back_if_only_one_has_a_rollout(cluster, tmp_path, guarded):
    renewal = Renewal(cluster, tmp_path)
    keys = {"key": {}, "certificate": {"after": ["key"]}}
    keys[guarded]["rollout"] = renewal.rollout
    renewal.site.apply(renewal.file("key", keys["key"]) | renewal.file("certificate", keys["certificate"]), wait="12s")
    renewal.fail("key", "certificate")
    assert {path.read_text() for path in tmp_path.glob("*.n?")} == {"first-secret"}


def test_without_a_rollout_key_a_renewal_is_retried_until_its_other_half_comes(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("covey.controllers.builtin.file.templates.QUIET_SECONDS", 0.2)
    monkeypatch.setattr("covey.controllers.builtin.file.SWEEP_SECONDS", 0.1)
    renewal = Renewal(cluster, tmp_path)
    certificate = tmp_path / "certificate.n1"
    on_change = [{"class": "File", "key": str(certificate), "action": "Diff"}]
    validate = ["sh", "-c", f'cmp "$0" {tmp_path}/key.n1 || ! touch {tmp_path}/rejected', "{path}"]
    keys = {"nodes": ["n1"], "after": ["key"], "on_change": on_change}
    files = renewal.file("key", {"nodes": ["n1"]}) | renewal.file("certificate", keys, Validate=validate)
    for each in files.values():
        each["values"] |= each.pop("per_node")["n1"]
    renewal.site.apply(files)
    assert renewal.site.rollout["state"] == "complete"
    (tmp_path / "certificate.secret").write_text("second-secret")
    renewal.until((tmp_path / "rejected").exists, "the rejection of the certificate")
    renewal.site.node.clock.advance("3s")
    (tmp_path / "key.secret").write_text("second-secret")
    renewal.until(lambda: certificate.read_text() == "second-secret", "the new certificate")


@pytest.mark.parametrize("values", [{}, {"Mode": "0600"}])
def test_a_mode_is_repaired_without_the_secret_that_has_halted_the_rollout(cluster, tmp_path, monkeypatch, values):
    monkeypatch.setattr("covey.controllers.builtin.file.templates.QUIET_SECONDS", 0.2)
    monkeypatch.setattr("covey.controllers.builtin.file.SWEEP_SECONDS", 0.1)
    renewal = Renewal(cluster, tmp_path)
    renewal.site.apply(renewal.file("conf", {"rollout": renewal.rollout}, **values), wait="12s")
    renewal.fail("conf")
    (tmp_path / "checks").write_text("")
    for number in (1, 2):
        (tmp_path / f"conf.n{number}").chmod(0o644)
        renewal.nodes[number].call("resources", "declared", fresh=True)
    renewal.until(lambda: len((tmp_path / "checks").read_text().split()) >= 4, "the checks of the repairs")
    renewal.site.node.clock.advance("20s")
    assert [renewal.site.state(name) for name in ("conf.n1", "conf.n2")] == [("first-secret", 0o600)] * 2
    assert sorted((tmp_path / "checks").read_text().split()) == ["n1", "n1", "n2", "n2"]


@pytest.mark.extended
def test_a_damaged_file_is_not_repaired_with_the_secret_that_has_halted_the_rollout(cluster, tmp_path):
    renewal = Renewal(cluster, tmp_path)
    keys = {"rollout": renewal.rollout}
    renewal.site.apply(renewal.file("deleted", keys) | renewal.file("edited", keys), wait="12s")
    renewal.fail("deleted", "edited")
    (tmp_path / "checks").write_text("")
    deleted, edited = tmp_path / "deleted.n2", tmp_path / "edited.n2"
    deleted.unlink()
    edited.write_text("edited")
    renewal.nodes[2].call("resources", "declared", fresh=True)
    renewal.site.node.clock.advance("6s")
    items = renewal.nodes[2].call("resources", "declared")["items"]
    assert [item["name"] for item in items if "waits for its turn" in item["hint"]] == ["deleted", "edited"]
    assert (deleted.exists(), edited.read_text(), (tmp_path / "checks").read_text()) == (False, "edited", "")
    for name in ("deleted", "edited"):
        (tmp_path / f"{name}.secret").write_text("good-secret")

    def is_repaired():
        if renewal.site.rollout["state"] == "halted":  # The controller notices the corrected secret in real time.
            renewal.site.node.call("resources", "rollout_retry")
        return deleted.exists() and deleted.read_text() == edited.read_text() == "good-secret"

    renewal.until(is_repaired, "the repair")


def test_a_content_without_a_value_counts_as_no_longer_declared(site):
    site.apply(site.file("new", Content="Welcome"))
    result = site.apply(site.file("new", Content=None))
    assert not result.get("node_changes")
    assert "no longer declares Content, so its present value stays" in result["warnings"][0]
