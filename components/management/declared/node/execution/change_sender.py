"""Sends the changes and undos of one class to its controller, and logs how they went.

The *outcome* of a change, as the audit log has it, is "done" or the code of its error.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, MutableSequence, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import get_args

from covey.bus.wall_clock import current_timestamp
from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.interfaces.resources import DeclaredCorrection
from covey.components.management.declared.model.declaration import source_name
from covey.components.management.declared.model.removals import CONTROLLERS_PREFIX
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.class_decisions.reports import status_item
from covey.components.management.declared.node.class_decisions.undo import note_undo, note_undo_error, undo_request
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Entry, Observation
from covey.components.management.declared.node.state.lifecycle import NotRemoved
from covey.components.management.declared.node.state.states import (
    UNKNOWN_OUTCOME,
    DataStep,
    Restore,
    Reverting,
    SetBack,
)
from covey.components.management.declared.store.removals import is_from_rollback, note_declined
from covey.components.resources.local.changes import was_unavailable
from covey.components.resources.messages import SERVICE, ChangeRequest
from covey.components.resources.rpc.change_router import audit
from covey.components.resources.rpc.failover_rules import used_resources
from covey.components.sections.service import revision_of
from covey.controllers.api.abilities import SavePoint
from covey.controllers.api.base import requested_pause
from covey.controllers.runtime.interface import call_controller
from covey.controllers.runtime.rpc import CALL_TIMEOUT_SECONDS
from covey.controllers.schema.key_notation import names_resource
from covey.controllers.schema.queries import AssignedResource, Row
from covey.errors import (
    Busy,
    CoveyError,
    Failed,
    Gone,
    PluginError,
    Refused,
    ResourceStays,
    Retry,
    ServiceDied,
    Timeout,
)

from .surroundings import Surroundings, now

log = logging.getLogger(__name__)

SAVE_BATCH_SIZE = 100
"""The resources that one request asks the controller to save."""

FORGOTTEN_ATTEMPT = "its node cannot tell whether an attempt before its restart has damaged it"

_POSTPONED = "postponed"
"""The outcome of a change that must be planned again, because its controller is stopping or asks for a pause."""


@dataclass
class ChangeSender:
    """The calls to the controller of one class. `_corrections` is the node's list of corrections of drift."""

    _cls: str
    _declared: DeclaredClass
    _surroundings: Surroundings
    _corrections: MutableSequence[DeclaredCorrection]
    _declined_lock: asyncio.Lock = field(default_factory=asyncio.Lock)  # A batch's removals would compete for one key.
    _last_corrections: dict[str, DeclaredCorrection] = field(default_factory=dict)
    """By declaration, the correction that an undo would take back, because no other change has followed it."""
    _unconfirmed: dict[str, DeclaredCorrection] = field(default_factory=dict)
    """By declaration, the correction that no discovery has judged yet."""

    async def save(self, changes: list[PlannedChange], observation: Observation) -> list[PlannedChange]:
        """Have the controller save the resources that an undo or a rollback may restore. Return the changes to make.

        A resource is saved at up to two points: as the `original` before covey's first change, and before its
        `removal`. A change whose copy cannot be made counts as failed. Raises CoveyError if the controller is
        unavailable.
        """
        self._declared.watched_removals.intersection_update(self._surroundings.mirror.removals)
        changes = [change for change in changes if not await self._refuse_before_saving(change, observation)]
        for point in get_args(SavePoint):
            needing = [change for change in changes if point in change.save_points()]
            for batch in batched(needing, SAVE_BATCH_SIZE):
                failed = await self._save_batch(list(batch), point, observation)
                changes = [change for change in changes if change not in failed]
        return changes

    async def _refuse_before_saving(self, change: PlannedChange, observation: Observation) -> bool:
        """Fail a removal that needs a copy but is refused, and return whether it is. Raises CoveyError."""
        if "removal" not in change.save_points():
            return False
        try:
            await self._require_same_settings(change, observation)
            self._refuse_if_used_by_failover(change)
            await self._look_for_forgotten_attempt(change, observation)
        except Refused as error:
            self.finish(change, observation, error)
            return True
        return False

    def _is_planned_as_reversible(self, change: PlannedChange) -> bool:
        """Return whether the plan of a removal has shown it as a deletion of data that replaces no earlier copy."""
        removal = self._surroundings.mirror.removals.get(change.name)
        is_without_copy = removal is not None and self._surroundings.number in removal.nodes_without_copy
        return is_without_copy and self._declared.restores_deleted

    async def _look_for_forgotten_attempt(self, change: PlannedChange, observation: Observation) -> None:
        """Halt a removal that an earlier run may have tried, and raise Refused then. Raises CoveyError.

        If the plan has seen no copy, one that exists now is from such an attempt, and must not be replaced. The journal
        cannot show that the attempt has left the resource intact, since it may have been lost or reverted.
        """
        if not self._is_planned_as_reversible(change) or change.name in self._declared.watched_removals:
            return
        if self._declared.record_of(change.entry).data_step:
            return  # A verdict permits this attempt.
        if self._surroundings.number < 0:
            return  # An actor's journal goes back only with the registry, and that drops the pending removals.
        assert observation.description is not None
        service = f"controller.{observation.description.controller}"
        controller = call_controller(self._surroundings.bus, service=service, timeout=CALL_TIMEOUT_SECONDS)
        responses = await controller.has_removal_copy(cls=self._cls, items=[AssignedResource(change.key, change.key)])
        if responses == [False]:
            self._declared.watched_removals.add(change.name)
            return
        if responses != [True]:
            raise Refused("its controller cannot tell whether an earlier attempt has saved a copy")
        step = DataStep(change.key, FORGOTTEN_ATTEMPT, change.name)
        self._declared.keep_record(change.entry).begin_data_step(now(), change.entry.id, step)
        raise Refused(FORGOTTEN_ATTEMPT)

    @contextmanager
    def _copying(self, resource_ids: Collection[str]) -> Iterator[None]:
        """Stop the clock of a turn while the controller works on the data or the packages of some resources."""
        if self._declared.restores_deleted or self._declared.has_packages:
            self._declared.copying.update(resource_ids)
            self._surroundings.progressed.set()
        try:
            yield
        finally:
            self._declared.copying.difference_update(resource_ids)
            self._surroundings.progressed.set()

    async def _attempt(self, request: ChangeRequest, removal: str, *, is_restoring: bool) -> Row:
        """Send an `undefine` or a `restore`. If it concerns data, first store that its attempt is used.

        `removal` names its tombstone, if it has one. The caller notes a success. Raises CoveyError.
        """
        send: Callable[[ChangeRequest], Awaitable[Row]] = self._surroundings.runner.request
        if self._declared.has_packages:
            with self._copying([request.id]):
                return await send(request)
        if not self._declared.restores_deleted or request.what == "set":
            return await send(request)
        record = self._declared.records[request.id]
        earlier = record.data_step
        with self._copying([request.id]):
            record.begin_data_step(now(), request.id, DataStep(request.values, UNKNOWN_OUTCOME, removal, is_restoring))
            if problem := await self._surroundings.journal.save():
                record.data_step = earlier
                raise Failed(problem)
            try:
                return await send(request)
            except CoveyError as error:
                if was_unavailable(error) or isinstance(error, Retry | ResourceStays):  # Nothing was done.
                    record.data_step = earlier
                    if isinstance(error, Retry) and request.action == "removal" and not record.is_restoring:
                        record.data_step = DataStep(request.values, "", is_restoring=True)  # A discovery must agree.
                elif not isinstance(error, Timeout | ServiceDied):
                    record.note_step_result(f"{request.what} failed: {error.message}")
                raise

    async def _save_batch(
        self, batch: list[PlannedChange], point: SavePoint, observation: Observation
    ) -> list[PlannedChange]:
        """Save the resources of some changes with one request, and return the changes for which that has failed."""
        description = observation.description
        assert description is not None
        items = [AssignedResource(each.key, dict(observation.attributes(each.entry.id) or {})) for each in batch]
        timeout = description.copy_deadline * len(batch)
        service = f"controller.{description.controller}"
        controller = call_controller(self._surroundings.bus, service=service, timeout=timeout)
        with self._copying([change.entry.id for change in batch]):
            failures = await controller.save(cls=self._cls, items=items, point=point)
        failed = []
        for change, failure in zip(batch, failures, strict=True):
            if failure:
                self.finish(change, observation, Failed(f"it cannot be saved first: {failure}"))
                failed.append(change)
            else:
                change.note_saved(point)
        return failed

    async def send(self, batch: Sequence[PlannedChange], observation: Observation, journal_problem: str) -> None:
        """Make some changes at once, and audit those with the same action and outcome together.

        `journal_problem` says why the journal could not be written, or is "". Raises Busy if a change was postponed, so
        that the caller plans again after a delay.
        """
        outcomes = await asyncio.gather(*(self._send(change, observation, journal_problem) for change in batch))
        changes_by_result: dict[tuple[str, str], list[PlannedChange]] = {}
        for change, outcome in zip(batch, outcomes, strict=True):
            if outcome and outcome != _POSTPONED:
                changes_by_result.setdefault((change.assessment.action, outcome), []).append(change)
        for (action, outcome), changes in changes_by_result.items():
            names = [change.name for change in changes]
            await self._audit(f"declared_{action}", outcome, names, keys=[change.entry.key for change in changes])
        if _POSTPONED in outcomes:
            raise Busy("their controller is stopping, or has asked for a pause")

    async def _send(self, change: PlannedChange, observation: Observation, journal_problem: str) -> str:
        """Make one change if it is still needed and allowed. Return its outcome, or "" if there is nothing to audit."""
        entry = change.entry
        is_still_needed = assess(self._declared, entry, observation).action == change.assessment.action
        if not is_still_needed or not change.may_be_made:
            change.withdraw()
            return ""
        if journal_problem and change.needs_journal:  # A crash would lose its undo or its actions.
            change.withdraw()
            return self.finish(change, observation, Failed(journal_problem))
        try:
            await self._call_controller(change, observation)
        except CoveyError as error:
            self._surroundings.progressed.set()
            if was_unavailable(error):  # The controller is stopping or not running, so the change has not begun.
                change.withdraw()
                return _POSTPONED
            # A guarded change would be undone for a failure, so it waits out the pause within its turn's timeout.
            if requested_pause(error) and self._declared.is_guarded(entry):
                return _POSTPONED
            # The controller has exited during the call. The first time, the record stays in step 1 and the change is
            # repeated, as after a crash of the node. A second exit is the change's fault.
            if isinstance(error, ServiceDied) and not entry.was_interrupted:
                entry.was_interrupted = True
                return _POSTPONED
            return self.finish(change, observation, error)
        return self.finish(change, observation, None)

    async def _call_controller(self, change: PlannedChange, observation: Observation) -> None:
        """Send the request of a change through the node's queue. Raises CoveyError."""
        request = change.request(observation.secrets)
        if change.entry.declaration.tombstone:
            await self._require_same_settings(change, observation)
            if self._is_planned_as_reversible(change) and change.gives_back_original:
                change.stays = TEXTS[Cause.NOT_CREATED]  # The record has changed since the plan of a deletion.
            elif request is not None:  # A resource that is already gone, or must stay, needs no request.
                await self._remove(change, request)
            if change.stays:
                async with self._declined_lock:
                    await note_declined(self._surroundings.bus, change.name)
            return
        assert request is not None  # Only a removal can do without one.
        if await self._bring_back(change):
            if self._declared.keeps_edits(change.entry):
                change.has_kept_edits = True
                return
            # The copy may have drifted before it was saved, and its secrets may be outdated.
            values = {name: value for name, value in request.values.items() if self._declared.is_writable(name)}
            if not values:
                return
            request = ChangeRequest("set", self._cls, change.entry.id, values)
        # A package is fetched and unpacked within its class's `change_deadline`, however short the turn's timeout is.
        with self._copying([change.entry.id] if self._declared.has_packages else []):
            row = await self._surroundings.runner.request(request)
        # The controller may return a value in another form than was declared, which must not count as drift.
        change.learn_normal_forms(request.values, row.attributes, current_timestamp())

    async def _bring_back(self, change: PlannedChange) -> bool:
        """Restore the deleted resource that a change would define, if there is a copy. Return whether it is back."""
        request = change.copy_request()
        if request is None:
            return False
        record = self._declared.record_of(change.entry)
        try:
            row = await self._attempt(request, "", is_restoring=True)
        except ResourceStays as error:
            if record.is_restoring:  # This uses the verdict up.
                record.begin_data_step(now(), request.id, DataStep(change.key, f"restore failed: {error.message}"))
                raise
            change.entry.missing_data = f"is defined without its earlier data: {error.message}"
            log.warning("resources/%s %s", change.name, change.entry.missing_data)
            record.note_copy_retired()
            return False
        record.note_returned(change.entry.declaration.digest)
        await self._surroundings.journal.save()  # Otherwise a crash during the `set` would halt the restoration.
        return _is_restored(request, row)

    async def _require_same_settings(self, change: PlannedChange, observation: Observation) -> None:
        """Raise Refused if the controller has other settings than when a user confirmed the removal.

        `tombstone.settings` is the registry revision that those settings had then.
        """
        tombstone = change.entry.declaration.tombstone
        assert tombstone is not None and observation.description is not None
        settings = await revision_of(self._surroundings.bus, CONTROLLERS_PREFIX + observation.description.controller)
        if settings != tombstone.settings:
            raise Refused("the settings of its controller have changed, so its key may name another resource")

    async def _remove(self, change: PlannedChange, request: ChangeRequest) -> None:
        """Carry out a tombstone, unless its resource is in use. Raises CoveyError.

        The request is an `undefine`, or for a rollback the `restore` of the saved original.
        """
        if request.what == "undefine" and await self._is_spared(change):
            change.stays = TEXTS[Cause.NOT_CREATED]
            return
        runner = self._surroundings.runner
        self._refuse_if_used_by_failover(change)
        if runner.check_change:  # Failover's rules for a manual change apply here too.
            await runner.check_change(request)
        try:
            await self._request_removal(change, request)
        except ResourceStays as error:  # The controller declines, and that ends the removal without a failure.
            change.stays = error.message
            # A file that stays gets its original back. For other classes, that would overwrite data unannounced.
            may_restore = request.what == "undefine" and not self._declared.restores_deleted
            if may_restore and (restore_original := change.original_request()):
                with suppress(ResourceStays):
                    await self._request_removal(change, restore_original)

    async def _request_removal(self, change: PlannedChange, request: ChangeRequest) -> None:
        """Send the `undefine` or `restore` of a removal, and note what it claims to have done. Raises CoveyError."""
        before = self._surroundings.observe(self._cls).attributes(change.entry.id)
        record = self._declared.record_of(change.entry)
        attempts = record.attempts
        attempts.is_unanswered = True
        try:
            row = await self._attempt(request, change.name, is_restoring=not change.is_deletion)
        except CoveyError as error:
            attempts.is_unanswered = isinstance(error, Timeout | ServiceDied)
            has_controller_failed = isinstance(error, Failed | Gone | PluginError)
            # A controller may reject the `undefine` of a missing resource, which an unanswered call has then removed.
            was_rejected = record.removal == NotRemoved(was_rejected=True)
            if has_controller_failed and request.what == "undefine" and before is None and not was_rejected:
                change.note_removal_result(before, None)
                return
            if has_controller_failed:
                record.note_removal_rejected(change.entry.version)
            raise
        attempts.is_unanswered = False
        change.note_removal_result(before, row.attributes if _is_restored(request, row) else None)

    async def _is_spared(self, change: PlannedChange) -> bool:
        """Return whether to skip a deletion, because it comes from a rollback that must not delete this resource.

        A rollback may delete only what covey has created. A stored removal may lack the mark of its rollback, so the
        history decides. Raises Refused if the deletion cannot be looked up there, because it is no longer pending.
        """
        if not change.is_spared_by_rollback:
            return False
        removal = self._surroundings.mirror.removals.get(change.name)
        if removal is None:
            raise Refused("its removal is no longer pending")
        return await is_from_rollback(self._surroundings.bus, removal)

    def _refuse_if_used_by_failover(self, change: PlannedChange) -> None:
        """Raise Refused if a failover service starts, checks or requires the resource of a change."""
        for service, key in used_resources(self._cls, self._surroundings.mirror.failover_items):
            if names_resource(key, change.entry.id, change.key):
                raise Refused(f"it belongs to the failover service {service}")

    def finish(self, change: PlannedChange, observation: Observation, error: CoveyError | None) -> str:
        """Note and log how a change went. Return the outcome to audit, or "" for the repetition of a failure.

        A successful change of a declaration that was applied before is a correction of drift. That excludes an update
        from new inputs (`is_refresh`), sending the same secrets again (`is_resend`), and a removal.
        """
        entry, assessment = change.entry, change.assessment
        was_applied = entry.applied
        previous_error = entry.error
        change.finish(now(), observation, error)
        self._last_corrections.pop(change.name, None)
        if error is not None:
            if previous_error is not None and previous_error.message == error.message:
                return ""  # Endless retries must not flush the logs.
            log.warning("resources/%s: %s failed: %s", change.name, assessment.action, error.message)
            return error.code
        if was_applied and assessment.is_refresh:
            log.info("resources/%s: updated, because its inputs have changed", change.name)
        elif was_applied and not assessment.is_resend and assessment.action != "undefine":
            self._report_correction(change)
        return "done"

    def _report_correction(self, change: PlannedChange) -> None:
        """Count and list a correction of drift. `confirm_corrections` logs it."""
        assessment = change.assessment
        change.entry.count_correction(now())
        cause = assessment.differences if assessment.action == "set" else "it does not exist"
        item = status_item(change.name, change.entry, assessment.state, f"was corrected: {cause}", "")
        correction = DeclaredCorrection(change.name, item.cls, item.key, item.message, current_timestamp())
        self._corrections.append(correction)
        listed = self._corrections
        self._last_corrections = {name: each for name, each in self._last_corrections.items() if each in listed}
        self._last_corrections[change.name] = self._unconfirmed[change.name] = correction

    def confirm_corrections(self, observation: Observation) -> None:
        """Log the corrections that a discovery has shown, and stop listing those that it has not."""
        for name, correction in list(self._unconfirmed.items()):
            entry = self._declared.entries.get(name)
            if entry is not None and self._awaits_discovery(entry, observation):
                continue
            del self._unconfirmed[name]
            if entry is not None and not assess(self._declared, entry, observation).differs:
                log.warning("resources/%s: %s", name, correction.message)
            elif correction in self._corrections:
                self._corrections.remove(correction)

    def _awaits_discovery(self, entry: Entry, observation: Observation) -> bool:
        """Return whether it is too early to tell what the last change of a resource has achieved."""
        if observation.problem or observation.listed_at < entry.changed_at:
            return True
        return observation.is_settling(entry.id) or self._declared.record_of(entry).is_unverified

    async def undo(self, resource_id: str) -> None:
        """Take the change of a reverting record back, and log and audit the result.

        An undo that keeps failing is reported only once. If the change was a correction, it is no longer listed as one.
        """
        record = self._declared.records[resource_id]
        if not isinstance(record.state, Reverting):
            return  # Its state has changed since the plan, as after a removal by hand.
        before = self._surroundings.observe_for(self._cls, self._declared).attributes(resource_id)
        if self._declared.has_other_options(record) and not isinstance(record.undo, SetBack):
            return  # The controller has restarted with other options since the plan.
        if self._declared.restores_deleted and isinstance(record.undo, Restore) and before is not None:
            return  # The resource has appeared since the plan.
        is_repetition = record.attempts.failures > 0
        is_repeated_miss = record.state.misses > 0
        request = undo_request(self._cls, resource_id, record)
        failure = None
        try:
            row = await self._attempt(request, record.name, is_restoring=True)
        except CoveyError as error:
            failure = error
            note_undo_error(now(), self._declared, record, error)
        else:
            note_undo(now(), self._declared, record, before, row.attributes if _is_restored(request, row) else None)
        correction = self._last_corrections.pop(record.name, None)
        if correction is not None and correction in self._corrections:  # The list keeps only the latest ones.
            self._corrections.remove(correction)
        is_repeated_failure = is_repeated_miss or (is_repetition and isinstance(record.state, Reverting))
        # The record no longer `has_failed` if somebody has removed the resource by hand during the request.
        if record.has_failed and not is_repeated_failure:
            log.warning("resources/%s: %s", record.name, record.describe_failure())
            await self._audit("declared_return", failure.code if failure else "done", [record.name])

    async def _audit(self, action: str, outcome: str, names: list[str], **more: object) -> None:
        """Add a record about some declarations to the audit log."""
        details = {"class": self._cls, "declarations": [source_name(name) for name in names], **more}
        unknown_uid = -1  # The Resource Manager makes the change, and no user.
        await audit(self._surroundings.bus, SERVICE, unknown_uid, action, outcome, details)


def _is_restored(request: ChangeRequest, row: Row) -> bool:
    """Return whether a request is a `restore` that has left a resource. The row of one that is gone has no age."""
    return request.what == "restore" and row.age_s is not None
