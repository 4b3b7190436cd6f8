"""The Resource Manager's service on the real brokers of two nodes, with fakes for the other components."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus.messages import NodeInfo, Peer, Role
from covey.bus.rpc.client import Client, connect
from covey.bus.rpc.component_context import ComponentContext, Local
from covey.bus.rpc.services.service import Request, verb
from covey.bus.server.broker import Broker, BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.components.resources.service import main
from covey.controllers.schema.classes import Action, Attribute, ClassDescription, Field, to_wire
from support.nodes.with_fake_dcm import free_port
from support.status import node_definition


class Registry:
    """One store for all nodes, with transactions that compare and watches that wait."""

    def __init__(self) -> None:
        self.items: dict[str, tuple[Any, int]] = {}
        self.history: list[dict[str, Any]] = []
        self.revision = 0
        self.quorum = True
        self.listed = 0
        self.changed = asyncio.Event()

    @verb()
    async def ls(
        self, *, prefix: str | tuple[str, ...], consistency: str = "linear", after: str = "", limit: int = 0
    ) -> dict[str, Any]:
        if consistency == "linear" and not self.quorum:
            raise errors.NoQuorum("no primary")
        result = sorted((key, *item) for key, item in self.items.items() if key.startswith(prefix) and key > after)
        limit = min(limit, 3)  # Small pages make every listing take several.
        more, result = len(result) > limit, result[:limit]
        items = [{"key": key, "value": value, "mod_revision": revision} for key, value, revision in result]
        self.listed += len(items) if isinstance(prefix, str) and prefix.startswith("/resources/") else 0
        return {"items": items, "revision": self.revision, "consistency": consistency, "more": more}

    @verb()
    async def txn(self, *, compare: list[dict[str, Any]], then: list[dict[str, Any]]) -> dict[str, Any]:
        succeeded = all(self.items.get(entry["key"], (None, 0))[1] == entry["mod_revision"] for entry in compare)
        if succeeded:
            self.revision += 1
            for entry in then:
                if entry["op"] == "put":
                    self.items[entry["key"]] = (entry["value"], self.revision)
                else:
                    del self.items[entry["key"]]
                event = {
                    "type": entry["op"],
                    "key": entry["key"],
                    "value": entry.get("value"),
                    "revision": self.revision,
                }
                self.history.append(event)
            self.changed.set()
        return {"revision": self.revision, "succeeded": succeeded}

    @verb()
    async def watch(self, *, prefix: str | tuple[str, ...], from_revision: int, wait: float = 0.0) -> dict[str, Any]:
        from_revision, wait = (from_revision, wait) if from_revision else (self.revision + 1, 0.0)
        if self.revision < from_revision:
            self.changed.clear()
            try:
                await asyncio.wait_for(self.changed.wait(), wait)
            except TimeoutError:
                pass
        events = [
            event for event in self.history if event["revision"] >= from_revision and event["key"].startswith(prefix)
        ]
        return {"from": from_revision, "to": max(self.revision, from_revision - 1), "events": events}


class Groups:
    """One group for all nodes: events in one order, polls that wait."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.members: list[dict[str, Any]] = []
        self.changed = asyncio.Condition()

    async def _add(self, kind: str, who: dict[str, Any], body: Any = None) -> int:
        async with self.changed:
            number = len(self.events) + 1
            member = {**who, "joined": number}
            event = {"fast": False, "kind": kind, "sequence": number, "view": 1, "who": [member], "body": body}
            self.events.append(event)
            self.changed.notify_all()
        return number

    @verb()
    async def join(self, request: Request, *, group: str) -> dict[str, Any]:
        who = {"node": request.node, "boot_id": "boot", "member": request.service}
        joined = await self._add("joined", who)
        self.members.append({**who, "joined": joined})
        position = {"group": group, "view": 1, "sequence": joined, "joined": joined, "fast": (0, 0, 0)}
        return {**position, "member": self.members[-1], "members": self.members, "state": None}

    @verb()
    async def broadcast(self, request: Request, *, group: str, body: Any) -> dict[str, Any]:
        who = {"node": request.node, "boot_id": "boot", "member": request.service}
        return {"group": group, "view": 1, "sequence": await self._add("message", who, body)}

    @verb()
    async def poll(self, *, group: str, since: int, wait: float) -> dict[str, Any]:
        async with self.changed:
            if len(self.events) <= since:
                await self.changed.wait()
        position = {"group": group, "from": since + 1, "to": len(self.events), "fast": (0, 0, 0)}
        return {**position, "missed": 0, "events": self.events[since:], "frozen": False}


