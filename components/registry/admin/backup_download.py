"""Transfers a backup in chunks. A server holds only one at a time, which bounds memory use."""

import asyncio
import secrets
from collections.abc import Callable

from covey.components.interfaces.registry import BackupTransfer, RegistryMethods
from covey.components.registry.state.records import Encoded
from covey.errors import Busy, NotFound

CHUNK_BYTES = 512 * 1024
"""Chunk size in bytes, well below the message size limit."""

IDLE_TIMEOUT_SECONDS = 15.0
"""Seconds without a request after which another backup may replace the download. A slow reader gets longer."""

RETENTION_SECONDS = 120.0
"""Seconds without a request after which the download is discarded. A chunk can take long on a full line."""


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

    def __init__(self, chunk_bytes: int = CHUNK_BYTES) -> None:
        self._chunk_bytes = chunk_bytes
        self._token = ""
        self._data: Encoded = b""
        self._requested_at = 0.0
        self._busy_until = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def check_idle(self) -> None:
        """Raise `Busy` while a download is in progress."""
        if self._token and asyncio.get_running_loop().time() < self._busy_until:
            raise Busy("another backup is being taken from this server", "try again when it is done")

    def start(self, node: int, data: Encoded) -> BackupTransfer:
        """Hold `data` for download from this node."""
        self.check_idle()
        self._token = secrets.token_hex(8)
        self._data = data
        self._requested_at = asyncio.get_running_loop().time()
        self._record_request()
        return BackupTransfer(node, self._token, len(data), parts=-(-len(data) // self._chunk_bytes))

    def read_chunk(self, token: str, number: int) -> bytes:
        """Return a chunk by zero-based number. Raises `NotFound` if it is not available."""
        start = number * self._chunk_bytes
        if token != self._token or not token or not 0 <= start < len(self._data):
            raise NotFound("the backup is no longer available on this server", "start a new backup")
        self._record_request()
        if start + self._chunk_bytes >= len(self._data):
            # The data stays briefly, because the last chunk is requested again if its response is lost.
            self._busy_until = 0.0
            self._discard_after(IDLE_TIMEOUT_SECONDS)
        return self._data[start : start + self._chunk_bytes]

    def discard(self) -> None:
        if self._timer:
            self._timer.cancel()
        self._token, self._data, self._timer = "", b"", None

    def _record_request(self) -> None:
        now = asyncio.get_running_loop().time()
        last_chunk_seconds = now - self._requested_at
        self._requested_at = now
        self._busy_until = now + IDLE_TIMEOUT_SECONDS + 2 * last_chunk_seconds
        self._discard_after(RETENTION_SECONDS)

    def _discard_after(self, seconds: float) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(seconds, self.discard)
