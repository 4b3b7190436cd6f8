"""A confirmed plan permits one attempt to delete or restore data. After a failure, covey waits for a decision."""

import covey
import pytest
import yaml
from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.management.declared.apply import halted_plan
from covey.components.management.declared.node.execution import journal
from covey.controllers.runtime.operations import Operations
from covey.errors import Denied, Failed, Refused
from covey.testing import clock, cluster
from support.bus.other_users import AS_OPERATOR, other_users
from support.declared.stores import site
from support.nodes.hosted_commands import with_commands

__all__ = ["clock", "cluster", "site"]  # fixtures

pytestmark = pytest.mark.slow

ALLOWED = {"yes": True, "if_reversible": False}


def write_file(site, resources):
    path = site.root / "cluster.yaml"
    path.write_text(yaml.safe_dump({"covey": 1, "resources": resources}))
    return path


def plan(site, resources, **options):
    return site.node.run(site.node.bus.cluster.plan(write_file(site, resources), prune=True, **options))


def apply(site, resources, **options):
    return site.node.run(site.node.bus.cluster.apply(write_file(site, resources), prune=True, **options))


def roll_back(site, version, **options):
    return site.node.run(site.node.bus.cluster.rollback(version, **options))


def account(site, **keys):
    return site.entries("new", classes=["Account"], **keys)


def mail(site):
    return site.objects["Account"]["new"].get("mail")


def steps(result):
    return [(row.action, bool(row.is_irreversible)) for row in result.node_changes]


def count_reports(site, text):
    """Return how many of drift, doctor and the plan of a file without resources mention a text."""
    reports = [
        site.node.call("dcm", "cluster_drift", timeout=60),
        site.node.call("dcm", "doctor", timeout=60),
        site.node.call("dcm", "cluster_apply", text="covey: 1", plan=True),
    ]
    return sum(text in str(report) for report in reports)


def halt_removal(site, monkeypatch, **keys):
    """Let the deletion of an account be refused, add mail, and return the version that declares the account."""

    async def refuse(*_):
        raise Failed("a client is connected")

    version = site.apply(account(site, **keys))["current_version"]
    site.objects["Account"]["new"]["mail"] = "older"
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Accounts, "undefine", refuse)
        with pytest.raises(Failed, match="a client is connected"):
            apply(site, {}, undefine=True, yes=True)
    site.objects["Account"]["new"]["mail"] = "newer"
    return version


def halt_restore(site, monkeypatch, **keys):
    """Let the restore of a deleted account fail halfway, and return the version that declares the account."""

    async def restore_without_mail(controller, resource, _point):
        await controller.define(resource, {"Content": "ours"})
        raise Failed("the disk is full")

    version = site.apply(account(site, **keys))["current_version"]
    site.objects["Account"]["new"]["mail"] = "unread"
    site.apply({})
    with monkeypatch.context() as patch:
        patch.setattr(site.plugin.Accounts, "restore", restore_without_mail)
        with pytest.raises(Failed, match="the disk is full"):
            roll_back(site, version)
    return version


def retry_without_confirmation(site, resources):
    site.node.call("resources", "rollout_retry")
    site.node.clock.advance("3s")
    site.node.call("dcm", "cluster_apply", text=write_file(site, resources).read_text(), prune=True)
    site.node.call("dcm", "node_offline")
    site.node.clock.advance("3s")
    site.node.call("dcm", "node_online")
    site.node.clock.advance("15s")


GUARDS = pytest.mark.parametrize("keys", [{}, {"rollout": {"at_once": 1}}], ids=["unguarded", "guarded"])


@GUARDS
def test_a_refused_deletion_waits_for_a_confirmed_plan_and_then_saves_the_newer_data(site, monkeypatch, keys):
    version = halt_removal(site, monkeypatch, **keys)
    retry_without_confirmation(site, {})
    assert mail(site) == "newer"
    assert count_reports(site, "a client is connected") == 3
    assert steps(plan(site, {})) == [("skip", False)]

    planned = plan(site, {}, undefine=True)
    assert (steps(planned), planned.node_changes[0].removal_note) == (
        [("undefine", True)],
        TEXTS[Cause.REPLACES_INTACT_COPY],
    )
    with pytest.raises(Refused, match="Try again to remove Account new on n1"):
        apply(site, {}, undefine=True, if_reversible=False)
    with pytest.raises(Refused, match="irreversible steps for Account new on n1"):
        apply(site, {}, undefine=True, yes=True)
    assert mail(site) == "newer"

    apply(site, {}, undefine=True, **ALLOWED)
    assert "new" not in site.objects["Account"]
    assert count_reports(site, "a client is connected") == 0
    roll_back(site, version)
    assert mail(site) == "newer"


@GUARDS
def test_a_failed_restore_waits_for_a_confirmed_plan(site, monkeypatch, keys):
    version = halt_restore(site, monkeypatch, **keys)
    retry_without_confirmation(site, account(site, **keys))
    assert mail(site) is None
    assert count_reports(site, "the disk is full") == 3

    planned = roll_back(site, version, plan=True)
    assert steps(planned) == [("define", True)] and planned.node_changes[0].note.startswith(TEXTS[Cause.OVERWRITES])
    with pytest.raises(Refused, match="Restore the saved copy of Account new on n1"):
        roll_back(site, version, if_reversible=False)
    with pytest.raises(Refused, match="irreversible steps for Account new on n1"):
        apply(site, account(site, **keys), yes=True)
    assert mail(site) is None

    roll_back(site, version, **ALLOWED)
    assert mail(site) == "unread"
    assert count_reports(site, "the disk is full") == 0


