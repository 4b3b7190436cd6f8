"""Other options may select another backend, so what a node knows about a resource may not apply to its namesake."""

import json

import pytest
from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.management.declared.apply import context
from covey.errors import Failed, Refused
from covey.testing import clock, cluster
from support.declared.stores import CLASSES, column, site

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow

PLUGIN_CLASSES = CLASSES[1:]
NAMESAKE = {"Content": "ours", "mail": "theirs"}


@pytest.fixture
def second(site):
    """The other backend, on which each class has somebody else's resource `new`."""
    objects = site.plugin.backends["second"]
    for by_name in objects.values():
        by_name["new"] = dict(NAMESAKE)
    return objects


async def fail(*_):
    raise Failed("the backend is down")


def confirm_halted_steps(site, resources):
    attempts = [row["halted_step"] for row in site.node.call("dcm", "cluster_halted_steps")]
    assert attempts
    site.node.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "resources": resources}), attempts=attempts)
    site.node.clock.advance("20s")


def test_a_rollback_leaves_a_namesake_and_an_apply_can_delete_it(site, second):
    site.apply(site.entries("new", classes=PLUGIN_CLASSES))
    site.set_options(backend="second")
    result = site.roll_back(site.first)
    assert column(result, "new", "removal_note")[1:] == [TEXTS[Cause.OTHER_OPTIONS]] * 2
    assert second == {cls: {"new": NAMESAKE} for cls in PLUGIN_CLASSES}
    site.apply(site.entries("new", classes=PLUGIN_CLASSES))
    site.apply({})
    assert second == {cls: {} for cls in PLUGIN_CLASSES}


def test_a_pending_removal_leaves_a_namesake(site, second, monkeypatch):
    site.apply(site.entries("new", classes=PLUGIN_CLASSES))
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Buckets, "undefine", fail)
        site.apply({})
        site.set_options(backend="second")
    confirm_halted_steps(site, {})
    assert second == {cls: {"new": NAMESAKE} for cls in PLUGIN_CLASSES}
    status = site.node.call("resources", "rollout_status")
    assert status["state"] == "complete"
    assert f"stays: {TEXTS[Cause.OTHER_OPTIONS]}" in str(status)
    assert site.node.call("dcm", "cluster_history")[-1]["rollout"] == "skipped"


def test_a_failed_restoration_is_not_repeated_over_a_namesake(site, second, monkeypatch):
    version = site.apply(site.entries("new", classes=["Account"]))["current_version"]
    site.apply({})
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Accounts, "restore", fail)
        site.roll_back(version)
        site.set_options(backend="second")
    confirm_halted_steps(site, site.entries("new", classes=["Account"]))
    assert second["Account"] == {"new": NAMESAKE}
    assert TEXTS[Cause.OTHER_OPTIONS] in site.node.call("resources", "declared")["items"][0]["hint"]


def test_a_rotated_secret_is_no_change_of_options(site):
    token = site.root / "token"
    token.touch(0o600)
    token.write_text("first-token")
    site.set_options(token={"file": str(token)})
    site.apply(site.entries("new", classes=["Account"]))
    token.write_text("second-token")
    site.node.call("dcm", "plugin_restart", name="accounts", timeout=60)
    site.node.clock.advance("2s")
    site.roll_back(site.first)
    assert "new" not in site.objects["Account"]


def change_token(site):
    """Change an option that selects no other backend."""
    token = site.root / "token"
    token.touch(0o600)
    token.write_text("first-token")
    site.set_options(token={"file": str(token)})


def apply_unattended(site, content):
    text = json.dumps({"covey": 1, "resources": site.entries("found", content, ["Account"])})
    site.node.call("dcm", "cluster_apply", text=text, if_reversible=True, timeout=60)
    site.node.clock.advance("6s")


def test_only_an_edit_with_consent_replaces_an_original_from_other_options(site):
    site.apply(site.entries("found", classes=["Account"]))
    change_token(site)
    with pytest.raises(Refused, match="irreversible steps for Account found on n1"):
        apply_unattended(site, "edited")
    site.objects["Account"]["found"]["Content"] = "drift"
    site.node.call("resources", "refresh")
    site.node.clock.advance("6s")
    assert (site.contents("found")[1], site.plugin.copies["found", "original"]) == ("ours", {"Content": "theirs"})

    site.apply(site.entries("found", "edited", ["Account"]))
    assert site.plugin.copies["found", "original"] == {"Content": "ours"}
    apply_unattended(site, "edited again")
    (warning,) = site.roll_back(site.first)["warnings"]
    assert "Account found cannot be restored" in warning and "no original from before" in warning


def test_an_edit_that_its_node_could_not_show_keeps_the_original_and_a_rollback_says_so(site, monkeypatch):
    site.apply(site.entries("found", classes=["Account"]))
    change_token(site)
    with monkeypatch.context() as patch:
        patch.setattr(context, "list_online", lambda *_: set())
        apply_unattended(site, "edited")
    assert (site.contents("found")[1], site.plugin.copies["found", "original"]) == ("edited", {"Content": "theirs"})
    (warning,) = site.roll_back(site.first)["warnings"]
    assert "Account found cannot be restored" in warning and "still has the original" in warning


def test_a_created_resource_has_no_original_to_lose(site):
    site.apply(site.entries("new", classes=["Account"]))
    change_token(site)
    assert column(site.apply(site.entries("new", "edited", ["Account"])), "new", "is_irreversible") == [None] * 3
    assert site.contents("new")[1] == "edited"


def test_a_rollback_of_only_the_options_plans_the_resources_of_that_controller(site, second):
    version = site.apply(site.entries("new", classes=["Account"]))["current_version"]
    controllers = {"accounts": {"options": {"backend": "second"}}}
    site.run("cluster_apply", text=json.dumps({"covey": 1, "controllers": controllers}), timeout=60)
    planned = site.node.call("dcm", "cluster_rollback", version=version, plan=True, timeout=60)
    assert [change["section"] for change in planned["changes"]] == ["controllers"]
    assert [(row["class"], row["action"]) for row in planned["node_changes"]] == [("Account", "unknown")]
