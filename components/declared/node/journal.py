"""Keeps a node's records of declared resources in its state directory."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Literal

import msgspec

from ....config.atomic_files import write_atomic
from ..model.compatibility import ReleasedJournal, upgrade_journal
from .record import Records

log = logging.getLogger(__name__)

FILE_NAME = "declared.journal"


class _Header(msgspec.Struct):
    format: int


class _File(msgspec.Struct):
    format: Literal[3]
    records: Records


def encode_records(records: Records) -> bytes:
    """Return the content of a journal."""
    return msgspec.msgpack.encode(_File(3, {cls: by_id for cls, by_id in records.items() if by_id}))


def decode_records(data: bytes) -> Records:
    """Read a journal of this or an earlier release. Raises msgspec.MsgspecError."""
    if msgspec.msgpack.decode(data, type=_Header).format >= 3:
        return msgspec.msgpack.decode(data, type=_File).records
    return msgspec.convert(upgrade_journal(msgspec.msgpack.decode(data, type=ReleasedJournal)), Records)


class Journal:
    """One file for all records, so that any number of changes can share a write."""

    def __init__(self, directory: Path) -> None:
        self.records: Records = {}
        self._path = directory / FILE_NAME
        self._saved = encode_records({})
        self._problem = ""
        self._lock = asyncio.Lock()

    def load(self) -> None:
        """Read the file. Blocks."""
        try:
            self.records.update(decode_records(self._path.read_bytes()))
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, msgspec.MsgspecError) as error:
            log.warning("cannot read %s, so unfinished changes are neither finished nor undone: %s", self._path, error)
        self._saved = encode_records(self.records)

    async def save(self) -> str:
        """Make the records durable. Return why that has failed, or ""."""
        async with self._lock:
            data = encode_records(self.records)
            if data == self._saved:
                return ""
            try:
                await asyncio.to_thread(write_atomic, self._path, data, mode=0o600)
            except OSError as error:
                problem = f"cannot write {self._path}: {error.strerror}"
                if problem != self._problem:
                    log.warning("%s", problem)
                self._problem = problem
                return problem
            self._saved = data
            self._problem = ""
            return ""
