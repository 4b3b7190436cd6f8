"""Carries out this node's pending removals, in the reverse order of their declarations."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from ....bus.messages import Role
from ....bus.rpc.component_context import ComponentContext
from ....bus.rpc.wakeups import wait_for_event
from ....config.known_secrets import scrub
from ....controllers.schema.classes import resource_id
from ....controllers.schema.key_notation import names_resource
from ....controllers.schema.queries import Row
from ....errors import CoveyError, Refused, ResourceNotFound
from ...interfaces.dcm import call_dcm
from ...interfaces.hold import HELD
from ...interfaces.resources import NOT_REMOVED, REMOVING, ActionOutcome, DeclaredDifference
from ...resources.messages import SERVICE, ChangeRequest, DiscoverClass
from ...resources.rpc.change_router import audit
from ...sections.service import revision_of
from ..model.declaration import Declaration
from ..model.order import stages
from ..store.removals import CONTROLLERS_PREFIX, Removal, Removals, declared_resources, drop_removals
from .convergence import Convergence
from .follow_up import run_action
from .reconciler import Surroundings

log = logging.getLogger(__name__)

BATCH_SIZE = 8
"""Removals in flight. They share one check that this node's copy of the registry is current."""

PATIENCE_SECONDS = 60.0
"""How long a removal may wait for a discovery or a rollout before that counts as a failure."""


@dataclass
class _Progress:
    """`error` says why the last attempt failed. A removal is done once its `on_change` has run too."""

    removal: Removal
    seen_at: float
    is_removed: bool = False
    is_done: bool = False
    error: str = ""
    attempts: int = 0
    retry_at: float = -math.inf


