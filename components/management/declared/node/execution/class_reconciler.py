"""Makes this node's resources of one class match their declarations, through the ordinary queue of changes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched

from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.components.interfaces.dcm import call_dcm
from covey.components.management.declared.node.class_decisions.change_requests import PlannedChange, secret_problem
from covey.components.management.declared.node.class_decisions.comparison import assess
from covey.components.management.declared.node.node_decisions.convergence import Convergence
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import Entry, Observation
from covey.components.management.declared.node.state.states import Failed
from covey.controllers.schema.content import is_content_reference
from covey.errors import Busy, CoveyError

from .change_sender import ChangeSender
from .surroundings import RETRY_SECONDS, Surroundings, now

log = logging.getLogger(__name__)

BATCH_SIZE = 16
"""Changes in flight per class. They share one read of the registry and one audit record."""

SETTINGS_TIMEOUT_SECONDS = 30.0
"""Covers the DCM's own limit on the wait for new controller settings."""


@dataclass
class ClassReconciler:
    """Plans for one class, and carries the plans out. Each class has its own, so a slow controller delays no other.

    Each assignment replaces the dictionary `declared.entries`, so a plan is outdated once that is another object. After
    a restore of the registry, the cluster is *held*: nothing may be changed until `covey cluster resume`.
    """

    _cls: str
    declared: DeclaredClass
    _convergence: Convergence
    _surroundings: Surroundings
    _sender: ChangeSender
    _on_idle: Callable[[], Awaitable[None]]
    """Awaited after each plan that finds nothing to change."""
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    """Set to have the class planned again."""

    async def run(self) -> None:
        """Plan after each relevant event, until cancelled."""
        retry = RetryDelay(*RETRY_SECONDS)
        report = partial(log.info, "cannot apply the declared %s resources yet: %s", self._cls)
        while True:
            next_at = await retry.until_success(self._reconcile, report)
            await wait_for_event(self.wake, until=next_at)

    async def _reconcile(self) -> float | None:
        """Plan once, and carry out the due undos, or else the due changes. Raises CoveyError.

        Return when to plan again, or None if only `wake` calls for that.
        """
        self.wake.clear()
        surroundings = self._surroundings
        observation = await self._observe()
        work = self._convergence.plan(now(), self._cls, observation)
        self._sender.confirm_corrections(observation)
        work.await_discovery(surroundings.settled_at(observation.description))
        surroundings.progressed.set()  # The plan may have made an action, a check or an outcome due.
        if work.discover_since is not None:
            surroundings.discover(self._cls, work.discover_since)
        if surroundings.mirror.held:  # After a restore, nothing may change until `covey cluster resume`.
            return work.next_at
        if work.undos:
            await self._undo(work.undos)
            self.wake.set()
        elif work.due:
            await self._fetch_and_change(work.due, observation)
            self.wake.set()
        else:
            await self._on_idle()
        return work.next_at

    async def _observe(self) -> Observation:
        """Return the present state of the class, with the declared secrets. Raises CoveyError.

        One apply can change both a controller's settings and the declarations, and the declarations may arrive first.
        So if a new declaration cannot use the class, this waits for the newest settings and observes again.
        """
        observe = partial(self._surroundings.observe_with_secrets, self._cls, self.declared, store_units=True)
        observation = await observe()
        if not self._may_need_new_settings(observation):
            return observation
        with suppress(CoveyError):
            await call_dcm(self._surroundings.bus, timeout=SETTINGS_TIMEOUT_SECONDS).controllers_catch_up()
        return await observe()

    def _may_need_new_settings(self, observation: Observation) -> bool:
        """Return whether a declaration that has not been planned yet lacks a working class that fits it.

        One whose guarded change has failed does not count, because nothing but its undo is due.
        """
        if observation.expects_controller:
            return False  # The controller is starting, and the plan waits for it anyway.
        for entry in self.declared.entries.values():
            is_unusable = bool(observation.problem or entry.invalid)
            is_unplanned = entry.grace_until is None  # The first plan of an entry sets this time.
            if is_unusable and is_unplanned and not self.declared.record_of(entry).has_failed:
                return True
        return False

    def _batch_size(self) -> int:
        """Return how many changes the controller can take at once."""
        supervisor = self._surroundings.supervisor_of(self._cls)
        return 1 if supervisor and supervisor.poller.single_threaded else BATCH_SIZE

    async def _undo(self, resource_ids: Sequence[str]) -> None:
        """Undo some changes in the given order. This needs neither a quorum nor the newest declarations."""
        await self._surroundings.journal.save()
        # Where undos create and remove resources, one may need the one before it, as a file needs its directory.
        size = 1 if self.declared.is_restorable else self._batch_size()
        for batch in batched(resource_ids, size):
            await asyncio.gather(*map(self._sender.undo, batch))

    async def _fetch_and_change(self, names: list[str], observation: Observation) -> None:
        """Fetch the contents that the declarations `names` need, and then make their changes. Raises CoveyError.

        A declaration has only a reference to a content, such as that of a file. The transfer comes first, because on a
        slow link it takes longer than a controller's call may.
        """
        planned = self.declared.entries
        references = {each for name in names for each in _new_contents(planned[name], observation)}
        self.declared.awaits_contents = True  # This stops the clock of a turn.
        async with self._surroundings.contents.prefetched(sorted(references)):
            self.declared.awaits_contents = False
            if self.declared.entries is planned:  # No new assignment has arrived meanwhile.
                await self._change_all(names, observation)

    async def _change_all(self, names: list[str], planned_with: Observation) -> None:
        """Record all changes with one write of the journal, and then make them in batches. Raises CoveyError.

        It stops early after a new assignment, a hold, or a failure that must be undone. The changes that were recorded
        but not sent are then withdrawn, and the next plan decides about them.
        """
        planned = self.declared.entries

        def may_continue() -> bool:
            return self.declared.entries is planned and not self._surroundings.mirror.held

        await self._require_newest_settings()
        await self._surroundings.mirror.catch_up()  # A node that is cut off must not act on outdated declarations.
        if not may_continue():
            return
        changes = self._prepare(names, self._observe_again(planned_with))
        # The controller saves the copies that an undo or a rollback needs, and a change without its copy fails.
        changes = await self._sender.save(changes, self._observe_again(planned_with))
        if not may_continue():
            return
        # Meanwhile, a change may have come to wait for another, or its turn may have failed.
        unsent = [change for change in changes if change.may_be_made]
        observation = self._observe_again(planned_with)
        for change in unsent:
            change.begin(now(), observation)
        try:
            journal_problem = await self._surroundings.journal.save()
            while unsent and may_continue():
                batch = unsent[: self._batch_size()]
                del unsent[: len(batch)]
                await self._sender.send(batch, self._observe_again(planned_with), journal_problem)
                if not unsent or any(isinstance(each.state, Failed) for each in self.declared.records.values()):
                    break  # The undo of a failed change goes before any further change.
                await self._wait_for_discovery()
                await self._surroundings.mirror.catch_up()
        finally:
            for change in unsent:
                change.withdraw()

    async def _require_newest_settings(self) -> None:
        """Raise Busy while the controller has older settings than the declarations, which may lead to other data."""
        if self.declared.has_packages:  # A plugin may not start without the options that the same apply has brought.
            await call_dcm(self._surroundings.bus, timeout=SETTINGS_TIMEOUT_SECONDS).controllers_catch_up()
        supervisor = self._surroundings.supervisor_of(self._cls)
        if supervisor and not await call_dcm(self._surroundings.bus).controller_is_current(name=supervisor.name):
            raise Busy(f"the controller {supervisor.name} does not have the cluster's newest settings")

    def _observe_again(self, earlier: Observation) -> Observation:
        """Return the present state of the class, with the secrets of an earlier observation."""
        present = self._surroundings.observe_for(self._cls, self.declared)
        return replace(present, secrets=earlier.secrets, stamps=earlier.stamps)

    def _prepare(self, names: list[str], observation: Observation) -> list[PlannedChange]:
        """Return the changes that are still needed. One whose secret file cannot be used fails at once.

        A change is also left out if it waits for another declaration, or if an earlier change of its resource has
        failed.
        """
        changes = []
        for name in names:
            entry = self.declared.entries[name]
            change = PlannedChange(self.declared, name, assess(self.declared, entry, observation))
            if not change.assessment.action or not change.may_be_made:
                continue
            if problem := secret_problem(self.declared, entry, observation.secrets):
                self._sender.finish(change, observation, problem)
            else:
                changes.append(change)
        return changes

    async def _wait_for_discovery(self) -> None:
        """Let a running discovery finish before the next batch of changes.

        A discovery that overlaps a change is repeated, so it would not end while batches follow each other. There is no
        wait if the class's resources cannot be listed anyway, or if it has no declarations left.
        """
        while (supervisor := self._surroundings.supervisor_of(self._cls)) and supervisor.state == "discovering":
            if supervisor.listing_problem(self._cls) or not self.declared.entries:
                return
            self.wake.clear()
            await self.wake.wait()  # The end of a discovery sets it.


def _new_contents(entry: Entry, observation: Observation) -> list[str]:
    """Return the references of the declared contents that the resource does not have.

    The value of an attribute of the type `content` is a reference to bytes that the registry stores separately.
    """
    if entry.target is None or observation.description is None:
        return []
    names = [each.name for each in observation.description.attributes if each.type == "content"]
    wanted = {name: entry.target.values[name] for name in names if is_content_reference(entry.target.values.get(name))}
    actual = observation.attributes(entry.id) or {}
    return [reference for name, reference in wanted.items() if reference != actual.get(name)]
