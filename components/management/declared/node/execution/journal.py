"""Keeps a node's records of declared resources in its state directory, and an actor's in the registry."""

import asyncio
import base64
import logging
import zlib
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final, Literal

import msgspec
from covey.bus.rpc.client import Client
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.components.interfaces.registry import Comparison, Operation, call_registry
from covey.components.management.declared.model.actors import JOURNALS_PREFIX
from covey.components.management.declared.model.compatibility import ReleasedJournal, upgrade_journal
from covey.components.management.declared.model.declaration import source_name
from covey.components.management.declared.model.halts import HaltedStep
from covey.components.management.declared.node.state.lifecycle import Created, NotRemoved, Stayed
from covey.components.management.declared.node.state.record import Record, Records
from covey.components.management.declared.node.state.states import (
    UNKNOWN_OUTCOME,
    Applying,
    DataStep,
    Restore,
    Reverting,
)
from covey.components.management.declared.node.state.stored_record import StoredRecord
from covey.components.resources.messages import Term
from covey.components.sections.service import read_stored, revision_of
from covey.config.atomic_files import write_atomic
from covey.controllers.schema.catalog import FILE_CLASS
from covey.controllers.schema.classes import resource_id
from covey.errors import ChangedMeanwhile

log = logging.getLogger(__name__)


FILE_NAME = "declared.journal"

FORMAT: Final = 6

MAX_STORED_BYTES = 960 * 1024
"""The compressed size of an actor's journal, which must fit in one value."""

RETRY_SECONDS = (0.1, 1.0)
"""The first and the longest delay between attempts while the registry is unavailable."""

_StoredRecords = dict[str, dict[str, StoredRecord]]


class _Header(msgspec.Struct):
    """The part of a journal that all formats have."""

    format: int


class _File(msgspec.Struct):
    """A journal from format 3 on. 0.6.0 has written that, 0.7.0 format 4, and 0.8.0 format 5."""

    format: Literal[3, 4, 5, 6]
    records: _StoredRecords


def encode_records(records: Records) -> bytes:
    """Return the content of a journal."""
    stored = {
        cls: {record_id: StoredRecord.from_record(record) for record_id, record in by_id.items()}
        for cls, by_id in records.items()
        if by_id
    }
    return msgspec.msgpack.encode(_File(format=FORMAT, records=stored))


def decode_records(data: bytes) -> Records:
    """Read a journal in any format. Raises msgspec.MsgspecError."""
    if msgspec.msgpack.decode(data, type=_Header).format < 3:  # Formats 1 and 2 are those of 0.4.0 and 0.5.0.
        upgraded = upgrade_journal(msgspec.msgpack.decode(data, type=ReleasedJournal))
        return _to_records(msgspec.convert(upgraded, _StoredRecords))
    file = msgspec.msgpack.decode(data, type=_File)
    records = _to_records(file.records)
    if file.format == 4:
        _infer_unused_copies(records)
    if file.format < 6:
        _infer_data_steps(records)
    return records


def _to_records(stored: _StoredRecords) -> Records:
    return {cls: {record_id: each.to_record() for record_id, each in by_id.items()} for cls, by_id in stored.items()}


def _infer_unused_copies(records: Records) -> None:
    """Mark the copies of the resources that are still deleted as their only ones, which format 4 does not."""
    for by_id in records.values():
        for record in by_id.values():
            if record.removed and not record.is_new:
                record.note_copy_needed()


def _infer_data_steps(records: Records) -> None:
    """Count each unfinished removal as attempted, since the formats up to 5 do not record attempts.

    An unfinished restoration of a declared resource needs no conversion: the next discovery shows what it has left.
    """
    for cls in records.keys() - {FILE_CLASS}:
        for record_id, record in records[cls].items():
            was_undone = bool(record.copy.digests) and not record.removed  # It may be settled, and still be pending.
            is_removal = source_name(record.name) != record.name and (record.change is not None or was_undone)
            is_restorable = bool(record.copy.digests) or record.origin.has_original
            if is_removal and is_restorable and not isinstance(record.removal, Stayed) and record.data_step is None:
                record.begin_data_step(0.0, record_id, _infer_removal(record))


def _infer_removal(record: Record) -> DataStep:
    """Return the attempt that 0.8.0 or older has made at an unfinished removal, as far as its record shows."""
    has_failed = record.removal == NotRemoved(was_rejected=True) or record.change is None
    problem = "an attempt has failed" if has_failed else UNKNOWN_OUTCOME
    if isinstance(record.state, Applying) and record.removed == record.state.change.version:
        problem = ""
    # Only a deletion gives the copy digests, so without them a rollback may be restoring the original.
    is_deletion = bool(record.copy.digests) or isinstance(record.origin, Created)
    is_restoring = not is_deletion or isinstance(record.state, Reverting)
    key = record.undo.key if isinstance(record.undo, Restore) else {}
    return DataStep(key, problem, record.name, is_restoring)


