"""Cancelling a removal or an action needs the role that its class requires, and is reported and audited."""

import sys
from contextlib import contextmanager

import pytest
import yaml
from covey.bus.messages import Role
from covey.bus.rpc.services import service
from covey.components.records.hold import REMOVALS_KEY
from covey.errors import ChangedMeanwhile, Denied
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import asyncio

import covey


class Vaults(covey.Controller):
    def describe(self):
        common = {"version": 1, "key": ["Name"], "attributes": {"Name": {"type": "string", "kind": "persistent"}}}
        vault = {"change_role": "admin", "actions": {"Rekey": {"role": "admin"}, "Verify": {}}}
        return {"covey": 4, "classes": {"Vault": common | vault, "Box": common}}

    async def discover(self):
        return [covey.Found(cls, key={"Name": "a"}) for cls in ("Vault", "Box")]

    async def run(self, resource, action, arguments):
        await asyncio.Event().wait()

    async def undefine(self, resource):
        raise covey.Failed("it is in use")
"""

CANCELLED = [{"name": "old", "class": "Vault", "key": "a"}]
AUDITED = "cancel the removal of Vault a (resources/old)"


@pytest.fixture
def node(cluster, tmp_path, monkeypatch):
    put_package(tmp_path, "covey-vaults", {"vaults.py": CODE}, {"vaults": "vaults:Vaults"})
    monkeypatch.syspath_prepend(tmp_path)
    node = cluster(controllers={"vaults": {}})[1]
    node.clock.advance("2s")
    yield node
    del sys.modules["vaults"]


@contextmanager
def as_operator():
    """Lower the role of the test's requests, since its user owns the node."""
    role_of = service.role_of

    def lower(header):
        return Role.OPERATOR if role_of(header) == Role.ADMIN else role_of(header)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(service, "role_of", lower)
        yield


def apply(node, classes, **options):
    """Declare the resource of each of the `classes`, which are given by the declaration's name."""
    entries = {name: {"class": cls, "values": {"Name": "a"}} for name, cls in classes.items()}
    text = yaml.safe_dump({"covey": 1, "owner": "web", "resources": entries, "networks": {"spare": {}}})
    result = node.call("dcm", "cluster_apply", text=text, prune=True, **options)
    node.clock.advance("2s")
    return result


def begin_removal(node, cls):
    """Leave a removal pending, and return the version from before its resource was declared."""
    version = apply(node, {})["current_version"]
    apply(node, {"old": cls})
    apply(node, {}, undefine=[(cls, "a", "n1")])
    return version


def is_pending(node):
    return bool(node.call("registry", "get", key=REMOVALS_KEY)["value"]["items"])


def last_audited(node, action):
    return [entry["with"] for entry in node.call("dcm", "log_audit")["entries"] if entry["what"] == action][-1]


@pytest.mark.parametrize(("others", "owner"), [({}, None), ({}, "web"), ({"box": "Box"}, None)])
def test_only_an_admins_rollback_cancels_a_removal_that_needs_an_admin(node, others, owner):
    arguments = {"version": begin_removal(node, "Vault"), "owner": owner}
    with as_operator():
        apply(node, others)
        with pytest.raises(Denied, match="role admin"):
            node.call("dcm", "cluster_rollback", **arguments)
        plan = node.call("dcm", "cluster_rollback", plan=True, **arguments)
    assert "applying these changes requires the role admin" in plan["warnings"]
    assert plan["cancelled_removals"] == CANCELLED
    assert is_pending(node)

    assert node.call("dcm", "cluster_rollback", **arguments)["cancelled_removals"] == CANCELLED
    assert AUDITED in last_audited(node, "cluster_rollback")["changes"]
    assert not is_pending(node)


def test_an_operators_rollback_cancels_a_removal_of_an_unrestricted_class_unless_its_plan_lacked_that(node):
    version = apply(node, {})["current_version"]
    digest = node.call("dcm", "cluster_rollback", version=version, plan=True)["digest"]
    begin_removal(node, "Box")
    with as_operator():
        with pytest.raises(ChangedMeanwhile):
            node.call("dcm", "cluster_rollback", version=version, confirmed=digest)
        node.call("dcm", "cluster_rollback", version=version)
    assert not is_pending(node)


def test_finishing_a_rollback_needs_the_role_that_it_needed(node):
    version = apply(node, {})["current_version"]
    apply(node, {"old": "Vault"})
    node.call("dcm", "cluster_rollback", version=version)
    with as_operator():
        plan = node.call("dcm", "cluster_rollback", version=version, plan=True)
    assert "applying these changes requires the role admin" in plan["warnings"]


def test_an_operator_can_retry_an_admins_removal_but_not_end_it(node):
    begin_removal(node, "Vault")
    with as_operator():
        with pytest.raises(Denied):
            apply(node, {"new": "Vault"}, take_over=True)
        with pytest.raises(Denied):
            node.call("resources", "keep", cls="Vault", key="a")
        with pytest.raises(Denied):
            node.call("registry", "delete", key=REMOVALS_KEY)
        node.call("resources", "rollout_retry")
        apply(node, {})
    assert is_pending(node)
    for action in ("rollout_retry", "cluster_apply"):
        assert last_audited(node, action)["unfinished"] == ["resources/old"]

    assert apply(node, {"new": "Vault"})["cancelled_removals"] == CANCELLED
    assert last_audited(node, "cluster_apply")["changes"] == [AUDITED, "create resources/new"]


def test_an_admins_removal_stays_protected_while_no_node_has_its_class(node):
    begin_removal(node, "Vault")
    node.call("dcm", "plugin_block", name="vaults", reason="test")
    node.clock.advance("5s")
    with as_operator(), pytest.raises(Denied):
        node.call("resources", "keep", cls="Vault", key="a")
    assert node.call("resources", "keep", cls="Vault", key="a")["nodes"] == [1]
    latest = node.call("dcm", "cluster_history")[-1]
    assert (latest["rollout"], len(latest["skipped_removals"])) == ("skipped", 1)


def test_an_operator_cancels_only_the_actions_that_an_operator_may_run(node):
    rekey, verify = (
        node.call("resources", "run", cls="Vault", key="a", action=action, detach=True)["run"]
        for action in ("Rekey", "Verify")
    )
    with as_operator():
        node.call("resources", "action_cancel", run=verify)
        with pytest.raises(Denied):
            node.call("resources", "action_cancel", run=rekey)
    node.call("resources", "action_cancel", run=rekey)
    for run in (rekey, verify):
        assert node.call("resources", "action_wait", run=run)["state"] == "cancelled"


def test_the_audit_log_names_the_resource_that_an_apply_removes(node):
    begin_removal(node, "Vault")
    assert last_audited(node, "cluster_apply")["undefine"] == ["Vault a on n1"]
    assert last_audited(node, "declared_undefine") == {"class": "Vault", "declarations": ["old"], "keys": ["a"]}
