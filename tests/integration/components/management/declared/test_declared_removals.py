"""A node does what the plan has decided, for a file, a restorable plugin and a cluster-scoped one."""

import asyncio

import pytest
import yaml
from covey.cli.cluster.node_changes import render_node_changes
from covey.components.interfaces.cluster_file import RolledBack
from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.management.declared.apply import removal_plan
from covey.components.management.declared.apply.fates import Fates
from covey.components.management.declared.model.removals import Removal
from covey.components.management.declared.node.class_decisions import undo
from covey.components.management.declared.node.execution import journal
from covey.components.operations.removals import mark_undefined, resources_to_undefine
from covey.controllers.api.abilities import Restorable
from covey.controllers.builtin.file import File
from covey.errors import Failed, Refused
from covey.testing import clock, cluster
from msgspec import convert
from support.declared.stores import CLASSES, column, site

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


def test_a_rollback_deletes_only_what_covey_has_created(site):
    site.apply(site.entries("found") | site.entries("new"))
    result = site.roll_back(site.first)
    assert column(result, "found") == ["restore", "restore", "leave"]
    assert column(result, "found", "is_irreversible") == [None, True, None]
    assert site.contents("found") == ["theirs", "theirs", "ours"]
    assert column(result, "new") == ["delete"] * 3
    assert column(result, "new", "is_irreversible") == [None, None, True]
    assert site.contents("new") == [None] * 3

    (warning,) = [each for each in result["warnings"] if "cannot be restored" in each]
    assert warning.endswith("Bucket found cannot be restored; before covey changed it, Content was 'theirs'")

    typed = convert(result, RolledBack)
    (table,) = render_node_changes(mark_undefined(typed, resources_to_undefine(typed)))
    shown = {row[1]: row[3:] for row in table.rows}
    assert shown["File-found"] == ("restore", "it goes back to what covey has found, and loses all later changes")
    assert shown["Account-found"][1].startswith("irreversible; it goes back")
    assert shown["Bucket-found"] == ("release", "it stays as it is: covey is not known to have created it")
    assert shown["Bucket-new"] == ("undefine", "irreversible: its data is lost")


def test_a_rollback_leaves_a_file_on_a_node_that_was_offline_through_its_release(cluster, tmp_path):
    first, second = cluster(2, controllers={"file": {}})
    path = tmp_path / "motd"
    motd = {"motd": {"class": "File", "nodes": ["n2"], "values": {"Path": str(path), "Content": "ours"}}}

    def apply(resources):
        text = yaml.safe_dump({"covey": 1, "resources": resources})
        return first.call("dcm", "cluster_apply", text=text, prune=True)["current_version"]

    other = {"class": "File", "nodes": ["n1"], "values": {"Path": str(tmp_path / "other")}}
    before_creation = apply({"other": other})
    apply(motd)
    first.clock.advance("3s")
    second.call("dcm", "node_offline")
    first.clock.advance("3s")
    apply({})
    apply(motd)
    second.call("dcm", "node_online")
    first.clock.advance("3s")
    rows = first.call("dcm", "cluster_rollback", version=before_creation, plan=True)["node_changes"]
    (row,) = [each for each in rows if each["name"] == "motd"]
    assert row["removal"] == "leave"
    second.call("dcm", "node_offline")
    first.clock.advance("3s")
    first.call("dcm", "cluster_rollback", version=before_creation, undefine=[("File", str(path), "n2")])
    assert first.call("registry", "get", key="/declared-removals")["value"]["items"]
    second.call("dcm", "node_online")
    first.clock.advance("6s")
    assert not first.call("registry", "get", key="/declared-removals")["value"]["items"]
    assert path.read_text() == "ours"


