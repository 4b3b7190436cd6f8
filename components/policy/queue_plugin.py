"""Decides whether a node can run the job queue."""

from collections.abc import Iterable

from covey.components.interfaces.queue import (
    SERVICE,
)


def explain_plugin_fault(states: Iterable[str], node_name: str) -> tuple[str, str] | None:
    """Return a message and a hint if a node cannot run the queue, given the states of its plugins named `SERVICE`."""
    # A "shadowed" plugin is not loaded, because another one with the same name takes precedence.
    state = next((each for each in states if each != "shadowed"), None)
    if state is None:
        hint = "install or reinstall covey there, and restart its daemon"
        return f"the plugin {SERVICE} is not installed on {node_name}", hint
    if state == "blocked":
        return f"the plugin {SERVICE} is blocked on {node_name}", f"run `covey plugin unblock {SERVICE}` there"
    if state in ("failed", "incompatible"):
        return f"the plugin {SERVICE} has failed on {node_name}", f"see `covey plugin why {SERVICE}` there"
    return None
