"""Transfers a backup in chunks. A server holds only one at a time, which bounds memory use."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable

from ....errors import Busy, NotFound
from ...interfaces.registry import BackupTransfer, RegistryMethods
from ..state.records import Encoded

CHUNK_BYTES = 512 * 1024
"""Chunk size in bytes, well below the message size limit."""

IDLE_TIMEOUT_SECONDS = 15.0
"""Seconds without a request after which the download is discarded."""


async def download_backup(
    registry_on: Callable[[int], RegistryMethods],
    transfer: BackupTransfer,
    on_chunk: Callable[[int], None] = lambda _: None,
) -> bytes:
    """Fetch the snapshot that the method `backup` has described. `registry_on` returns the methods of a node."""
    registry = registry_on(transfer.node)
    chunks = []
    for number in range(transfer.parts):
        chunks.append(await registry.backup_part(token=transfer.token, part=number))
        on_chunk(number)
    return b"".join(chunks)


class BackupDownload:
    """The backup being downloaded."""

    def __init__(self, chunk_bytes: int = CHUNK_BYTES, idle_timeout: float = IDLE_TIMEOUT_SECONDS) -> None:
        self._chunk_bytes, self._idle_timeout = chunk_bytes, idle_timeout
        self._token = ""
        self._data: Encoded = b""
        self._last_chunk_served = False
        self._timer: asyncio.TimerHandle | None = None

    def check_idle(self) -> None:
        """Raise `Busy` while a download is in progress."""
        if self._token and not self._last_chunk_served:
            raise Busy("another backup is being taken from this server", "try again when it is done")

    def start(self, node: int, data: Encoded) -> BackupTransfer:
        """Hold `data` for download from this node."""
        self.check_idle()
        self._token, self._data, self._last_chunk_served = secrets.token_hex(8), data, False
        self._restart_idle_timer()
        return BackupTransfer(node, self._token, len(data), parts=-(-len(data) // self._chunk_bytes))

    def read_chunk(self, token: str, number: int) -> bytes:
        """Return a chunk by zero-based number. Raises `NotFound` if it is not available."""
        start = number * self._chunk_bytes
        if token != self._token or not token or not 0 <= start < len(self._data):
            raise NotFound("the backup is no longer available on this server", "start a new backup")
        # The data stays, because the last chunk is requested again if its response is lost.
        self._last_chunk_served = start + self._chunk_bytes >= len(self._data)
        self._restart_idle_timer()
        return self._data[start : start + self._chunk_bytes]

    def discard(self) -> None:
        if self._timer:
            self._timer.cancel()
        self._token, self._data, self._timer = "", b"", None

    def _restart_idle_timer(self) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(self._idle_timeout, self.discard)
