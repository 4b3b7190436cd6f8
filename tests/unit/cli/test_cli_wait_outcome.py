"""`--wait` fails if its change was rolled back, or its removal skipped."""

import pytest
from covey.components.interfaces.cluster_file import Applied, ChangeSummary, NodeChange, VersionSummary
from covey.components.interfaces.rollouts import RolloutNode, RolloutStatus
from covey.components.operations.outcome import require_carried_out
from covey.errors import Failed


def version(number, command, name="site", **fields):
    return VersionSummary(number, "", "ann@n1", command, 1, [ChangeSummary("resources", name, "update")], **fields)


def check(*history, note="", action="undefine", removal="delete"):
    rows = [NodeChange("resources", "site", ["n1"], "File", "/site", action, "", removal=removal)]
    rows.append(NodeChange("resources", "declined", ["n1"], "File", "/declined", "undefine", "", removal="restore"))
    applied = Applied(plan=False, changed=True, changes=[], node_changes=rows, kept={}, revision=1, current_version=5)
    rollout = RolloutStatus("complete", "", None, 2, [], [RolloutNode(1, "n1", "done", message=note)], "", "")
    require_carried_out(applied, {"site"}, rollout, history)


def test_only_a_later_rollback_of_its_own_declaration_fails_the_wait():
    check(version(5, "cluster rollback 3"), version(6, "cluster apply"), version(7, "cluster rollback 4", "other"))
    check(version(6, "cluster rollback 4"), version(7, "cluster rollback 5"))
    with pytest.raises(Failed, match="ann@n1 has rolled back resources/site in version 6"):
        check(version(6, "cluster rollback 4 --owner web"))


def test_only_a_planned_removal_counts_as_skipped():
    check(note="resources/site stays: it is not empty", action="release")
    check(
        version(5, "cluster apply", skipped_removals=["site"]), note="resources/site stays: not ours", removal="restore"
    )
    with pytest.raises(Failed, match=r"skipped on n1: .* not empty"):
        check(note="resources/site stays: it is not empty")
    with pytest.raises(Failed, match="resource keep"):
        check(version(5, "cluster apply", skipped_removals=["site"]))