class Remover:
    """The pending removals of one node."""

    def __init__(self, context: ComponentContext, surroundings: Surroundings, convergence: Convergence) -> None:
        self.wake = asyncio.Event()
        self.pending: dict[tuple[str, str], _Progress] = {}
        """By the class and the key as text."""
        self._local = context.local
        self._surroundings = surroundings
        self._convergence = convergence

    def update(self) -> None:
        """Follow the mirror."""
        stored = msgspec.convert(self._surroundings.mirror.removals, Removals)
        node, now = self._local.node, asyncio.get_running_loop().time()
        is_addressed = stored.definitions.get(str(node)) == self._local.definition_id
        before, self.pending = self.pending, {}
        for item in stored.items if is_addressed else ():
            if node in item.nodes:
                removal, progress = msgspec.structs.replace(item, nodes=[]), before.get(item.resource)
                is_known = progress is not None and progress.removal == removal
                self.pending[item.resource] = progress if progress and is_known else _Progress(removal, now)
        self.wake.set()

    def resources(self) -> list[tuple[str, str]]:
        """Return the classes and keys that must stay listed. Only an admin can have a resource listed for an action."""
        approved = [each.removal for each in self.pending.values() if each.removal.role >= Role.ADMIN]
        return [*self.pending, *((trigger.cls, trigger.key) for each in approved for trigger in each.on_change)]

    def differences(self) -> Iterator[DeclaredDifference]:
        """Yield an item of `resources.declared` for each removal."""
        for (cls, key), progress in self.pending.items():
            state, message = REMOVING, f"{cls} '{key}' is being removed"
            if progress.error:
                summary = "is removed, but on_change failed" if progress.is_removed else "is not removed yet"
                state, message = NOT_REMOVED, f"{cls} '{key}' {summary}: {progress.error}"
            hint = f"covey keeps trying; `covey resource keep {cls} {key}` gives up"
            yield DeclaredDifference(progress.removal.name, cls, key, state, [], message, hint)

    def note_manual_change(self, change: ChangeRequest, outcome: Row | ActionOutcome) -> None:
        """A resource that somebody has removed or defined since is not the one that was confirmed."""
        for progress in self.pending.values() if change.what in ("define", "undefine") else ():
            if (progress.removal.cls, self._id(progress.removal)) == (change.cls, outcome.id):
                progress.is_removed, progress.retry_at = True, -math.inf
                self.wake.set()

    async def run(self) -> None:
        """Remove what is due, until cancelled."""
        while True:
            self.wake.clear()
            try:
                await self._remove_due()
                await self._store_progress()
            except CoveyError as error:
                log.info("cannot carry out the pending removals yet: %s", error)
            await wait_for_event(self.wake, 1.0 if self.pending else None)

    async def _remove_due(self) -> None:
        now, pending = asyncio.get_running_loop().time(), list(self.pending.values())
        if not any(each.retry_at <= now and not each.is_done for each in pending):
            return
        descriptions = [self._surroundings.observe(cls).description for cls in {each.removal.cls for each in pending}]
        depends = {each.name: each.depends for each in descriptions if each}
        order = {
            each.removal.name: Declaration(cls=each.removal.cls, values={}, after=each.removal.after)
            for each in pending
        }
        remaining: list[_Progress] = []
        for names in map(set, reversed(stages(order, depends))):
            stage = [each for each in pending if each.removal.name in names]
            due = [each for each in stage if each.retry_at <= now and not each.is_removed]
            for start in range(0, len(due), BATCH_SIZE):
                await self._surroundings.mirror.catch_up()
                batch = due[start : start + BATCH_SIZE]
                await asyncio.gather(*(self._attempt(each, remaining) for each in batch))
            remaining += [each for each in stage if not each.is_removed]
        await self._finish([each for each in pending if each.is_removed and not each.is_done and each.retry_at <= now])

    async def _finish(self, removed: list[_Progress]) -> None:
        """Run each action of `on_change` once. After a crash, the stored removals lead here again."""
        triggers = {repr(trigger): trigger for each in removed for trigger in each.removal.on_change}
        for trigger in triggers.values():
            owing = [each for each in removed if trigger in each.removal.on_change]
            names, is_retry = [each.removal.name for each in owing], any(each.error for each in owing)
            try:
                if self._surroundings.mirror.held:
                    raise Refused(HELD)
                with suppress(ResourceNotFound):  # The action's own resource may have been removed too.
                    if owing and not self._convergence.is_stopped(trigger.cls, trigger.key):
                        await run_action(trigger, names, is_retry, self._surroundings)
            except CoveyError as error:
                for progress in owing:
                    removed.remove(progress)
                    self._retry_later(progress, f"{trigger}: {scrub(error.message)}")
        for progress in removed:
            progress.is_done, progress.error = True, ""

    async def _store_progress(self) -> None:
        done = {(resource, each.removal.token) for resource, each in self.pending.items() if each.is_done}
        if done:
            bus, own = self._surroundings.bus, self._local.node
            await drop_removals(bus, lambda item, node: node == own and (item.resource, item.token) in done)

    async def _attempt(self, progress: _Progress, remaining: list[_Progress]) -> None:
        removal, bus = progress.removal, self._surroundings.bus
        error = ""
        try:
            waiting = await self._wait_reason(progress, remaining)
            if self.pending.get(removal.resource) is not progress or progress.is_removed:
                return
            if not waiting:
                change = ChangeRequest("undefine", removal.cls, self._id(removal), role=removal.role)
                if check := self._surroundings.runner.check_change:
                    await check(change)
                await self._surroundings.runner.request(change)
                progress.is_removed, progress.error, outcome = True, "", "done"
            elif asyncio.get_running_loop().time() < progress.seen_at + PATIENCE_SECONDS:
                return
            else:
                raise Refused(waiting)
        except CoveyError as failure:
            error, outcome = failure.message, failure.code
        if not error or error != progress.error:  # Endless retries must not flush the logs.
            details = {"class": removal.cls, "id": self._id(removal), "declarations": [removal.name]}
            await audit(bus, SERVICE, -1, "declared_undefine", outcome, details)
        if error:
            self._retry_later(progress, error)

    def _retry_later(self, progress: _Progress, error: str) -> None:
        progress.error = error
        progress.attempts += 1
        backoff = self._surroundings.machine.settings.backoff(progress.attempts)
        progress.retry_at = asyncio.get_running_loop().time() + backoff

    async def _wait_reason(self, progress: _Progress, remaining: list[_Progress]) -> str:
        """Return what a removal must wait for, or "". Mark it as removed if its resource is gone. Raises Refused."""
        surroundings, removal = self._surroundings, progress.removal
        observation = surroundings.observe(removal.cls)
        if (description := observation.description) is None or observation.problem:
            return observation.problem
        if await revision_of(surroundings.bus, CONTROLLERS_PREFIX + description.controller) != removal.settings:
            raise Refused("the settings of its controller have changed, so its key may name another resource")
        if not await call_dcm(surroundings.bus).controller_is_current(name=description.controller):
            return "its controller does not have the cluster's newest settings"
        if observation.attributes(self._id(removal)) is None:
            progress.is_removed |= observation.listed_at >= progress.seen_at
            surroundings.runner.feed(DiscoverClass(removal.cls, progress.seen_at))
            return "its class has not been discovered again"
        if surroundings.mirror.held:
            raise Refused(HELD)
        if service := self._using_service(removal):
            raise Refused(f"it belongs to the failover service {service}")
        for other in remaining:
            its_class = surroundings.observe(other.removal.cls).description
            if removal.name in other.removal.after or (its_class and removal.cls in its_class.depends):
                reason = f"{' '.join(other.removal.resource)} must be removed first"
                if other.error:
                    raise Refused(reason)
                return reason
        name, classes = self._convergence.node_name, {removal.cls: [description]}
        enforced = surroundings.mirror.assignment(name).declarations
        if any(
            removal.resource in declared_resources(each, classes, name)
            for each in (enforced, surroundings.mirror.declarations)
        ):
            return "it is still declared on this node; see `covey cluster rollout status`"
        return ""

    def _using_service(self, removal: Removal) -> str:
        """Return a failover service that starts, checks or requires a resource, or ""."""
        for item in self._surroundings.mirror.failover_items:
            for used in (each for part in ("resources", "checks", "requires") for each in item.value.get(part, ())):
                if used["class"] == removal.cls and names_resource(used["key"], self._id(removal), removal.values):
                    return item.key.rpartition("/")[2]
        return ""

    def _id(self, removal: Removal) -> str:
        return resource_id(self._local.node, removal.values)
