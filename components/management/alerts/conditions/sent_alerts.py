"""Remember on disk which starts this node has sent, and end the alerts that a recovery of the registry has lost.

The file is outside the cluster's directory, so it outlives `node forget`. A lost alert is restored to the registry as
ended, which orders its end before any new start. This module sends only the ends that no `AlertStore` can.

A second file has the Unix time since which the list is complete. If that is later than a recovery, the host has lost
its earlier list, and any of its alerts may be open, unless the nodes' reports show that the recovery is settled.

A third has the time at which this node first saw each node, since any of them may have sent a cluster-wide alert. The
recovered registry may lack some of those nodes.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from covey.bus import wall_clock
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.wall_clock import current_timestamp
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.conditions import SENT_ALERTS_DIRECTORY
from covey.components.interfaces.registry import Operation, RegistryEntry, call_registry
from covey.components.management.alerts.definitions import (
    CLUSTER_RECORDS_PREFIX,
    RECORDS_PREFIX,
    UNRESOLVED,
    Condition,
    Record,
    Response,
)
from covey.components.management.alerts.messages import ConditionsChanged
from covey.components.resources.model.health_classes import NODE_HEALTH
from covey.config.atomic_files import write_atomic
from covey.errors import CoveyError
from msgspec.structs import replace

from .abandoned_alerts import put_records
from .definition_watch import RETRY_SECONDS, fetch_recovery_time
from .delivery import Attempt
from .local_alerts import read_state_file
from .recipients import RECOVERED_REASON
from .responses import Responder

log = logging.getLogger(__name__)

CHECK_SECONDS = 30.0
"""The pause before each comparison with the registry. In the first one, the alerts that still hold can fire again."""

REPORTS_PREFIX = "/alerts/senders/"

CLOCK_SKEW_SECONDS = 60.0
"""How much later than its node was first seen a list may begin, and still count as that node's first."""


class SenderReport(msgspec.Struct, frozen=True):
    """A node has ended the alerts that a recovery has lost, as far as its list goes back.

    `senders` has the nodes that may have sent an alert before the recovery, and since when.
    """

    node: int
    recovered_at: int
    complete_since: float
    senders: list[tuple[int, float]]


def are_all_lists_kept(reports: Collection[SenderReport], recovered_at: int) -> bool:
    """Return whether each node that may have sent an alert before a recovery has reported, and remembers them all."""
    current = [report for report in reports if report.recovered_at == recovered_at]
    complete_since = {report.node: report.complete_since for report in current}
    return bool(current) and all(
        node in complete_since and complete_since[node] < min(since + CLOCK_SKEW_SECONDS, recovered_at)
        for report in current
        for node, since in report.senders
    )


def is_recovery_settled(node: int, reports: Collection[SenderReport], recovered_at: int) -> bool:
    """Return whether a recovery has left no alert open that a host with an incomplete list would have to end.

    That is so if the node has dealt with the recovery before, perhaps on another host, or if no list was lost.
    """
    has_reported = any((report.node, report.recovered_at) == (node, recovered_at) for report in reports)
    return has_reported or are_all_lists_kept(reports, recovered_at)


async def read_reports(bus: Client) -> list[SenderReport]:
    """Return each node's latest report. Raises CoveyError."""
    return [item.value_as(SenderReport) for item in await read_prefix(bus, REPORTS_PREFIX)]


class _Start(msgspec.Struct):
    """A start that was sent. `record` has only that transition, and `recovered_at` is the last recovery it survived."""

    path: str
    name: str
    response: Response
    record: Record
    recovered_at: int
    failures: int = 0

    def is_open_in(self, record: Record | None) -> bool:
        return record is not None and (self.name in record.open_responses or self.name in record.oldest_due())

    def added_to(self, stored: Record | None) -> Record:
        """Return a record in which the response is open. Its end is due, unless `stored` is still unresolved."""
        record = stored or self.record
        record = replace(record, notified=(*record.open_responses, self.name), sent=(*record.sent, self.name))
        if stored is not None and stored.is_unresolved:
            return record
        record = replace(record, node_name=self.record.node_name)
        return record.with_end(record.rules_digest, current_timestamp(), RECOVERED_REASON)