@pytest.mark.parametrize("target", ["narrowed", "before creation"])
def test_a_rollback_loses_no_edit_on_a_node_that_has_missed_a_narrower_declaration(cluster, tmp_path, target):
    first, second = cluster(2, controllers={"file": {}})
    path = tmp_path / "motd"

    def apply(resources):
        text = yaml.safe_dump({"covey": 1, "resources": resources})
        return first.call("dcm", "cluster_apply", text=text, prune=True)["current_version"]

    def declare_for(nodes):
        values = {"Path": str(path), "Content": "ours"}
        return apply({"motd": {"class": "File", "nodes": nodes, "drift": "report", "values": values}})

    other = {"class": "File", "nodes": ["n1"], "values": {"Path": str(tmp_path / "other")}}
    versions = {"before creation": apply({"other": other})}
    declare_for(["n2"])
    first.clock.advance("3s")
    assert path.read_text() == "ours"
    second.call("dcm", "node_offline")
    first.clock.advance("3s")
    versions["narrowed"] = declare_for({"role": "unused"})
    path.write_text("edited")
    declare_for(["n2"])
    rows = first.call("dcm", "cluster_rollback", version=versions[target], plan=True)["node_changes"]
    first.call("dcm", "cluster_rollback", version=versions[target], undefine=[("File", str(path), "n2")])
    second.call("dcm", "node_online")
    first.clock.advance("6s")
    if target == "before creation":
        (row,) = [each for each in rows if each["name"] == "motd"]
        assert "it is deleted if covey has created it" in row["removal_note"]
    assert path.read_text() == "edited"  # No plan has seen this content, so no removal takes it.


def test_a_prune_deletes_any_origin_and_its_rollback_gives_back_what_was_saved(site):
    version = site.apply(site.entries("found") | site.entries("new"))["current_version"]
    for account in site.objects["Account"].values():
        account["mail"] = "unread"
    pruned = site.apply({})
    assert site.contents("found") == site.contents("new") == [None] * 3
    undone = site.roll_back(version)
    for name in ("found", "new"):
        assert column(pruned, name) == ["delete"] * 3
        assert column(pruned, name, "is_irreversible") == [None, None, True]
        assert column(pruned, name, "removal_note")[1].startswith(TEXTS[Cause.SAVED_FIRST])
        assert column(undone, name, "note") == ["", TEXTS[Cause.HAS_COPY], ""]
        assert site.contents(name) == ["ours"] * 3
        assert site.objects["Account"][name]["mail"] == "unread"
    assert ["Bucket" in each for each in undone["warnings"] if "data is lost" in each] == [True, True]

    site.node.call("resources", "undefine", cls="Account", key="new", if_reversible=False)
    site.node.clock.advance("6s")
    assert "mail" not in site.objects["Account"]["new"], "a repair uses no copy"
    site.roll_back(site.first)
    assert site.contents("found")[:2] == ["theirs", "theirs"]
    assert site.contents("new") == [None] * 3


def test_a_deleted_resource_returns_with_its_data_in_an_earlier_version(site):
    def declare(content):
        entries = site.entries("found", content, ["Account"]) | site.entries("new", content, ["Account"])
        return site.apply(entries)["current_version"]

    versions = [declare("first"), declare("second")]
    for account in site.objects["Account"].values():
        account["mail"] = "unread"
    for version, content in zip(versions, ["first", "second"], strict=True):
        site.apply({})
        site.roll_back(version)
        accounts = site.objects["Account"].values()
        assert [(each["Content"], each["mail"]) for each in accounts] == [(content, "unread")] * 2
    site.objects["Account"]["found"]["mail"] = "newer"
    site.roll_back(site.first)
    assert site.contents("found")[1] == "theirs"
    assert site.plugin.copies["found", "removal"]["mail"] == "newer", "it is saved before its original replaces it"


@pytest.mark.parametrize("is_released", [False, True])
def test_a_plan_marks_passing_over_a_copy_and_replacing_it(site, is_released):
    def declare(content):
        return site.apply(site.entries("new", content, ["Account"]))

    declare("first")
    assert column(site.apply({}), "new", "is_irreversible")[1] is None
    anew = declare("second")
    assert (column(anew, "new", "note")[1], column(anew, "new", "is_irreversible")[1]) == (
        TEXTS[Cause.OTHER_COPY],
        True,
    )
    assert "although covey has a copy from its deletion" in anew["warnings"][0]
    if is_released:
        site.node.call("dcm", "cluster_apply", text="{covey: 1, resources: {}}", prune=True)
        site.node.clock.advance("6s")
        declare("second")
    deleted = site.apply({})
    assert column(deleted, "new", "is_irreversible")[1]
    assert column(deleted, "new", "removal_note")[1].endswith("this replaces the copy from an earlier deletion")
    assert column(declare("second"), "new", "note")[1] == TEXTS[Cause.HAS_COPY]
    assert column(site.apply({}), "new", "is_irreversible")[1], "the copy may have data that was deleted since"


