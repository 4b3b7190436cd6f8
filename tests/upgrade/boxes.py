"""Restorable classes with data in memory, and a node in this process that can start from any release's files."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any, ClassVar, Literal

import covey
import msgspec
from covey.components.daemon.process.test_harness import ON_REQUEST, SHIPPED, Clock, HostedNode, _start_node
from covey.config.node import NodeConfig
from covey.testing import _place
from support.nodes.fake_packages import put_package

CLASSES = ("LocalBox", "SharedBox")

Fault = Literal["refuse", "postpone", "damage", "hide", "hang", "hang_afterwards"]
"""`damage` fails after the box has lost half of its rows, and `hide` does so and also takes it out of discoveries."""


class Box(msgspec.Struct, frozen=True, omit_defaults=True):
    size: str
    rows: tuple[int, ...] = ()
    is_damaged: bool = False
    is_hidden: bool = False


class Call(msgspec.Struct, frozen=True, array_like=True):
    """A call that has changed a box or its copy, or may have. `before` is the box at that time."""

    method: str
    name: str
    before: Box | None


class Store(msgspec.Struct):
    """Everything that the controller of one class keeps. A copy is named after its box and its save point."""

    boxes: dict[str, Box] = {}
    copies: dict[str, Box | None] = {}
    calls: list[Call] = []

    def write(self, name: str) -> None:
        """Add two rows as a client would, if the box can be used."""
        box = self.boxes.get(name)
        if box and not box.is_hidden:
            last = max(box.rows, default=0)
            self.boxes[name] = msgspec.structs.replace(box, rows=(*box.rows, last + 1, last + 2))


class LocalBoxes(covey.Controller, covey.Restorable):
    cls = "LocalBox"
    scope = "node"
    stores: ClassVar[dict[str, Store]] = {}
    faults: ClassVar[dict[str, Fault]] = {}
    """By a method and a box, such as "undefine shop". They apply to both classes."""

    @property
    def store(self) -> Store:
        return self.stores[self.cls]

    def describe(self) -> dict[str, Any]:
        text = {"type": "string", "kind": "persistent"}
        attributes = {"Name": text, "Size": text | {"writable": True}}
        described = {"version": 1, "scope": self.scope, "key": ["Name"], "attributes": attributes}
        return {"covey": 5, "classes": {self.cls: described | {"change_deadline": "1m"}}}

    async def discover(self) -> list[covey.Found]:
        listed = {name: box for name, box in self.store.boxes.items() if not box.is_hidden}
        return [covey.Found(self.cls, key={"Name": name}, Size=box.size) for name, box in listed.items()]

    async def define(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        await self._replace("define", resource, Box(values["Size"]))

    async def set(self, resource: covey.Resource, values: dict[str, Any]) -> None:
        if values["Size"] == "invalid":
            raise covey.Failed("that is no size")
        box = self.store.boxes[resource.key["Name"]]
        await self._replace("set", resource, msgspec.structs.replace(box, size=values["Size"]))

    async def undefine(self, resource: covey.Resource) -> None:
        await self._replace("undefine", resource, None)

    async def save(self, resource: covey.Resource, point: covey.SavePoint) -> None:
        name = resource.key["Name"]
        fault = await self._begin(f"save_{point}", name)
        self.store.copies[f"{name} {point}"] = self.store.boxes.get(name)
        await self._end(fault)

    async def restore(self, resource: covey.Resource, point: covey.SavePoint) -> dict[str, Any] | None:
        copy = self.store.copies[f"{resource.key['Name']} {point}"]
        await self._replace(f"restore_{point}", resource, copy)
        return copy and {"Size": copy.size}

    async def has_removal_copy(self, resource: covey.Resource) -> bool:
        return self.store.copies.get(f"{resource.key['Name']} removal") is not None

    async def _replace(self, method: str, resource: covey.Resource, box: Box | None) -> None:
        name = resource.key["Name"]
        fault = await self._begin(method, name)
        if fault in ("damage", "hide"):
            whole = box or self.store.boxes[name]
            box = Box(whole.size, whole.rows[: len(whole.rows) // 2], is_damaged=True, is_hidden=fault == "hide")
        if box is None:
            self.store.boxes.pop(name, None)
        else:
            self.store.boxes[name] = box
        await self._end(fault)

    async def _begin(self, method: str, name: str) -> Fault | None:
        fault = self.faults.get(f"{method} {name}")
        if fault == "postpone":
            raise covey.Retry("the box is busy", after=5)
        if fault != "refuse" or not method.startswith("save"):
            self.store.calls.append(Call(method, name, self.store.boxes.get(name)))
        if fault == "refuse":
            raise covey.Failed("the box is in use")
        if fault == "hang":
            await asyncio.Event().wait()
        return fault

    async def _end(self, fault: Fault | None) -> None:
        if fault in ("damage", "hide"):
            raise covey.Failed("the disk has failed")
        if fault == "hang_afterwards":
            await asyncio.Event().wait()


class SharedBoxes(LocalBoxes):
    cls = "SharedBox"
    scope = "cluster"
    has_shared_copies = True


def install(site: Path) -> None:
    """Install both controllers into a directory, which the caller adds to `sys.path`."""
    put_package(site, "covey-boxes", {}, {"local": f"{__name__}:LocalBoxes", "shared": f"{__name__}:SharedBoxes"})


@contextmanager
def running_node(clock: Clock, state: Path, stores: dict[str, Store]) -> Iterator[HostedNode]:
    """Start a node on a state directory, which may be that of an earlier run. The controllers have no faults."""
    LocalBoxes.stores, LocalBoxes.faults = stores, {}
    (adapters,), port = _place(1)
    node = {"name": "n1", "state_dir": str(state), "identity": {"value": "n1"}, "adapters": adapters, "port": port}
    controllers = {name: {"enabled": False} for name in (*SHIPPED, *ON_REQUEST)}
    settings = {"node": node, "security": {"mode": "open"}, "isolation": "inline", "controllers": controllers}
    stack = AsyncExitStack()
    try:
        bus = clock.run(_start_node(NodeConfig.model_validate(settings, context={"file": None}), stack))
        yield HostedNode(1, state, bus, clock)
    finally:
        clock.run(stack.aclose())


def cluster_file(sizes: dict[str, str], **keys: Any) -> dict[str, Any]:
    """Return a file that declares a box of each class for each name in `sizes`."""
    resources = {
        f"{cls}-{name}": {"class": cls, "values": {"Name": name, "Size": size}, **keys}
        for cls in CLASSES
        for name, size in sizes.items()
    }
    return {"covey": 1, "resources": resources}
