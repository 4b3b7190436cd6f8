"""The catalog of a node's classes: their owners, versions and dependencies."""

from typing import Any

import pytest
from covey.controllers.schema.catalog import Catalog
from covey.controllers.schema.classes import Attribute, ClassDescription
from covey.errors import CycleError, PluginError, ResourceNotFound


def make_class(name: str, controller: str = "c", **fields: Any) -> ClassDescription:
    attributes = fields.pop("attributes", (Attribute(name="Id", type="string", kind="persistent"),))
    return ClassDescription(
        name=name, controller=controller, version=fields.pop("version", 1), key=("Id",), attributes=attributes, **fields
    )


def test_catalog_records_each_class_with_its_controller() -> None:
    catalog = Catalog()
    catalog.add("b", [make_class("Zebra", "b"), make_class("Apple", "b", version=3)])
    catalog.add("a", [make_class("Melon", "a")])
    assert [(name, version, owner) for name, (version, _, owner) in catalog.versions().items()] == [
        ("Apple", 3, "b"),
        ("Melon", 1, "a"),
        ("Zebra", 1, "b"),
    ]
    assert catalog.versions()["Melon"][1] == catalog.get("Melon").fingerprint
    catalog.add("b", [make_class("Pear", "b")])
    assert list(catalog.versions()) == ["Melon", "Pear"]
    assert (catalog.owner("Pear"), catalog.owner("Apple")) == ("b", "")


def test_second_owner_of_a_class_is_rejected_without_changes() -> None:
    catalog = Catalog()
    catalog.add("first", [make_class("Disk")])
    catalog.add("second", [make_class("Tape")])
    with pytest.raises(PluginError, match="class Disk already belongs to the controller 'first'"):
        catalog.add("second", [make_class("Drum"), make_class("Disk", "first")])  # The declared owner is ignored.
    assert [(name, entry[2]) for name, entry in catalog.versions().items()] == [("Disk", "first"), ("Tape", "second")]


def test_reserved_class_is_refused_to_other_controllers() -> None:
    catalog = Catalog()
    catalog.reserve({"Host": (1, "print", "host")})
    with pytest.raises(PluginError, match="class Host already belongs to the controller 'host'"):
        catalog.add("copycat", [make_class("Host")])
    assert catalog.owner("Host") == ""
    catalog.add("host", [make_class("Host")])
    assert catalog.owner("Host") == "host"


def test_unknown_class_gets_a_suggestion() -> None:
    catalog = Catalog()
    with pytest.raises(ResourceNotFound) as caught:
        catalog.get("FileSystem")
    assert caught.value.hint == "known: none"
    catalog.add("c", [make_class("FileSystem"), make_class("Host")])
    with pytest.raises(ResourceNotFound) as caught:
        catalog.get("FileSytem")
    assert caught.value.hint == "did you mean FileSystem? known: FileSystem, Host"


def test_controller_awaits_the_owners_of_its_dependencies() -> None:
    catalog = Catalog()
    catalog.add("a", [make_class("A", depends=("C", "Absent", "A2")), make_class("A2", depends=("B",))])
    assert catalog.awaited("a") == ([], ["Absent", "B", "C"])
    catalog.add("b", [make_class("B"), make_class("C", depends=("B",))])
    assert catalog.awaited("a") == (["b"], ["Absent"])
    assert catalog.awaited("b") == ([], [])


def test_dependency_cycle_is_reported_without_changes() -> None:
    catalog = Catalog()
    catalog.add("a", [make_class("A", depends=("B",))])
    catalog.add("b", [make_class("B", depends=("C",)), make_class("B2")])
    with pytest.raises(CycleError, match="c -> a -> b -> c"):
        catalog.add("c", [make_class("C", depends=("A",))])
    assert catalog.owner("C") == ""
    catalog.add("c", [make_class("C")])
    assert catalog.owner("C") == "c"
