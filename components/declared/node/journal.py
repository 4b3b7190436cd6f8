"""Keeps a node's records of declared resources in its state directory."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Any, Literal

import msgspec

from ....config.atomic_files import write_atomic
from .record import Records

log = logging.getLogger(__name__)

FILE_NAME = "declared.journal"


class _File(msgspec.Struct):
    format: Literal[1, 2]
    records: Records


def _decode(data: bytes) -> Records:
    """Format 1 has the name `held` for the phase `given_up`, and lacks some fields."""
    stored = msgspec.msgpack.decode(data, type=dict[str, Any])
    for records in stored.get("records", {}).values() if stored.get("format") == 1 else ():
        for record in (record for record in records.values() if record.get("phase") == "held"):
            record["phase"] = "given_up"
    return msgspec.convert(stored, _File).records


class Journal:
    """One file for all records, so that any number of changes can share a write."""

    def __init__(self, directory: Path) -> None:
        self.records: Records = {}
        self._path = directory / FILE_NAME
        self._saved = self._encode()
        self._problem = ""
        self._lock = asyncio.Lock()

    def load(self) -> None:
        """Read the file. Blocks."""
        try:
            self.records.update(_decode(self._path.read_bytes()))
        except FileNotFoundError:
            return
        except (OSError, ValueError, AttributeError, msgspec.MsgspecError) as error:
            log.warning("cannot read %s, so unfinished changes are neither finished nor undone: %s", self._path, error)
        self._saved = self._encode()

    async def save(self) -> str:
        """Make the records durable. Return why that has failed, or ""."""
        async with self._lock:
            if (data := self._encode()) == self._saved:
                return ""
            try:
                await asyncio.to_thread(write_atomic, self._path, data, mode=0o600)
            except OSError as error:
                if (problem := f"cannot write {self._path}: {error.strerror}") != self._problem:
                    log.warning("%s", problem)
                self._problem = problem
            else:
                self._saved, self._problem = data, ""
            return self._problem

    def _encode(self) -> bytes:
        return msgspec.msgpack.encode(_File(2, {cls: records for cls, records in self.records.items() if records}))
