"""Tells from a resource's attributes whether it runs, for failover and for the trial of a controller's new settings.

Pure: no I/O.
"""

from collections.abc import Mapping
from typing import Any, Literal

from covey.components.records.failover import ResourceRef

FLAGS = ("Running", "Active", "Started", "Online", "Up")
"""Boolean attributes that tell whether a resource runs."""

STATES = ("State", "ActiveState", "Status")
"""String attributes that tell whether a resource runs."""

RUNNING = ("running", "promoted", "active", "reloading", "refreshing", "started", "online", "up")
STOPPED = ("stopped", "inactive", "offline", "down")

Values = Mapping[str, Any]

ResourceState = Literal["running", "stopped", "failed", "unknown"]


def is_unit(ref: ResourceRef) -> bool:
    """Return whether a resource is a systemd unit."""
    return ref.cls == "Service"


def state_attribute(description: Values) -> str:
    """Return the attribute that tells whether a resource of a class runs, or ""."""
    types = {field["name"]: field["type"] for field in description["attributes"] if field["kind"] == "dynamic"}
    candidates = [*((name, "bool") for name in FLAGS), *((name, "string") for name in STATES)]
    return next((name for name, kind in candidates if types.get(name) == kind), "")


def evaluate_requirement(ref: ResourceRef, description: Values, values: Values) -> tuple[ResourceState, str]:
    """Return *running* if a requirement is met, and otherwise another state and the reason."""
    if not ref.running:
        return _read_unit_requirement(values) if is_unit(ref) else read_state(description, values)
    state, _ = evaluate_running(ref, description, values)
    verdict = "is false" if state == "stopped" else "cannot be evaluated"
    return state, "" if state == "running" else f"`{ref.running}` {verdict}"


def _read_unit_requirement(values: Values) -> tuple[ResourceState, str]:
    """Only a unit that has failed is certainly lost, because a restart passes through all other states.

    The outcome is *unknown* while systemd is starting or stopping the unit.
    """
    state = values["ActiveState"]
    if state in RUNNING:
        return "running", ""
    if state in ("activating", "deactivating") and values["SubState"] != "auto-restart":
        return "unknown", f"it is {state}"
    return "stopped" if state == "failed" else "failed", f"it is {state} ({values['SubState']})"


def evaluate_running(ref: ResourceRef, description: Values, values: Values) -> tuple[ResourceState, str]:
    """Return the state according to the `running` expression, and the reason."""
    from covey.controllers.runtime.standalone_resources import resource_test  # The guard must not load the controllers.

    holds = resource_test(description, ref.running)(values)
    if holds:
        return "running", ""
    name = state_attribute(description)
    detail = f" ({_describe_state(name, values)})" if name and name in ref.running else ""
    if holds is None:
        return "failed", f"`{ref.running}` is unknown{detail}"
    return "stopped", f"`{ref.running}` is false{detail}"


def read_state(description: Values, values: Values) -> tuple[ResourceState, str]:
    """Return the state according to the `state_attribute`, and the reason."""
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
