"""Makes this node's resources of one class match their declarations, through the ordinary queue of changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from ....bus.rpc.client import Client
from ....bus.rpc.retry_delay import RetryDelay
from ....controllers.schema.classes import resource_path
from ....errors import BadAttribute, Busy, CoveyError
from ...interfaces.dcm import call_dcm
from ...interfaces.resources import DeclaredCorrection
from ..effects import EffectRunner
from ..machine import ResourcesMachine
from ..messages import SERVICE, DiscoverClass
from ..rpc.change_router import audit
from ..rpc.failover_rules import managed_resources
from ..timestamps import current_timestamp
from .declaration import Secrets
from .mirror import DeclarationMirror
from .planner import ClassPlanner, Observation
from .reports import status_item

log = logging.getLogger(__name__)

BATCH_SIZE = 16
"""Changes in flight per class. They share one read of the registry and one audit record."""

RETRY_SECONDS = (1.0, 8.0)
"""Back-off in seconds while the registry is unavailable."""


@dataclass(frozen=True)
class Surroundings:
    """What the reconcilers of a node share. `corrected` is told of each correction of drift."""

    bus: Client
    machine: ResourcesMachine
    runner: EffectRunner
    mirror: DeclarationMirror
    applied_digests: Callable[[], dict[str, str]]
    corrected: Callable[[DeclaredCorrection], None]

    def observe(self, cls: str, *planners: ClassPlanner) -> Observation:
        """Return the current state of a class, without secrets, and give the planners its description."""
        supervisor = self.machine.pending_requests.owner(cls)
        local_class = supervisor.classes.get(cls) if supervisor else None
        for planner in planners:
            planner.describe(local_class.description if local_class else None)
        if supervisor is None or local_class is None:
            return Observation(None, f"no running controller has the class {cls}")
        persistent = {field.name: None for field in local_class.description.attributes if field.kind == "persistent"}

        def attributes(resource_id: str) -> Mapping[str, Any] | None:
            polled = supervisor.poller.resources.get(resource_path(cls, resource_id))
            if polled is None:
                return None
            return persistent | (polled.resource.attributes if polled.unreadable else polled.attributes)

        managed = managed_resources(cls, self.mirror.failover_items)
        problem = supervisor.listing_problem(cls)
        return Observation(local_class.description, problem, supervisor.listed_at, attributes, {}, managed)

    async def observe_with_secrets(self, cls: str, planner: ClassPlanner) -> Observation:
        """Like `observe`, but read the planner's secret files first."""
        self.observe(cls, planner)
        paths = planner.secret_files()
        secrets = await asyncio.to_thread(_read_secrets, paths) if paths else {}
        return replace(self.observe(cls, planner), secrets=secrets)


class ClassReconciler:
    """Carries out the plans for one class. Each class has its own, so that a slow controller delays no other."""

    def __init__(self, cls: str, planner: ClassPlanner, surroundings: Surroundings) -> None:
        self.planner = planner
        self.wake = asyncio.Event()
        self._cls = cls
        self._surroundings = surroundings

    async def run(self) -> None:
        """Plan after each relevant event, until the class has no declarations."""
        retry = RetryDelay(*RETRY_SECONDS)
        while True:
            self.wake.clear()
            try:
                next_at = await self._reconcile()
            except CoveyError as error:
                log.info("cannot apply the declared %s resources yet: %s", self._cls, error)
                await retry.wait()
                continue
            retry.reset()
            if not self.planner.entries and not self.wake.is_set():
                return
            with suppress(TimeoutError):
                async with asyncio.timeout_at(next_at):
                    await self.wake.wait()

    async def _reconcile(self) -> float | None:
        """Do what is due, and return when to plan again."""
        surroundings = self._surroundings
        observation = await surroundings.observe_with_secrets(self._cls, self.planner)
        work = self.planner.plan(asyncio.get_running_loop().time(), observation)
        if work.discover_since is not None:
            surroundings.runner.feed(DiscoverClass(self._cls, work.discover_since))
        supervisor = surroundings.machine.pending_requests.owner(self._cls)
        size = 1 if supervisor and supervisor.poller.single_threaded else BATCH_SIZE
        planned = self.planner.entries
        # An apply may have changed the controller's settings too, and the old ones may lead to other data.
        if work.due and supervisor and not await call_dcm(surroundings.bus).controller_is_current(name=supervisor.name):
            raise Busy(f"the controller {supervisor.name} does not have the cluster's newest settings")
        for start in range(0, len(work.due), size):
            if start:
                await self._wait_for_discovery()
            await surroundings.mirror.catch_up()  # A node that is cut off must not act on outdated declarations.
            if surroundings.mirror.held:
                return None
            if self.planner.entries is not planned:
                break
            await self._change_batch(work.due[start : start + size], observation.secrets)
        if work.due:
            self.wake.set()
        await surroundings.mirror.save_applied(surroundings.applied_digests)
        return work.next_at

    async def _wait_for_discovery(self) -> None:
        """Let a running discovery finish. One that overlaps a change is repeated, so it would never stop otherwise."""
        owner = self._surroundings.machine.pending_requests.owner
        while (supervisor := owner(self._cls)) and supervisor.state == "discovering":
            if supervisor.listing_problem(self._cls) or not self.planner.entries:
                return
            self.wake.clear()
            await self.wake.wait()

    async def _change_batch(self, names: list[str], secrets: Secrets) -> None:
        observation = replace(self._surroundings.observe(self._cls, self.planner), secrets=secrets)
        results = await asyncio.gather(*(self._change(name, observation) for name in names))
        by_outcome: dict[tuple[str, str], list[str]] = {}
        for name, result in zip(names, results, strict=True):
            if result is not None:
                by_outcome.setdefault(result, []).append(name)
        for (action, outcome), changed in by_outcome.items():
            details = {"class": self._cls, "declarations": changed}
            await audit(self._surroundings.bus, SERVICE, -1, f"declared_{action}", outcome, details)

    async def _change(self, name: str, observation: Observation) -> tuple[str, str] | None:
        """Change one resource if that is still needed. Return the action and outcome, unless they are not news."""
        entry = self.planner.entries.get(name)
        if entry is None or not (assessment := self.planner.assess(entry, observation)).action:
            return None
        was_applied, previous_error, error = entry.applied, entry.error, None
        try:
            await self._surroundings.runner.request(self.planner.change(entry, assessment, observation.secrets))
        except CoveyError as failure:
            error = failure
        self.planner.record_attempt(asyncio.get_running_loop().time(), entry, observation.secrets, error)
        if error is not None:
            if previous_error is not None and previous_error.message == error.message:
                return None  # Endless retries must not flush the logs.
            log.warning("resources/%s: %s failed and will be retried: %s", name, assessment.action, error.message)
        elif was_applied:
            cause = assessment.message.removeprefix("differs: ") if assessment.action == "set" else "it does not exist"
            item = status_item(name, entry, assessment.state, f"was corrected: {cause}", "")
            log.warning("resources/%s: %s", name, item.message)
            self._surroundings.corrected(
                DeclaredCorrection(name, item.cls, item.key, item.message, current_timestamp())
            )
        return assessment.action, "done" if error is None else error.code


def _read_secrets(paths: Collection[str]) -> Secrets:
    from pydantic import TypeAdapter, ValidationError

    from ....config.fields.field_types import Secret

    adapter, secrets = TypeAdapter(Secret), dict[str, str | CoveyError]()
    for path in paths:
        try:
            secrets[path] = adapter.validate_python({"file": path}).get_secret_value()
        except ValidationError as error:
            secrets[path] = BadAttribute(error.errors()[0]["msg"])
    return secrets
