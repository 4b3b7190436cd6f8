"""Background tasks, partial discovery and dependencies of a controller on a node in this process."""

import asyncio
import queue
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import covey
import pytest
from covey.components.resources.local.registry_writer import RegistryWriter
from covey.controllers.runtime.dependencies import Dependencies
from covey.testing import HostedNode, check_controller
from support.nodes.box_controller import Boxes, Start, rows, stack, start
from support.waiting import block_until

__all__ = ["stack", "start"]  # fixtures

pytestmark = pytest.mark.slow

NAME = {"type": "string", "kind": "persistent"}


def status(node: HostedNode) -> dict[str, Any]:
    return next(row for row in node.call("resources", "controllers") if row["name"] == "boxes")


def wait(node: HostedNode, condition: Callable[[], object], description: str) -> None:
    """Wait for something that a controller's thread does, while virtual time passes."""
    block_until(lambda: node.clock.advance(0.05) or condition(), description)


def findings(node: HostedNode) -> str:
    return str(node.call("dcm", "doctor"))


class Labelled(Boxes):
    """`read` reports Weight, and only a task reports Label."""

    def describe(self) -> Any:
        classes = super().describe()
        classes["Box"]["attributes"]["Label"] = {"type": "string", "kind": "dynamic"}
        return classes


def test_the_values_of_a_failed_task_are_unknown_until_it_pushes_them_again(start: Start, stack: ExitStack) -> None:
    labels: queue.Queue[str | Exception] = queue.Queue()
    events: list[str] = []

    class Following(Labelled):
        @covey.task
        def follow(self, reporter: covey.Reporter) -> None:
            while not covey.cancelled(wait=0.01):
                if not labels.empty():
                    if isinstance(label := labels.get(), Exception):
                        raise label
                    reporter.changed("Box", {"Name": "a"}, Label=label)
            events.append("cancelled")

        @covey.teardown
        def release(self) -> None:
            events.append("released")

    node = start(Following, poll="10s")
    labels.put("red")
    wait(node, lambda: rows(node)["a"]["attributes"].get("Label") == "red", "the first label")
    node.clock.advance(28)
    assert rows(node)["a"]["age_s"] >= 28

    labels.put(ConnectionResetError("the server went away"))
    wait(node, lambda: rows(node)["a"]["attributes"]["Label"] is None, "the label to expire")
    row = rows(node)["a"]
    assert row["attributes"]["Weight"] == 10 and row["last_known"]["Label"]["age_s"] >= 28
    assert "Label has not been pushed since a failure of task follow: the server went away" in row["reason"]
    assert "raise label" in node.call("controller.boxes", "status")["why"]
    assert status(node)["state"] == "failed" and "the server went away" in findings(node)

    node.clock.advance(10)
    assert status(node)["state"] == "running" and rows(node)["a"]["attributes"]["Label"] is None
    labels.put("green")
    wait(node, lambda: not rows(node)["a"].get("unreadable"), "the second label")
    assert rows(node)["a"]["attributes"]["Label"] == "green"
    stack.close()
    assert events == ["cancelled", "released"]


