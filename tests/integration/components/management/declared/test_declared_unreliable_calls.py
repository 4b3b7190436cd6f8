"""A call counts only once it has returned without an error and a discovery shows its result. A plan looks first."""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import partial

import pytest
import yaml
from covey.components.management.declared.node.execution.change_sender import ChangeSender
from covey.components.management.declared.node.execution.surroundings import Surroundings
from covey.errors import Failed, Refused, Timeout
from covey.testing import clock, cluster
from support.declared.stores import column, site

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


async def do_nothing(*_):
    pass


def rollout_state(site):
    return site.node.call("resources", "rollout_status")["state"]


def drift(site):
    return [(item["state"], item["message"]) for item in site.node.call("resources", "declared")["items"]]


def test_a_removal_without_effect_is_reported_and_repeated_only_if_it_has_no_copy(site, monkeypatch):
    site.apply(site.entries("new", classes=["Account"]))
    site.apply(site.entries("new", classes=["Account", "Bucket"]))
    problem = "a discovery after the removal shows that it still exists"
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Buckets, "undefine", do_nothing)
        site.apply(site.entries("new", classes=["Account"]))
        site.node.clock.advance("6s")
        assert rollout_state(site) == "stuck"
        assert drift(site) == [("not_removed", f"Bucket 'new' is not removed yet: {problem}")]
    site.node.clock.advance("10s")
    assert (rollout_state(site), drift(site), site.contents("new")) == ("complete", [], [None, "ours", None])
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Buckets, "undefine", do_nothing)
        site.apply({})
    site.node.clock.advance("10s")
    assert drift(site) == [("not_removed", f"the removal of Account 'new' is halted: {problem}")]
    assert "new" in site.objects["Account"]


def test_a_restoration_without_effect_is_repeated_once_that_is_confirmed(site, monkeypatch):
    async def pretend(*_):
        return {"Content": "theirs"}

    site.apply(site.entries("found", classes=["Account"]))
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Accounts, "restore", pretend)
        site.roll_back(site.first)
        assert "it still has the same Content" in drift(site)[0][1]
    site.node.clock.advance("10s")
    assert site.contents("found")[1] == "ours"
    site.node.run(site.node.bus.cluster.rollback(site.first, undefine=True, yes=True, if_reversible=False))
    assert site.contents("found")[1] == "theirs"


class Hang:
    """Makes a method outlast its deadline, as a thread does, and take effect after `release`."""

    def __init__(self, site, monkeypatch, name):
        method = getattr(site.plugin.Buckets, name)
        self._site = site
        self._released = Future()
        self._returned = threading.Event()

        async def hang(*arguments):
            while not self._released.done():
                with suppress(asyncio.CancelledError):
                    await asyncio.shield(asyncio.wrap_future(self._released))
            await method(*arguments)
            asyncio.get_running_loop().call_soon(self._returned.set)

        monkeypatch.setattr(site.plugin.Buckets, name, hang)

    def release(self):
        self._released.set_result(None)
        assert self._returned.wait(30)
        self._site.node.clock.advance("20s")


@pytest.fixture
def hang(site, monkeypatch):
    return partial(Hang, site, monkeypatch)


@pytest.mark.parametrize("keys", [{}, {"rollout": {"at_once": 1}}])
def test_a_rollback_waits_for_a_removal_that_has_timed_out_and_restores_the_copy(site, hang, keys):
    version = site.apply(site.entries("new", classes=["Account"], **keys))["current_version"]
    site.objects["Account"]["new"]["mail"] = "unread"
    undefine = hang("undefine")
    site.apply({})
    site.node.clock.advance("8s")
    result = site.roll_back(version)
    cancellation, *others = result["warnings"]
    assert cancellation == "covey stops trying to remove Account new, but a call that was sent may still remove it"
    promises = [warning.endswith("its copy is restored only if that attempt deletes it") for warning in others]
    assert all(promises) and (promises or keys)  # A guarded removal may be undone instead.
    assert result["cancelled_removals"][0]["is_in_flight"]
    assert rollout_state(site) != "complete"
    undefine.release()
    assert site.objects["Account"]["new"] == {"Content": "ours", "mail": "unread"}
    assert (rollout_state(site), drift(site)) == ("complete", [])


def test_a_timeout_during_a_removal_says_that_the_settings_were_applied(site, hang):
    site.apply(site.entries("new", classes=["Account"]))
    undefine = hang("undefine")
    path = site.root / "cluster.yaml"
    path.write_text("{covey: 1, resources: {}}")
    with pytest.raises(Timeout, match="waiting for the rollout") as raised:
        site.node.run(site.node.bus.cluster.apply(path, prune=True, undefine=True, yes=True, timeout=3))
    assert "the change is stored" in raised.value.hint
    undefine.release()
    assert site.contents("new")[1] is None


