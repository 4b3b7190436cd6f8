"""The `fencing` section of `covey cluster apply`, checked against the agents on the nodes that would run them."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from typing import Annotated, Any

import covey
import msgspec
from covey.components.interfaces.dcm import call_dcm
from covey.components.management.failover.component.fencing.fence import (
    Metadata,
    node_parameters,
    read_metadata,
    read_secret,
)
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.interface import DeviceProblem, call_failover
from covey.components.management.failover.model.messages import Device
from covey.components.records.failover import DEVICES, Definition
from pydantic import Field

from .definition import PUBLIC, StrictModel
from .inspection import INSPECT_TIMEOUT_SECONDS, inspect_nodes
from .protection import ProtectionCheck, fenceable_nodes

MAX_DEVICES = 256
MAX_PARAMETERS = 64

_DEFAULT = Device((), "")
_DURATIONS = ("after", "timeout", "monitor")
_RESERVED = ("action", "nodename", "help", "version")
"""With `help` or `version`, an agent exits with 0 without doing anything."""


class SecretReference(StrictModel):
    """A secret that each node reads from a file of its own."""

    file: str = Field(pattern="^/", description="Absolute path of a file that only the daemon's user can read.")


class DeviceEntry(StrictModel):
    """A device that turns hosts off."""

    nodes: Annotated[tuple[covey.Verbatim, ...] | dict[str, covey.Verbatim], PUBLIC] = Field(
        description="The names of the nodes that it fences, or a mapping from those to their plugs."
    )
    agent: Annotated[str, PUBLIC] = Field(
        pattern=r"^(fence_[\w.-]+|/.+)$", description="A fence agent, or its absolute path.", examples=["fence_ipmilan"]
    )
    parameters: dict[str, covey.Verbatim | SecretReference] = Field(
        default={}, max_length=MAX_PARAMETERS, description="The agent's parameters. Write a secret as `{file: PATH}`."
    )
    level: Annotated[int, PUBLIC] = Field(
        default=_DEFAULT.level, ge=1, le=9, description="Lower levels are tried first. All devices of one must succeed."
    )
    after: Annotated[Annotated[covey.Duration, covey.between("0s", "1h")] | None, PUBLIC] = Field(
        default=None, description="Time from a node's removal from the view. Default: until its leases expire."
    )
    timeout: Annotated[covey.Duration, covey.between("1s", "1h"), PUBLIC] = Field(
        default=_DEFAULT.timeout, description="Time after which the agent is killed."
    )
    monitor: Annotated[covey.Duration, covey.between("1s", "1d"), PUBLIC] = Field(
        default=_DEFAULT.monitor, description="Time between checks from each node that would use the device."
    )


class FencingSection(covey.Section):
    """Validates and stores devices, on which the entries of the section `services` may rely."""

    name = "fencing"
    entry = DeviceEntry
    prefix = DEVICES
    omit_if_empty = True
    left_to_the_cluster = "the names of nodes, the agents and their parameters, and secret files"

    def __init__(self, bus: covey.Connection, services: covey.Section) -> None:
        self._bus = bus
        self._services = services

    def encode(self, entry: DeviceEntry) -> Any:
        return msgspec.json.decode(msgspec.json.encode(_as_device(entry)))

    def decode(self, value: Any) -> Any:
        return {name: f"{each:g}s" if name in _DURATIONS else each for name, each in value.items()}

    @classmethod
    def check_file(cls, draft: covey.SectionDraft) -> None:
        """Check what does not depend on the nodes or the agents."""
        for name, entry in draft.entries.items():
            for problem in _check_entry(name, _as_device(entry), list(entry.nodes)):
                draft.error(problem.path, problem.message, problem.hint)

    async def check(self, draft: covey.SectionDraft) -> None:
        """Check the changed devices. Unchanged ones pass, so that a dump applies while an agent is missing."""
        if len(draft.after) > MAX_DEVICES:
            draft.error((), f"there would be {len(draft.after)} devices; the limit is {MAX_DEVICES}")
            return
        changed = {name: msgspec.convert(draft.after[name], Device) for name in draft.changed if name in draft.entries}
        for name in sorted(draft.after.keys() - changed.keys()):  # A stored device may have a literal secret.
            for parameter, value in msgspec.convert(draft.after[name], Device).parameters.items():
                if covey.is_literal_secret(parameter, value):
                    draft.warn(f"every operator can read `{parameter}` of the device {name}; use {{file: PATH}}")
        if not draft.changed:
            return
        mirror = await Mirror(self._bus).load()
        await mirror.load_cluster()
        node_names = [*mirror.nodes, *await draft.former_node_names(self._bus, mirror.nodes)]
        problems = [each for name, device in changed.items() for each in _check_entry(name, device, node_names)]
        for problem in problems:
            draft.error(problem.path, problem.message, problem.hint)
        if draft.role < self.role:  # The check runs the program that the file names.
            draft.warn("the fence devices were not checked against their agents, which needs the role admin")
            return
        if changed and not problems:
            await self._check_on_nodes(draft, mirror, changed)
        await self._check_lost_fencing(draft, mirror)

    async def _check_lost_fencing(self, draft: covey.SectionDraft, mirror: Mirror) -> None:
        """Check the services of the nodes that lose their last device. A changed service is left to its own section."""
        fenceable = fenceable_nodes(draft.after)
        lost = mirror.fenceable - fenceable
        if not lost:
            return
        services = await draft.values_after(self._services, self._bus)
        protection = ProtectionCheck(self._bus, draft, mirror, fenceable, await inspect_nodes(self._bus, mirror, {}))
        for name, value in services.items():
            definition = msgspec.convert(value, Definition)
            if definition == mirror.definitions.get(name) and any(map(mirror.situation(name).allows, lost)):
                await protection.check((), name, definition)

    async def _check_on_nodes(self, draft: covey.SectionDraft, mirror: Mirror, devices: dict[str, Device]) -> None:
        """A problem is an error if every node that could use the device has it, and otherwise a warning."""

        async def inspect(node: str) -> list[DeviceProblem] | None:
            number = mirror.nodes[node].number
            timeout = INSPECT_TIMEOUT_SECONDS
            with suppress(covey.CoveyError):
                dcm = call_dcm(self._bus, node=number, timeout=timeout + 1)
                await dcm.component_wake(name="failover", wait=timeout)
                return await call_failover(self._bus, node=number, timeout=timeout).inspect_devices(devices=devices)
            return None

        responses = zip(mirror.online, await asyncio.gather(*map(inspect, mirror.online)), strict=True)
        found = {node: problems for node, problems in responses if problems is not None}
        if silent := sorted(mirror.nodes.keys() - found.keys()):
            draft.warn(f"the fence devices were not checked on {', '.join(silent)}: no response")
        for name, device in devices.items():
            users = [node for node in found if list(device.nodes) != [node]] or list(found)
            for problem in dict.fromkeys(each for node in users for each in found[node] if each.path[0] == name):
                nodes = [node for node in users if problem in found[node]]
                if nodes == users:
                    draft.error(problem.path, problem.message, problem.hint)
                else:
                    draft.warn(f"the fence device {name} on {', '.join(nodes)}: {problem.message}")


def _as_device(entry: DeviceEntry) -> Device:
    parameters = {name: each if isinstance(each, str) else dict(each) for name, each in entry.parameters.items()}
    return msgspec.convert(dict(entry) | {"parameters": parameters}, Device)


def _check_entry(name: str, device: Device, nodes: list[str]) -> Iterator[DeviceProblem]:
    """Yield what is wrong whatever the agent. No message quotes a value, which may be a secret."""
    plugs = list(device.nodes.values()) if isinstance(device.nodes, dict) else []
    if not device.nodes:
        yield DeviceProblem((name, "nodes"), "the device has no nodes")
    for node in device.nodes:
        if node not in nodes:
            hint = _suggestion(node, nodes)
            if plugs:
                hint = f"a fence device needs names, not labels, and a mapping gives each node's plug; {hint}"
            yield DeviceProblem((name, "nodes"), f"there is no node named '{node}'", hint)
    if len(set(plugs)) < len(plugs) or not all(plug and plug.isprintable() for plug in plugs):
        yield DeviceProblem((name, "nodes"), "each node needs a plug of its own, on one line")
    for parameter, value in device.parameters.items():
        path = (name, "parameters", parameter)
        if parameter in _RESERVED:
            yield DeviceProblem(path, f"`{parameter}` cannot be set", "covey tells the agent what to do")
        elif parameter in ("plug", "port") and (plugs or len(device.nodes) > 1):
            yield DeviceProblem(path, f"`{parameter}` would apply to all nodes", "write `nodes: {NODE: PLUG}`")
        elif covey.is_literal_secret(parameter, value):
            yield DeviceProblem(path, "a secret must be stored in a separate file", "write {file: PATH}")
        elif isinstance(value, str) and not value.isprintable():
            yield DeviceProblem(path, "a value must be one line of printable text")


async def inspect_devices(devices: dict[str, Device]) -> list[DeviceProblem]:
    """Check devices against this node's agents and secret files. No device is contacted."""
    problems: list[DeviceProblem] = []
    agents: dict[str, Metadata] = {}
    for name, device in devices.items():
        try:
            if device.agent not in agents:
                agents[device.agent] = await read_metadata(device.agent)
            problems += _check_against_agent(name, device, agents[device.agent])
        except covey.Failed as error:
            problems.append(DeviceProblem((name, "agent"), error.message, error.hint))
        for parameter, value in device.parameters.items():
            try:
                if isinstance(value, dict):
                    await asyncio.to_thread(read_secret, value["file"])
            except covey.Failed as error:
                problems.append(DeviceProblem((name, "parameters", parameter), error.message))
    return problems