def test_the_remains_of_a_failed_restore_are_not_adopted_after_a_rollback(site, monkeypatch):
    version = halt_restore(site, monkeypatch)
    roll_back(site, version + 1, yes=True)
    assert count_reports(site, "the disk is full") == 3
    renamed = {"other": account(site)["Account-new"]}
    with pytest.raises(Refused, match="Restore the saved copy"):
        apply(site, renamed, if_reversible=False)
    apply(site, renamed, **ALLOWED)
    assert mail(site) == "unread"


@pytest.mark.parametrize("halt", [halt_restore, halt_removal])
def test_a_step_stays_halted_if_the_node_loses_its_journal(site, monkeypatch, halt):
    halt(site, monkeypatch)
    left = mail(site)
    site.node.clock.advance("3s")
    site.node.call("dcm", "node_offline")
    site.node.clock.advance("3s")
    (path,) = site.node.state.rglob(journal.FILE_NAME)
    path.unlink()
    site.node.call("dcm", "node_online")
    site.node.clock.advance("15s")
    assert count_reports(site, "is halted") == 3
    assert mail(site) == left

    if halt is halt_restore:
        apply(site, account(site), **ALLOWED)
        assert mail(site) == "unread"
    else:
        apply(site, {}, undefine=True, **ALLOWED)
        assert "new" not in site.objects["Account"]
    assert count_reports(site, "is halted") == 0


def test_removing_the_remains_of_a_failed_restore_keeps_the_copy(site, monkeypatch):
    version = halt_restore(site, monkeypatch)
    (row,) = [row for row in apply(site, {}, undefine=True, **ALLOWED).node_changes if row.action == "undefine"]
    assert (row.is_irreversible, row.removal_note) == (True, TEXTS[Cause.LOSES_REMAINS])
    assert "new" not in site.objects["Account"]
    roll_back(site, version)
    assert mail(site) == "unread"


@pytest.mark.parametrize(("halt", "kept"), [(halt_removal, "newer"), (halt_restore, None)])
def test_keep_ends_a_halted_step_and_leaves_the_resource(site, monkeypatch, halt, kept):
    halt(site, monkeypatch)
    site.node.call("resources", "keep", cls="Account", key="new")
    site.node.clock.advance("6s")
    assert site.node.call("dcm", "cluster_halted_steps") == []
    assert steps(apply(site, account(site))) == []
    assert mail(site) == kept


@GUARDS
def test_a_rollback_ends_a_halted_deletion_without_restoring_the_older_copy(site, monkeypatch, keys):
    version = halt_removal(site, monkeypatch, **keys)
    assert steps(roll_back(site, version, yes=True)) == [("skip", False)]
    assert mail(site) == "newer"
    assert count_reports(site, "a client is connected") == 0


def test_the_command_asks_before_another_attempt_and_refuses_it_by_default(site, monkeypatch):
    halt_restore(site, monkeypatch)
    (node,) = with_commands([site.node])
    command = ("cluster", "apply", str(write_file(site, account(site))))
    assert "Restore the saved copy of Account new on n1?" in node.covey(*command, "--allow-irreversible").err
    assert node.covey(*command, "--yes").code == 5
    assert mail(site) is None
    assert "the halted steps get another attempt" in node.covey(*command, "--yes", "--allow-irreversible").out
    assert mail(site) == "unread"


def test_a_confirmation_permits_only_the_attempt_after_the_one_that_its_plan_has_shown(site, monkeypatch):
    calls = []

    async def refuse(*_):
        calls.append("undefine")
        raise Failed("another client is connected")

    halt_removal(site, monkeypatch)
    monkeypatch.setattr(site.plugin.Accounts, "undefine", refuse)
    shown = [row["halted_step"] for row in site.node.call("dcm", "cluster_halted_steps")]
    for _ in range(2):
        site.node.call("dcm", "cluster_apply", text="{covey: 1, resources: {}}", attempts=shown)
        site.node.clock.advance("10s")
    assert calls == ["undefine"]


@pytest.mark.parametrize("halt", [halt_removal, halt_restore])
def test_the_file_of_another_owner_shows_a_halted_step_but_does_not_repeat_it(site, monkeypatch, halt):
    halt(site, monkeypatch)
    path = site.root / "web.yaml"
    path.write_text("{covey: 1, owner: web, resources: {}}")
    assert steps(site.node.run(site.node.bus.cluster.plan(path, prune=True, undefine=True))) == [("skip", False)]


def test_another_attempt_needs_the_role_of_its_class(site, monkeypatch):
    halt_removal(site, monkeypatch)
    monkeypatch.setattr(halted_plan, "requires_admin", lambda _: True)

    async def apply_as_operator():
        async with covey.connect(site.node.state, name=AS_OPERATOR) as bus:
            await bus.cluster.apply(write_file(site, {}), undefine=True, **ALLOWED)

    with other_users(), pytest.raises(Denied) as denied:
        site.node.run(apply_as_operator())
    assert denied.value.hint == "an admin must confirm another attempt for Account new"


def test_save_and_restore_get_five_minutes(site, monkeypatch):
    real = Operations.call
    deadlines = {}

    def note_deadline(*arguments, name, deadline, **keywords):
        deadlines[name] = deadline
        return real(*arguments, name=name, deadline=deadline, **keywords)

    version = site.apply(account(site))["current_version"]
    monkeypatch.setattr(Operations, "call", note_deadline)
    site.apply({})
    site.roll_back(version)
    assert [round(deadlines[name], -1) for name in ("save", "undefine", "restore")] == [300, 10, 300]
