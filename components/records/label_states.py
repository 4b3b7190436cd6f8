"""The labels of each node, as failover and rollouts read them from the registry."""

from collections.abc import Mapping
from typing import Any

import msgspec
from covey.config.labels import matches

from .catch_up import CAUGHT_UP_PREFIX, PREREQUISITES_PREFIX, Backlog, CaughtUp, Prerequisites
from .registry_keys import NODES_PREFIX

LABEL_PREFIXES = (NODES_PREFIX, CAUGHT_UP_PREFIX)


class LabelState(msgspec.Struct, frozen=True):
    """The `present` labels of a node, and those of them with which it has `caught_up`. See `CaughtUp`."""

    present: dict[str, str] = {}
    caught_up: dict[str, str] = {}
    waiting_for: str = ""
    awaited: dict[str, str] = {}
    """For each service whose `Prerequisites` the node has not met, a declaration that it has yet to apply."""
    backlog: Backlog = Backlog()

    def is_ready_for(self, service: str, selector: Mapping[str, str]) -> bool:
        """Return whether the node matches a service's selector, and has applied the declarations for that."""
        return matches(selector, self.caught_up) and service not in self.awaited


def read_label_states(entries: Mapping[str, Any]) -> dict[str, LabelState]:
    """Return the state of each defined node by its name, given the values under `LABEL_PREFIXES`."""
    nodes = [value for key, value in entries.items() if key.startswith(NODES_PREFIX)]
    prerequisites = {
        key.removeprefix(PREREQUISITES_PREFIX): msgspec.convert(value, Prerequisites)
        for key, value in entries.items()
        if key.startswith(PREREQUISITES_PREFIX)
    }
    return {node["name"]: _read_state(node, entries, prerequisites) for node in nodes}


def _read_state(
    node: Mapping[str, Any], entries: Mapping[str, Any], prerequisites: Mapping[str, Prerequisites]
) -> LabelState:
    present = node.get("labels", {})
    stored = entries.get(f"{CAUGHT_UP_PREFIX}{node['number']}")
    if stored and stored["definition_id"] == node["definition_id"]:
        record = msgspec.convert(stored, CaughtUp)
    else:
        record = CaughtUp(node["definition_id"])
    awaited = {}
    for service, each in prerequisites.items():
        # A latecomer reports on them together with its first labels.
        presumed = each.declarations[0] if record.definition_id in each.nodes else ""
        if unapplied := record.prerequisites.get(each.id, presumed):
            awaited[service] = unapplied
    caught_up = dict(record.labels.items() & present.items())
    return LabelState(present, caught_up, record.waiting_for, awaited, record.backlog)
