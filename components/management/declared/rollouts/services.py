"""What a rollout needs to know of the failover services. Pure: no I/O.

`ServiceRecords` decides which nodes can run a service, here as in failover itself.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Literal, NamedTuple

import msgspec
from covey.components.management.declared.model.declaration import Declaration, Trigger
from covey.components.records.catch_up import CAUGHT_UP_PREFIX
from covey.components.records.failover import (
    MEMBERS,
    SERVICES,
    STANDBY,
    STATES,
    Definition,
    MemberSummary,
    ResourceRef,
    ServiceRecords,
    State,
)
from covey.components.records.label_states import read_label_states
from covey.controllers.schema.key_notation import to_key_text, value_text

SERVICE_PREFIXES = (SERVICES, STATES, MEMBERS, STANDBY, CAUGHT_UP_PREFIX)

ServiceState = Literal["running", "changing", "vacant", "stopped", "failed"]
"""A *changing* service is being started or stopped. A *vacant* one should run, but no node has begun to start it.

A *failed* one has failed on each online node that may run it. *stopped* stands for any other reason not to run.
"""

Resources = frozenset[tuple[str, str]]
"""Resources by their classes and their keys as text."""


class Service(NamedTuple):
    """A failover service."""

    name: str
    state: ServiceState
    resources: Resources
    """What it starts and stops."""
    owner: str = ""
    """The name of the node that has claimed it."""
    run: str = ""
    """Identifies that claim, so it differs after each move."""
    failures: Mapping[str, str] = {}
    """Why it has failed on some nodes, by their names."""
    has_failed_everywhere: bool = False
    """Whether it is *failed*, or would be if an operator had not stopped it."""
    is_new: bool = False
    """Whether no successful start is recorded. That does not show that it would fail with the present values."""
    watched: Resources = frozenset()
    """What it only requires or checks. That runs on other nodes too, whether or not they have the service."""
    unfit: frozenset[str] = frozenset()
    """The names of the nodes that lack one of its requirements."""
    is_recovering: bool = False
    """Whether it is *changing* or *vacant* after a failure. `failures` may be empty while the nodes try again."""

    def runs_on(self, node_name: str) -> bool:
        """Return whether it has started on a node."""
        return self.state == "running" and self.owner == node_name


def read_services(entries: Mapping[str, Any]) -> list[Service]:
    """Return the services, given the values under `SERVICE_PREFIXES` and the definitions of the nodes."""
    names = sorted(values_under(SERVICES, entries))
    if not names:
        return []
    members = msgspec.convert(values_under(MEMBERS, entries), dict[str, MemberSummary])
    labels = read_label_states(entries)
    standby = frozenset(values_under(STANDBY, entries))
    services = []
    for name in names:
        definition = msgspec.convert(entries[SERVICES + name], Definition)
        state = msgspec.convert(entries.get(STATES + name, {}), State)
        services.append(summarize(ServiceRecords(name, definition, state, members, labels=labels, standby=standby)))
    return services


def values_under(prefix: str, entries: Mapping[str, Any]) -> dict[str, Any]:
    """Return the registry values under a prefix, by the rest of their keys."""
    return {key.removeprefix(prefix): value for key, value in entries.items() if key.startswith(prefix)}


def summarize(records: ServiceRecords) -> Service:
    """Return a service as a rollout sees it."""
    stored = records.state
    # This excludes a node that is catching up. It may need its turn for that, so the turn must not wait for its start.
    candidates = {node: records.current_report(node) for node in records.members if not records.exclusion(node)}
    # Once a run has ended as planned, old failures no longer explain why the service is down.
    retrying = not stored.failure
    failures = {node: report.failed for node, report in candidates.items() if report.failure(retrying=retrying)}
    can_run = any(not report.unfit(retrying=retrying) for report in candidates.values())
    state = _find_state(records, can_run=can_run, has_failed=bool(failures))
    has_failed_lately = any(report.failed or report.retry for report in candidates.values())
    return Service(
        name=records.name,
        state=state,
        resources=_identify(records.definition.resources),
        owner=stored.owner if stored.active and not _is_kept_down(stored) else "",
        run=f"{records.name}:{stored.token}",
        failures=failures,
        has_failed_everywhere=bool(failures) and not can_run,
        is_new=not stored.proven,
        watched=_identify(records.definition.watched),
        unfit=frozenset(node for node in records.members if records.current_report(node).unmet),
        is_recovering=state in ("changing", "vacant") and has_failed_lately,
    )


def _is_kept_down(stored: State) -> bool:
    """Return whether no node will start a service until an operator acts."""
    is_paused_while_down = stored.paused and not stored.active
    return stored.stopped or bool(stored.blocked) or is_paused_while_down


def _find_state(records: ServiceRecords, *, can_run: bool, has_failed: bool) -> ServiceState:
    """Return the state of a failover service, as a rollout sees it.

    The state "vacant" means that the service should run, but no node has begun to start it.

    `can_run` means that some node is able to run the service, and `has_failed` that the service has failed on some
    node. `stored.owner` is the node to which failover has assigned the service.
    """
    stored = records.state
    if _is_kept_down(stored):
        return "stopped"
    if stored.paused:  # Failover leaves a paused service on its owner, so no move is to be awaited.
        return "running"
    phase = records.current_report(stored.owner).phase if stored.active else "stopped"
    if phase == "running" and not stored.restart:  # With a restart requested, it is about to stop.
        return "running"
    if not can_run:
        return "failed" if has_failed else "stopped"
    return "changing" if phase in ("starting", "stopping") else "vacant"


def _identify(references: Iterable[ResourceRef | Trigger]) -> Resources:
    return frozenset((each.cls, to_key_text(each.cls, each.key)) for each in references)


def services_of(declaration: Declaration, services: Iterable[Service]) -> list[Service]:
    """Return the services that must run on a node if the actions and the check of a declaration are to run there.

    These are the services that start and stop a target of its `on_change`, or its own resource if it has a check.
    """
    subjects = _identify(declaration.on_change)
    if declaration.rollout and declaration.rollout.check:
        subjects |= _possible_resources(declaration)
    return [service for service in services if not subjects.isdisjoint(service.resources)]


def services_relying_on(declaration: Declaration, services: Iterable[Service]) -> list[Service]:
    """Return the services that require or check a declaration's resource, or one on which its actions run."""
    subjects = _identify(declaration.on_change) | _possible_resources(declaration)
    return [service for service in services if not subjects.isdisjoint(service.watched)]


def _possible_resources(declaration: Declaration) -> Resources:
    """Return what a declaration's own resource may be. Without the class's description, any value may be the key."""
    variants = (declaration.values, *declaration.per_node.values())
    texts = (value_text(value) for values in variants for value in values.values())
    return frozenset((declaration.cls, to_key_text(declaration.cls, text)) for text in texts)