def test_keeping_a_resource_says_that_its_removal_is_in_flight(site, hang):
    site.apply(site.entries("new", classes=["Bucket"]))
    undefine = hang("undefine")
    site.apply({})
    assert site.node.call("resources", "keep", cls="Bucket", key="new")["is_in_flight"]
    undefine.release()


def test_a_change_that_takes_effect_after_its_deadline_is_still_undone(site, hang):
    site.apply(site.entries("new", "first", ["Account"]))
    change = hang("set")
    site.apply(site.entries("new", "second", ["Account"], rollout={"at_once": 1}))
    site.node.clock.advance("8s")
    status = site.node.call("resources", "rollout_status")
    assert status["state"] == "halted"
    assert "the previous values are not back yet" in status["message"]
    change.release()
    assert site.contents("new")[1] == "first"


def test_an_undo_without_effect_is_reported_and_repeated(site, monkeypatch):
    real = site.plugin.Buckets.set
    ignored = []

    async def ignore_first_undo(controller, resource, values):
        if values == {"Content": "ours"} or ignored:
            await real(controller, resource, values)
        else:
            ignored.append(resource)

    monkeypatch.setattr(site.plugin.Buckets, "set", ignore_first_undo)
    site.apply(site.entries("found", classes=["Account"], rollout={"check": ["false"], "timeout": "1s"}))
    assert (
        "a discovery after the return shows that it still" in site.node.call("resources", "rollout_status")["message"]
    )
    assert site.contents("found")[1] == "theirs"


@pytest.mark.parametrize("cls", ["Account", "Bucket"])
def test_a_failed_removal_is_unfinished_although_the_resource_is_no_longer_listed(site, monkeypatch, cls):
    calls = []

    async def remove_only_the_index(controller, resource):
        controller.objects.pop("new", None)
        raise Failed("the mail is locked")

    async def remove_the_rest(_, resource):
        calls.append(resource.key)

    site.apply(site.entries("new", classes=[cls]))
    monkeypatch.setattr(site.plugin.Buckets, "undefine", remove_only_the_index)
    site.apply({})
    site.node.clock.advance("6s")
    ((state, message),) = drift(site)
    assert state == "not_removed" and message.endswith("the mail is locked")
    monkeypatch.setattr(site.plugin.Buckets, "undefine", remove_the_rest)
    attempts = [row["halted_step"] for row in site.node.call("dcm", "cluster_halted_steps")]
    site.node.call("dcm", "cluster_apply", text="{covey: 1, resources: {}}", attempts=attempts)
    site.node.clock.advance("20s")
    assert (rollout_state(site), calls) == ("complete", [{"Name": "new"}])


def test_a_late_removal_counts_as_done_once_the_resource_is_gone(site, monkeypatch, hang):
    async def reject(*_):
        raise Failed("there is no such account")

    site.apply(site.entries("new", classes=["Account"]))
    undefine = hang("undefine")
    site.apply({})
    site.node.clock.advance("8s")
    monkeypatch.setattr(site.plugin.Buckets, "undefine", reject)
    undefine.release()
    assert (rollout_state(site), drift(site)) == ("complete", [])


def test_a_removal_that_was_refused_saves_the_data_written_meanwhile(site, monkeypatch):
    def refuse(*_):
        raise Refused("it belongs to the failover service web")

    version = site.apply(site.entries("new", classes=["Account"]))["current_version"]
    with monkeypatch.context() as patch:
        patch.setattr(ChangeSender, "_refuse_if_used_by_failover", refuse)
        site.apply({})
        site.objects["Account"]["new"]["mail"] = "unread"
    site.node.clock.advance("10s")
    assert "new" not in site.objects["Account"]
    assert site.roll_back(version)["warnings"] == []
    assert site.objects["Account"]["new"]["mail"] == "unread"


def plan(site, resources):
    return site.node.call("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "resources": resources}), plan=True)


def test_a_plan_finds_a_resource_that_is_newer_than_the_last_discovery(site):
    for by_name in site.objects.values():
        by_name["new"] = {"Content": "theirs"}
    assert column(plan(site, site.entries("new")), "new", "action") == ["define", "set", "set"]


def test_a_plan_says_that_it_has_used_an_older_listing(site, monkeypatch):
    monkeypatch.setattr(Surroundings, "discover", lambda *_: None)
    result = plan(site, site.entries("found", "theirs", ["Account"]))
    assert result["warnings"] == [
        "on n1, resources/Account-found: the plan uses an older listing, because the discovery took more than 3 s"
    ]