class Dcm:
    """Records the boot steps, controller states and audit entries that the component reports."""

    def __init__(self, processes: list[str]) -> None:
        self.processes = processes
        self.local_config: dict[str, Any] = {}
        self.steps: list[int] = []
        self.offered: list[str] = []
        self.plugins: dict[str, tuple[str, str]] = {}
        self.audited: list[tuple[str, int, str, str, dict[str, Any]]] = []
        self.updated = asyncio.Event()

    @verb()
    def step(self, *, number: int, component: str, event: str, how: str) -> None:
        self.steps.append(number)
        self.updated.set()

    @verb()
    def local(self) -> Any:
        return self.local_config

    @verb(Role.COMPONENT)
    def function_wait(self, *, function: str, component: str, wait: float) -> dict[str, Any]:
        return {"ready": True}

    @verb()
    def ready(self, *, component: str, functions: list[str]) -> None:
        self.offered += functions

    @verb()
    def controllers_start(self) -> dict[str, Any]:
        return {"processes": self.processes, "stopped": {}}

    @verb(Role.COMPONENT)
    def audit(self, *, who: str, uid: int, what: str, outcome: str, about: dict[str, Any]) -> None:
        self.audited.append((who, uid, what, outcome, about))

    @verb()
    def plugin_state(
        self, *, name: str, state: str, reason: str = "", classes: tuple[str, ...] = (), exited: bool = False
    ) -> None:
        self.plugins[name] = (state, reason)
        self.updated.set()

    async def wait_for(self, wanted: Any) -> None:
        async with asyncio.timeout(10):
            while not wanted(self):
                self.updated.clear()
                await self.updated.wait()


