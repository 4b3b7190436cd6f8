"""Alerts that a node records and delivers without the registry, such as the loss of quorum.

An `AlertStore` runs on a local file, which also holds the last known definitions. The alert may be about a full or
stalled disk, so it is delivered from memory if the file cannot be written. An empty file, which needs no space, then
marks the records as outdated. After a restart, that mark puts every alert in doubt, as a recovery of the registry does.
"""

import asyncio
import itertools
import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any, Literal

import msgspec
from covey.bus import wall_clock
from covey.bus.machine import Effect, Notify, Send
from covey.bus.rpc.client import Client
from covey.bus.rpc.driver import Background, Driver
from covey.components.interfaces.conditions import Silence
from covey.components.management.alerts.definitions import (
    BUILT_IN_CONDITIONS,
    Condition,
    Record,
    Response,
    StoredStatus,
    Transition,
    record_path,
)
from covey.components.management.alerts.messages import ConditionsChanged, ResponsesFinished
from covey.components.resources.messages import ReadStored, StoredItems, Write, Written
from covey.components.resources.settings import Settings
from covey.config.atomic_files import write_atomic
from covey.controllers.api.base import Node
from covey.controllers.schema.classes import ClassDescription

from .alert_store import Alert, AlertStore
from .delivery import Attempt
from .recipients import DOUBT_SECONDS, RECOVERED_REASON, UNSAVED_REASON
from .responses import Responder

log = logging.getLogger(__name__)


FILE_NAME = "alerts.json"
MARK_NAME = "alerts.unsaved"

SAVE_TIMEOUT_SECONDS = 2.0
"""How long a notification waits for the file to be written."""

MARK_TIMEOUT_SECONDS = 0.5
"""How much longer it waits for the mark."""


class _File(msgspec.Struct):
    """The content of the file. `conditions` has only those that differ from the built-in ones."""

    format: Literal[1] = 1
    conditions: dict[str, Condition] = {}
    responses: dict[str, Response] = {}
    records: dict[str, Record] = {}
    silences: tuple[Silence, ...] = ()


class _Observation(msgspec.Struct, frozen=True):
    """The state that an alert should have. `record` is its record before the first transition."""

    path: str
    record: Record
    transition: Transition


class _Machine:
    """Records a transition whenever an alert differs from its latest observation."""

    def __init__(self, node: int, format_time: Callable[[float], str], unsaved_at: int) -> None:
        ids = itertools.count(1)
        self._unsaved_at = unsaved_at
        self._store = AlertStore(node, Settings(), lambda: str(next(ids)), format_time)
        self._observations: dict[str, _Observation] = {}

    @property
    def deadline(self) -> float | None:
        return self._store.deadline

    def step(self, now: float, input: Any = None) -> list[Effect]:
        store = self._store
        match input:
            case ConditionsChanged():
                store.set_definitions(now, input)
                self._observations = {
                    path: each for path, each in self._observations.items() if each.record.condition in input.conditions
                }
            case _Observation():
                self._observations[input.path] = input
            case StoredItems():
                store.handle_stored_items(input)
            case Written():
                store.handle_write_result(now, input)
            case ResponsesFinished():
                store.handle_response_outcomes(now, input)
        for path, observation in self._observations.items():
            condition, _ = store.definition(observation.record)
            if store.ready and observation.record.rules_digest == condition.rules_digest:
                alert = store.alerts_by_path.setdefault(path, Alert(observation.record))
                if alert.state(condition.rules_digest) != observation.transition.status:
                    store.queue_transition(path, alert, observation.transition)
                elif store.recipients.is_in_doubt(now, condition, alert.record.id, alert.record):
                    reason = UNSAVED_REASON if store.recipients.recovered_at == self._unsaved_at else RECOVERED_REASON
                    store.queue_transition(path, alert, msgspec.structs.replace(observation.transition, reason=reason))
        return store.tick(now)


