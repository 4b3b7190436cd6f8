"""Models what a directory can contain after a process is killed or power is lost during any file system call.

While `Power` is watching, it intercepts the calls that change files. It counts them, can kill the code in the middle of
one, and tracks what was synced. A *kill* keeps everything that was done. A *power loss* keeps each file's content and
each directory's entries as of their last sync. Later changes may or may not survive: content in any pattern of blocks,
and entries in the order in which they changed.
"""

import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Any

SECTOR_BYTES = 512  # A disk overwrites a sector entirely or not at all.
BLOCK_BYTES = 64  # Appended data tears in much smaller blocks than real ones, so that small files tear too.
CALLS = (
    "open",
    "posix_fallocate",
    "pwrite",
    "ftruncate",
    "fsync",
    "fdatasync",
    "replace",
    "rename",
    "unlink",
    "mkdir",
    "rmdir",
)

Names = dict[str, int]  # A directory's entries: name to inode.


class Killed(BaseException):
    """Raised at the point where the process is killed."""


class Power:
    """Tracks the files below `root` and what is durable of them. Existing files count as durable."""

    def __init__(self, root: Path, random: Random) -> None:
        self.root, self.random = root, random
        self.calls = 0
        self._kill_at = -1  # The number of the call during which the code is killed.
        self.free_bytes = -1  # The free space in bytes. Negative means unlimited.
        self.before_call: Callable[[], None] | None = None  # Called before each intercepted call.
        self._real = {name: getattr(os, name) for name in CALLS}
        # This class models the effect of a sync, so the real one is not needed.
        self._real["fsync"] = self._real["fdatasync"] = lambda descriptor: None
        self._synced_content: dict[int, bytes] = {}
        # Per directory, its entries at the last sync and after each later change.
        self._listings: dict[int, list[Names]] = {}
        self._descriptors: list[int] = []  # These stay open so that inode numbers are not reused.
        self._dead = self._in_callback = False
        for path in (root, *root.rglob("*")):
            self._pin_inode(path)
            if path.is_dir():
                self._listings[path.stat().st_ino] = [_listing(path)]
            else:
                self._synced_content[path.stat().st_ino] = path.read_bytes()

    def close(self) -> None:
        """Close the descriptors."""
        for descriptor in self._descriptors:
            os.close(descriptor)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Intercept the file system calls made inside this context."""
        originals = {name: getattr(os, name) for name in CALLS}
        for name in CALLS:
            setattr(os, name, self._wrap(name))
        try:
            yield
        finally:
            for name, call in originals.items():
                setattr(os, name, call)

    def kill_in(self, n: int) -> None:
        """Kill the code during its n-th call from now, or never if `n` is 0."""
        self._kill_at = self.calls + n if n else -1

    def revive(self) -> None:
        """Let code run again after a kill, with unlimited free space. Unsynced data stays unsynced."""
        self._dead = False
        self._kill_at = self.free_bytes = -1

    def image_after_kill(self, target: Path) -> Path:
        """Write the state after a kill to the new directory `target`."""
        return self._write_image(target, lambda listings: listings[-1], lambda durable, current: current)

    def image_after_power_loss(self, target: Path) -> Path:
        """Write a possible state after a power loss to the new directory `target`."""
        choose_listing = self.random.choice(
            [lambda listings: listings[0], lambda listings: listings[-1], self.random.choice]
        )
        choose_content = self.random.choice(
            [lambda durable, current: durable, lambda durable, current: current, self._torn]
        )
        return self._write_image(target, choose_listing, choose_content)

    # --- intercepted calls ------------------------------------------------------------------------------------------

    def _wrap(self, name: str) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if self._in_callback:
                return self._real[name](*arguments, **options)
            if name == "open" and not arguments[1] & (os.O_CREAT | os.O_TRUNC):
                return self._real["open"](*arguments, **options)
            if self._dead:
                raise Killed
            if self.before_call:
                self._in_callback = True
                self.before_call()
                self._in_callback = False
            self.calls += 1
            if self.calls == self._kill_at:
                self._dead = True
                if name == "pwrite":  # The write is partly done.
                    part = bytes(arguments[1])[: self.random.randrange(len(arguments[1]) + 1)]
                    self._real["pwrite"](arguments[0], part, arguments[2])
                raise Killed
            if name == "pwrite" and self.free_bytes >= 0:
                arguments = self._limit_write(*arguments)
            if name == "posix_fallocate" and self.free_bytes >= 0:
                self._reserve_space(*arguments)
            result = self._real[name](*arguments, **options)
            self._record_call(name, arguments, options, result)
            return result

        return call

    def _limit_write(self, descriptor: int, data: bytes, offset: int) -> tuple[int, bytes, int]:
        size = os.fstat(descriptor).st_size
        fits = bytes(data)[: max(size - offset, 0) + self.free_bytes]
        if data and not fits:
            raise OSError(28, "No space left on device")
        self.free_bytes -= max(offset + len(fits) - size, 0)
        return descriptor, fits, offset

    def _reserve_space(self, descriptor: int, offset: int, length: int) -> None:
        growth = max(offset + length - os.fstat(descriptor).st_size, 0)
        if growth > self.free_bytes:
            raise OSError(28, "No space left on device")
        self.free_bytes -= growth

    def _record_call(self, name: str, arguments: Any, options: Any, result: Any) -> None:
        if name in ("fsync", "fdatasync"):
            status = os.fstat(arguments[0])
            if stat.S_ISDIR(status.st_mode):
                self._listings[status.st_ino] = [_listing(_path_of(arguments[0]))]
            else:
                self._synced_content[status.st_ino] = _content(arguments[0])
        elif name == "open":
            self._descriptors.append(os.dup(result))
            self._synced_content.setdefault(os.fstat(result).st_ino, b"")
            self._record_listing(Path(arguments[0]).parent)
        elif name == "mkdir":
            self._pin_inode(arguments[0])
            self._listings[Path(arguments[0]).stat().st_ino] = [{}]
            self._record_listing(Path(arguments[0]).parent)
        elif name in ("replace", "rename"):
            self._record_listing(Path(arguments[1]).parent)
        elif name in ("unlink", "rmdir"):
            parent_descriptor = options.get("dir_fd")
            self._record_listing(
                Path(arguments[0]).parent if parent_descriptor is None else _path_of(parent_descriptor)
            )

    def _record_listing(self, directory: Path) -> None:
        self._listings[directory.stat().st_ino].append(_listing(directory))

    def _pin_inode(self, path: str | Path) -> None:
        self._descriptors.append(self._real["open"](path, os.O_RDONLY))

    # --- disk images ------------------------------------------------------------------------------------------------

    def _write_image(
        self,
        target: Path,
        choose_listing: Callable[[list[Names]], Names],
        choose_content: Callable[[bytes, bytes], bytes],
    ) -> Path:
        descriptors = {
            os.fstat(descriptor).st_ino: descriptor
            for descriptor in self._descriptors
            if not stat.S_ISDIR(os.fstat(descriptor).st_mode)
        }

        def build(inode: int, path: Path) -> None:
            path.mkdir()
            for name, child in choose_listing(self._listings[inode]).items():
                if child in self._listings:
                    build(child, path / name)
                else:
                    (path / name).write_bytes(choose_content(self._synced_content[child], _content(descriptors[child])))

        build(self.root.stat().st_ino, target)
        return target

    def _torn(self, durable: bytes, current: bytes) -> bytes:
        """Return `current` with a random selection of its unsynced blocks reverted or zeroed."""
        if durable == current:
            return current
        size = self.random.choice([len(current), len(durable), self.random.randint(0, max(len(current), len(durable)))])
        size = max(size, min(len(durable), len(current)))
        blocks, start = [], 0
        while start < size:
            length = SECTOR_BYTES if start < len(durable) else BLOCK_BYTES
            old, new = durable[start : start + length], current[start : start + length]
            blocks.append(self.random.choice([old, new]).ljust(length, b"\0"))
            start += length
        return b"".join(blocks)[:size]


def _listing(directory: Path) -> Names:
    return {path.name: path.stat().st_ino for path in directory.iterdir()}


def _path_of(descriptor: int) -> Path:
    """Return a readable path to an open file or directory, even if it has been unlinked."""
    return Path(f"/proc/self/fd/{descriptor}")


def _content(descriptor: int) -> bytes:
    return _path_of(descriptor).read_bytes()
