"""Contract tests of a controller with several classes and a remote backend."""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.controllers.kit import contract_tests
from covey.controllers.kit.contract_tests import Skipped, contract_of

YAML = """
covey: 5
controller: sql
classes:
  Database:
    version: 1
    key: [Name]
    depends: [Role]
    settle: 5s
    attributes:
      Name: {type: string, kind: persistent}
      Encoding: {type: string, kind: persistent, optional: true, create_only: true}
      Size: {type: uint64, kind: dynamic}
  Role:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
"""
DEFINE = {"Database": {"Name": "Shop", "Encoding": "UTF8"}, "Role": {"Name": "ann"}}

objects: dict[tuple[str, str], dict[str, Any]] = {}


class Sql(covey.Controller):
    """A database needs the role ann, which cannot be dropped before it."""

    description = "sql.yaml"

    def discover(self) -> Iterator[covey.Found]:
        for (cls, name), values in objects.items():
            yield covey.Found(cls, key={"Name": name}, **values)

    def read(self, resource: covey.Resource) -> dict[str, Any]:
        return {"Size": 1}

    def define(self, resource: covey.Resource, values: dict[str, Any]) -> Any:
        if resource.class_name == "Database" and ("Role", "ann") not in objects:
            raise covey.Failed("there is no role ann")
        objects[resource.class_name, resource.key["Name"]] = values

    def undefine(self, resource: covey.Resource) -> None:
        if resource.class_name == "Role" and len(objects) > 1:
            raise covey.Failed("it owns a database")
        objects.pop((resource.class_name, resource.key["Name"]), None)


class Late(Sql):
    hidden_for = 0

    def discover(self) -> Iterator[covey.Found]:
        self.hidden_for -= 1
        return (found for found in super().discover() if found.class_name == "Role" or self.hidden_for < 0)

    def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        super().define(resource, values)
        self.hidden_for = 3


class Limited(Sql):
    calls = 0

    def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        self.calls += 1
        if self.calls == 1:
            raise covey.Retry("too many requests", after=0.001)
        super().define(resource, values)


class Lowering(Sql):
    def define(self, resource: covey.Resource, values: dict[str, Any]) -> Any:
        key = {"Name": resource.key["Name"].lower()}
        super().define(covey.Resource(resource.class_name, key, ""), values)
        return key


class FailingHalfway(Sql):
    def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        super().define(resource, values)
        if resource.class_name == "Database":
            raise covey.Failed("gateway timeout")


class Permanent(Sql):
    undefine = covey.Controller.undefine


@pytest.fixture(autouse=True)
def description_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "sql.yaml").write_text(YAML)
    monkeypatch.setattr(sys.modules[__name__], "__file__", str(tmp_path / "module.py"))
    monkeypatch.setattr(contract_tests, "LOOK_INTERVAL_SECONDS", 0.001)


def outcomes(controller: type[covey.Controller], define: dict[str, Any] = DEFINE) -> dict[str, str]:
    """Return the message of each test, which is empty if it has passed. None may leave an object behind."""
    contract = contract_of(controller, define=define)
    results = {}
    for promise in contract.promises():
        try:
            contract.keep(promise)
            results[promise.name] = ""
        except (AssertionError, Skipped) as problem:
            results[promise.name] = str(problem)
        assert objects == {}, promise.name
    return results


@pytest.mark.parametrize("controller", [Sql, Late, Limited])
def test_classes_are_tested_after_their_dependencies(controller: type[covey.Controller]) -> None:
    results = outcomes(controller)
    for cls in DEFINE:
        assert results.pop(f"{cls}-undefine-at-once").startswith("creates several resources")
    assert not any(results.values())
    assert [name for name in results if name.endswith("-define")] == ["Role-define", "Database-define"]


@pytest.mark.parametrize(("controller", "message"), [(Lowering, "created as 'shop'"), (FailingHalfway, "timeout")])
def test_a_failed_define_is_cleaned_up(controller: type[covey.Controller], message: str) -> None:
    assert message in outcomes(controller)["Database-define"]


def test_each_define_that_is_not_run_is_named() -> None:
    with pytest.warns(UserWarning, match="define of Rolle was requested but not run"):
        assert 'define={"Role"' in outcomes(Sql, {"Rolle": {}})["Role-define"]
    with pytest.warns(UserWarning, match="does not implement undefine"):
        assert "undefine" in outcomes(Permanent)["Role-define"]