class LocalAlerts:
    """Delivers the responses to alerts whose state the caller determines. `directory` is that of the cluster."""

    def __init__(
        self,
        bus: Client,
        background: Background,
        node: Node,
        directory: Path,
        format_time: Callable[[float], str],
        descriptions: Mapping[str, ClassDescription] | None = None,
        note: Callable[[Attempt, str, bool], None] = lambda *_: None,
        now: Callable[[], datetime] = wall_clock.now,
    ) -> None:
        self._background = background
        self._node = node.number
        self._path = directory / FILE_NAME
        self._format_time = format_time
        self._file = read_state_file(self._path, _File)
        self._mark_path = directory / MARK_NAME
        self._recovered_at = unsaved_at = _read_mark(self._mark_path)
        self._has_saved_all = not unsaved_at
        self._knows_own_starts = False
        self._keep_mark_until = asyncio.get_running_loop().time() + (DOUBT_SECONDS if unsaved_at else 0.0)
        self._saving = asyncio.Lock()
        self._revisions = itertools.count(2)  # Loaded records have the revision 1.
        self._driver = Driver(_Machine(node.number, format_time, unsaved_at), self._perform)
        self._responder = Responder(bus, background, node, self._driver.feed, note, now, descriptions)
        self._feed_definitions()

    @property
    def conditions(self) -> dict[str, Condition]:
        """The last known definitions, including the built-in ones."""
        return BUILT_IN_CONDITIONS | self._file.conditions

    def records(self) -> list[Record]:
        """Return the records, including those from before a restart."""
        return list(self._file.records.values())

    def records_by_path(self) -> Mapping[str, Record]:
        """Return the same records by their paths."""
        return self._file.records

    def set_definitions(self, message: ConditionsChanged) -> None:
        """Use and save the current definitions."""
        conditions = {
            name: condition
            for name, (condition, _) in message.conditions.items()
            if condition != BUILT_IN_CONDITIONS.get(name)
        }
        file = _File(1, conditions, message.responses, self._file.records, message.silences)
        if file != self._file:
            self._file = file
            self._background.start(self._save(), "saving the definitions of conditions")
        self._recovered_at = max(self._recovered_at, message.recovered_at)
        self._knows_own_starts = message.knows_own_starts and self._has_saved_all
        self._feed_definitions()

    def set_state(
        self,
        name: str,
        cls: str,
        identity: str,
        key: Mapping[str, Any],
        state: StoredStatus,
        values: Mapping[str, Any] | None = None,
        reason: str = "",
    ) -> None:
        """Give the alert of the condition `name` for a resource a state. If that is a change, its responses run."""
        condition = self.conditions[name]
        record = Record(name, condition.rules_digest, cls, identity, dict(key), self._node)
        transition = Transition.to(state, self._format_time(asyncio.get_running_loop().time()), values, reason)
        self._driver.feed(_Observation(record_path(self._node, name, condition, cls, identity), record, transition))

    async def run(self) -> None:
        """Deliver until cancelled. Raises the exception that stops the state machine."""
        try:
            await self._driver.failed()
        finally:
            self._driver.stop()

    def _feed_definitions(self) -> None:
        conditions = {name: (condition, 0) for name, condition in self.conditions.items()}
        definitions = ConditionsChanged(
            conditions,
            self._file.responses,
            silences=self._file.silences,
            recovered_at=self._recovered_at,
            knows_own_starts=self._knows_own_starts,
        )
        self._driver.feed(definitions)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Notify("respond", attempt):
                self._responder.respond(attempt)
            case Notify("log_transition", recorded):
                self._responder.log_transition(recorded)
            case Send(_, ReadStored(id)):
                items = tuple((path, msgspec.to_builtins(record), 1) for path, record in self._file.records.items())
                asyncio.get_running_loop().call_soon(self._driver.feed, StoredItems(id, items))
            case Send(_, Write(id, _, puts, deletes)):
                for path in deletes:
                    self._file.records.pop(path, None)
                self._file.records |= {path: msgspec.convert(value, Record) for path, value in puts}
                self._background.start(self._acknowledge_when_saved(id), "recording a local alert")

    async def _acknowledge_when_saved(self, id: str) -> None:
        is_saved = False
        with suppress(TimeoutError):
            async with asyncio.timeout(SAVE_TIMEOUT_SECONDS):
                is_saved = await asyncio.shield(self._background.start(self._save(), "saving local alerts"))
        if not is_saved:
            with suppress(OSError):  # This includes the timeout. `_save` logs what is wrong with the disk.
                async with asyncio.timeout(MARK_TIMEOUT_SECONDS):
                    await asyncio.to_thread(_write_mark, self._mark_path, wall_clock.now().timestamp())
        self._driver.feed(Written(id, True, next(self._revisions)))

    async def _save(self) -> bool:
        """Write the file, and return whether that succeeded."""
        async with self._saving:
            content = msgspec.json.encode(self._file)
            try:
                await asyncio.to_thread(write_atomic, self._path, content, mode=0o600)
                is_current = content == msgspec.json.encode(self._file)
                if is_current and asyncio.get_running_loop().time() >= self._keep_mark_until:
                    await asyncio.to_thread(self._mark_path.unlink, missing_ok=True)
            except OSError as error:
                log.warning("cannot write %s, so a restart may repeat or lose a notification: %s", self._path, error)
                return False
            return True


def _write_mark(path: Path, at: float) -> None:
    path.touch(mode=0o600)
    os.utime(path, (at, at))


def _read_mark(path: Path) -> int:
    """Return the Unix time of the last change that the file lacks, or 0."""
    try:
        return int(path.stat().st_mtime)
    except OSError:
        return 0


def read_state_file[T](path: Path, kind: type[T]) -> T:
    """Decode a JSON file. If it is missing or unreadable, return an empty `kind`."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return kind()
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        log.warning("cannot read %s, and starting without it: %s", path, error)
        return kind()
