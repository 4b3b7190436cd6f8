"""A segment as the kernel provides it: a sealed file without a path, and the locks on its serials.

The file vanishes with the last process that has it open. Others open it through `/proc/PID/fd/`, which the kernel
allows only to the same user and to root.
"""

import fcntl
import mmap
import os
import secrets
import struct
import weakref
from contextlib import ExitStack, suppress
from functools import cache
from io import FileIO
from pathlib import Path

from .protocol import SEGMENT_BYTES, TOKEN_BYTES, Offer

SPARE_DESCRIPTORS = 16
"""A client takes a descriptor for a segment only if it has this many, because its program needs them more."""

# Python's own names for these are missing in the builds that also run on old C libraries, such as those of uv.
_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2
_F_ADD_SEALS, _F_GET_SEALS = 1033, 1034
_F_SEAL_SEAL, _F_SEAL_SHRINK, _F_SEAL_GROW = 1, 2, 4

_SEALS = _F_SEAL_SEAL | _F_SEAL_SHRINK | _F_SEAL_GROW
_LOCK = struct.Struct("hhqqi0q")  # l_type, l_whence, l_start, l_len, l_pid
_TO_THE_END = 0

_open_segments: weakref.WeakSet[Segment] = weakref.WeakSet()


class Segment:
    """An open segment. It is closed when nothing refers to it any more, so its users need not agree on when."""

    def __init__(self, token: bytes, descriptor: int) -> None:
        self.token = token
        self.file = FileIO(descriptor)
        self._resources = ExitStack()
        self._resources.callback(self.file.close)
        weakref.finalize(self, self._resources.close).atexit = False
        _open_segments.add(self)

    @classmethod
    def create(cls) -> Segment:
        """Return a new, empty segment; raises OSError."""
        token = secrets.token_bytes(TOKEN_BYTES)
        segment = cls(token, _create_memory_file(_name_of(token)))
        os.fchmod(segment.file.fileno(), 0o600)
        os.ftruncate(segment.file.fileno(), SEGMENT_BYTES)
        fcntl.fcntl(segment.file, _F_ADD_SEALS, _SEALS)
        return segment

    @classmethod
    def open(cls, offer: Offer, owner: int) -> Segment:
        """Open an offered segment of the user `owner` for reading; raises OSError.

        The caller may be root, and the descriptor may be anything, even of a process that has taken over the pid.
        Opening a device, or asking a FUSE file system, could have effects or hang. So the file is only located at
        first, and each check makes the next one safe.
        """
        with ExitStack() as stack:
            located = os.open(f"/proc/{offer.pid}/fd/{offer.descriptor}", os.O_PATH)
            stack.callback(os.close, located)
            path = Path(f"/proc/self/fd/{located}")
            if _read_mount_id(located) != _find_memory_mount_id():
                raise PermissionError("the file is not in ordinary shared memory")
            if str(path.readlink()) != f"/memfd:{_name_of(offer.token)} (deleted)":
                raise PermissionError("the file is not the offered segment")
            if os.fstat(located).st_uid != owner:
                raise PermissionError("the segment belongs to another user")
            # Without this flag, a lease of the owner would block the call.
            segment = cls(offer.token, os.open(path, os.O_RDONLY | os.O_NONBLOCK))
        if fcntl.fcntl(segment.file, _F_GET_SEALS) & _SEALS != _SEALS:
            raise PermissionError("the segment could be truncated")
        if os.fstat(segment.file.fileno()).st_size != SEGMENT_BYTES:
            raise PermissionError("the segment has the wrong size")
        return segment

    def map(self, access: int) -> mmap.mmap:
        """Map the whole segment for as long as it is open; raises OSError."""
        memory = mmap.mmap(self.file.fileno(), SEGMENT_BYTES, access=access, trackfd=False)
        self._resources.callback(_unmap, memory)
        return memory

    def hold(self, serial: int) -> bool:
        """Keep the publisher from reclaiming a serial. Return False if it has already."""
        return self._try_lock(fcntl.F_RDLCK, serial, 1)

    def hold_all(self) -> bool:
        """Like `hold`, for every serial."""
        return self._try_lock(fcntl.F_RDLCK, 0, _TO_THE_END)

    def release(self, serial: int) -> None:
        """Stop holding a serial. Any thread may call this."""
        if not self.file.closed:
            self._try_lock(fcntl.F_UNLCK, serial, 1)

    def reclaim(self, serial: int) -> bool:
        """Keep everybody from holding a serial again. Return False if somebody holds it now."""
        return self._try_lock(fcntl.F_WRLCK, serial, 1)

    def is_held(self, serial: int) -> bool:
        """Return whether somebody else holds a serial."""
        conflict = fcntl.fcntl(self.file, fcntl.F_OFD_GETLK, _LOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, serial, 1, 0))
        return bool(_LOCK.unpack(conflict)[0] != fcntl.F_UNLCK)

    def close(self) -> None:
        """Close the segment although it is still referred to."""
        self._resources.close()

    def _try_lock(self, kind: int, start: int, length: int) -> bool:
        try:
            fcntl.fcntl(self.file, fcntl.F_OFD_SETLK, _LOCK.pack(kind, os.SEEK_SET, start, length, 0))
        except OSError:
            return False
        return True


def _name_of(token: bytes) -> str:
    return f"covey-{token.hex()}"


def _create_memory_file(name: str) -> int:
    """Return the descriptor of a new file in memory; raises OSError."""
    import ctypes  # Most programs never need it.

    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "cannot create a file in memory")
    return descriptor


@cache
def _find_memory_mount_id() -> str:
    """Return the id of the kernel's internal mount for files in memory. Those with huge pages are on another."""
    with FileIO(_create_memory_file("covey")) as sample:
        return _read_mount_id(sample.fileno())


def _read_mount_id(descriptor: int) -> str:
    for line in Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines():
        if line.startswith("mnt_id:"):
            return line
    raise OSError("the kernel does not report a file's mount")


def _unmap(memory: mmap.mmap) -> None:
    with suppress(BufferError):  # It is then unmapped with its last view.
        memory.close()


def _close_inherited() -> None:
    """Keep a forked child from releasing its parent's locks, from outliving them, and from seeing later events."""
    for segment in list(_open_segments):
        segment.close()


os.register_at_fork(after_in_child=_close_inherited)
