"""Turns definitions into plans, with the current settings of this node's controllers."""

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

import covey
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.resources import call_resources
from covey.components.management.failover.component.shared_state.mirror import Mirror
from covey.components.management.failover.model.messages import Plan, Source, Wait
from covey.components.management.failover.model.resources import narrow_source, only_adds_files
from covey.components.records.failover import Definition, ResourceRef
from covey.controllers.schema.queries import ControllerSummary

from .hazards import HostFacts, inspect_own_host

log = logging.getLogger(__name__)

CONTROLLERS_TIMEOUT_SECONDS = 30.0
"""How long to wait for controllers that are starting, before their classes count as missing."""

REFRESH_TIMEOUT_SECONDS = 2.0
"""How long a takeover waits for the current settings, before it uses those of a few seconds ago."""


def _awaited_controllers(definition: Definition, controllers: list[ControllerSummary]) -> str:
    """Return what a service waits for, or "". A controller that is starting may yet provide a class that it lacks."""
    starting = [each.name for each in controllers if each.state == "starting"]
    provided = {cls for each in controllers if each.state != "starting" for cls in each.classes}
    needed = {ref.cls for ref in definition.resources + definition.watched}
    if not starting or needed <= provided:
        return ""
    noun = "controller" if len(starting) == 1 else "controllers"
    return f"the {noun} {', '.join(starting)} to start"


class NodeRenamed(Exception):
    """Ends a manager, whose reports and locks carry the node's previous name."""


class Planner:
    """`plans` and `hosts` have an entry for each service that this node must look after, unless it is in `waits`."""

    def __init__(
        self, context: covey.ComponentContext, mirror: Mirror, planned: Callable[[], None] = lambda: None
    ) -> None:
        """`planned` is called as soon as an update has changed one plan, since another may take long or fail."""
        self.plans: dict[str, Plan] = {}
        self.hosts: dict[str, HostFacts] = {}
        self.waits: dict[str, Wait] = {}
        self._context = context
        self._mirror = mirror
        self._node = context.local.node_name
        self._planned = planned
        self._locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        """By service. A slow update must not overwrite the result of a later one."""
        self._known_resources: set[ResourceRef] = set()
        self._begin_wait_for_controllers()

    def definitions(self) -> dict[str, Definition]:
        """Return the defined services, and those that were undefined while they may have been active here."""
        duties = dict(self._mirror.definitions)
        for name, state in self._mirror.leftovers(self._node).items():
            last_plan = self.plans.get(name)
            duties[name] = last_plan.definition if last_plan else Definition(state.resources)
        return duties

    def forget(self, name: str) -> None:
        self.plans.pop(name, None)
        self.hosts.pop(name, None)
        self._locks.pop(name, None)

    async def update(self, *, everything: bool) -> bool:
        """Plan all services, or those whose definitions have changed. Return whether anything may have changed."""
        due = {
            name: each for name, each in self.definitions().items() if everything or not self._is_planned(name, each)
        }
        if not due and not everything:
            self.waits = {}
            return False
        await self._await_new_settings()
        local = await self._context.refresh()
        if local.node_name != self._node:
            raise NodeRenamed(self._node)
        waits = await self._find_waits(due)
        ready = [name for name in due if name not in waits]
        errors = await asyncio.gather(*map(self._update_service, ready), return_exceptions=True)
        waits_changed = waits != self.waits
        self.waits = waits
        if error := next(filter(None, errors), None):
            raise error
        # Without services, the new list of online nodes is still a change.
        return waits_changed or bool(ready) or not due

    async def refresh(self, name: str) -> None:
        """Bring one plan up to date before a start, which may directly follow a reload."""
        try:
            async with asyncio.timeout(REFRESH_TIMEOUT_SECONDS):
                await self._context.refresh()
                await self._plan(name)
        except (covey.CoveyError, TimeoutError) as error:
            log.warning("%s: using earlier settings, because the current ones cannot be read: %r", name, error)

    async def _update_service(self, name: str) -> None:
        before = self.plans.get(name)
        await self._plan(name)
        if plan := self.plans.get(name):
            self.hosts[name] = inspect_own_host(self._context, self._mirror.situation(name), plan.definition)
        if plan != before:
            self._planned()

    def _is_planned(self, name: str, definition: Definition) -> bool:
        return name in self.plans and self.plans[name].definition == definition

    def _begin_wait_for_controllers(self) -> None:
        self._wait_for_controllers_until = covey.lease_clock() + CONTROLLERS_TIMEOUT_SECONDS
        self._wait_ends_at = time.time() + CONTROLLERS_TIMEOUT_SECONDS  # The same moment, for display.

    async def _find_waits(self, definitions: dict[str, Definition]) -> dict[str, Wait]:
        """Return what keeps each of these services from being planned, if anything does."""
        status = await self._mirror.load_cluster()
        controllers = await call_resources(self._context.bus).controllers()
        if covey.lease_clock() >= self._wait_for_controllers_until:
            return {}
        if status.node_state != "online":
            return dict.fromkeys(definitions, Wait("the node to come online", self._wait_ends_at))
        subjects = {name: _awaited_controllers(definition, controllers) for name, definition in definitions.items()}
        return {name: Wait(subject, self._wait_ends_at) for name, subject in subjects.items() if subject}

    async def _await_new_settings(self) -> None:
        """Wait for the controllers if there are new resources, whose settings may have come in the same file."""
        resources = {ref for each in self._mirror.definitions.values() for ref in (*each.resources, *each.watched)}
        new_resources = resources - self._known_resources
        self._known_resources = resources
        if new_resources:
            self._begin_wait_for_controllers()
            with suppress(covey.CoveyError):  # The periodic update corrects a plan that was made too early.
                await call_dcm(self._context.bus, timeout=CONTROLLERS_TIMEOUT_SECONDS).controllers_catch_up()

    async def _plan(self, name: str) -> None:
        async with self._locks[name]:
            definition = self.definitions().get(name)
            last = self.plans.get(name)
            if definition is not None:
                sources = [await self._source(ref, last, supervised=True) for ref in definition.resources]
                watched = [await self._source(ref, last, supervised=False) for ref in definition.watched]
                refs = self._removed_resources(name, definition)
                removed = [(ref, await self._source(ref, last, supervised=True)) for ref in refs]
                self.plans[name] = Plan(definition, tuple(sources), tuple(watched), tuple(removed))

    def _removed_resources(self, name: str, definition: Definition) -> list[ResourceRef]:
        """Return what has left a service, but may still need a stop on this node."""
        state = self._mirror.states.get(name)
        if state is None or self._node not in (state.owner, *state.blocked):
            return []
        return [ref for ref in state.resources if ref not in definition.resources]

    async def _source(self, ref: ResourceRef, last_plan: Plan | None, *, supervised: bool) -> Source | None:
        """What a controller does not report keeps its last value, since the controller may only be restarting."""
        source = await covey.resource_source(self._context, ref.cls, ref.key)
        last = last_plan.source(ref) if last_plan else None
        if source is None:
            return last
        if last is not None and not source["revision"]:
            source["revision"] = last["revision"]
        source = narrow_source(ref, source, supervised=supervised)
        return last if last is not None and only_adds_files(last, source) else source