@pytest.mark.parametrize("loss", ["deleted", "renamed", "damaged", "reverted", "reverted to a used copy", "too many"])
def test_a_plan_marks_a_copy_that_the_node_has_forgotten(site, loss, monkeypatch):
    def declare():
        return site.apply(site.entries("new", "first", ["Account"]))

    if loss == "too many":
        monkeypatch.setattr(undo, "MAX_FORMER_RESOURCES", 0)
    declare()
    if loss == "reverted to a used copy":
        site.apply({})
        declare()
    (path,) = site.node.state.rglob(journal.FILE_NAME)
    older = path.read_bytes()
    site.objects["Account"]["new"]["mail"] = "unread"
    site.apply({})
    if loss == "renamed":
        site.node.call("dcm", "node_modify", number=1, name="other")
    site.node.call("dcm", "node_offline")
    site.node.clock.advance("3s")
    if loss in ("deleted", "renamed"):
        path.unlink()
    elif loss != "too many":
        path.write_bytes(b"\xc1" if loss == "damaged" else older)
    site.node.call("dcm", "node_online")
    site.node.clock.advance("6s")

    created = declare()
    assert "mail" not in site.objects["Account"]["new"]
    assert site.plugin.copies["new", "removal"]["mail"] == "unread"
    deleted = site.apply({})
    assert column(deleted, "new", "is_irreversible")[1]
    assert column(deleted, "new", "removal_note")[1].endswith("this replaces the copy from an earlier deletion")
    assert column(created, "new", "note")[1] == TEXTS[Cause.OTHER_COPY]


@pytest.mark.parametrize(
    ("loss", "reason"), [("deleted", "failed halfway"), ("reverted", "an attempt before its restart")]
)
def test_a_node_keeps_the_copy_from_an_attempt_that_it_has_forgotten(site, loss, reason, monkeypatch):
    async def damage(*_):
        site.objects["Account"]["new"].pop("mail", None)
        raise Failed("failed halfway")

    site.apply(site.entries("new", "first", ["Account"]))
    (path,) = site.node.state.rglob(journal.FILE_NAME)
    older = path.read_bytes()
    site.objects["Account"]["new"]["mail"] = "unread"
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Accounts, "undefine", damage)
        assert not column(site.apply({}), "new", "is_irreversible")[1]
        site.node.call("dcm", "node_offline")
        site.node.clock.advance("3s")
    if loss == "deleted":
        path.unlink()
    else:
        path.write_bytes(older)
    site.node.call("dcm", "node_online")
    site.node.clock.advance("30s")
    assert site.plugin.copies["new", "removal"]["mail"] == "unread"
    assert "mail" not in site.objects["Account"]["new"]
    assert reason in str(site.node.call("resources", "rollout_status"))


async def fail(*_):
    raise Failed("the store is down")


async def crash(*_):
    raise KeyError("bug")


async def hang(*_):
    await asyncio.Event().wait()


def test_a_plan_says_so_if_a_controller_cannot_tell_whether_it_has_a_copy(site, monkeypatch):
    for method in (Restorable.has_removal_copy, fail, crash, hang):
        monkeypatch.setattr(site.plugin.Accounts, "has_removal_copy", method)
        one, two = (f"{method.__name__}-{number}" for number in (1, 2))
        created = site.apply(site.entries(one, classes=["Account"]) | site.entries(two, classes=["Account"]))
        assert [row.get("is_irreversible") for row in created["node_changes"] if row["action"] == "define"] == [
            None
        ] * 2
        deleted = site.apply({})
        for name in (one, two):
            assert column(deleted, name, "is_irreversible")[1], name
            assert "cannot tell whether this replaces a copy" in column(deleted, name, "removal_note")[1]
            assert site.contents(name)[1] is None


