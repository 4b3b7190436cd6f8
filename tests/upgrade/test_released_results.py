"""The results of the previous release's queries decode as today's types, and lose no field.

Part of long suite `upgrade`.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import covey
import msgspec
import pytest
from covey.bus.previous_release import changes_nothing
from covey.bus.server.interface import call_broker
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.groups import call_groups
from covey.components.interfaces.liveness import call_liveness
from covey.components.interfaces.queue import call_queue
from covey.components.interfaces.registry import call_registry
from covey.components.interfaces.resources import call_resources
from covey.components.management.backups.interface import call_backups
from covey.components.management.failover.interface import call_failover
from covey.testing import Node
from upgrade.mixed_cluster import PYTHONS
from upgrade.releases import FIXTURES, PREVIOUS
from upgrade.test_released_files import contains, node, unpack

pytestmark = pytest.mark.long

__all__ = ["node"]  # a fixture

CALLERS = (
    call_broker,
    call_dcm,
    call_registry,
    call_liveness,
    call_groups,
    call_resources,
    call_failover,
    call_backups,
)

ARGUMENTS: dict[tuple[str, str], dict[str, Any]] = {
    ("dcm", "plugin_why"): {"name": "registry"},
    ("dcm", "network_explain"): {"service": "registry"},
    ("registry", "get"): {"key": "/app/site/nested"},
    ("registry", "ls"): {"prefix": "/app/site/"},
    ("resources", "ls"): {"cls": "Job"},
    ("resources", "class"): {"cls": "Job"},
    ("resources", "condition_show"): {"name": "kept"},
    ("resources", "response_show"): {"name": "note"},
    ("failover", "why"): {"name": "web"},
    ("covey-queue", "job"): {"queue": "shop.mail", "id": "failed"},
    ("covey-queue", "jobs"): {"queue": "shop.mail"},
}
"""For the queries that need arguments. The others are called without any."""


class Recorder:
    """Keeps the last plain result."""

    def __init__(self, bus: covey.Client) -> None:
        self.bus, self.result = bus, None

    async def call(self, *positional: Any, **keywords: Any) -> Any:
        self.result = await self.bus.call(*positional, **keywords)
        return self.result


async def check_queries(bus: covey.Client, interface: covey.Interface[Any]) -> AsyncIterator[tuple[str, str]]:
    """Yield the name of each query that the node answers, and what is wrong with its result."""
    try:
        described = await bus.call(interface.service, "describe")
    except covey.NoService:
        return
    for method in described:
        verb, recorder = method["verb"], Recorder(bus)
        name = "class_" if verb == "class" else verb
        arguments = ARGUMENTS.get((interface.service, verb), {})
        is_callable = set(method["arguments"].get("required", ())) <= set(arguments)
        if (
            not changes_nothing(interface.service, verb)
            or not is_callable
            or not inspect.isfunction(getattr(interface.methods, name, None))
        ):
            continue
        try:
            result = await getattr(interface(recorder, timeout=5), name)(**arguments)
        except covey.Malformed as error:
            yield verb, error.message
        except covey.NotFound, covey.UsageError, covey.Timeout:
            continue  # The fixture lacks the object, or the query waits for a change.
        else:
            plain = msgspec.msgpack.decode(msgspec.msgpack.encode(result))
            yield verb, "" if contains(plain, recorder.result) else f"{recorder.result} became {plain}"


def check_results(node: Node, interfaces: Iterable[covey.Interface[Any]], expected: set[str]) -> None:
    """The node must answer at least the `expected` queries, and every result must decode whole."""

    async def check_all() -> dict[str, str]:
        async with node.connect() as bus:
            return {
                f"{interface.service}.{verb}": problem
                for interface in interfaces
                async for verb, problem in check_queries(bus, interface)
            }

    problems = asyncio.run(check_all())
    assert problems.keys() >= expected
    assert not any(problems.values()), "\n".join(f"{name}: {text}" for name, text in problems.items() if text)


def start_released(node: Node, files: Path) -> None:
    unpack(node, files / "state.tar.gz", files / "n1.yaml")
    node.python = PYTHONS[PREVIOUS]
    node.start()
    node.wait_online()


def test_the_results_of_the_previous_release_decode_whole(node: Node) -> None:
    start_released(node, FIXTURES / PREVIOUS)
    node.wait("the resources", lambda listing: listing["items"], ask=("resources", "ls"), cls="Job")
    node.wait("the services", lambda services: services, ask=("failover", "ls"))
    expected = {"dcm.cluster_status", "dcm.node_ls", "registry.status", "bus.status", "resources.ls", "failover.ls"}
    check_results(node, CALLERS, expected)


def test_the_results_of_its_queue_decode_whole(node: Node) -> None:
    start_released(node, FIXTURES / PREVIOUS / "queues")
    node.wait("the dispatcher", bool, ask=("covey-queue", "stats"))
    check_results(node, [call_queue], {"covey-queue.job", "covey-queue.jobs", "covey-queue.stats"})
