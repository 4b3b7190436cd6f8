"""Every cell of the removal table, and what a plan makes of the rows of older and offline nodes."""

import pytest
from covey.components.interfaces.resources import DeclaredChange
from covey.components.management.declared.apply.removal_decisions import RemovalDecisions
from covey.components.management.declared.model.removal_table import Ability, Origin, Reason, decide
from covey.components.sections.plan import ClusterFile
from covey.errors import ChangedMeanwhile
from support.declared.hosts import CLASSES

# The columns are the abilities RESTORE, DELETE, NONE and MANAGE. "!" marks what is irreversible.
TABLE = {
    (Reason.DROPPED, True): "delete delete! refuse leave",
    (Reason.DROPPED, False): "delete delete! refuse leave",
    (Reason.DROPPED, Origin.FOREIGN): "leave leave leave leave",
    (Reason.ROLLED_BACK, True): "delete delete! refuse leave",
    (Reason.ROLLED_BACK, False): "restore! leave leave leave",
    (Reason.SLIP, True): "leave leave leave leave",
    (Reason.SLIP, False): "leave leave leave leave",
}


def cell(decision):
    return decision.outcome + "!" * decision.is_irreversible


@pytest.mark.parametrize("origin", Origin)
@pytest.mark.parametrize("reason", Reason)
def test_each_cell(reason, origin):
    cells = [cell(decide(reason, origin, ability)) for ability in Ability]
    assert cells == (TABLE.get((reason, origin)) or TABLE[reason, origin is Origin.CREATED]).split()


def rollback(oldest):
    file = ClusterFile("", "", True, is_rollback=True)
    classes = {name: [CLASSES[name]] for name in ("File", "Page")}
    return RemovalDecisions(file, classes, {}, nodes_use_table=oldest >= "0.7", nodes_mark_adopted=oldest >= "0.6")


@pytest.mark.parametrize(
    ("oldest", "fields", "expected"),
    [
        ("0.4", {}, "restore leave leave"),
        ("0.6", {}, "delete delete! delete!"),
        ("0.6", {"is_adopted": True}, "restore restore! leave"),
        ("0.6", {"is_failed": True}, "restore leave leave"),
        ("0.6", {"origin": "unknown"}, "restore leave leave"),
        ("0.7", {"origin": "created"}, "delete delete! delete!"),
        ("0.8", {"origin": "created", "has_copy": False}, "delete delete delete!"),
        ("0.8", {"origin": "created", "has_copy": True}, "delete delete! delete!"),
        ("0.7", {"origin": "unknown"}, "restore restore! leave"),
    ],
)
def test_a_rollback_plans_only_what_the_oldest_node_would_do(oldest, fields, expected):
    rows = [DeclaredChange("a", cls, "a", "release", "", **fields) for cls in ("File", "Page", "Bucket")]
    assert [cell(rollback(oldest).decide(row, "n1")) for row in rows] == expected.split()


def test_a_rollback_stores_no_deletion_for_a_node_that_has_not_told_the_origin():
    with pytest.raises(ChangedMeanwhile):
        rollback("0.6").list_allowed([("Bucket", "a", "n1")], [])
