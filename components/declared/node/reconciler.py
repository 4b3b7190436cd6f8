"""Makes this node's resources of one class match their declarations, through the ordinary queue of changes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ....bus.rpc.client import Client
from ....bus.rpc.retry_delay import RetryDelay
from ....bus.rpc.wakeups import wait_for_event
from ....bus.wall_clock import current_timestamp
from ....controllers.schema.classes import resource_path
from ....controllers.schema.content import is_content_reference
from ....controllers.schema.key_notation import names_resource
from ....errors import BadAttribute, Busy, CoveyError, Failed, Refused, ResourceNotFound, ServiceDied
from ...interfaces.dcm import call_dcm
from ...interfaces.resources import DeclaredCorrection
from ...resources.effects import EffectRunner
from ...resources.local.changes import was_unavailable
from ...resources.machine import ResourcesMachine
from ...resources.messages import SERVICE, ChangeRequest, DiscoverClass
from ...resources.rpc.change_router import audit
from ...resources.rpc.failover_rules import managed_resources
from ...sections.service import revision_of
from ..model.declaration import Secrets, can_undo, source_name
from ..model.removals import CONTROLLERS_PREFIX
from ..rollouts.mirror import DeclarationMirror
from ..rollouts.stored import Applied
from ..store.content_store import ContentStore
from ..store.unit_record import UnitRecord
from .convergence import Convergence
from .entries import Assessment, Entry, Observation
from .journal import Journal
from .planner import ClassPlanner
from .record import Record
from .reports import status_item

log = logging.getLogger(__name__)

BATCH_SIZE = 16
"""Changes in flight per class. They share one read of the registry and one audit record."""

RETRY_SECONDS = (1.0, 8.0)
"""Back-off in seconds while the registry or the controller is unavailable."""

SETTINGS_TIMEOUT_SECONDS = 30.0
"""Covers the DCM's own limit on the wait for new controller settings."""

_POSTPONED = "postponed"
"""The outcome of a change that must be planned again, because its controller has stopped or is about to."""


@dataclass(frozen=True)
class Surroundings:
    """What the reconcilers of a node share. `corrected` is told of each correction of drift.

    `progressed` is set whenever an action, a check, another class or an outcome may have become due.
    """

    bus: Client
    machine: ResourcesMachine
    runner: EffectRunner
    mirror: DeclarationMirror
    applied: Callable[[], Applied]
    corrected: Callable[[DeclaredCorrection], None]
    journal: Journal
    progressed: asyncio.Event
    units: UnitRecord
    contents: ContentStore

    def observe(self, cls: str, *planners: ClassPlanner) -> Observation:
        """Return the current state of a class, without secrets, and give the planners its description."""
        supervisor = self.machine.pending_requests.owner(cls)
        local_class = supervisor.classes.get(cls) if supervisor else None
        for planner in planners:
            planner.describe(local_class.description if local_class else None)
        managed = managed_resources(cls, self.mirror.failover_items)
        is_expected = self.machine.expects_controller(cls)
        if supervisor is None or local_class is None:
            problem = f"no running controller has the class {cls}"
            is_absent = not self.machine.may_have_class(cls)
            return Observation(None, problem, managed=managed, is_absent=is_absent, expects_controller=is_expected)
        persistent = {field.name: None for field in local_class.description.attributes if field.kind == "persistent"}

        def attributes(resource_id: str) -> Mapping[str, Any] | None:
            polled = supervisor.poller.resources.get(resource_path(cls, resource_id))
            if polled is None:
                return None
            return persistent | (polled.resource.attributes if polled.unreadable else polled.attributes)

        def find(text: str) -> tuple[str, Mapping[str, Any]] | None:
            resources = (each.resource for each in supervisor.poller.resources.values() if each.resource.cls == cls)
            return next(((each.id, each.key) for each in resources if names_resource(text, each.id, each.key)), None)

        return Observation(
            local_class.description,
            supervisor.listing_problem(cls),
            supervisor.listed_at,
            attributes,
            managed=managed,
            find=find,
            expects_controller=is_expected,
        )

    async def wait_for_settings(self) -> None:
        """Wait a limited time until this node has switched its controllers to the cluster's newest settings."""
        with suppress(CoveyError):
            await call_dcm(self.bus, timeout=SETTINGS_TIMEOUT_SECONDS).controllers_catch_up()

    async def observe_with_secrets(self, cls: str, planner: ClassPlanner, record_units: bool = False) -> Observation:
        """Like `observe`, but read the units of the planner's numbers and its secret files first."""
        if description := self.observe(cls, planner).description:
            all_values = [entry.declaration.values for entry in planner.entries.values()]
            planner.describe(description, await self.units.fetch(description, all_values, record_units))
        paths = planner.secret_files()
        secrets, stamps = await asyncio.to_thread(_read_secrets, paths) if paths else ({}, {})
        return replace(self.observe(cls, planner), secrets=secrets, stamps=stamps)