def _check_against_agent(name: str, device: Device, metadata: Metadata) -> Iterator[DeviceProblem]:
    agent = device.agent
    if "off" not in metadata.actions:
        yield DeviceProblem((name, "agent"), f"{agent} has no action `off`")
    if metadata.needs_unfencing:
        message = f"{agent} must admit each node before it uses the storage, which covey does not do"
        yield DeviceProblem((name, "agent"), message, "use an agent that turns the host off")
    for parameter in sorted(device.parameters.keys() - metadata.parameters):
        hint = _suggestion(parameter, sorted(metadata.parameters))
        yield DeviceProblem((name, "parameters", parameter), f"{agent} has no parameter '{parameter}'", hint)
    # An agent for a BMC lists `plug`, but ignores it unless `port_as_ip` makes it the address.
    ignores_plug = "port_as_ip" in metadata.parameters and "port_as_ip" not in device.parameters
    has_plugs = bool(metadata.plug_parameter) and not ignores_plug
    is_told_the_name = isinstance(device.nodes, tuple) and "nodename" in metadata.parameters
    needs_plugs = isinstance(device.nodes, dict) or len(device.nodes) > 1
    if needs_plugs and not (has_plugs or is_told_the_name):
        message = f"{agent} has no plugs, so it cannot tell nodes apart"
        yield DeviceProblem((name, "nodes"), message, "define a device for each node, with `nodes: [NODE]`")
    given = {"action", *device.parameters, *node_parameters(device, metadata, next(iter(device.nodes)))}
    for names in metadata.required:
        if given.isdisjoint(names):
            yield DeviceProblem((name, "agent"), f"{agent} needs the parameter '{names[0]}'")


def _suggestion(word: str, known: list[str]) -> str:
    match = covey.closest_match(word, known)
    return f"did you mean {match}?" if match else f"available: {', '.join(known[:20])}"
