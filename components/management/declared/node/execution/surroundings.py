"""The parts of a node through which its declarations are observed and carried out."""

import asyncio
import math
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from covey.bus.rpc.client import Client
from covey.components.management.declared.model.declaration import Secrets
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Observation
from covey.components.management.declared.rollouts.mirror import DeclarationMirror
from covey.components.management.declared.store.content_store import ContentStore
from covey.components.management.declared.store.unit_record import UnitRecord
from covey.components.resources.effects import EffectRunner
from covey.components.resources.local.supervision import ControllerSupervisor
from covey.components.resources.machine import ResourcesMachine
from covey.components.resources.messages import DiscoverClass
from covey.components.resources.rpc.failover_rules import managed_resources
from covey.controllers.packages.unshipped import is_unshipped
from covey.controllers.schema.classes import ClassDescription, resource_path
from covey.controllers.schema.key_notation import names_resource
from covey.errors import BadAttribute, CoveyError

from .journal import Journal

RETRY_SECONDS = (1.0, 8.0)
"""Back-off in seconds while the registry or a controller is unavailable."""


def now() -> float:
    """Return the time of the event loop, which all deciding modules use."""
    return asyncio.get_running_loop().time()


@dataclass(frozen=True)
class Surroundings:
    """What the tasks of a node share."""

    number: int
    """The number of the node or actor."""
    bus: Client
    machine: ResourcesMachine
    runner: EffectRunner
    mirror: DeclarationMirror
    journal: Journal
    units: UnitRecord
    contents: ContentStore
    actor: str = ""
    """The controller whose actor the declarations concern, or "" if they are the node's own."""
    progressed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set whenever an action, a check, another class or an outcome may have become due."""
    interrupted_at: dict[str, float] = field(default_factory=dict)
    """When the journal was loaded, for each class of which an earlier run or actor has left a change unfinished."""

    def settled_at(self, description: ClassDescription | None) -> float:
        """Return from when on a discovery shows all that an earlier run or actor has sent to a late backend."""
        if description is None or not description.settle:
            return -math.inf
        return self.interrupted_at.get(description.name, -math.inf) + description.settle

    def supervisor_of(self, cls: str) -> ControllerSupervisor | None:
        """Return the state of the local controller that has a class."""
        return self.machine.pending_requests.owner(cls)

    def discover(self, cls: str, since: float) -> None:
        """Make sure that a discovery of a class begins at `since` or later."""
        self.runner.feed(DiscoverClass(cls, since))

    def observe(self, cls: str) -> Observation:
        """Return the present state of a class, without secrets.

        The observation has no description, and a `problem` instead, if no local controller has the class or if the
        class is not this enforcer's to change.
        """
        supervisor = self.supervisor_of(cls)
        managed = managed_resources(cls, self.mirror.failover_items)
        is_expected = self.machine.expects_controller(cls)
        if supervisor is None or cls not in supervisor.classes:
            problem = f"no running controller has the class {cls}"
            is_absent = not self.machine.may_have_class(cls)
            return Observation(None, problem, managed=managed, is_absent=is_absent, expects_controller=is_expected)
        description = supervisor.classes[cls].description
        # A cluster-scoped class belongs to the actor of its controller, and any other to the node itself.
        responsible_actor = supervisor.name if description.cluster_scoped else ""
        if self.actor != responsible_actor:
            # If the nodes disagree about the class's scope or controller, that is the better explanation.
            problem = self.machine.versions.disputes.get(cls, f"the scope of {cls} leaves it to another node")
            return Observation(None, problem, managed=managed)
        problem = self.machine.listing_problem(supervisor, cls)
        if not problem and supervisor.listed_at < self.settled_at(description):
            problem = "a change from before a restart or a takeover may still appear, within the class's `settle`"
            is_expected = True
        resources = _LocalResources(supervisor, description)
        return Observation(
            description,
            problem,
            supervisor.listed_at,
            resources.attributes,
            managed=managed,
            find=resources.find,
            expects_controller=is_expected,
            discarded=resources.discarded,
            secrets_hold=resources.secrets_hold,
            is_settling=resources.is_settling,
            is_in_doubt=lambda resource_id: supervisor.absences.is_in_doubt(resource_path(cls, resource_id)),
            is_duplicate=lambda resource_id: supervisor.is_duplicate(resource_path(cls, resource_id)),
            is_outstanding=lambda resource_id: supervisor.outstanding.is_outstanding(resource_path(cls, resource_id)),
            is_paused=cls in supervisor.poller.pauses,
            options_digest=supervisor.options_digest,
        )

    def observe_for(self, cls: str, declared: DeclaredClass) -> Observation:
        """Like `observe`, and interpret the declarations for the version of the class that was observed."""
        observation = self.observe(cls)
        declared.describe(observation.description)
        declared.options_digest = observation.options_digest
        return observation

    async def observe_with_secrets(self, cls: str, declared: DeclaredClass, store_units: bool = False) -> Observation:
        """Like `observe_for`, but first read the units of the declared numbers and the secret files. Raises CoveyError.

        The registry keeps the unit that each plain number had when it was first declared, since a plugin may change it.
        With `store_units`, the missing ones are written to the registry now; a status or a preview only reads.
        """
        if description := self.observe_for(cls, declared).description:
            all_values = [entry.declaration.values for entry in declared.entries.values()]
            declared.describe(description, await self.units.fetch(description, all_values, complete=store_units))
        # The class may change during each `await`, so the result is observed after the last one.
        if paths := declared.secret_files():
            secrets, stamps = await asyncio.to_thread(_read_secrets, paths)
            return replace(self.observe_for(cls, declared), secrets=secrets, stamps=stamps)
        return self.observe_for(cls, declared)


class _LocalResources:
    """The resources of one class, as the Resource Manager knows them at the time of each call."""

    def __init__(self, supervisor: ControllerSupervisor, description: ClassDescription) -> None:
        self._supervisor = supervisor
        self._poller = supervisor.poller
        self._description = description
        self._cls = description.name
        self._nulls = {each.name: None for each in description.attributes if each.kind == "persistent"}
        """A persistent attribute that a resource lacks is known to be unset, so it is reported as None."""

    def attributes(self, resource_id: str) -> Mapping[str, Any] | None:
        """Return a resource's attributes, or None if it does not exist. Unknown ones are left out."""
        polled = self._poller.resources.get(resource_path(self._cls, resource_id))
        if polled is None or is_unshipped(self._description, polled.resource.attributes):
            return None
        # If the dynamic attributes cannot be read, only the stored, persistent ones are known.
        attributes = self._nulls | (polled.resource.attributes if polled.unreadable else polled.attributes)
        # A value that does not match the class was discarded, so it is unknown and not unset.
        for name in polled.resource.discarded:
            attributes.pop(name, None)
        return attributes

    def is_settling(self, resource_id: str) -> bool:
        """Return whether a change of a resource has yet to appear, or its absence to be confirmed."""
        path = resource_path(self._cls, resource_id)
        return self._supervisor.recent_changes.is_settling(path) or self._supervisor.absences.is_in_doubt(path)

    def discarded(self, resource_id: str) -> Mapping[str, str]:
        """Return the attributes of a resource whose reported values do not match the class, each with the reason."""
        polled = self._poller.resources.get(resource_path(self._cls, resource_id))
        return polled.resource.discarded if polled else {}

    def secrets_hold(self, resource_id: str) -> Mapping[str, bool | None]:
        """Return the answers of the controller's `secret_check` about a resource."""
        polled = self._poller.resources.get(resource_path(self._cls, resource_id))
        return polled.resource.secrets_hold if polled else {}

    def find(self, text: str) -> tuple[str, Mapping[str, Any]] | None:
        """Return the id and the key of the resource that a text names."""
        for polled in self._poller.resources.values():
            resource = polled.resource
            if resource.cls == self._cls and names_resource(text, resource.id, resource.key):
                return resource.id, resource.key
        return None


def _read_secrets(paths: Collection[str]) -> tuple[Secrets, dict[str, str]]:
    """Return the contents of secret files, and for each a stamp that shows a change without revealing it. Blocks.

    A file that cannot be used has an error in place of its contents.
    """
    from covey.config.fields.field_types import read_secret_file

    secrets: dict[str, str | CoveyError] = {}
    stamps = {}
    for path in paths:
        with suppress(OSError):
            status = Path(path).stat()
            stamps[path] = f"{status.st_ino}:{status.st_mtime_ns}"
        try:
            secrets[path] = read_secret_file(Path(path))
        except ValueError as error:
            secrets[path] = BadAttribute(str(error))
    return secrets, stamps