def test_a_deleted_resource_returns_with_its_reported_drift(site):
    keys = {"classes": CLASSES[:2], "drift": "report", "rollout": {"at_once": 1}}
    version = site.apply(site.entries("found", **keys) | site.entries("new", **keys))["current_version"]
    for name, account in site.objects["Account"].items():
        account["Content"] = "edited"
        (site.root / name).write_text("edited")
        (site.root / name).chmod(0o640)
    for _ in range(2):
        site.apply({})
        assert site.contents("found")[:2] == site.contents("new")[:2] == [None] * 2
        assert column(site.roll_back(version), "new", "note")[:2] == [TEXTS[Cause.HAS_COPY]] * 2
        assert site.contents("found")[:2] == site.contents("new")[:2] == ["edited"] * 2
        assert (site.root / "new").stat().st_mode & 0o777 == 0o640
        assert site.node.call("resources", "rollout_status")["state"] == "complete"
    site.roll_back(site.first)
    assert site.contents("found") == ["theirs"] * 3
    assert site.contents("new") == [None] * 3


def test_a_released_resource_is_adopted_as_it_is(site, monkeypatch):
    site.apply(site.entries("found", "good", CLASSES[:2]))
    assert site.contents("found")[:2] == ["good"] * 2
    with monkeypatch.context() as patch:
        patch.setattr(File, "_load_declarations", lambda _: None)  # No discovery sees the file undeclared.
        released = site.node.call("dcm", "cluster_apply", text="{covey: 1, resources: {}}", prune=True)
        site.node.clock.advance("6s")
    site.apply(site.entries("found", "bad", CLASSES[:2]))
    site.roll_back(released["current_version"])
    assert site.contents("found")[:2] == ["good"] * 2
    assert {copy.read_text() for copy in site.node.state.rglob("*.original")} == {"theirs", "good"}


def test_a_repair_does_not_let_a_rollback_delete_what_covey_has_found(site):
    site.apply(site.entries("found", "theirs"))
    (site.root / "found").unlink()
    for by_name in site.objects.values():
        by_name.clear()
    site.apply(site.entries("found", "theirs"))
    assert column(site.roll_back(site.first), "found") == ["restore", "leave", "leave"]
    assert site.contents("found") == ["theirs"] * 3


def test_a_listing_that_misses_a_found_resource_after_a_restart_does_not_make_it_created(site, monkeypatch):
    async def define_existing(_self, resource, _values):
        site.objects["Bucket"][resource.key["Name"]] = unlisted

    site.apply(site.entries("found", "theirs", ["Bucket"]))
    site.node.call("dcm", "node_offline")
    site.node.clock.advance("3s")
    unlisted = site.objects["Bucket"].pop("found")
    monkeypatch.setattr(site.plugin.Buckets, "define", define_existing)
    site.node.call("dcm", "node_online")
    site.node.clock.advance("20s")
    assert site.objects["Bucket"] == {"found": unlisted}
    site.roll_back(site.first)
    assert site.objects["Bucket"] == {"found": unlisted}, "the rollback leaves it"


def test_a_rollback_as_0_6_0_stores_it_deletes_only_what_covey_has_created(site, monkeypatch):
    site.apply(site.entries("found") | site.entries("new"))
    monkeypatch.setattr(Fates, "list_allowed", lambda self, *_: self.file.undefine)

    def as_released(**fields):
        is_restorable = fields["is_reversible"]
        return Removal(**fields | {"restores": is_restorable, "needs_record": False, "last_undeclared": None})

    monkeypatch.setattr(removal_plan, "Removal", as_released)
    site.roll_back(site.first)
    assert site.contents("found") == ["theirs", "theirs", "ours"]
    assert site.contents("new") == [None] * 3


@pytest.mark.parametrize(
    ("classes", "left"), [(CLASSES[:2], [None, "ours", None]), (CLASSES[2:], [None, None, "ours"])]
)
def test_a_failed_turn_deletes_only_the_files_that_it_has_created(site, classes, left):
    keys = {"classes": classes, "rollout": {"check": ["false"], "timeout": "2s"}}
    site.apply(site.entries("found", **keys) | site.entries("new", **keys))
    site.node.clock.advance("10s")
    assert site.contents("found") == ["theirs"] * 3
    assert site.contents("new") == left


