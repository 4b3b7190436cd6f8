"""Interprets a resource's attributes: whether it runs, and what about it is unsafe. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import covey

from .messages import Definition, Hazard, ResourceRef, Source
from .steps import Operation, Outcome
from .worker_messages import Observation

FLAGS = ("Running", "Active", "Started", "Online", "Up")
"""Boolean attributes that tell whether a resource runs."""

STATES = ("State", "ActiveState", "Status")
"""String attributes that do."""

RUNNING = ("running", "promoted", "active", "reloading", "started", "online", "up")
STOPPED = ("stopped", "inactive", "offline", "down")

OCF_ABSENT = (2, 5, 6)
"""Exit codes by which an OCF probe says that the resource cannot run on this host."""

DELEGATING_AGENTS = (
    "Docker",
    "DockerCompose",
    "Lxc",
    "ManageVE",
    "Nfsserver",
    "Podman",
    "Rkt",
    "VirtualDomain",
    "Vmware",
    "Xen",
)
"""The ends of the class names of OCF agents that have another daemon or the kernel run their processes."""

Values = Mapping[str, Any]


def is_unit(ref: ResourceRef) -> bool:
    """Return whether a resource is a systemd unit."""
    return ref.cls == "Service"


def is_agent(ref: ResourceRef) -> bool:
    """Return whether a resource is run by an OCF agent."""
    return ref.cls.startswith("Ocf")


def is_address(ref: ResourceRef) -> bool:
    """Return whether a resource is a floating IP address."""
    return ref.cls.startswith(("OcfHeartbeatIPaddr", "OcfHeartbeatIPv6addr"))


def is_delegated(ref: ResourceRef) -> bool:
    """Return whether a resource is known to run outside the service's cgroup, like a container or a virtual machine."""
    return is_agent(ref) and ref.cls.endswith(DELEGATING_AGENTS)


def narrow_source(ref: ResourceRef, source: Source, *, supervised: bool) -> Source:
    """Leave out the options that concern other resources, so that changing those does not outdate this one."""
    options = source["options"]
    if is_unit(ref):  # A unit under failover is disabled, so it is discovered only by name.
        _, unit = ref.identity
        return source | {"key": unit, "revision": "", "options": options | {"units": [unit], "supervised": supervised}}
    if source["controller"] == "ocf" and ref.key in options.get("agents", ()):
        return source | {"revision": "", "options": options | {"agents": {ref.key: options["agents"][ref.key]}}}
    return source


def state_attribute(description: Values) -> str:
    """Return the attribute that tells whether a resource of a class runs, or ""."""
    types = {field["name"]: field["type"] for field in description["attributes"] if field["kind"] == "dynamic"}
    candidates = [*((name, "bool") for name in FLAGS), *((name, "string") for name in STATES)]
    return next((name for name, kind in candidates if types.get(name) == kind), "")


def interpret(ref: ResourceRef, description: Values, values: Values, operation: Operation) -> tuple[Outcome, str]:
    """Return a resource's state and the reason."""
    if operation == "require":
        outcome, _ = _evaluate(ref, description, values)
        verdict = "is false" if outcome == "stopped" else "cannot be evaluated"
        return outcome, "" if outcome == "running" else f"`{ref.running}` {verdict}"
    if operation == "monitor":
        return _evaluate(ref, description, values) if ref.running else _read_state(description, values)
    if is_agent(ref) and values.get("ExitCode") in OCF_ABSENT:
        return "missing" if operation == "probe" else "unknown", str(values.get("Reason"))
    if is_unit(ref) and values["ActiveState"] in ("inactive", "failed"):
        if values.get("Populated"):
            return "failed", f"the unit is {values['ActiveState']}, but has processes"
        loaded = values["LoadState"] == "loaded" or operation == "verify"
        return ("stopped", "") if loaded else ("missing", f"the unit is {values['LoadState']}")
    state = _read_state(description, values)
    if not ref.running:
        return state
    outcome, reason = _evaluate(ref, description, values)
    if outcome == "stopped" and (is_unit(ref) or is_agent(ref)) and state[0] != "stopped":
        return "failed", reason  # It is active, although not in the state that the expression asks for.
    return outcome, reason


def _evaluate(ref: ResourceRef, description: Values, values: Values) -> tuple[Outcome, str]:
    holds = covey.resource_test(description, ref.running)(values)
    if holds:
        return "running", ""
    name = state_attribute(description)
    detail = f" ({_describe_state(name, values)})" if name and name in ref.running else ""
    return (
        "failed" if holds is None else "stopped",
        f"`{ref.running}` is {'unknown' if holds is None else 'false'}{detail}",
    )


def _read_state(description: Values, values: Values) -> tuple[Outcome, str]:
    name = state_attribute(description)
    if not name:
        return "unknown", "no attribute tells whether it runs"
    value = values.get(name)
    word: object = value.lower() if isinstance(value, str) else value
    if word is True or word in RUNNING:
        return "running", ""
    crashed_unit = name == "ActiveState" and word == "failed"
    return "stopped" if word is False or word in STOPPED or crashed_unit else "failed", _describe_state(name, values)


def _describe_state(name: str, values: Values) -> str:
    return f"{name} is {str(values.get(name)).lower()}" + (f": {values['Reason']}" if values.get("Reason") else "")


def observe_unit(ref: ResourceRef, values: Values) -> Observation:
    """Return what the guard keeps of a read of a systemd unit."""
    _, unit = ref.identity
    cgroups = tuple(values.get("ControlGroups") or ())
    if members := values.get("Umbrella"):
        message = f"{unit} runs nothing itself, so its state says nothing about {', '.join(members)}"
        key = members[0].removesuffix(".service")
        hint = f"use `key: {key}{'INSTANCE' if key.endswith('@') else ''}` instead"
        return Observation(cgroups, hazards=(Hazard("invalid", message, hint),))
    if values.get("Enabled") == "enabled":
        hazard = Hazard("unsafe", f"{unit} is enabled, so it starts at boot", f"run `systemctl disable {unit}` there")
        return Observation(cgroups, hazards=(hazard,))
    return Observation(cgroups, wanted_by=tuple(values.get("WantedBy") or ()))


def observed_hazards(definition: Definition, observations: Mapping[ResourceRef, Observation]) -> Iterator[Hazard]:
    """Yield the ways in which systemd can run a service's processes without covey knowing."""
    own_units = {ref.identity[1] for ref in filter(is_unit, definition.resources)}
    for ref, observation in observations.items():
        yield from observation.hazards
        if starters := [unit for unit in observation.wanted_by if unit not in own_units]:
            hint = (
                "write `manual` into its start.conf" if "postgresql.service" in starters else "remove that dependency"
            )
            message = f"{ref.identity[1]} is started together with {', '.join(starters)}, for example at boot"
            yield Hazard("unsafe", message, f"{hint} there, and run `systemctl daemon-reload`")
