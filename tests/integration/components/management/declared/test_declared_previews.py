"""A plan shows a controller's warnings to those whose role may change its class, and to nobody else."""

import importlib
import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.testing import HostedCluster, HostedNode, clock, cluster
from support.bus.other_users import AS_OPERATOR, other_users
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
import covey

roles = {"Shelf": "operator", "Vault": "admin"}
texts, previewed = {}, []


class Stores(covey.Controller, covey.Previewable):
    def describe(self):
        name = {"type": "string", "kind": "persistent"}
        attributes = {"Name": name, "Text": name | {"writable": True}}
        common = {"version": 1, "key": ["Name"], "attributes": attributes, "actions": {"Dust": {}}}
        return {"covey": 4, "classes": {cls: common | {"change_role": role} for cls, role in roles.items()}}

    async def discover(self):
        return [covey.Found(cls, key={"Name": name}, Text=text) for (cls, name), text in texts.items()]

    async def set(self, resource, values):
        texts[resource.class_name, resource.key["Name"]] = values["Text"]

    define = set

    async def undefine(self, resource):
        del texts[resource.class_name, resource.key["Name"]]

    async def run(self, resource, action, arguments):
        pass

    async def preview(self, resource, proposal):
        name = resource.key["Name"]
        previewed.append(name)
        is_found = name == "unlisted" or (resource.class_name, name) in texts
        warning = "it is full" if proposal.is_removal else "it is dusty"
        return covey.Preview(attributes={} if is_found else None, warnings=[warning])
"""


@pytest.fixture
def backend(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    put_package(tmp_path, "covey-shelves", {"shelves/__init__.py": CODE}, {"shelves": "shelves:Stores"})
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("shelves")
    del sys.modules["shelves"]


@pytest.fixture
def node(backend: Any, cluster: Callable[..., HostedCluster]) -> Iterator[HostedNode]:
    with other_users():
        node = cluster(controllers={"shelves": {}})[1]
        node.clock.advance("2s")
        yield node


def entry(cls: str, name: str, **keys: Any) -> dict[str, Any]:
    return {name: {"class": cls, "values": {"Name": name, "Text": "declared"}, **keys}}


def apply(node: HostedNode, entries: dict[str, Any], *, is_admin: bool, **options: Any) -> list[str]:
    """Return the warnings of an apply."""

    async def call() -> Any:
        async with covey.connect(node.state, **({} if is_admin else {"name": AS_OPERATOR})) as bus:
            text = json.dumps({"covey": 1, "resources": entries})
            return await bus.call("dcm", "cluster_apply", text=text, timeout=60, **options)

    result = node.run(call())
    node.clock.advance("3s")
    return result.get("warnings", [])


REMOVAL = {"plan": True, "prune": True, "undefine": [("Shelf", "top", "n1")]}


@pytest.mark.parametrize("is_admin", [False, True])
def test_an_operators_declaration_gets_the_warnings_of_its_class(node: HostedNode, is_admin: bool) -> None:
    assert apply(node, entry("Shelf", "top"), is_admin=False) == ["on n1, resources/top: it is dusty"]
    assert apply(node, {}, is_admin=is_admin, **REMOVAL) == ["on n1, resources/top: it is full"]


def test_an_operator_may_name_an_unlisted_resource_of_such_a_class_in_on_change(node: HostedNode) -> None:
    on_change = [{"class": cls, "key": "unlisted", "action": "Dust"} for cls in ("Shelf", "Vault")]
    warnings = apply(node, entry("Shelf", "top", on_change=on_change), is_admin=False, plan=True)
    assert len([each for each in warnings if "`on_change` fails" in each]) == 1


def test_an_admin_gets_the_warnings_of_a_class_that_has_become_stricter(backend: Any, node: HostedNode) -> None:
    apply(node, entry("Shelf", "top"), is_admin=False)
    backend.roles["Shelf"] = "admin"
    node.call("dcm", "plugin_restart", name="shelves", timeout=60)
    node.clock.advance("3s")
    assert "it is full" not in str(apply(node, {}, is_admin=False, **REMOVAL))
    assert apply(node, {}, is_admin=True, **REMOVAL) == ["on n1, resources/top: it is full"]


def test_an_operator_gets_no_warning_of_a_class_that_requires_an_admin(backend: Any, node: HostedNode) -> None:
    assert "dusty" not in str(apply(node, entry("Vault", "safe"), is_admin=False, plan=True))
    assert not backend.previewed

    apply(node, entry("Vault", "safe", drift="report"), is_admin=True)
    backend.texts["Vault", "safe"] = "edited"
    own = "on n1, resources/top: it is dusty"
    assert apply(node, entry("Shelf", "top"), is_admin=True, plan=True) == ["on n1, resources/safe: it is dusty", own]
    assert apply(node, entry("Shelf", "top"), is_admin=False, plan=True) == [own]
