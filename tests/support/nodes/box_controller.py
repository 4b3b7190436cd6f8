"""A small controller to subclass, and the fixture `start`, which runs it on a node in this process."""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

import covey
import pytest
from covey.controllers.kit.temporary_install import install_for_test
from covey.testing import Clock, HostedNode, _place, hosted_cluster


class Boxes(covey.Controller):
    """The base of the controllers under test."""

    names: tuple[str, ...] = ("a",)

    def describe(self) -> Any:
        attributes = {
            "Name": {"type": "string", "kind": "persistent"},
            "Keep": {"type": "uint32", "kind": "persistent", "writable": True, "default": 7},
            "Weight": {"type": "uint32", "kind": "dynamic"},
        }
        actions = {"Tell": {"summary": "Return Keep.", "result": {"Keep": {"type": "uint32"}}}}
        box = {"version": 1, "key": ["Name"], "attributes": attributes, "actions": actions, "poll": {"every": "1m"}}
        return {"Box": box}

    def discover(self) -> Any:
        return [covey.Found("Box", key={"Name": name}) for name in self.names]

    def read(self, resource: covey.Resource) -> Any:
        return {"Weight": int(resource.poll_interval)}

    def set(self, resource: covey.Resource, values: dict[str, Any]) -> None: ...

    def run(self, resource: covey.Resource, action: str, arguments: dict[str, Any]) -> Any:
        return {"Keep": resource.attributes["Keep"]}


Start = Callable[..., HostedNode]


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def start(stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    def started(controller: type[Boxes], others: dict[str, Any] | None = None, **settings: Any) -> HostedNode:
        module = ModuleType("covey_boxes")
        module.__spec__ = spec_from_file_location(module.__name__, inspect.getfile(controller))  # This locates errors.
        module.Boxes = controller  # type: ignore[attr-defined]
        monkeypatch.setitem(sys.modules, module.__name__, module)
        project = '[project]\nname = "covey-boxes"\n[project.entry-points."covey.controllers"]\n'
        (tmp_path / "pyproject.toml").write_text(project + 'boxes = "covey_boxes:Boxes"\n')
        stack.callback(install_for_test(tmp_path))
        clock = stack.enter_context(closing(Clock()))
        node = stack.enter_context(hosted_cluster(clock, *_place(1), {"boxes": settings, **(others or {})}))[1]
        clock.advance(5)
        return node

    return started


def rows(node: HostedNode, **more: Any) -> dict[str, Any]:
    return {row["key"]["Name"]: row for row in node.call("resources", "ls", cls="Box", **more)["items"]}