def test_a_task_that_returns_is_restarted_with_backoff(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    # The virtual clock does not wait for a task's thread, so a short run could otherwise seem to be a recovery.
    monkeypatch.setattr("covey.controllers.runtime.tasks.STABLE_SECONDS", 3600.0)
    runs: list[None] = []

    class Returning(Boxes):
        @covey.task
        async def follow(self) -> None:
            runs.append(None)

    node = start(Returning)
    wait(node, lambda: len(runs) >= 3, "two restarts")
    node.clock.advance(60)
    assert len(runs) <= 9 and "task follow: it returned" in status(node)["reason"]


def test_a_failure_in_a_task_group_is_reported_with_its_cause(start: Start) -> None:
    class Grouped(Boxes):
        @covey.task
        async def follow(self) -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(self.listen())

        async def listen(self) -> None:
            raise ConnectionResetError("the server hung up")

    node = start(Grouped)
    wait(node, lambda: status(node)["state"] == "failed", "the failure")
    assert "task follow: the server hung up" in status(node)["reason"]


def test_the_failure_of_a_task_that_set_up_started_is_reported(start: Start) -> None:
    class Released(Boxes):
        @covey.setup
        async def connect(self) -> None:
            self.listener = asyncio.create_task(self.listen())

        async def listen(self) -> None:
            raise ConnectionResetError

    node = start(Released)
    wait(node, lambda: status(node)["state"] == "failed", "the failure")
    assert "use @covey.task): ConnectionResetError" in status(node)["reason"]
    assert rows(node)["a"]["attributes"]["Weight"] == 60


def test_a_single_threaded_controller_cannot_have_a_plain_task() -> None:
    @covey.single_threaded
    class Occupied(Boxes):
        @covey.task
        def follow(self) -> None: ...

    with pytest.raises(AssertionError, match="follow would occupy the only thread"):
        check_controller(Occupied)


@pytest.mark.parametrize("poll", [{"every": "1m"}, None], ids=["polled", "on demand"])
def test_the_rest_of_a_partial_discovery_is_applied(start: Start, poll: Any) -> None:
    servers: dict[str, list[str] | None] = {"one": ["a", "b"], "two": ["c"]}

    class Servers(Boxes):
        def describe(self) -> Any:
            classes = super().describe()
            classes["Box"]["attributes"]["Server"] = NAME
            return {"Box": classes["Box"] | {"key": ["Server", "Name"], "poll": poll}}

        def discover(self) -> Any:
            for server, names in servers.items():
                if names is None:
                    yield covey.Undiscovered("Box", f"{server} is down", key={"Server": server})
                for name in names or ():
                    yield covey.Found("Box", key={"Server": server, "Name": name})

        def read(self, resource: covey.Resource) -> Any:
            if servers[resource.key["Server"]] is None:
                raise covey.Retry("two is down")
            return {"Weight": 1}

    node = start(Servers)
    servers.update(one=["a", "d"], two=None)
    node.call("resources", "refresh")
    node.clock.advance(2)
    listed = rows(node, fresh=True)
    assert {name: row.get("unreadable", False) for name, row in listed.items()} == {"a": False, "c": True, "d": False}
    assert "two is down" in listed["c"]["reason"] and not listed["a"].get("reason")
    assert (status(node)["state"], status(node)["reason"]) == ("failed", "two is down")
    for select in ("", 'Server == "one"'):
        assert (
            "node n1: the list is partial: two is down"
            in node.call("resources", "ls", cls="Box", select=select)["warnings"]
        )
    assert (
        node.call("resources", "set", cls="Box", key={"Name": "d", "Server": "one"}, values={"Keep": 3})["attributes"][
            "Keep"
        ]
        == 3
    )

    servers.update(two=["e"])
    node.clock.advance(60)
    assert rows(node).keys() == {"a", "d", "e"} and status(node)["state"] == "running"


@pytest.mark.parametrize(
    ("part", "message"),
    [
        (covey.Undiscovered("Bx", "down"), "undeclared class 'Bx'"),
        (covey.Undiscovered("Box", "down", key={"Weight": 1}), "the key of Box is Name"),
        (covey.Undiscovered("Box", "down", key={"Name": 1}), "invalid key"),
    ],
)
def test_a_failed_part_that_names_no_resources_fails_the_discovery(part: covey.Undiscovered, message: str) -> None:
    class Mistaken(Boxes):
        def discover(self) -> Any:
            yield part

    with pytest.raises(AssertionError, match=message):
        check_controller(Mistaken)


def test_a_controller_reads_only_the_classes_that_it_depends_on(start: Start) -> None:
    class PerHost(Boxes):
        def describe(self) -> Any:
            return {"Box": super().describe()["Box"] | {"depends": ["Host"]}}

        def discover(self) -> Any:
            for host in self.node.resources("Host"):
                yield covey.Found("Box", key={"Name": host.key["Name"]})

        def run(self, resource: covey.Resource, action: str, arguments: dict[str, Any]) -> Any:
            self.node.resources("Adapter")

    node = start(PerHost, others={"host": {}})
    (host,) = node.call("resources", "ls", cls="Host")["items"]
    assert list(rows(node)) == [host["key"]["Name"]]
    with pytest.raises(covey.Failed, match="cannot read Adapter: it is not a dependency"):
        node.call("resources", "run", cls="Box", key=host["key"]["Name"], action="Tell")


def list_as_a_dependent(node: HostedNode) -> list[str]:
    async def read() -> list[covey.Resource]:
        dependencies = Dependencies(node.bus)
        dependencies.classes = ["Box"]
        return await asyncio.to_thread(dependencies, "Box")

    return sorted(box.key["Name"] for box in node.run(read()))


def test_a_dependent_sees_a_discovery_before_it_is_stored(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    class Replaced(Boxes): ...

    node = start(Replaced)
    monkeypatch.setattr(RegistryWriter, "write_backlog", lambda *_: [])
    Replaced.names = ("b",)
    node.call("resources", "refresh", wait=1.0)
    wait(node, lambda: status(node)["state"] == "running", "the discovery")
    assert list(rows(node)) == ["a"]
    assert list_as_a_dependent(node) == ["b"]


def test_a_dependent_sees_the_stored_resources_of_a_part_that_is_down_since_a_restart(start: Start) -> None:
    found = [covey.Found("Box", key={"Name": name}) for name in "ab"]

    class Partial(Boxes):
        def discover(self) -> Any:
            return found

    node = start(Partial)
    found[1:] = [covey.Undiscovered("Box", "b is down", key={"Name": "b"})]

    async def restart() -> None:
        async with node.bus.subscribe("dcm.state") as states:
            for state in ("offline", "online"):
                await node.bus.call("dcm", f"node_{state}")
                while (await anext(states)).body["state"] != state:
                    pass

    node.run(restart())
    wait(node, lambda: status(node)["reason"] == "b is down", "the partial discovery")
    assert status(node)["resources"] == 1
    assert list_as_a_dependent(node) == ["a", "b"]
