"""A call counts only once it has returned without an error, and a discovery has shown its result."""

import pytest
from covey.testing import clock, cluster
from support.declared.stores import site

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow


async def do_nothing(*_):
    pass


def rollout_state(site):
    return site.node.call("resources", "rollout_status")["state"]


def drift(site):
    return [(item["state"], item["message"]) for item in site.node.call("resources", "declared")["items"]]


@pytest.mark.parametrize("cls", ["Account", "Bucket"])
def test_a_removal_without_effect_is_reported_and_repeated(site, monkeypatch, cls):
    site.apply(site.entries("new", classes=[cls]))
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Buckets, "undefine", do_nothing)
        site.apply({})
        site.node.clock.advance("6s")
        assert rollout_state(site) == "stuck"
        message = f"{cls} 'new' is not removed yet: a discovery after the removal shows that it still exists"
        assert drift(site) == [("not_removed", message)]
    site.node.clock.advance("10s")
    assert "new" not in site.objects[cls]
    assert (rollout_state(site), drift(site)) == ("complete", [])


def test_a_restoration_without_effect_is_repeated(site, monkeypatch):
    async def pretend(*_):
        return {"Content": "theirs"}

    site.apply(site.entries("found", classes=["Account"]))
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Accounts, "restore", pretend)
        site.roll_back(site.first)
        assert "it still has the same Content" in drift(site)[0][1]
    site.node.clock.advance("10s")
    assert site.contents("found")[1] == "theirs"
    assert rollout_state(site) == "complete"
