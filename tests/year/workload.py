"""What happens in an hour, a day and a fortnight. Each uses new names, checks its results and removes what it has made.

A cache looks like a leak until it is full, so the amounts below fill every cache before the year's last third.
"""

import asyncio
import ipaddress
import itertools
import json
import shutil
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import covey
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.queue import call_queue
from covey.components.interfaces.resources import call_resources
from covey.components.management.failover.interface import call_failover
from covey.testing import Cluster, Node

TOPICS_PER_HOUR = 12  # A broker retains 10,000 events, and remembers 10,000 that it has evicted.
SUBSCRIPTIONS_PER_HOUR = 6  # A broker counts the events of 10,000 patterns.
CONTAINERS_PER_DAY = 10  # A node keeps 1,000 gone resources and their alerts, and the routes of 2,000 actions.
FILES_PER_DAY = 10  # A node keeps the saved copies of 2,000 removed files.
FORTNIGHT_DAYS = 14

RECENT_SECONDS = 330.0  # A broker has series for the services of other nodes until five minutes after their last use,
RECENT_DAYS = 15  # and for the last 100 unused names.

PAYLOAD = "x" * 4096
TIMEOUT_SECONDS = 120.0


async def echo(text: str) -> str:
    return text


async def poll_until(what: str, holds: Callable[[], Awaitable[bool]]) -> None:
    deadline = asyncio.get_running_loop().time() + TIMEOUT_SECONDS
    while not await holds():
        assert asyncio.get_running_loop().time() < deadline, f"timed out waiting for {what}"
        await asyncio.sleep(0.2)


class Workload:
    """`buses` has a connection to each node, and those stay open all year."""

    def __init__(self, cluster: Cluster, buses: list[covey.Connection]) -> None:
        self.cluster = cluster
        self.buses = buses
        self.operator = buses[0]
        self.departed_hosts = 0
        self._day_ended_at: dict[int, float] = {}

    def list_recent_days(self) -> set[int]:
        """Return the days whose services may still have metric series."""
        cutoff = time.monotonic() - RECENT_SECONDS
        older = [day for day, ended_at in self._day_ended_at.items() if ended_at < cutoff]
        return self._day_ended_at.keys() - older[:-RECENT_DAYS]

    async def set_up(self) -> None:
        text = Path(__file__).with_name("cluster.yaml").read_text()
        await call_dcm(self.operator, timeout=TIMEOUT_SECONDS).cluster_apply(text=text)
        await asyncio.to_thread(self.cluster.wait_ready)
        for bus in self.buses:
            await bus.resources.define("Container", {"Name": "web", "Image": "good"}, node=bus.node.number)
        await self._start_service("web", [node.name for node in self.cluster])

    async def pass_day(self, day: int) -> None:
        async with asyncio.timeout(2 * TIMEOUT_SECONDS), asyncio.TaskGroup() as tasks:
            tasks.create_task(self._pass_hours(day))
            tasks.create_task(self._apply_new_names(day))
            tasks.create_task(self._raise_alerts(day))
        self._day_ended_at[day] = time.monotonic()

    async def end_fortnight(self, day: int) -> None:
        await self._add_and_remove_service(f"preview-{day}")
        await self._add_and_remove_host()

    # --- every hour ---

    async def _pass_hours(self, day: int) -> None:
        queue = f"queue-{day}"
        worker = self.buses[day % len(self.buses)]
        async with worker.queue(queue).work(echo, concurrency=24), asyncio.TaskGroup() as tasks:
            for hour, node in zip(range(24), itertools.cycle(self.cluster)):
                tasks.create_task(self._run_client(node, f"run-{day}-{hour}", queue))
        # Done jobs expire after an hour of real time, which is longer than the whole test.
        await call_queue(worker).remove(queue=queue, state="done")

    async def _run_client(self, node: Node, name: str, queue: str) -> None:
        """Connect, and use `name` for everything, together with a peer on the next node."""
        peer = self.buses[node.number % len(self.buses)]
        async with covey.connect(node.state, name=f"app-{name}") as bus, bus.lock(name):
            await _use_service(bus, peer, name)
            await _use_topics(bus, peer, name)
            await _use_key(bus, peer, name)
            await use_group(bus, name)
            job = await bus.queue(queue).put(name)
            assert await job.result() == name

    # --- every day ---

    async def _apply(self, owner: str, **sections: Any) -> None:
        """Do what `covey cluster apply --prune --undefine` does."""
        text = json.dumps({"covey": 1, "owner": owner, **sections})
        dcm = call_dcm(self.operator, timeout=TIMEOUT_SECONDS)
        plan = await dcm.cluster_apply(text=text, prune=True, plan=True)
        released = [row for row in plan.node_changes or () if row.action == "release"]
        removals = [(row.cls, row.key, node) for row in released for node in row.nodes]
        await dcm.cluster_apply(text=text, prune=True, undefine=removals)

    async def _apply_new_names(self, day: int) -> None:
        """Replace yesterday's files, condition and response. The nodes share a disk, so only one keeps files."""
        paths = {self.cluster.folder / f"site-{day}-{index}.conf" for index in range(FILES_PER_DAY)}
        # The content is always the same, because an unused one is kept for up to 20 minutes of real time.
        files = {
            path.stem: {"class": "File", "nodes": ["n2"], "values": {"Path": str(path), "Content": "listen 80"}}
            for path in paths
        }
        condition = {"class": "Host", "event": "MemoryUsed > 1", "responses": [f"note-{day}"]}
        await self._apply(
            "sites",
            resources=files,
            conditions={f"memory-{day}": condition},
            responses={f"note-{day}": {"event": f"app.note-{day}", "on": "both"}},
        )

        async def has_new_files() -> bool:
            return set(self.cluster.folder.glob("site-*.conf")) == paths

        await poll_until("the declared files", has_new_files)

    async def _raise_alerts(self, day: int) -> None:
        """Containers raise alerts and disappear, and an operator clears the alerts."""
        bus = self.operator
        names = {f"task-{day}-{index}" for index in range(CONTAINERS_PER_DAY)}

        async def start(name: str) -> None:
            await bus.resources.define("Container", {"Name": name, "Image": "bad"}, node=1)
            await bus.resources.run("Container", name, "Start", node=1)

        async with bus.subscribe("app.alert") as alerts:
            await asyncio.gather(*map(start, names))
            await _wait_for_alerts(alerts, names, "fired")
            await asyncio.gather(*(bus.resources.undefine("Container", name, node=1) for name in names))
            await _wait_for_alerts(alerts, names, "gone")
            await call_resources(bus).condition_clear(name="bad-image")
            await _wait_for_alerts(alerts, names, "cleared")

    # --- every fortnight ---

    async def _start_service(self, name: str, nodes: list[str]) -> None:
        service = {"nodes": nodes, "resources": [{"class": "Container", "key": name}], "fence": "none"}
        await self._apply(name, failover={name: service})
        await self.wait_for_services({"web", name})

    async def wait_for_services(self, names: set[str]) -> None:
        async def are_running() -> bool:
            services = await call_failover(self.operator).ls()
            return {service.name: service.state for service in services} == dict.fromkeys(names, "running")

        await poll_until(f"exactly the services {sorted(names)} to run", are_running)

    async def _add_and_remove_service(self, name: str) -> None:
        await self.operator.resources.define("Container", {"Name": name, "Image": "good"}, node=1)
        await self._start_service(name, ["n1"])
        await call_failover(self.operator, timeout=TIMEOUT_SECONDS).undefine(name=name)
        await self.wait_for_services({"web"})
        await self.operator.resources.undefine("Container", name, node=1, force=True)

    async def _add_and_remove_host(self) -> None:
        first = self.cluster[1]
        number = len(self.buses) + self.departed_hosts + 1
        adapters = [f"{ipaddress.ip_interface(adapter).network[number]}/24" for adapter in first.adapters]
        host = Node(number, self.cluster.folder, adapters, first.port, "inline", {})
        await asyncio.to_thread(host.start)
        try:
            await asyncio.to_thread(host.wait_up)
            definition = await asyncio.to_thread(first.define, host, name=host.name)
            await asyncio.to_thread(host.wait_ready, TIMEOUT_SECONDS)
            await call_dcm(self.operator, timeout=TIMEOUT_SECONDS).node_undefine(number=definition["number"])
            self.departed_hosts += 1
        finally:
            await asyncio.to_thread(host.stop, TIMEOUT_SECONDS)
        shutil.rmtree(host.state)