class SentAlerts:
    """The starts that this node has sent in one cluster, and whose end it has not seen."""

    def __init__(self, bus: Client, node: int, state_dir: Path, cluster_id: str, nodes: Iterable[int]) -> None:
        """`nodes` has the numbers of the defined nodes."""
        self.definitions = ConditionsChanged({})
        self._bus = bus
        self._node = node
        self._defined_nodes = {node, *nodes}
        self._reported_recovery = 0
        self._prefixes = (f"{RECORDS_PREFIX}{node}/", CLUSTER_RECORDS_PREFIX)
        self._path = state_dir / SENT_ALERTS_DIRECTORY / f"{cluster_id}.json"
        self._starts = {(start.path, start.name): start for start in read_state_file(self._path, list[_Start])}
        self._changed = asyncio.Event()
        self._senders_path = self._path.with_suffix(".senders")
        self._first_seen = read_state_file(self._senders_path, dict[int, float])
        self._saved_first_seen = self._first_seen
        self._since_path = self._path.with_suffix(".since")
        self._complete_since = read_state_file(self._since_path, float)
        if not self._complete_since:
            self._complete_since = wall_clock.now().timestamp()
            self._changed.set()

    async def knows_own_starts(self, recovered_at: int) -> bool:
        """Return whether the list has this node's starts that a recovery may have left open. Waits for the registry."""
        if not recovered_at:
            return False
        if self._complete_since < recovered_at:
            return True
        reports = await RetryDelay(*RETRY_SECONDS).until_success(lambda: read_reports(self._bus))
        return is_recovery_settled(self._node, reports, recovered_at)

    def note_senders(self, nodes: Iterable[int]) -> None:
        """Note the nodes that are online."""
        if new := set(nodes) - self._first_seen.keys():
            self._first_seen = self._first_seen | dict.fromkeys(new, wall_clock.now().timestamp())
            self._changed.set()

    def note(self, attempt: Attempt, node_name: str, failed: bool) -> None:
        """Note an attempt. A start that failed may have arrived nevertheless."""
        key, response, status = (attempt.path, attempt.name), attempt.response, attempt.transition.status
        if status == "fired" and not attempt.reminder and response and response.runs_on("rearmed"):
            last = (replace(attempt.transition, due=()),)
            record = replace(attempt.record, last=last, failures={}, notified=(), sent=(), node_name=node_name)
            self._starts[key] = _Start(*key, response, record, self.definitions.recovered_at)
            self._changed.set()
        elif status not in UNRESOLVED and not failed and key in self._starts:
            del self._starts[key]
            self._changed.set()

    async def keep_saved(self) -> None:
        """Write the file after each change, until cancelled."""
        while await self._changed.wait():
            self._changed.clear()
            try:
                await asyncio.to_thread(self._save, msgspec.json.encode(list(self._starts.values())), self._first_seen)
            except OSError as error:
                log.warning("cannot write %s, so a restore may leave an alert without an end: %s", self._path, error)

    def _save(self, starts: bytes, first_seen: dict[int, float]) -> None:
        try:
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            write_atomic(self._path, starts, mode=0o600)
            if first_seen != self._saved_first_seen:
                write_atomic(self._senders_path, msgspec.json.encode(first_seen), mode=0o600)
                self._saved_first_seen = first_seen
        except OSError:
            with suppress(OSError):  # Deleting a file needs no space.
                self._since_path.unlink()
            raise
        if not self._since_path.exists():
            write_atomic(self._since_path, msgspec.json.encode(self._complete_since), mode=0o600)

    async def end_lost_alerts(self, responder: Responder, local_records: Callable[[], Mapping[str, Record]]) -> None:
        """Work until cancelled. `local_records` returns the records that are not kept in the registry, by path."""
        retry = RetryDelay(CHECK_SECONDS, CHECK_SECONDS)
        await asyncio.sleep(CHECK_SECONDS)
        while True:
            try:
                recovered_at = self.definitions.recovered_at
                if self._starts and self.definitions.conditions:
                    await self._check(responder, local_records)
                if recovered_at > self._reported_recovery:
                    await self._report(recovered_at)
            except CoveyError as error:
                await retry.wait_after(error, log, "compare the alerts that were sent with the registry")
            else:
                retry.reset()
                await asyncio.sleep(CHECK_SECONDS)

    async def _report(self, recovered_at: int) -> None:
        """Store this node's report, unless the recovery is settled. A node that is defined since is no sender."""
        key = f"{REPORTS_PREFIX}{self._node}"
        if not is_recovery_settled(self._node, await read_reports(self._bus), recovered_at):
            senders = {node: self._first_seen.get(node, recovered_at) for node in self._defined_nodes}
            senders |= {node: at for node, at in self._first_seen.items() if at < recovered_at}
            report = SenderReport(self._node, recovered_at, self._complete_since, sorted(senders.items()))
            await call_registry(self._bus).txn(then=(Operation("put", key, msgspec.to_builtins(report)),))
        self._reported_recovery = recovered_at

    async def _check(self, responder: Responder, local_records: Callable[[], Mapping[str, Record]]) -> None:
        starts = dict(self._starts)
        items: dict[str, RegistryEntry] = {}
        for prefix in self._prefixes:
            items |= {item.key: item for item in await read_prefix(self._bus, prefix)}
        recovered_at = await fetch_recovery_time(self._bus)  # Read last, to see any recovery that lost a record.
        stored = {path: item.value_as(Record) for path, item in items.items()}
        ended: dict[str, Record] = {}
        for key, start in starts.items():
            if self._starts.get(key) is not start:
                continue
            is_local = start.record.cls == NODE_HEALTH
            if start.is_open_in((local_records() if is_local else stored).get(start.path)):
                self._note_survival(start, recovered_at)
            elif start.recovered_at >= recovered_at:  # Another node has sent the end, or it was given up.
                del self._starts[key]
                self._changed.set()
            elif is_local or start.name not in self.definitions.responses or not start.path.startswith(self._prefixes):
                await self._send_end(responder, start)
            else:
                ended[start.path] = start.added_to(ended.get(start.path) or stored.get(start.path))
        await put_records(self._bus, ended, {path: item.mod_revision for path, item in items.items()})
        for start in starts.values():
            if start.is_open_in(ended.get(start.path)):
                self._note_survival(start, recovered_at)

    def _note_survival(self, start: _Start, recovered_at: int) -> None:
        if start.recovered_at < recovered_at:
            start.recovered_at = recovered_at
            self._changed.set()

    async def _send_end(self, responder: Responder, start: _Start) -> None:
        record, response = start.added_to(None), self.definitions.responses.get(start.name, start.response)
        condition = Condition(record.cls, "", severity=record.severity)
        is_last = start.failures * CHECK_SECONDS >= response.retry_seconds
        attempt = Attempt("", start.name, response, condition, record, record.last[-1], 0, start.failures, is_last)
        outcome = await responder.attempt(attempt)
        start.failures += 1
        is_finished = not outcome.failed or outcome.is_permanent or is_last
        if is_finished and self._starts.get((start.path, start.name)) is start:
            del self._starts[start.path, start.name]
        self._changed.set()
