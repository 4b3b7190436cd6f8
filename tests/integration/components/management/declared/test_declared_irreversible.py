"""An irreversible step is taken only if the caller allows it, whatever has changed since an earlier plan."""

import pytest
import yaml
from covey.bus.rpc.client import connect
from covey.components.management.declared.apply import context
from covey.components.records.hold import HOLD_KEY
from covey.controllers.builtin.file import store
from covey.errors import ChangedMeanwhile, Failed, Refused
from covey.testing import clock, cluster
from support.declared.stores import site
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


def apply(site, resources, **options):
    path = site.root / "cluster.yaml"
    path.write_text(yaml.safe_dump({"covey": 1, "resources": resources}))
    return site.node.run(site.node.bus.cluster.apply(path, prune=True, yes=True, **options))


def test_only_the_plans_with_an_irreversible_step_are_refused(site):
    bucket = site.entries("new", classes=["Bucket"])
    version = site.apply(site.entries("new"))["current_version"]
    with pytest.raises(Refused, match="irreversible steps for Bucket new on actor:buckets; nothing was changed"):
        apply(site, {}, undefine=True)
    with pytest.raises(Refused, match="irreversible steps for Bucket new"):
        site.node.run(site.node.bus.cluster.rollback(site.first, undefine=True, yes=True))
    assert site.node.call("dcm", "cluster_history")[-1]["version"] == version
    (node,) = with_commands([site.node])
    command = ("cluster", "apply", str(site.root / "cluster.yaml"), "--prune", "--undefine")
    assert [node.covey(*command, option).code for option in ("--yes", "--plan")] == [5, 0]
    assert site.contents("new") == ["ours"] * 3

    apply(site, bucket, undefine=True)
    assert site.contents("new") == [None, None, "ours"]
    with pytest.raises(Refused, match="irreversible steps for Account new on n1"):
        apply(site, bucket | site.entries("new", "passes over the copy", ["Account"]))
    assert apply(site, {}).changed, "without `undefine`, the bucket is only released"


@pytest.mark.parametrize(("condition", "error"), [("if_reversible", Refused), ("confirmed", ChangedMeanwhile)])
def test_a_step_that_has_become_irreversible_since_the_plan_is_not_taken(site, condition, error):
    site.apply(site.entries("new", classes=["Account"]))
    arguments = {"text": "{covey: 1, resources: {}}", "prune": True, "undefine": [("Account", "new", "n1")]}
    planned = site.node.call("dcm", "cluster_apply", plan=True, if_reversible=True, **arguments)
    site.plugin.copies["new", "removal"] = {"Content": "older"}
    arguments[condition] = planned["digest"] if condition == "confirmed" else True
    with pytest.raises(error, match="nothing was changed"):
        site.node.call("dcm", "cluster_apply", **arguments)
    site.node.clock.advance("6s")
    assert (site.contents("new")[1], site.plugin.copies["new", "removal"]) == ("ours", {"Content": "older"})


def test_a_pending_removal_that_replaces_a_copy_stays_marked_when_an_apply_resumes_it(site, monkeypatch):
    async def fail(*_):
        raise Failed("the disk is full")

    site.apply(site.entries("new", classes=["Account"]))
    site.plugin.copies["new", "removal"] = {"Content": "older"}
    monkeypatch.setattr(site.plugin.Accounts, "save", fail)
    site.apply({})
    with pytest.raises(Refused, match="irreversible steps for Account new on n1"):
        apply(site, {})


