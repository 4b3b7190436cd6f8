"""What a rollout needs to know of the failover services. Pure: no I/O.

Failover is a plugin, so its keys are read as plain registry values, whose format is stable.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal, NamedTuple

from ....controllers.schema.key_notation import to_key_text, value_text
from ...resources.rpc.failover_rules import DEFINITIONS_PREFIX, STATES_PREFIX
from ..model.declaration import Declaration

MEMBERS_PREFIX = "/failover/members/"
STANDBY_PREFIX = "/failover/standby/"
SERVICE_PREFIXES = (DEFINITIONS_PREFIX, STATES_PREFIX, MEMBERS_PREFIX, STANDBY_PREFIX)

ServiceState = Literal["running", "changing", "vacant", "stopped", "failed"]
"""A *changing* service is being started or stopped. A *vacant* one should run, but no node has begun to start it.

A *failed* one has failed on each online node that may run it. *stopped* stands for any other reason not to run.
"""


class Service(NamedTuple):
    """A failover service. `resources` are its classes and keys, and `owner` names the node that has claimed it.

    `run` identifies that claim. `failures` has the reason by node name.
    """

    name: str
    state: ServiceState
    resources: frozenset[tuple[str, str]]
    owner: str = ""
    run: str = ""
    failures: Mapping[str, str] = {}
    has_ever_run: bool = True

    @property
    def is_on_its_way(self) -> bool:
        """Whether it is moving or restarting, so that a rollout waits for it. A first start has nothing to protect."""
        return self.state in ("changing", "vacant") and self.has_ever_run


def read_services(entries: Mapping[str, Any]) -> list[Service]:
    """Return the services, given the values under `SERVICE_PREFIXES`."""
    members = {
        key.removeprefix(MEMBERS_PREFIX): each for key, each in entries.items() if key.startswith(MEMBERS_PREFIX)
    }
    names = [key.removeprefix(DEFINITIONS_PREFIX) for key in entries if key.startswith(DEFINITIONS_PREFIX)]
    return [_read_service(name, entries, members) for name in sorted(names)]


def _read_service(name: str, entries: Mapping[str, Any], members: Mapping[str, Any]) -> Service:
    definition, stored = entries[DEFINITIONS_PREFIX + name], entries.get(STATES_PREFIX + name, {})
    statuses = {node: member.get("services", {}).get(name, {}) for node, member in members.items()}
    candidates = {
        node: status
        for node, status in statuses.items()
        if node in (definition.get("nodes") or [node]) and STANDBY_PREFIX + node not in entries
    }
    failures = {node: status["failed"] for node, status in candidates.items() if status.get("failed")}
    owner = stored.get("owner", "") if stored.get("active") else ""
    phase = statuses.get(owner, {}).get("phase")
    state: ServiceState = "changing" if phase in ("starting", "stopping") else "vacant"
    if stored.get("stopped") or stored.get("blocked") or (stored.get("paused") and not owner):
        state, owner = "stopped", ""
    elif stored.get("paused") or (phase == "running" and not stored.get("restart")):
        state = "running"
    elif all(each.get("failed") or each.get("missing") or each.get("unmet") for each in candidates.values()):
        state = "failed" if failures else "stopped"
    resources = frozenset((each["class"], to_key_text(each["class"], each["key"])) for each in definition["resources"])
    has_ever_run = bool(stored.get("proven"))
    return Service(name, state, resources, owner, f"{name}:{stored.get('token', 0)}", failures, has_ever_run)


def services_of(declaration: Declaration, services: Iterable[Service]) -> list[Service]:
    """Return the services that must run on a node if the actions and the check of a declaration are to run there."""
    subjects = {(each.cls, to_key_text(each.cls, each.key)) for each in declaration.on_change}
    if declaration.rollout and declaration.rollout.check:  # Any value may be the key, since the class is not known.
        texts = [value_text(value) for value in declaration.values.values()]
        subjects |= {(declaration.cls, to_key_text(declaration.cls, text)) for text in texts}
    return [service for service in services if not subjects.isdisjoint(service.resources)]
