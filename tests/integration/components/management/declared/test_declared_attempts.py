"""What uses a node's one attempt to delete or restore data, and how long its copies may take."""

import asyncio

import pytest
from covey.components.management.declared.node.class_decisions.undo import APPEARED
from covey.components.management.declared.node.execution.journal import FileJournal
from covey.components.management.declared.rollouts import turns
from covey.errors import Retry
from covey.testing import clock, cluster
from support.declared.stores import site

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


def create_account(site, **keys):
    version = site.apply(site.entries("new", classes=["Account"], **keys))["current_version"]
    site.objects["Account"]["new"]["mail"] = "older"
    return version


def drift(site):
    return [item["message"] for item in site.node.call("resources", "declared")["items"]]


def test_a_save_that_outlasts_the_limits_of_its_turn_is_made_once(site, monkeypatch):
    real, points = site.plugin.Accounts.save, []

    async def save_slowly(controller, resource, point):
        points.append(point)
        await asyncio.sleep(9)
        await real(controller, resource, point)

    create_account(site, rollout={"timeout": "2s"})
    monkeypatch.setattr(turns, "REPORT_GRACE_SECONDS", 2)
    monkeypatch.setattr(site.plugin.Accounts, "save", save_slowly)
    site.apply({})
    site.node.clock.advance("6s")
    assert (site.node.call("resources", "rollout_status")["state"], points) == ("complete", ["removal"])


@pytest.mark.parametrize("obstacle", ["retry", "journal"])
def test_a_deletion_that_has_not_begun_is_tried_again_with_a_new_copy(site, monkeypatch, obstacle):
    async def postpone(*_):
        raise Retry("the server is starting")

    async def fail_to_write(*_):
        return "the disk is full"

    create_account(site)
    with monkeypatch.context() as patch:
        if obstacle == "retry":
            patch.setattr(site.plugin.Accounts, "undefine", postpone)
        else:
            patch.setattr(FileJournal, "_write", fail_to_write)
        site.apply({})
        site.objects["Account"]["new"]["mail"] = "newer"
    site.node.clock.advance("10s")
    assert "new" not in site.objects["Account"]
    assert site.plugin.copies["new", "removal"]["mail"] == "newer"


@pytest.mark.parametrize("is_undo", [False, True])
def test_what_a_postponed_restoration_has_left_is_neither_adopted_nor_overwritten(site, monkeypatch, is_undo):
    calls = []

    async def restore_without_mail(controller, resource, point):
        calls.append(point)
        await controller.define(resource, {"Content": "ours"})
        raise Retry("the server is restarting")

    version = create_account(site)
    monkeypatch.setattr(site.plugin.Accounts, "restore", restore_without_mail)
    if is_undo:
        site.apply(site.entries("next", classes=["File"], rollout={"check": ["false"], "timeout": "1s"}))
    else:
        site.apply({})
    site.roll_back(version)
    assert drift(site) == [f"the restoration of Account 'new' is halted: {APPEARED}"]
    assert calls == ["removal"]