@pytest.mark.parametrize("obstacle", ["discovery", "offline"])
def test_a_creation_that_cannot_be_checked_is_irreversible_but_an_edit_is_not(site, monkeypatch, obstacle):
    async def fail(*_):
        raise Failed("the server is down")

    site.apply(site.entries("found", classes=["Account"]) | site.entries("new", classes=["Account"]))
    site.apply(site.entries("found", classes=["Account"]))
    if obstacle == "discovery":
        monkeypatch.setattr(site.plugin.Accounts, "discover", fail)
    else:
        monkeypatch.setattr(context, "list_online", lambda *_: set())
    harmless = site.entries("found", "edited", ["Account"]) | site.entries("new", classes=["File", "Bucket"])
    with pytest.raises(Refused, match=r"irreversible steps for Account (Account-)?new on n1; nothing"):
        apply(site, harmless | site.entries("new", "other", ["Account"]))
    (node,) = with_commands([site.node])
    shown = node.covey("cluster", "apply", str(site.root / "cluster.yaml"), "--plan").out
    assert shown.count("irreversible: it may be created anew") == 1
    assert apply(site, harmless, wait=False).changed


@pytest.mark.parametrize("obstacle", ["no has_removal_copy", "offline"])
def test_what_covey_has_never_deleted_has_no_copy_to_pass_over(site, monkeypatch, obstacle):
    site.apply(site.entries("deleted", classes=["Account"]))
    site.apply({})
    if obstacle == "offline":
        monkeypatch.setattr(context, "list_online", lambda *_: set())
    else:
        monkeypatch.delattr(site.plugin.Accounts, "has_removal_copy")
    assert apply(site, site.entries("new", classes=["Account"]), wait=False).changed
    with pytest.raises(Refused, match=r"irreversible steps for Account (Account-)?deleted on n1; nothing"):
        apply(site, site.entries("deleted", "other", ["Account"]))


def test_the_removal_of_a_file_whose_copy_does_not_fit_is_irreversible(site, monkeypatch):
    monkeypatch.setattr(store, "MAX_SAVED_BYTES", 15)
    created = site.entries("a", classes=["File"], drift="report") | site.entries("b", classes=["File"], drift="report")
    site.apply(created)
    for name in "ab":
        (site.root / name).write_text(name * 10)
    absent = {
        name: {"class": "File", "values": {"Path": entry["values"]["Path"], "Type": "absent"}}
        for name, entry in created.items()
    }
    for resources in (absent, {}):
        with pytest.raises(Refused, match=f"irreversible steps for File {site.root}/b on n1; nothing"):
            apply(site, resources, undefine=True)
    apply(site, absent, if_reversible=False)
    assert [copy.read_text() for copy in site.node.state.glob("files/saved/*/*.removed")] == ["a" * 10]


def test_the_warning_of_a_creation_says_that_only_the_admin_can_restore_the_copy_afterwards(site):
    site.apply(site.entries("new", classes=["Account"]))
    site.objects["Account"]["new"]["mail"] = "unread"
    site.apply({})
    (warning,) = site.apply(site.entries("new", "other", ["Account"]))["warnings"]
    assert "afterwards, restore it by hand" in warning
    site.apply(site.entries("new", classes=["Account"]))
    assert site.objects["Account"]["new"] == {"Content": "ours"}
    assert site.plugin.copies["new", "removal"]["mail"] == "unread"


def test_resume_keeps_the_hold_while_a_creation_may_pass_over_a_copy(site, monkeypatch):
    async def hold():
        async with connect(site.node.state, component=True) as bus:
            await bus.call("registry", "put", key=HOLD_KEY, value={"since": "2026-01-01T00:00:00.000Z"})

    async def fail(*_):
        raise Failed("the server is down")

    site.apply(site.entries("new", classes=["Account"]))
    site.node.run(hold())
    site.node.clock.advance("1s")
    site.plugin.copies["new", "removal"] = site.objects["Account"].pop("new")
    (node,) = with_commands([site.node])
    for discover in (fail, site.plugin.Accounts.discover):
        monkeypatch.setattr(site.plugin.Accounts, "discover", discover)
        site.node.call("resources", "refresh")
        refused = node.covey("cluster", "resume", "--yes")
        assert (refused.code, "irreversible steps for Account new on n1" in refused.err) == (5, True)
    assert site.contents("new")[1] is None
    site.objects["Account"]["new"] = site.plugin.copies["new", "removal"]
    site.node.call("resources", "refresh")
    assert "the cluster has resumed" in node.covey("cluster", "resume", "--yes").out