class Disks:
    """A controller."""

    def __init__(self, version: int = 1, raises: str = "") -> None:
        self.version = version
        self.raises = raises
        self.slots = [0, 1]
        self.models: dict[int, str] = {}
        self.reads = 0

    @verb()
    def classes(self) -> list[dict[str, Any]]:
        attributes = (
            Attribute(name="Slot", type="uint32", kind="persistent"),
            Attribute(name="Model", type="string", kind="persistent", writable=True),
            Attribute(name="Reads", type="uint32", kind="dynamic"),
        )
        return [
            to_wire(
                ClassDescription(
                    name="Disk",
                    version=self.version,
                    controller="disks",
                    key=("Slot",),
                    attributes=attributes[: 2 if self.version == 2 else 3],
                    actions=(Action(name="Spin", result=(Field(name="Rpm", type="uint32"),)),),
                )
            )
        ]

    @verb()
    def profile(self) -> dict[str, Any]:
        return {"discover_deadline": None, "pushes": False, "single_threaded": False}

    @verb()
    def discover(self, *, paged: bool) -> dict[str, Any]:
        if self.raises:
            raise errors.PluginError(self.raises)
        result = [
            {"class": "Disk", "key": {"Slot": slot}, "attributes": {"Model": self.models.get(slot, "A")}}
            for slot in self.slots
        ]
        return {"found": result, "findings": []}

    @verb()
    def read(self, *, cls: str, key: dict[str, Any], stored: Any) -> dict[str, Any]:
        self.reads += 1
        return {"attributes": {"Reads": self.reads}, "findings": []}

    @verb(Role.COMPONENT)
    def set(self, *, cls: str, key: dict[str, Any], stored: Any, values: dict[str, Any]) -> dict[str, Any]:
        if values["Model"] == "bad":
            raise errors.Failed("it does not fit", "take another")
        self.models[key["Slot"]] = values["Model"]
        return {"attributes": {}, "findings": []}

    @verb(Role.COMPONENT)
    def define(self, *, cls: str, key: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
        self.slots.append(key["Slot"])
        return {"attributes": {"Model": "A"}, "findings": []}

    @verb(Role.COMPONENT)
    def undefine(self, *, cls: str, key: dict[str, Any], stored: Any) -> dict[str, Any]:
        self.slots.remove(key["Slot"])
        return {"attributes": {}, "findings": []}

    @verb(Role.COMPONENT)
    def action(
        self, *, cls: str, key: dict[str, Any], stored: Any, name: str, arguments: dict[str, Any], run: str
    ) -> dict[str, Any]:
        return {"result": {"Rpm": 7200, "Noise": 3}, "findings": []}


class Node:
    """One node: its broker, a user's connection, a component's connection, and the fakes."""

    def __init__(self, broker: Broker, bus: Client, component: Client, dcm: Dcm, disks: Disks) -> None:
        self.broker = broker
        self.bus = bus
        self.component = component
        self.dcm = dcm
        self.disks = disks


@asynccontextmanager
async def running_nodes(
    folder: Path, *controllers: Disks, before: dict[str, Any] | None = None
) -> AsyncIterator[tuple[list[Node], Registry]]:
    """Run the Resource Manager on one node for each controller; yield once all have booted."""
    registry, groups = Registry(), Groups()
    registry.items = before or {
        f"/nodes/{number}": (node_definition(number), 0) for number in range(1, len(controllers) + 1)
    }
    registry.revision = max(revision for _, revision in registry.items.values())
    port = free_port()
    numbers = range(1, len(controllers) + 1)
    peers = {number: Peer(f"n{number}", (f"127.1.0.{number}:{port}",)) for number in numbers}
    async with AsyncExitStack() as stack:
        started = []
        for number, disks in zip(numbers, controllers, strict=True):
            state = f"{folder}/{number}"
            broker, _ = await stack.enter_async_context(
                run_broker(BrokerSettings(f"{state}/run", (f"127.1.0.{number}/16",), port))
            )
            info = NodeInfo(number, f"n{number}", f"id{number}", "c1", "lab", "boot")
            broker.configure(info, {other: peer for other, peer in peers.items() if other != number})
            bus = await stack.enter_async_context(connect(state))
            dcm = Dcm(["controller:disks"])
            component = await stack.enter_async_context(connect(state, name="somebody", component=True))
            started.append(Node(broker, bus, component, dcm, disks))
            services = {"registry": registry, "groups": groups, "dcm": dcm}
            for name, service in services.items():
                client = await stack.enter_async_context(connect(state, name=name, component=True))
                await stack.enter_async_context(client.serve(name, service))
            client = await stack.enter_async_context(connect(state, name="controller:disks", component=True))
            await stack.enter_async_context(client.serve("controller.disks", disks))
        for number, node in zip(numbers, started, strict=True):
            manager_bus = await stack.enter_async_context(
                connect(f"{folder}/{number}", name="resources", component=True)
            )
            local = Local(
                state_dir=folder,
                folder=folder,
                cluster_id="c1",
                cluster_name="lab",
                node=number,
                node_name=f"n{number}",
                node_id=f"id{number}",
                boot_id="boot",
                servers=(1,),
                settings={"controllers": {name: {"enabled": False} for name in ("host", "adapter", "filesystem")}},
            )
            node.dcm.local_config = msgspec.to_builtins(local, enc_hook=str)
            task = asyncio.ensure_future(main(ComponentContext("resources", manager_bus, local)))
            stack.push_async_callback(_cancel, task)
            await node.dcm.wait_for(lambda dcm: 24 in dcm.steps)
        yield started, registry


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    assert task.cancelled(), task.exception()


async def test_boot_steps_are_reported_in_order_and_the_function_is_offered(folder: Path) -> None:
    async with running_nodes(folder, Disks()) as ((node,), registry):
        assert node.dcm.steps == [17, 18, 19, 20, 21, 22, 23, 24]
        assert node.dcm.offered == ["resources"]
        assert node.dcm.plugins == {"disks": ("running", "")}
        values = [value for key, (value, _) in registry.items.items() if key.startswith("/resources/")]
        assert sorted(value["key"]["Slot"] for value in values) == [0, 1]
        assert registry.revision == 1, "one transaction"


@pytest.mark.slow
async def test_ls_merges_both_nodes_and_warns_of_an_unreachable_one(folder: Path) -> None:
    async with running_nodes(folder, Disks(), Disks()) as ((first, second), registry):
        listed = await first.bus.call("resources", "ls", cls="Disk", fresh=True)
        assert [(row["node"], row["key"]["Slot"]) for row in listed["items"]] == [(1, 0), (1, 1), (2, 0), (2, 1)]
        assert all(row["attributes"]["Reads"] > 0 and row["age_s"] < 5 for row in listed["items"])
        assert listed["warnings"] == []
        listed = await second.bus.call("resources", "ls", cls="Disk", of_node=1)
        assert {row["node"] for row in listed["items"]} == {1}

        second.broker.close()
        registry.quorum = False
        listed = await first.bus.call("resources", "ls", cls="Disk")
        assert len(listed["items"]) == 4
        assert [row["age_s"] is None for row in listed["items"]] == [False, False, True, True]
        old, silent = listed["warnings"]
        assert "may be stale" in old and silent.startswith("node n2: persistent attributes only")


async def test_resources_of_a_stopped_controller_are_listed_with_a_warning(folder: Path) -> None:
    async with running_nodes(folder, Disks()) as ((first,), registry):
        stored = {"class": "Tape", "id": "1-t", "key": {"Slot": 7}, "node": 1, "attributes": {"Model": "old"}}
        registry.items["/resources/Tape/1-t"] = (stored, 1)
        listed = await first.bus.call("resources", "ls", cls="Tape")
        assert [row["attributes"]["Model"] for row in listed["items"]] == ["old"]
        (warning,) = listed["warnings"]
        assert warning.startswith("node n1: last known values") and "covey plugin ls" in warning
        with pytest.raises(errors.ResourceNotFound) as not_found:
            await first.bus.call("resources", "ls", cls="Gpu")
        assert "covey plugin ls" in not_found.value.hint


@pytest.mark.slow
async def test_show_and_the_class_queries_handle_different_class_versions(folder: Path) -> None:
    async with running_nodes(folder, Disks(), Disks(version=2)) as ((first, _), _registry):
        result = await first.bus.call("resources", "show", cls="Disk", key="1", of_node=2)
        assert (result["node"], result["attributes"]["Model"]) == (2, "A")
        with pytest.raises(errors.Ambiguous):
            await first.bus.call("resources", "show", cls="Disk", key="1")
        with pytest.raises(errors.ResourceNotFound, match="did you mean Disk"):
            await first.bus.call("resources", "ls", cls="Dsik")
        classes = await first.bus.call("resources", "classes")
        disks = [row for row in classes["items"] if "scope" not in row]
        assert [(row["version"], row["nodes"]) for row in disks] == [(1, [1]), (2, [2])]
        assert "class Disk differs between nodes" in classes["warnings"][0]
        described = await first.bus.call("resources", "class", cls="Disk")
        assert (described["version"], described["nodes"]) == (1, [1, 2])


@pytest.mark.slow
async def test_one_resource_of_a_large_class_is_found_without_listing_the_class(folder: Path) -> None:
    async with running_nodes(folder, Disks(), Disks()) as ((first, second), registry):
        second.disks.slots += range(2, 30)
        await second.bus.call("resources", "refresh", timeout=120)
        last = await first.bus.call("resources", "show", cls="Disk", key="29")
        for key in ("29", "Slot=29", last["id"]):
            registry.listed = 0
            assert (await first.bus.call("resources", "show", cls="Disk", key=key))["key"] == {"Slot": 29}
            changed = await first.bus.call("resources", "set", cls="Disk", key=key, values={"Model": key})
            assert (changed["id"], changed["attributes"]["Model"]) == (last["id"], key)
            assert registry.listed < 30
        with pytest.raises(errors.Ambiguous):
            await first.bus.call("resources", "show", cls="Disk", key="1")
        for key, node in (("029", None), ("29.0", None), ("30", None), ("29", 1), (last["id"], 1), ("29", 7)):
            with pytest.raises(errors.ResourceNotFound, match="there is no Disk"):
                await first.bus.call("resources", "show", cls="Disk", key=key, of_node=node)

        registry.items["/nodes/3"] = (node_definition(3), 1)  # offline, so its ids cannot be computed
        registry.items["/resources/Disk/3-x"] = (last | {"id": "3-x", "node": 3}, 1)
        with pytest.raises(errors.Ambiguous, match="nodes n2, n3"):
            await first.bus.call("resources", "show", cls="Disk", key="29")


async def test_watch_reports_changed_and_gone_resources(folder: Path) -> None:
    async with running_nodes(folder, Disks()) as ((node,), _registry):
        watching = asyncio.ensure_future(node.bus.call("resources", "watch", cls="Disk", wait=5.0))
        await node.bus.call("resources", "controllers")
        node.disks.slots = [0, 7]
        assert (await node.bus.call("resources", "refresh")) == [{"name": "disks", "state": "done", "reason": ""}]
        batch = await watching
        observed = {event["key"]["Slot"]: event["type"] for event in batch["events"]}
        assert observed == {7: "changed", 1: "gone"}
        assert batch["to"] == 2


@pytest.mark.slow
async def test_undefined_node_is_not_listed_and_swept_at_the_next_start(folder: Path) -> None:
    async with running_nodes(folder, Disks(), Disks()) as ((first, _), registry):
        del registry.items["/nodes/2"]
        listed = await first.bus.call("resources", "ls", cls="Disk")
        assert {row["node"] for row in listed["items"]} == {1} and not listed["warnings"]
        with pytest.raises(errors.ResourceNotFound):
            await first.bus.call("resources", "show", cls="Disk", key="0", of_node=2)
        remaining = dict(registry.items)
    async with running_nodes(folder, Disks(), before=remaining) as ((first,), registry):
        async with asyncio.timeout(10):
            while any(key.startswith("/resources/Disk/2-") for key in registry.items):
                await first.bus.call("resources", "watch", from_revision=registry.revision + 1, wait=0.1)
        assert {value["node"] for key, (value, _) in registry.items.items() if "/Disk/" in key} == {1}


async def test_a_failed_discovery_is_reported_to_the_dcm_and_the_join(folder: Path) -> None:
    async with running_nodes(folder, Disks(raises="discover: ValueError: no bus")) as ((node,), registry):
        assert node.dcm.plugins["disks"] == ("failed", "discover: ValueError: no bus")
        response = await node.component.call("resources", "discover")
        assert response == [{"name": "disks", "state": "failed", "reason": "discover: ValueError: no bus"}]
        assert list(registry.items) == ["/nodes/1"]
        with pytest.raises(errors.Denied):
            await node.bus.call("resources", "discover")


@pytest.mark.slow
async def test_a_change_is_forwarded_to_the_node_of_the_resource_and_audited_there(folder: Path) -> None:
    async with running_nodes(folder, Disks(), Disks()) as ((first, second), registry):
        call = first.bus.call
        row = await call("resources", "set", cls="Disk", key="0", of_node=2, values={"Model": "B"}, as_text=True)
        assert (row["node"], row["attributes"]["Model"], row["warnings"]) == (2, "B", [])
        assert registry.items[f"/resources/Disk/{row['id']}"][0]["attributes"] == {"Model": "B"}
        assert (first.disks.models, second.disks.models) == ({}, {0: "B"})
        who, uid, *observed = second.dcm.audited.pop()
        assert (who, uid) == (f"{first.bus.name}@1", os.getuid()), "the caller is recorded, not the forwarding node"
        assert observed == ["resource_set", "done", {"class": "Disk", "id": row["id"], "key": "0", "names": ["Model"]}]

        with pytest.raises(errors.Failed, match="it does not fit") as failed:
            await call("resources", "set", cls="Disk", key="0", of_node=2, values={"Model": "bad"})
        assert failed.value.hint == "take another"
        assert second.dcm.audited.pop()[3] == "resource.failed"
        with pytest.raises(errors.Ambiguous):
            await call("resources", "set", cls="Disk", key="0", values={"Model": "C"})
        with pytest.raises(errors.BadAttribute, match="did you mean 'Model'"):
            await call("resources", "set", cls="Disk", key="1", of_node=2, values={"Modl": "C"})

        row = await call("resources", "define", cls="Disk", values={"Slot": "7", "Model": "A"}, as_text=True)
        assert (row["node"], row["key"]) == (1, {"Slot": 7})
        response = await second.bus.call("resources", "run", cls="Disk", key="7", action="Spin")
        assert (response["node"], response["result"]) == (1, {"Rpm": 7200})
        assert "'Noise'" in response["warnings"][0]
        await second.bus.call("resources", "undefine", cls="Disk", key="7")
        with pytest.raises(errors.ResourceNotFound, match="has been gone since"):
            await second.bus.call("resources", "undefine", cls="Disk", key="7")
        assert [line[2] for line in first.dcm.audited] == ["resource_define", "resource_run", "resource_undefine"]
        assert [line[4]["key"] for line in first.dcm.audited] == ["7"] * 3
        assert first.dcm.audited[1][4]["run"]
        assert 7 not in first.disks.slots
        roles = {method["verb"]: method["role"] for method in await call("resources", "describe")}
        assert {roles[name] for name in ("set", "define", "undefine", "run")} == {"operator"}
        with pytest.raises(errors.Denied):
            await call("resources", "change_local", change={"what": "set", "cls": "Disk"}, who="x@1", uid=0)


@pytest.mark.slow
async def test_each_node_evaluates_a_selection_and_stored_values_replace_an_unreachable_one(folder: Path) -> None:
    async with running_nodes(folder, Disks(), Disks()) as ((first, second), _registry):
        await first.bus.call("resources", "set", cls="Disk", key="1", of_node=2, values={"Model": "B"})
        result = await first.bus.call("resources", "ls", cls="Disk", select='Slot == 1 && Model =~ "[AB]"', fresh=True)
        assert [(row["node"], row["attributes"]["Model"]) for row in result["items"]] == [(1, "A"), (2, "B")]
        assert all(row["attributes"]["Reads"] and row["age_s"] < 5 for row in result["items"])
        assert result["warnings"] == []
        result = await second.bus.call("resources", "ls", cls="Disk", select="Reads > 0 && Slot == 0", of_node=1)
        assert [(row["node"], row["key"]["Slot"]) for row in result["items"]] == [(1, 0)], result
        with pytest.raises(errors.BadExpression, match="no attribute 'Modell'"):
            await first.bus.call("resources", "ls", cls="Disk", select='Modell == "A"')
        local = {"cls": "Disk", "select": "Reads > 0", "wait": 5.0}
        watched = asyncio.ensure_future(first.bus.call("resources", "watch_local", node=2, **local))
        await first.bus.call(
            "resources", "watch_local", node=2, **{**local, "wait": 0.0}
        )  # This round trip ensures that the first watch has arrived.
        await first.bus.call("resources", "show", cls="Disk", key="0", of_node=2, fresh=True)
        assert [event["changed"] for event in (await watched)["events"]] == [["Reads"]]
        batch = await first.bus.call("resources", "watch", cls="Disk", from_revision=1, select='Model == "B"')
        assert [(event["node"], event["key"]["Slot"]) for event in batch["events"]] == [(2, 1)]
        second.broker.close()
        result = await first.bus.call("resources", "ls", cls="Disk", select='Model == "B" || Reads > 9000')
        assert [(row["node"], row["key"]["Slot"], row["age_s"]) for row in result["items"]] == [(2, 1, None)]
        silent, unknown = result["warnings"]
        assert silent.startswith("node n2: persistent attributes only") and "more resources may match" in unknown


async def test_a_selection_skips_a_node_whose_class_lacks_the_attribute_but_changes_work(folder: Path) -> None:
    async with running_nodes(folder, Disks(), Disks(version=2)) as ((first, second), _registry):
        result = await first.bus.call("resources", "ls", cls="Disk", select="Reads >= 0", fresh=True)
        assert {row["node"] for row in result["items"]} == {1}
        skipped, differs = result["warnings"]
        assert skipped == "node n2 skipped, its Disk class differs: there is no attribute 'Reads'"
        assert differs.startswith("class Disk differs between nodes")
        row = await first.bus.call("resources", "set", cls="Disk", key="0", of_node=2, values={"Model": "B"})
        assert row["attributes"] == {"Slot": 0, "Model": "B"} and second.disks.models == {0: "B"}


@pytest.mark.slow
async def test_every_broker_knows_each_nodes_variant_of_a_class(folder: Path) -> None:
    """A tap on any node needs them to redact and format values."""
    async with running_nodes(folder, Disks(), Disks(version=2)) as (both, _registry):
        for node in both:
            observed: Any = None
            async with asyncio.timeout(10):
                while observed != [(1, [1], 3), (2, [2], 2)]:  # The built-in classes are published first.
                    await asyncio.sleep(0.02)  # The broker has no event for this.
                    result = await node.bus.call("bus", "tap_classes")
                    observed = [
                        (description["version"], description.get("nodes"), len(description["attributes"]))
                        for description in result
                    ]
