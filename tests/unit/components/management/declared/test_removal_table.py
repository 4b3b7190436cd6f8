"""Every cell of the removal table, and what a plan makes of the rows of online and offline nodes."""

import msgspec
import pytest
from covey.bus.messages import Role
from covey.components.interfaces.resources import DeclaredChange
from covey.components.management.declared.apply.removal_decisions import RemovalDecisions
from covey.components.management.declared.model.removal_table import Ability, Origin, Reason, decide
from covey.components.management.declared.model.removals import Removals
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


def rollback():
    file = ClusterFile("", "", True, is_rollback=True)
    classes = {name: [CLASSES[name]] for name in ("File", "Page")}
    return RemovalDecisions(file, classes, {})


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"origin": "created"}, "delete delete! delete!"),
        ({"origin": "created", "has_copy": False}, "delete delete delete!"),
        ({"origin": "created", "has_copy": True}, "delete delete! delete!"),
        ({"origin": "adopted"}, "restore restore! leave"),
        ({"origin": "unknown"}, "restore restore! leave"),
        ({}, "restore restore! leave"),
    ],
)
def test_a_rollback_plans_a_deletion_only_for_what_covey_has_created(fields, expected):
    rows = [DeclaredChange("a", cls, "a", "release", "", **fields) for cls in ("File", "Page", "Bucket")]
    assert [cell(rollback().decide(row, "n1")) for row in rows] == expected.split()


def test_a_rollback_stores_no_deletion_for_a_node_that_has_not_told_the_origin():
    with pytest.raises(ChangedMeanwhile):
        rollback().list_allowed([("Bucket", "a", "n1")], [])


@pytest.mark.parametrize(("cls", "is_reversible"), [("File", True), ("Bucket", False)])
def test_a_removal_as_0_5_0_stores_it_is_reversible_only_for_a_file(cls, is_reversible):
    item = {
        "name": "a",
        "class": cls,
        "key": "a",
        "values": {"Path": "a"},
        "token": 7,
        "nodes": [1],
        "role": Role.ADMIN,
    }
    (removal,) = msgspec.convert({"items": [item], "definitions": {"1": "id"}}, Removals).tombstones().values()
    assert removal.is_reversible == is_reversible
    # Journals have a digest of this form.
    assert msgspec.to_builtins(removal.tombstone.identity) == {
        "token": 7,
        "role": Role.ADMIN,
        "settings": 0,
        "restores": False,
    }