def test_reverting_a_failed_adoption_deletes_only_what_covey_has_created(site):
    keys = {"rollout": {"check": ["false"], "timeout": "2s"}}
    site.apply(site.entries("found", "theirs") | site.entries("new", classes=["Bucket"], **keys))
    site.node.clock.advance("6s")
    assert column(site.apply({}), "found") == ["leave"] * 3
    assert (site.contents("found"), site.contents("new")) == (["theirs"] * 3, [None] * 3)


def test_a_replaced_bucket_stays_until_the_nodes_have_checked_their_changes(site):
    def use(bucket, check):
        keys = {"after": [f"Bucket-{bucket}"], "rollout": {"check": [check], "timeout": "3s"}}
        site.apply(site.entries(bucket, classes=["Bucket"]) | site.entries("app", bucket, ["Account"], **keys))
        site.node.clock.advance("8s")
        return site.node.call("resources", "rollout_status")["state"], site.objects["Bucket"].keys() - {"found"}

    use("first", "true")
    assert use("second", "true") == ("complete", {"second"})
    assert use("third", "false") == ("halted", {"second", "third"})
    plan = site.node.call("dcm", "cluster_apply", text="{covey: 1, resources: {}}", prune=True, plan=True)
    (row,) = [row for row in plan["node_changes"] if row["key"] == "second"]
    assert (row["action"], row["nodes"], row["is_irreversible"]) == ("release", ["actor:buckets"], True)
    assert use("third", "true") == ("complete", {"third"})


def test_a_bucket_stays_while_a_node_cannot_remove_what_came_after_it(site, monkeypatch):
    site.apply(site.entries("new", classes=["Bucket"]) | site.entries("new", classes=["Account"], after=["Bucket-new"]))
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin, "copies", None)  # The account cannot be saved, and so is not removed.
        site.apply({})
    assert site.contents("new") == [None, "ours", "ours"]
    site.apply({})
    assert site.contents("new") == [None] * 3


def test_a_declaration_that_no_longer_fits_is_removed_if_its_key_does(site):
    kept = site.entries("kept", classes=["Account"])
    site.apply(kept | site.entries("new", classes=["Account"]))
    site.objects["Account"]["new"]["Content"] = "theirs"
    site.plugin.limits.update(Content={"enum": ["theirs"]}, Name={"enum": ["found", "new"]})
    del site.objects["Account"]["kept"]
    site.node.call("dcm", "plugin_restart", name="accounts", timeout=60)
    site.node.clock.advance("6s")
    with pytest.raises(Refused, match="its key does not fit"):
        site.apply({})
    assert column(site.apply(kept), "new") == [None, "delete", None]
    assert "new" not in site.objects["Account"]


def test_a_plan_compares_a_released_file_and_names_one_that_its_controller_keeps(site):
    only_mode = {"File-found": {"class": "File", "values": {"Path": str(site.root / "found"), "Mode": "0600"}}}
    site.node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": only_mode}), prune=True)
    site.node.clock.advance("6s")
    result = site.apply(site.entries("other", classes=["File"]))
    (row,) = result["node_changes"]
    assert row["removal"] == "restore" and "neither written nor managed" in row["removal_note"]


def test_a_protected_resource_is_removed_only_after_an_apply_has_lifted_that(site):
    site.apply(site.entries("found", protect=True) | site.entries("new", protect=True))
    absent = {"gone": {"class": "File", "values": {"Path": str(site.root / "new"), "Type": "absent"}}}
    for cls in CLASSES:
        others = site.entries("found") | site.entries("new", classes=set(CLASSES) - {cls})
        with pytest.raises(Refused, match=f"resources/{cls}-new protects"):
            site.apply(others)
    with pytest.raises(Refused, match="protects"):
        site.roll_back(site.first)
    with pytest.raises(Refused, match="resources/File-new protects"):
        site.apply(site.entries("found") | site.entries("new", classes=CLASSES[1:]) | absent)
    assert site.contents("found") == site.contents("new") == ["ours"] * 3
    site.apply(site.entries("new") | site.entries("found"))
    site.apply({})
    assert site.contents("new") == [None] * 3