class _Change(NamedTuple):
    """A change that the journal has, and the record that it replaced."""

    name: str
    entry: Entry
    assessment: Assessment
    previous: Record | None


class ClassReconciler:
    """Carries out the plans for one class. Each class has its own, so that a slow controller delays no other."""

    def __init__(self, cls: str, convergence: Convergence, surroundings: Surroundings) -> None:
        self.planner = convergence.planners[cls]
        self._convergence = convergence
        self.wake = asyncio.Event()
        self._cls = cls
        self._surroundings = surroundings

    async def run(self) -> None:
        """Plan after each relevant event, until cancelled."""
        retry = RetryDelay(*RETRY_SECONDS)
        report = partial(log.info, "cannot apply the declared %s resources yet: %s", self._cls)
        while True:
            next_at = await retry.until_success(self._reconcile, report)
            await wait_for_event(self.wake, until=next_at)

    async def _reconcile(self) -> float | None:
        """Do what is due, and return when to plan again."""
        self.wake.clear()
        surroundings = self._surroundings
        observation = await surroundings.observe_with_secrets(self._cls, self.planner, record_units=True)
        if self._may_need_new_settings(observation):
            await surroundings.wait_for_settings()
            observation = await surroundings.observe_with_secrets(self._cls, self.planner, record_units=True)
        work = self._convergence.plan(asyncio.get_running_loop().time(), self._cls, observation)
        surroundings.progressed.set()
        if work.discover_since is not None:
            surroundings.runner.feed(DiscoverClass(self._cls, work.discover_since))
        if surroundings.mirror.held:
            return work.next_at
        if work.returns:  # These need neither a quorum nor the newest declarations.
            await surroundings.journal.save()
            size = 1 if can_undo(observation.description) else self._batch_size()  # A file needs its directory.
            for start in range(0, len(work.returns), size):
                await asyncio.gather(*map(self._set_back, work.returns[start : start + size]))
        elif work.due:
            await self._fetch_and_change(work.due, observation)
        if work.due or work.returns:
            self.wake.set()
        else:
            await surroundings.mirror.save_applied(surroundings.applied)
        return work.next_at

    def _may_need_new_settings(self, observation: Observation) -> bool:
        """Return whether a new declaration lacks a working class that fits it. The same apply may bring that class."""
        if observation.expects_controller:
            return False
        new = (entry for entry in self.planner.entries.values() if entry.grace_until is None)
        unusable = (entry for entry in new if observation.problem or entry.invalid)
        return any(not self.planner.record_of(entry).has_failed for entry in unusable)

    def _batch_size(self) -> int:
        supervisor = self._surroundings.machine.pending_requests.owner(self._cls)
        return 1 if supervisor and supervisor.poller.single_threaded else BATCH_SIZE

    async def _set_back(self, resource_id: str) -> None:
        record, error = self.planner.records[resource_id], None
        request = self.planner.return_request(self._cls, resource_id, self._surroundings.observe(self._cls))
        try:
            await self._surroundings.runner.request(request)
        except CoveyError as failure:
            error = failure
        self.planner.record_return(asyncio.get_running_loop().time(), record, error)
        if record.attempts.failures <= 1:
            log.warning("resources/%s: %s", record.name, record.describe_failure())
            details = {"class": self._cls, "declarations": [record.name]}
            outcome = error.code if error else "done"
            await audit(self._surroundings.bus, SERVICE, -1, "declared_return", outcome, details)

    async def _fetch_and_change(self, names: list[str], observation: Observation) -> None:
        """Transfer the new contents first, since on a slow line that takes longer than a controller may."""
        planned = self.planner.entries
        references = {each for name in names for each in _new_contents(planned[name], observation)}
        self.planner.awaits_contents = True
        async with self._surroundings.contents.prefetched(sorted(references)):
            self.planner.awaits_contents = False
            if self.planner.entries is planned:
                await self._change_all(names, observation)

    async def _change_all(self, names: list[str], planned_with: Observation) -> None:
        """Record all changes with one write of the journal, and then make them in batches."""
        surroundings, planner, planned = self._surroundings, self.planner, self.planner.entries
        supervisor = surroundings.machine.pending_requests.owner(self._cls)
        # An apply may have changed the controller's settings too, and the old ones may lead to other data.
        if supervisor and not await call_dcm(surroundings.bus).controller_is_current(name=supervisor.name):
            raise Busy(f"the controller {supervisor.name} does not have the cluster's newest settings")
        await surroundings.mirror.catch_up()  # A node that is cut off must not act on outdated declarations.
        if planner.entries is not planned or surroundings.mirror.held:
            return

        def observe() -> Observation:
            current = surroundings.observe(self._cls, planner)
            return replace(current, secrets=planned_with.secrets, stamps=planned_with.stamps)

        now, observation, unsent = asyncio.get_running_loop().time(), observe(), []
        for name in names:
            entry = planned[name]
            if not (assessment := planner.assess(entry, observation)).action or not self._may_change(entry):
                continue
            if problem := planner.secret_problem(entry, observation.secrets):
                self._note_attempt(_Change(name, entry, assessment, None), observation, problem)
            else:
                unsent.append(_Change(name, entry, assessment, planner.begin(now, entry, assessment, observation)))
        try:
            unsaved = await surroundings.journal.save()
            while unsent and planner.entries is planned and not surroundings.mirror.held:
                batch, unsent = unsent[: self._batch_size()], unsent[self._batch_size() :]
                await self._change_batch(batch, observe(), unsaved)
                if any(record.phase == "failed" for record in planner.records.values()):
                    break  # A return comes first.
                if unsent:
                    await self._wait_for_discovery()
                    await surroundings.mirror.catch_up()
        finally:
            for change in unsent:
                planner.cancel(change.entry.id, change.previous)

    def _may_change(self, entry: Entry) -> bool:
        return not entry.wait and not self.planner.record_of(entry).has_failed

    async def _wait_for_discovery(self) -> None:
        """Let a running discovery finish. One that overlaps a change is repeated, so it would never stop otherwise."""
        owner = self._surroundings.machine.pending_requests.owner
        while (supervisor := owner(self._cls)) and supervisor.state == "discovering":
            if supervisor.listing_problem(self._cls) or not self.planner.entries:
                return
            self.wake.clear()
            await self.wake.wait()

    async def _change_batch(self, batch: list[_Change], observation: Observation, unsaved: str) -> None:
        results = await asyncio.gather(*(self._change(change, observation, unsaved) for change in batch))
        by_outcome: dict[tuple[str, str], list[str]] = {}
        for change, outcome in zip(batch, results, strict=True):
            if outcome and outcome != _POSTPONED:
                by_outcome.setdefault((change.assessment.action, outcome), []).append(change.name)
        for (action, outcome), changed in by_outcome.items():
            details = {"class": self._cls, "declarations": list(map(source_name, changed))}
            await audit(self._surroundings.bus, SERVICE, -1, f"declared_{action}", outcome, details)
        if _POSTPONED in results:
            raise Busy("their controller is stopping")

    async def _change(self, change: _Change, observation: Observation, unsaved: str) -> str:
        """Change one resource if that is still allowed. Return the outcome, unless it is not news."""
        planner, entry, assessment = self.planner, change.entry, change.assessment
        record = planner.record_of(entry)
        if planner.assess(entry, observation).action != assessment.action or not self._may_change(entry):
            planner.cancel(entry.id, change.previous)
            return ""
        if unsaved and (record.is_guarded or record.on_change):  # A crash would lose the return or the actions.
            planner.cancel(entry.id, change.previous)
            return self._note_attempt(change, observation, Failed(unsaved))
        try:
            request = planner.change(entry, assessment, observation.secrets)
            if entry.declaration.tombstone:
                await self._remove(entry, request, observation)
            elif request:
                row = await self._surroundings.runner.request(request)
                planner.learn_normal_forms(entry, request.values, row.attributes, current_timestamp())
        except CoveyError as error:
            self._surroundings.progressed.set()
            if was_unavailable(error):
                planner.cancel(entry.id, change.previous)
                return _POSTPONED
            # The record stays pending, as after a crash of the node. A second exit suggests that the change causes it.
            if isinstance(error, ServiceDied) and not entry.was_interrupted:
                entry.was_interrupted = True
                return _POSTPONED
            return self._note_attempt(change, observation, error)
        return self._note_attempt(change, observation, None)

    async def _remove(self, entry: Entry, request: ChangeRequest | None, observation: Observation) -> None:
        """Carry out a tombstone, unless its resource may be another one or is in use. Raises CoveyError."""
        surroundings, tombstone = self._surroundings, entry.declaration.tombstone
        assert tombstone is not None and observation.description is not None
        settings = await revision_of(surroundings.bus, CONTROLLERS_PREFIX + observation.description.controller)
        if settings != tombstone.settings:
            raise Refused("the settings of its controller have changed, so its key may name another resource")
        if request is None:
            return
        for item in surroundings.mirror.failover_items:
            for used in (each for part in ("resources", "checks", "requires") for each in item.value.get(part, ())):
                if used["class"] == self._cls and names_resource(used["key"], entry.id, entry.declaration.values):
                    raise Refused(f"it belongs to the failover service {item.key.rpartition('/')[2]}")
        if check := surroundings.runner.check_change:
            await check(request)
        try:
            await surroundings.runner.request(request)
        except ResourceNotFound as error:
            if not tombstone.restores:
                raise
            self.planner.record_of(entry).note = f"stays: {error.message}"

    def _note_attempt(self, change: _Change, observation: Observation, error: CoveyError | None) -> str:
        name, entry, assessment, _ = change
        was_applied, previous_error = entry.applied, entry.error
        if assessment.is_refresh and error is None:
            entry.attempts = 0  # The back-off is for fights with other programs, and must not delay the next input.
        self.planner.record_attempt(asyncio.get_running_loop().time(), entry, observation, error, assessment.action)
        if error is not None:
            if previous_error is not None and previous_error.message == error.message:
                return ""  # Endless retries must not flush the logs.
            log.warning("resources/%s: %s failed: %s", name, assessment.action, error.message)
        elif was_applied and assessment.is_refresh:
            log.info("resources/%s: updated, because its inputs have changed", name)
        elif was_applied and not assessment.is_resend and assessment.action != "undefine":
            self.planner.record_correction(asyncio.get_running_loop().time(), entry)
            cause = assessment.message.removeprefix("differs: ") if assessment.action == "set" else "it does not exist"
            item = status_item(name, entry, assessment.state, f"was corrected: {cause}", "")
            log.warning("resources/%s: %s", name, item.message)
            self._surroundings.corrected(
                DeclaredCorrection(name, item.cls, item.key, item.message, current_timestamp())
            )
        return "done" if error is None else error.code


def _new_contents(entry: Entry, observation: Observation) -> list[str]:
    """Return the references of the declared contents that the resource does not have."""
    if entry.target is None or observation.description is None:
        return []
    current = observation.attributes(entry.id) or {}
    declared = entry.target.values
    names = [field.name for field in observation.description.attributes if field.type == "content"]
    values = [declared[name] for name in names if name in declared and declared[name] != current.get(name)]
    return [value for value in values if is_content_reference(value)]


def _read_secrets(paths: Collection[str]) -> tuple[Secrets, dict[str, str]]:
    """Return the contents of secret files, and what shows a change of each without revealing it."""
    from ....config.fields.field_types import read_secret_file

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
