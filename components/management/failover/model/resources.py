"""Interprets a resource's attributes: whether it runs, and what about it is unsafe. Pure: no I/O."""

from collections.abc import Iterator, Mapping

from covey.components.policy.resource_states import Values, evaluate_requirement, evaluate_running, is_unit, read_state
from covey.components.records.failover import OTHER_UNIT_SUFFIXES, Definition, ResourceRef

from .messages import Hazard, Source
from .steps import Operation, Outcome
from .worker_messages import Observation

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

TRIGGER_SUFFIXES = (".socket", ".timer", ".path", ".automount")
"""The types of systemd units that start another one on an event."""


def is_agent(ref: ResourceRef) -> bool:
    """Return whether a resource is run by an OCF agent."""
    return ref.cls.startswith("Ocf")


def is_address(ref: ResourceRef) -> bool:
    """Return whether a resource is a floating IP address."""
    return ref.cls.startswith(("OcfHeartbeatIPaddr", "OcfHeartbeatIPv6addr"))


def needs_fencing(definition: Definition, *, is_synchronous: bool) -> bool:
    """Return whether a second active copy of a service could do harm, and its definition does not accept that.

    An address holds no data, and a former primary cannot commit if it replicates synchronously.
    """
    is_harmless = all(is_synchronous if ref.replicated else is_address(ref) for ref in definition.resources)
    return not (is_harmless or definition.waives_fencing)


def is_mount(ref: ResourceRef) -> bool:
    return ref.cls == "OcfHeartbeatFilesystem" or (is_unit(ref) and ref.key.endswith(".mount"))


def mount_point(ref: ResourceRef, values: Values) -> str:
    """Return the directory of a resource that is a mount, or ""."""
    attribute = "Where" if is_unit(ref) else "directory"
    return str(values.get(attribute) or "") if is_mount(ref) else ""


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
    if source["controller"] == "exec":
        return _narrow_exec_source(ref, source)
    return source


def _narrow_exec_source(ref: ResourceRef, source: Source) -> Source:
    options = source["options"]
    general = {name: value for name, value in options.items() if name not in ("classes", "files")}
    if ref.cls in options.get("classes", ()):
        return source | {"revision": "", "options": general | {"classes": {ref.cls: options["classes"][ref.cls]}}}
    return source | {"options": general | {"files": options.get("files", [])}}


def only_adds_files(old: Source, new: Source) -> bool:
    """Return whether the source of an exec resource has changed only by description files for other classes."""
    if new["controller"] != "exec":
        return False
    old_files = old["options"].get("files", [])
    new_files = new["options"].get("files", [])
    keeps_files = all(file in new_files for file in old_files)
    return keeps_files and new | {"options": new["options"] | {"files": old_files}} == old


def interpret(ref: ResourceRef, description: Values, values: Values, operation: Operation) -> tuple[Outcome, str]:
    """Return a resource's state and the reason."""
    if operation == "require":
        return evaluate_requirement(ref, description, values)
    if operation == "monitor":
        return evaluate_running(ref, description, values) if ref.running else read_state(description, values)
    if is_agent(ref) and values.get("ExitCode") in OCF_ABSENT:
        return "missing" if operation == "probe" else "unknown", str(values.get("Reason"))
    if is_unit(ref) and values["ActiveState"] in ("inactive", "failed"):
        if values.get("Populated"):
            return "failed", f"the unit is {values['ActiveState']}, but has processes"
        loaded = values["LoadState"] == "loaded" or operation == "verify"
        return ("stopped", "") if loaded else ("missing", f"the unit is {values['LoadState']}")
    state = read_state(description, values)
    if not ref.running:
        return state
    outcome, reason = evaluate_running(ref, description, values)
    has_reliable_state = is_unit(ref) or is_agent(ref)
    if outcome == "stopped" and has_reliable_state and state[0] != "stopped":
        return "failed", reason  # It is active, although not in the state that the expression asks for.
    return outcome, reason


def observe_unit(ref: ResourceRef, values: Values) -> Observation:
    """Return what the guard keeps of a read of a systemd unit."""
    hazards = tuple(_unit_hazards(ref.identity[1], values))
    starters = [*(values.get("WantedBy") or ()), *(values.get("StartedBy") or ())]
    if values.get("Enabled") == "enabled":  # Disabling the unit removes it from the targets that want it.
        starters = [unit for unit in starters if not unit.endswith(".target")]
    return Observation(
        cgroups=tuple(values.get("ControlGroups") or ()),
        hazards=hazards,
        wanted_by=() if values.get("Umbrella") else tuple(dict.fromkeys(starters)),
        daemons=tuple(values.get("Daemons") or ()),
        restarts=values.get("Restarts"),
    )


def _unit_hazards(unit: str, values: Values) -> Iterator[Hazard]:
    if members := values.get("Umbrella"):
        message = f"{unit} runs nothing itself, so its state says nothing about {', '.join(members)}"
        key = members[0].removesuffix(".service")
        instance = "INSTANCE" if key.endswith("@") else ""
        yield Hazard("invalid", message, f"use `key: {key}{instance}` instead")
        return
    if values.get("Enabled") == "enabled":
        yield Hazard("unsafe", f"{unit} is enabled, so it starts at boot", f"run `systemctl disable {unit}` there")
    if file := values.get("BusActivation"):
        yield Hazard("invalid", f"{unit} is started by D-Bus when a client calls it", f"remove {file} there")


def observed_hazards(definition: Definition, observations: Mapping[ResourceRef, Observation]) -> Iterator[Hazard]:
    """Yield the ways in which systemd can run a service's processes without covey knowing."""
    own_units = {ref.identity[1] for ref in filter(is_unit, definition.resources)}
    own_units.update(unit for observation in observations.values() for unit in observation.daemons)
    for ref, observation in observations.items():
        yield from observation.hazards
        starters = [unit for unit in observation.wanted_by if unit not in own_units]
        triggers = [unit for unit in starters if unit.endswith(TRIGGER_SUFFIXES)]
        for trigger in triggers:
            yield _trigger_hazard(ref.identity[1], trigger)
        if dependents := [unit for unit in starters if unit not in triggers]:
            yield _dependency_hazard(ref.identity[1], dependents)


def _trigger_hazard(unit: str, trigger: str) -> Hazard:
    hint = f"run `systemctl disable --now {trigger}` there"
    if trigger.endswith(OTHER_UNIT_SUFFIXES):
        hint += ", and list that unit in the service's `resources` if it is needed"
    return Hazard("invalid", f"{unit} is started by {trigger}, also where the service does not run", hint)


def _dependency_hazard(unit: str, dependents: list[str]) -> Hazard:
    remedy = "remove that dependency"
    if "postgresql.service" in dependents:
        remedy = "write `manual` into its start.conf"
    elif unit.endswith(".mount") and {"local-fs.target", "remote-fs.target"}.intersection(dependents):
        remedy = "add `noauto` to its line in /etc/fstab"
    message = f"{unit} is started together with {', '.join(dependents)}, for example at boot"
    return Hazard("unsafe", message, f"{remedy} there, and run `systemctl daemon-reload`")