async def _use_service(bus: covey.Connection, peer: covey.Connection, name: str) -> None:
    async with bus.serve(name, {"echo": echo}):
        assert await peer.call(name, "echo", text=name, node=bus.node.number) == name


async def _use_topics(bus: covey.Connection, peer: covey.Connection, name: str) -> None:
    topics = [f"{name}.step{index}" for index in range(TOPICS_PER_HOUR)]
    subscriptions = [bus.subscribe(topic) for topic in topics[1:SUBSCRIPTIONS_PER_HOUR]]
    subscriptions.append(peer.subscribe(f"{name}.*", node=bus.node.number))
    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, subscriptions))
        for topic in topics:
            await bus.publish(topic, name)
        for events in subscriptions:
            assert (await anext(events)).body == name


async def _use_key(bus: covey.Connection, peer: covey.Connection, name: str) -> None:
    key = f"/app/runs/{name}/output"
    async with peer.registry.watch(key) as changes:
        await bus.registry.put(key, PAYLOAD)
        assert (await anext(changes)).value == PAYLOAD
    await bus.registry.delete(key)


async def use_group(bus: covey.Connection, name: str) -> int:
    """Join a group, send a message and leave. Return the message's sequence number."""
    async with bus.group(name) as group:
        sequence = await group.broadcast(PAYLOAD)
        async for event in group:
            if event.kind == "message":
                assert event.body == PAYLOAD
                break
    return sequence


async def _wait_for_alerts(alerts: covey.Subscription, containers: set[str], state: str) -> None:
    waiting = set(containers)
    while waiting:
        alert = (await anext(alerts)).body
        if alert["what"] == state:
            waiting.discard(alert["key"]["Name"])
