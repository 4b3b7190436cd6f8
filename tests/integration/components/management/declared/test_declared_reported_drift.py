"""With `drift: report`, nothing but a new version overwrites an edit."""

import pytest
from covey.bus.rpc.client import connect
from covey.components.management.declared.node.execution import journal
from covey.components.resources.messages import APPLIED_PREFIX
from covey.errors import Failed
from covey.testing import clock, cluster
from support.declared.stores import site
from support.waiting import block_until

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow

PACE = {"at_once": 1}
FAILING = {"check": ["false"], "timeout": "1s"}


def declare(site, content, **keys):
    return site.entries("new", content, ["File", "Account"], drift="report", **keys)


def edit(site):
    (site.root / "new").write_text("edited")
    site.objects["Account"]["new"]["Content"] = "edited"
    look(site)


def look(site):
    site.node.call("resources", "declared", fresh=True)
    site.node.clock.advance("3s")


def restart(site):
    site.node.call("dcm", "node_offline")
    site.node.call("dcm", "node_online")
    site.node.clock.advance("4s")


def rollout_state(site):
    return site.node.call("resources", "rollout_status")["state"]


def test_an_edit_outlasts_a_restart_and_a_failed_version_with_its_retry_and_rollback(site):
    version = site.apply(declare(site, "first", rollout=PACE))["current_version"]
    edit(site)
    restart(site)
    assert site.contents("new")[:2] == ["edited"] * 2
    site.apply(declare(site, "second", rollout=FAILING))
    assert (rollout_state(site), site.contents("new")[:2]) == ("halted", ["edited"] * 2)
    site.node.call("resources", "rollout_retry")
    site.node.clock.advance("6s")
    restart(site)
    assert (rollout_state(site), site.contents("new")[:2]) == ("halted", ["edited"] * 2)
    site.roll_back(version)
    assert site.contents("new")[:2] == ["edited"] * 2


@pytest.mark.parametrize("keys", [{}, {"rollout": PACE}])
def test_a_new_version_and_its_rollback_each_overwrite_an_edit(site, keys):
    version = site.apply(declare(site, "first", **keys))["current_version"]
    edit(site)
    site.apply(declare(site, "second", **keys))
    assert site.contents("new")[:2] == ["second"] * 2
    edit(site)
    site.roll_back(version)
    assert site.contents("new")[:2] == ["first"] * 2


@pytest.mark.parametrize("keys", [{}, {"rollout": PACE}])
def test_an_edit_outlasts_a_failed_removal_that_is_rolled_back(site, monkeypatch, keys):
    async def fail(*_):
        raise Failed("it is locked")

    entries = site.entries("new", classes=["Account"], drift="report", **keys)
    version = site.apply(entries)["current_version"]
    edit(site)
    monkeypatch.setattr(site.plugin.Buckets, "undefine", fail)
    site.apply({})
    site.roll_back(version)
    assert site.contents("new")[1] == "edited"


class Template:
    """A file that is rendered from a secret, with a check that rejects the text `bad`."""

    def __init__(self, site, monkeypatch):
        monkeypatch.setattr("covey.controllers.builtin.file.templates.QUIET_SECONDS", 0.2)
        monkeypatch.setattr("covey.controllers.builtin.file.SWEEP_SECONDS", 0.1)
        self.site = site
        self.path = site.root / "new"
        self.secret = site.root / "secret"
        self.secret.touch(0o600)
        self.secret.write_text("first-secret")
        values = {"Path": str(self.path), "Template": "{{ key }}", "Variables": {"key": {"file": str(self.secret)}}}
        rollout = {"check": ["sh", "-c", f"! grep -q bad {self.path}"]}
        site.apply({"new": {"class": "File", "values": values, "drift": "report", "rollout": rollout}})

    def until(self, is_reached, description):
        def step():
            self.site.node.clock.advance("0.2s")
            return is_reached()

        block_until(step, description)

    def halt(self):
        self.secret.write_text("bad-secret")
        self.until(lambda: rollout_state(self.site) == "halted", "the halt")

    def retry(self):
        self.site.node.call("resources", "rollout_retry")
        self.until(lambda: rollout_state(self.site) != "running", "the end of the retry")


@pytest.fixture
def template(site, monkeypatch):
    return Template(site, monkeypatch)


def test_an_edit_outlasts_a_changed_secret(site, template):
    template.path.write_text("edited")
    template.secret.write_text("second-secret")
    restart(site)
    site.node.clock.advance("8s")
    assert template.path.read_text() == "edited"


def test_an_edit_outlasts_the_retry_of_a_secret(site, template):
    template.halt()
    template.path.write_text("edited")
    template.secret.write_text("second-secret")
    look(site)
    template.retry()
    assert template.path.read_text() == "edited"


def test_a_retry_uses_a_secret_that_has_just_been_corrected(site, template, monkeypatch):
    template.halt()
    monkeypatch.setattr("covey.controllers.builtin.file.templates.QUIET_SECONDS", 1.0)
    template.secret.write_text("second-secret")
    template.retry()
    assert (rollout_state(site), template.path.read_text()) == ("complete", "second-secret")


def lose_journal(site):
    site.node.call("dcm", "node_offline")
    site.node.clock.advance("3s")
    (path,) = site.node.state.rglob(journal.FILE_NAME)
    path.unlink()
    site.node.call("dcm", "node_online")
    site.node.clock.advance("6s")


def lose_stored_work(site):
    """Do to the node what the restore of an older backup on other nodes does."""

    async def delete():
        async with connect(site.node.state, component=True) as bus:
            await bus.call("registry", "delete", key=f"{APPLIED_PREFIX}1/digests")

    site.node.run(delete())
    restart(site)


def rename(site):
    site.apply({"renamed": site.entries("new", "FIRST", ["Account"], drift="report")["Account-new"]})


@pytest.mark.parametrize("then", [lose_journal, lose_stored_work, rename])
def test_an_adjusted_value_is_no_drift_after_the_journal_is_lost(site, monkeypatch, then):
    async def define(self, resource, values):
        self.objects[resource.key["Name"]] = stored = {"Content": values["Content"].lower()}
        return stored

    def list_drift():
        return [item["key"] for item in site.node.call("resources", "declared", fresh=True)["items"]]

    monkeypatch.setattr(site.plugin.Accounts, "define", define)
    site.apply(site.entries("new", "FIRST", ["Account"], drift="report"))
    for step in (lose_journal, then):
        step(site)
        assert list_drift() == []
    assert site.node.call("resources", "declared")["corrected"] == [], "the time of the adjustment is unknown"
    site.objects["Account"]["new"]["Content"] = "edited"
    look(site)
    assert (len(list_drift()), site.contents("new")[1]) == (1, "edited")
