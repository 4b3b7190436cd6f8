"""A valid controller passes its contract tests, and each kind of fault fails the matching test."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.controllers.kit.contract_tests import Skipped, contract_of

YAML = """
covey: 1
controller: shelf
classes:
  Box:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Label: {type: string, kind: persistent, writable: true, required: true}
      Weight: {type: float64, kind: dynamic, unit: kg}
    actions:
      Open: {result: {Full: {type: bool}}}
"""
BOXES = [{"Name": "b", "Label": "bread"}, {"Name": "c", "Label": "cheese"}]


class Shelf(covey.Controller):
    """Keeps its boxes in the class, because real resources outlive a controller instance."""

    description = "shelf.yaml"
    boxes: dict[str, str] = {"a": "apples"}

    def discover(self) -> Iterator[covey.Found]:
        for name, label in self.boxes.items():
            yield covey.Found("Box", key={"Name": name}, Label=label)

    def read(self, resource: covey.Resource) -> dict[str, Any]:
        if resource.key["Name"] not in self.boxes:
            raise covey.Failed("there is no such box")
        return {"Weight": 1.5}

    def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        self.boxes[resource.key["Name"]] = values["Label"]

    def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        self.boxes[resource.key["Name"]] = values["Label"]

    def undefine(self, resource: covey.Resource) -> None:
        self.boxes.pop(resource.key["Name"], None)

    @covey.action("Box", "Open")
    def open(self, resource: covey.Resource) -> dict[str, Any]:
        return {"Full": True}


@pytest.fixture(autouse=True)
def description_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "shelf.yaml").write_text(YAML)
    monkeypatch.setattr(sys.modules[__name__], "__file__", str(tmp_path / "module.py"))


def failed_contract_tests(controller: type[covey.Controller], only: str = "") -> dict[str, str]:
    """Return the message of each contract test that fails, by name."""
    given: dict[str, Any] = {"actions": {"Box.Open": {}}, "define": {"Box": BOXES}}
    contract = contract_of(controller, **given)
    failures = {}
    for promise in (promise for promise in contract.promises() if only in ("", promise.name)):
        try:
            contract.keep(promise)
        except AssertionError as problem:
            failures[promise.name] = str(problem)
    return failures


def test_valid_controller_passes_all_contract_tests() -> None:
    assert failed_contract_tests(Shelf) == {}
    assert Shelf.boxes == {"a": "apples"}


def test_tests_with_side_effects_are_skipped_unless_enabled() -> None:
    contract = contract_of(Shelf)
    skipped = []
    for promise in contract.promises():
        try:
            contract.keep(promise)
        except Skipped as detail:
            skipped.append((promise.name, str(detail).partition(":")[0]))
    assert skipped == [
        ("Box-define", "creates a resource"),
        ("Box-undefine-at-once", "creates a resource"),
        ("Box-Open", "may have side effects"),
    ]


class UnstableKeys(Shelf):
    seen: list[int] = []

    def discover(self) -> Iterator[covey.Found]:
        self.seen.append(1)
        yield covey.Found("Box", key={"Name": str(len(self.seen))}, Label="")


class RaisesKeyError(Shelf):
    def __init__(self) -> None:
        self.known: set[str] = set()

    def read(self, resource: covey.Resource) -> dict[str, Any]:
        return {"Weight": {"a": 1.0}[resource.key["Name"]]}  # A missing box raises KeyError.


class ReportsNothing(Shelf):
    def read(self, resource: covey.Resource) -> dict[str, Any]:
        return {}


class NotConcurrent(Shelf):
    """Fails on concurrent reads."""

    boxes = {"a": "apples", "c": "pears"}
    busy = False

    async def read(self, resource: covey.Resource) -> dict[str, Any]:
        import asyncio

        if self.busy:
            raise RuntimeError("busy")
        self.busy = True
        await asyncio.sleep(0.1)
        self.busy = False
        return {"Weight": 1}


class ActionWorksOnce(Shelf):
    """Its action works only the first time."""

    opened = False

    @covey.action("Box", "Open")
    def open(self, resource: covey.Resource) -> dict[str, Any]:
        assert not self.opened
        self.opened = True
        return {"Full": True}


class IgnoresDefine(Shelf):
    def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        """Report success without doing anything."""


class IgnoresUndefine(Shelf):
    boxes = {"a": "apples"}

    def undefine(self, resource: covey.Resource) -> None:
        """Report success without doing anything."""


class ReportsWrongType(Shelf):
    def discover(self) -> Iterator[covey.Found]:
        yield covey.Found("Box", key={"Name": "a"}, Label=3)


@pytest.mark.parametrize(
    ("controller", "promise", "expected_text"),
    [
        (UnstableKeys, "discover-again", "is gone"),
        (RaisesKeyError, "Box-read-what-is-not-there", "raise covey.Failed"),
        (ReportsNothing, "Box-read", "Box.Weight is declared but never reported"),
        (NotConcurrent, "Box-read-at-once", "busy"),
        (ActionWorksOnce, "Box-Open", "AssertionError"),
        (IgnoresDefine, "Box-define", "discover does not find it"),
        (IgnoresUndefine, "Box-define", "still finds it"),
        (ReportsWrongType, "discover", "3 is not a valid string"),
        (covey.Controller, "description", "has no description file"),
    ],
)
def test_faulty_controller_fails_the_matching_contract_test(
    controller: type[covey.Controller], promise: str, expected_text: str
) -> None:
    failures = failed_contract_tests(controller, only=promise)
    assert expected_text in failures[promise], failures


def test_the_supplied_resource_is_defined_for_each_test_on_an_empty_host() -> None:
    opened = []

    class Empty(Shelf):
        boxes: dict[str, str] = {}

        @covey.action("Box", "Open")
        def open(self, resource: covey.Resource) -> dict[str, Any]:
            opened.append(resource.key["Name"])
            return {"Full": True}

    assert failed_contract_tests(Empty) == {}
    assert opened == ["b", "b"] and Empty.boxes == {}


@pytest.mark.parametrize(
    ("action", "test", "reason"), [("Box.Open", "Box-Open", "no Box"), ("Box.Opn", "description", "not declared")]
)
def test_a_requested_action_that_is_not_run_gives_a_warning(action: str, test: str, reason: str) -> None:
    class Empty(Shelf):
        boxes: dict[str, str] = {}

    contract = contract_of(Empty, actions={action: {}})
    with pytest.warns(UserWarning, match=f"{action} was requested but not run: .*{reason}"), suppress(Skipped):
        contract.keep(next(promise for promise in contract.promises() if promise.name == test))


def test_a_supplied_resource_that_already_exists_is_left_alone() -> None:
    class Stocked(Shelf):
        boxes = {"b": "butter"}

    failures = failed_contract_tests(Stocked)
    assert "already exists" in failures["Box-define"] and "already exists" in failures["Box-Open"]
    assert Stocked.boxes == {"b": "butter"}


def test_a_second_set_must_change_nothing() -> None:
    class Appending(Shelf):
        def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
            self.boxes[resource.key["Name"]] += values["Label"]

    assert "a second set changed the resource" in failed_contract_tests(Appending, "Box-define")["Box-define"]


def test_set_runs_only_on_request_and_must_have_an_effect() -> None:
    class Ignoring(Shelf):
        def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
            pass

    assert "Box-set" not in [promise.name for promise in contract_of(Ignoring).promises()]
    contract = contract_of(Ignoring, set={"Box": {"Label": "pears"}})
    with pytest.raises(AssertionError, match=r"but discover reports .*apples"):
        contract.keep(next(promise for promise in contract.promises() if promise.name == "Box-set"))


class RacingRewrites(Shelf):
    """Reads all boxes, waits until the other removal has read them too, and writes them back without its own."""

    def __init__(self) -> None:
        self.both_have_read = asyncio.Event()
        self.readers = 0

    async def undefine(self, resource: covey.Resource) -> None:
        kept = {name: label for name, label in self.boxes.items() if name != resource.key["Name"]}
        self.readers += 1
        if self.readers == len(BOXES):
            self.both_have_read.set()
        await self.both_have_read.wait()
        self.boxes.clear()
        self.boxes.update(kept)


def test_concurrent_removals_that_undo_each_other_fail_the_contract() -> None:
    (message,) = failed_contract_tests(RacingRewrites, "Box-undefine-at-once").values()
    assert "was undefined together with others, but still exists" in message
    assert Shelf.boxes == {"a": "apples"}


class ConsumingItsCopy(Shelf, covey.Restorable):
    copies: dict[str, str] = {}

    def save(self, resource: covey.Resource, point: str) -> None:
        self.copies[point] = self.boxes.get(resource.key["Name"], "")

    def restore(self, resource: covey.Resource, point: str) -> dict[str, Any] | None:
        if label := self.copies.pop(point, ""):
            self.boxes[resource.key["Name"]] = label
        return {"Label": label} if label else None


def test_a_restoration_that_consumes_its_copy_fails_the_contract() -> None:
    (message,) = failed_contract_tests(ConsumingItsCopy, "Box-restore-again").values()
    assert "restore did not work a second time with the same copy" in message


class ForgettingItsCopy(ConsumingItsCopy):
    def has_removal_copy(self, resource: covey.Resource) -> bool:
        return bool(self.copies.get("removal"))


def test_a_controller_that_denies_a_restored_copy_fails_the_contract() -> None:
    (message,) = failed_contract_tests(ForgettingItsCopy, "Box-has-removal-copy").values()
    assert "has_removal_copy returned False after a restoration" in message
