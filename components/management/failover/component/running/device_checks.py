"""Checks the fence devices that this node would use, and reports the broken ones."""

import asyncio
import logging
from functools import partial

import covey
from covey.components.management.failover.component.fencing.fencer import LOCK_TTL_SECONDS, Fencer
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.interface import DeviceStatus
from covey.components.management.failover.model.messages import Device
from covey.components.records.failover import CHECKING, DEVICE_PROBLEMS, LOCKS

from .manager import MEMBER_TTL_SECONDS

log = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
"""The delay of a check that a fencing has interrupted, or that could not reach the registry."""


def targets(mirror: Mirror, user: str, device: Device) -> list[str]:
    """Return the nodes that `user` would fence with a device. A node that may run no service fences nobody."""
    if mirror.definitions and not any(mirror.situation(name).allows(user) for name in mirror.definitions):
        return []
    return [node for node in device.nodes if node != user]


class DeviceChecks:
    """Asks devices for their status. A device may take one session, so the nodes take turns and yield to a fencing."""

    def __init__(self, context: covey.ComponentContext, mirror: Mirror, fencer: Fencer) -> None:
        self._context = context
        self._mirror = mirror
        self._fencer = fencer
        self._problems: dict[str, dict[str, str]] = {}
        self._published: dict[str, dict[str, str]] | None = None
        self._publishing = asyncio.Lock()

    async def run(self) -> None:
        """Check each device periodically, and at once when it has changed, until cancelled."""
        running: dict[str, tuple[Device, asyncio.Task[None]]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                for name, (device, task) in list(running.items()):
                    if self._mirror.devices.get(name) != device:
                        task.cancel()
                        del running[name]
                        self._problems.pop(name, None)
                for name, device in self._mirror.devices.items():
                    if name not in running:
                        running[name] = device, tasks.create_task(self._monitor(name, device))
                await self._fencer.wait_for_change()

    async def check(self, name: str, device: Device, node: str) -> DeviceStatus:
        """Ask a device about a node. Raises Busy while one of its nodes is being fenced."""
        lock = self._context.bus.lock(LOCKS + CHECKING + name, LOCK_TTL_SECONDS, value=self._context.local.node_name)
        is_free = partial(self._is_free, device)
        async with lock:
            if await is_free() and (status := await self._fencer.run_while(self._ask(name, device, node), is_free)):
                return status
        raise covey.Busy(f"the device {name} is in use for a fencing", "try again")

    async def _is_free(self, device: Device) -> bool:
        return not any(map(self._mirror.fencer_of, device.nodes))

    async def _ask(self, name: str, device: Device, node: str) -> DeviceStatus:
        try:
            is_off, metadata = await self._fencer.run_device(name, device, node, "status")
        except covey.Failed as error:
            return DeviceStatus(name, device.level, "failed", error.message)
        if "status" not in metadata.actions:
            return DeviceStatus(name, device.level, "unknown")
        return DeviceStatus(name, device.level, "off" if is_off else "on")

    async def _monitor(self, name: str, device: Device) -> None:
        while True:
            try:
                nodes = targets(self._mirror, self._context.local.node_name, device)
                problems = {node: await self._find_problem(name, device, node) for node in nodes}
                self._problems[name] = {node: problem for node, problem in problems.items() if problem}
                await self._publish()
            except covey.CoveyError as error:
                log.debug("cannot check the device %s: %s", name, error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if self._problems[name]:  # A fencing may show that the device works again, so a check follows it.
                await self._fencer.run_while(asyncio.sleep(device.monitor), partial(self._is_free, device))
            else:
                await asyncio.sleep(device.monitor)

    async def _find_problem(self, name: str, device: Device, node: str) -> str:
        status = await self.check(name, device, node)
        if status.status == "off" and node in self._mirror.members:
            await asyncio.sleep(2 * MEMBER_TTL_SECONDS)  # If the host has just lost power, its report expires.
            if node in self._mirror.members and (await self.check(name, device, node)).status == "off":
                return f"{name} reports it as off, although it is running"
        return status.error

    async def _publish(self) -> None:
        async with self._publishing:
            problems = {name: by_node for name, by_node in self._problems.items() if by_node}
            if problems == self._published:
                return
            key = DEVICE_PROBLEMS + self._context.local.node_name
            self._published = None
            if problems:
                await self._context.bus.registry.put(key, problems)
                await _delete_problems_of_former_nodes(self._context.bus)
            else:
                await self._context.bus.registry.delete(key)
            self._published = problems


async def _delete_problems_of_former_nodes(bus: covey.Connection) -> None:
    """Delete what undefined or renamed nodes have published, since they cannot withdraw it."""
    # The nodes are read last, so that a node that joins meanwhile keeps its key.
    entries = await bus.registry.ls(DEVICE_PROBLEMS)
    names = {entry.value["name"] for entry in await bus.registry.ls("/nodes/")}
    for entry in entries:
        if entry.key.removeprefix(DEVICE_PROBLEMS) not in names:
            # `entry.guard` is the condition that the key has not changed since it was read.
            await bus.registry.txn([entry.guard], [{"op": "delete", "key": entry.key}])


async def device_findings(bus: covey.Connection, mirror: Mirror, only: str = "") -> list[covey.Finding]:
    """Return what the online nodes have found about the devices of all nodes, or of one. Needs `load_cluster`."""
    users: dict[tuple[str, str], list[str]] = {}
    for entry in await bus.registry.ls(DEVICE_PROBLEMS) if mirror.devices else ():
        user = entry.key.removeprefix(DEVICE_PROBLEMS)
        problems = entry.value_as(dict[str, dict[str, str]])
        if user not in mirror.online:
            continue
        for name in problems.keys() & mirror.devices.keys():
            for node in problems[name].keys() & targets(mirror, user, mirror.devices[name]):
                users.setdefault((node, problems[name][node]), []).append(user)
    findings = []
    for (node, problem), names in sorted(users.items()):
        if node in mirror.nodes and only in ("", node):
            message = f"{', '.join(names)} may be unable to fence {node}: {problem}"
            hint = f"repair the device, and try it with `covey failover fence {node} --test`"
            findings.append(covey.Finding("doctor.fence_device", "error", mirror.nodes[node].number, message, hint))
    return findings