class Journal(ABC):
    """One value for all records, so that any number of changes can share a write."""

    def __init__(self, place: str) -> None:
        """`place` says in messages where the journal is stored."""
        self.records: Records = {}
        self.is_lost = True
        """Whether `load` has found no readable journal."""
        self._place = place
        self._saved = encode_records({})
        """The records as they were last read or written, so that unchanged ones are not written again."""
        self._problem = ""
        """Why the last write has failed, so that a repeated failure is logged only once."""
        self._lock = asyncio.Lock()

    @abstractmethod
    async def _read(self) -> bytes | None:
        """Return the content, or None if there is none yet."""

    @abstractmethod
    async def _write(self, data: bytes) -> str:
        """Replace the content durably. Return why that has failed, or ""."""

    async def load(self) -> None:
        """Read the records. If the journal is unreadable, log that and start without any."""
        try:
            if (data := await self._read()) is not None:
                self.records.update(decode_records(data))
                self.is_lost = False
        except (OSError, ValueError, KeyError, zlib.error, msgspec.MsgspecError) as error:
            log.warning("cannot read %s, so unfinished changes are neither finished nor undone: %s", self._place, error)
        self._saved = encode_records(self.records)

    def recall_halted(self, now: float, node: int, steps: Iterable[HaltedStep]) -> None:
        """Halt the steps again that a lost journal had, so that a failed restoration's remains are not adopted.

        Each step gets a new id, since nobody knows whether a verdict about the old one has been used.
        """
        for step in steps:
            record_id = resource_id(node, step.values)
            record = self.records.setdefault(step.cls, {}).setdefault(record_id, Record(name=step.removal or step.name))
            record.begin_data_step(now, record_id, DataStep(step.values, step.problem, step.removal, step.is_restoring))

    async def save(self) -> str:
        """Make the records durable. Return why that has failed, or ""."""
        async with self._lock:
            data = encode_records(self.records)
            if data == self._saved:
                return ""
            if reason := await self._write(data):
                problem = f"cannot write {self._place}: {reason}"
                if problem != self._problem:
                    log.warning("%s", problem)
                self._problem = problem
                return problem
            self._saved = data
            self._problem = ""
            return ""


class FileJournal(Journal):
    """The journal of a real node."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE_NAME
        super().__init__(str(self._path))

    async def _read(self) -> bytes | None:
        try:
            return await asyncio.to_thread(self._path.read_bytes)
        except FileNotFoundError:
            return None

    async def _write(self, data: bytes) -> str:
        try:
            await asyncio.to_thread(write_atomic, self._path, data, mode=0o600)
        except OSError as error:
            return str(error.strerror)
        return ""


class RegistryJournal(Journal):
    """The journal of an actor, which passes from one term to the next.

    A *term* is the time for which one node holds the controller's lock, and so is its actor.
    While the registry is unavailable, a call waits. The lock is then lost before long, and that cancels the caller.
    """

    def __init__(self, bus: Client, term: Term) -> None:
        self._bus = bus
        self._term = term
        self._key = JOURNALS_PREFIX + term.controller
        self._revision = 0
        """The last known revision of the key. It is 0 while the key does not exist."""
        super().__init__(f"the registry key {self._key}")

    async def _read(self) -> bytes | None:
        # The key is read as a prefix. The results are named by what follows the prefix, so the key itself is "".
        stored = await self._retry(partial(read_stored, self._bus, self._key))
        self._revision = stored.revisions.get("", 0)
        if not self._revision:
            return None
        return zlib.decompress(base64.b64decode(stored.values[""]))

    async def _write(self, data: bytes) -> str:
        """Store the content compressed and as text. Only its size can make this fail, since the rest is retried."""
        value = base64.b64encode(zlib.compress(data)).decode()
        if len(value) > MAX_STORED_BYTES:
            return f"it would take {len(value)} bytes, and the limit is {MAX_STORED_BYTES}"
        await self._retry(partial(self._put, value))
        return ""

    async def _put(self, value: str) -> None:
        """Write the value once, provided that this node still holds the term's lock. Raises CoveyError.

        The key's revision is compared too, so that a delayed earlier write cannot replace this one. After a mismatch,
        the revision is read again for the next attempt.
        """
        compare = (Comparison(*self._term.guard), Comparison(self._key, self._revision))
        written = await call_registry(self._bus).txn(compare=compare, then=(Operation("put", self._key, value),))
        if not written.succeeded:
            self._revision = await revision_of(self._bus, self._key)
            raise ChangedMeanwhile("it has changed, or this node has lost the lock")
        self._revision = written.revision

    async def _retry[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call to the registry until it succeeds, and return its result."""
        report = partial(log.info, "cannot use %s yet: %s", self._place)
        return await RetryDelay(*RETRY_SECONDS).until_success(attempt, report)
