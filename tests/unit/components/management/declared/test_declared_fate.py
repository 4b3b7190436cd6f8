"""Every cell of the manual's table of removals, and what a plan makes of the rows of online and offline nodes."""

import msgspec
import pytest
from covey.bus.messages import Role
from covey.components.interfaces.cluster_file import NodeChange
from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.interfaces.resources import Ability, DeclaredChange, Origin
from covey.components.management.declared.apply.fates import Fates, explain_row
from covey.components.management.declared.model.fate import Circumstances, decide_fate
from covey.components.management.declared.model.removals import Removals
from covey.components.sections.plan import ClusterFile
from covey.errors import ChangedMeanwhile
from support.declared.hosts import CLASSES

REASONS = {"dropped": Circumstances(), "rolled back": Circumstances(is_rollback=True), "slip": Circumstances(slip="?")}

# The columns are the abilities RESTORE, DELETE, NONE and MANAGE. "!" marks what is irreversible.
TABLE = {
    ("dropped", True): "delete delete! refuse leave",
    ("dropped", False): "delete delete! refuse leave",
    ("dropped", Origin.FOREIGN): "leave leave leave leave",
    ("rolled back", True): "delete delete! refuse leave",
    ("rolled back", False): "restore! leave leave leave",
    ("slip", True): "leave leave leave leave",
    ("slip", False): "leave leave leave leave",
}


def cell(fate):
    row = explain_row(NodeChange("resources", "a", ["n1"], "Page", "a", "release", "", fate=fate))
    return row.removal + "!" * bool(row.is_irreversible)


@pytest.mark.parametrize("origin", Origin)
@pytest.mark.parametrize("reason", REASONS)
def test_each_cell(reason, origin):
    rows = [DeclaredChange("a", "Page", "a", "release", "", origin=origin, ability=x, has_copy=False) for x in Ability]
    cells = [cell(decide_fate(row, REASONS[reason])) for row in rows]
    assert cells == (TABLE.get((reason, origin)) or TABLE[reason, origin is Origin.CREATED]).split()


def test_each_cause_has_a_text():
    assert list(TEXTS) == list(Cause)


def rollback():
    file = ClusterFile("", "", True, is_rollback=True)
    classes = {name: [CLASSES[name]] for name in ("File", "Page")}
    return Fates(file, classes, {})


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
    common = {"name": "a", "key": "a", "action": "release", "note": ""} | fields
    rows = msgspec.convert([common | {"class": cls} for cls in ("File", "Page", "Bucket")], list[DeclaredChange])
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
