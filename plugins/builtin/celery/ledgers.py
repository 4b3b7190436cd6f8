"""Owns the deliveries that Celery has taken, and decides when their jobs return to the queue.

Each channel has a *ledger* of them. Celery closes its channels to reconnect, but keeps its running tasks and
acknowledges them later. So a ledger outlives its channel, and `ledgers` knows all those of the process.
"""

import math
import weakref
from collections.abc import Callable

import covey
from celery import VERSION, current_app
from celery.worker import state

from .deliveries import Delivery
from .outages import is_stopping

FRESH_SECONDS = 5.0
"""A task that is this new came with a renewal of its lease. A report of an overdue lease cannot concern it."""

OVERDUE_SECONDS = 2.0
"""How long a report of an overdue lease holds. It is repeated each second."""

RETURNED = "covey_returned"
"""The property of a message whose job `Ledgers.return_interrupted_job` has returned."""


class Ledger:
    """The deliveries of one channel. A delivery is *settled* once it is acknowledged or rejected."""

    def __init__(self, owner: Ledgers, on_settled: Callable[[str], None]) -> None:
        self.unacknowledged: dict[str, Delivery] = {}
        """By tag."""
        self.is_closed = False
        self._owner = owner
        self._on_settled = on_settled
        self._acknowledged: weakref.WeakSet[Delivery] = weakref.WeakSet()
        self._is_overdue = False
        self._overdue_at = -math.inf

    @property
    def has_open_jobs(self) -> bool:
        """Whether a job still waits for an acknowledgement, or for the end of its task."""
        return bool(self.unacknowledged or self._find_running())

    def add(self, tag: str, delivery: Delivery) -> None:
        """Note that Celery has taken a delivery."""
        delivery.accepted_at = covey.lease_clock()
        self.unacknowledged[tag] = delivery
        self._owner.by_tag[tag] = self

    def acknowledge(self, tag: str) -> None:
        """End a delivery's job, now or with its task."""
        if delivery := self._settle(tag):
            delivery.acknowledge()
            self._acknowledged.add(delivery)

    def give_back(self, tag: str, *, is_to_blame: bool = False) -> None:
        """Return a delivery's job to the queue."""
        if delivery := self._settle(tag):
            delivery.give_back(is_to_blame=is_to_blame)

    def reject(self, tag: str) -> None:
        """Fail a delivery's job for good."""
        if delivery := self._settle(tag):
            if delivery.failure is None:
                delivery.fail("the worker has rejected the message, as it does if the task is not registered there")
            delivery.end(delivery.failure)

    def end(self, tag: str, error: covey.CoveyError | None) -> None:
        """End the attempt of a delivery's job, whose task will not run here."""
        if delivery := self._settle(tag):
            delivery.end(error)

    def return_idle_jobs(self) -> None:
        """Return the jobs that no task will acknowledge."""
        are_tasks_ending = is_stopping() or current_app.conf.worker_cancel_long_running_tasks_on_connection_loss
        for tag in list(self.unacknowledged) if are_tasks_ending or self._owner.forgets_tasks else self._find_idle():
            self.give_back(tag)

    def close(self) -> None:
        """Deal with the acknowledged tasks that are running, if Celery will not report their end."""
        self.is_closed = True
        for delivery in self._find_running():
            if is_stopping():  # The task ends with this process, which the next worker records.
                delivery.give_back()
            elif self._owner.forgets_tasks:
                delivery.end(None)
            else:
                continue
            self._acknowledged.discard(delivery)

    def note_overdue(self) -> None:
        """Note a report that other workers may get the jobs."""
        self._is_overdue = True
        self._overdue_at = covey.lease_clock()

    def check_leases(self) -> None:
        """Raise ConnectionLost if another worker may get a prefetched task. Celery then drops them, and reconnects.

        A task that is just starting then runs twice, so it must not happen without need.
        """
        if self._is_overdue and self._owner.can_drop_prefetched:
            self._is_overdue = False
            if any(covey.lease_clock() - idle.accepted_at >= FRESH_SECONDS for idle in self._find_idle().values()):
                raise covey.ConnectionLost("the lease was not renewed in time, so the prefetched tasks are dropped")

    def give_back_if_overdue(self, tag: str) -> bool:
        """Return a prefetched task's job if another worker may have it, and return whether that is so."""
        delivery = self.unacknowledged.get(tag)
        is_overdue = covey.lease_clock() - self._overdue_at < OVERDUE_SECONDS and self.was_overdue(tag)
        if delivery is None or delivery.is_lost or is_overdue:
            self.give_back(tag)
            return True
        return False

    def was_overdue(self, tag: str) -> bool:
        """Return whether the lease of an unacknowledged job has been overdue since its delivery."""
        delivery = self.unacknowledged.get(tag)
        return delivery is not None and self._overdue_at - delivery.accepted_at >= FRESH_SECONDS

    def _settle(self, tag: str) -> Delivery | None:
        """Stop counting a delivery as unacknowledged, and return it unless that has happened before."""
        delivery = self.unacknowledged.pop(tag, None)
        if delivery:
            del self._owner.by_tag[tag]
            self._on_settled(tag)
        return delivery

    def _find_idle(self) -> dict[str, Delivery]:
        """Return the unacknowledged deliveries whose tasks are not running, by tag."""
        running = {request.message.delivery_tag for request in tuple(state.active_requests)}
        return {tag: delivery for tag, delivery in self.unacknowledged.copy().items() if tag not in running}

    def _find_running(self) -> list[Delivery]:
        """Return the acknowledged deliveries whose tasks are running."""
        return [delivery for delivery in self._acknowledged if delivery.is_running]


class Ledgers:
    """The ledgers of a process. Celery's hooks know a delivery only by its tag."""

    def __init__(self) -> None:
        self.by_tag: dict[str, Ledger] = {}
        """The ledger of each unacknowledged delivery."""
        self.can_drop_prefetched = True
        """Whether this process's worker, if any, forgets its prefetched tasks after a connection error."""

    @property
    def forgets_tasks(self) -> bool:
        """Whether Celery will not report the end of the running tasks once it has reconnected."""
        return bool(VERSION < (5, 6) and self.can_drop_prefetched)

    def return_idle_jobs(self) -> None:
        """Return the jobs of all closed channels that no task will acknowledge.

        If Celery fails to store a task's failure, it reconnects without acknowledging. So earlier channels count too.
        """
        for ledger in set(self.by_tag.copy().values()):
            if ledger.is_closed:
                ledger.return_idle_jobs()

    def return_interrupted_job(self, properties: dict[str, object], *, is_outage: bool) -> bool:
        """Return a message's unacknowledged job to the queue if there is an outage, or was one since its delivery.

        The result says whether this call or an earlier one has returned it.
        """
        tag = str(properties.get("delivery_tag", ""))
        ledger = self.by_tag.get(tag)
        if ledger and (is_outage or ledger.is_closed or ledger.was_overdue(tag)):
            ledger.give_back(tag, is_to_blame=True)  # A task that keeps blocking its worker must count as failing.
            properties[RETURNED] = True
        return RETURNED in properties


ledgers = Ledgers()
"""There is one for the process, as there is one set of Celery's running tasks."""
