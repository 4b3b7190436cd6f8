"""What the import of a handler leaves in a fork server, and whether forked attempts can share it.

A fork copies memory, but shares what a descriptor refers to, and has none of the parent's threads. An attempt could
read the response to another's request, or wait for ever for a pool. Files that are only written can be shared, provided
that each process flushes its buffers.
"""

import fcntl
import gc
import io
import os
import stat
import threading
import warnings
from collections.abc import Iterable
from contextlib import suppress
from logging.handlers import SysLogHandler
from pathlib import Path
from typing import IO, Any

from covey.bus.polling import Poll
from covey.errors import UsageError

_BUFFERED_TYPES = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)

_HARMLESS_THREADS = ("ZMQbg/", "jemalloc_bg_thd")
"""The names of native threads that a child does not miss: it gets a new ZeroMQ context, and jemalloc needs none."""

THREAD_EXIT_SECONDS = 1.0
"""How long the kernel may go on listing a thread that has been joined."""


def fork_despite_threads() -> int:
    """Fork without Python's warning about threads, which the program's filters may turn into an error.

    A child needs none of a fork server's own threads, and `Baseline` finds those of the import.
    """
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        return os.fork()


class Baseline:
    """The descriptors and threads that this process has before the import."""

    def __init__(self) -> None:
        self._targets = {*_list_descriptors().values(), "/dev/urandom"}
        self._threads = set(threading.enumerate())
        self._native_threads = _list_native_threads()

    def find_unshareable(self) -> list[str]:
        """Name what the import has left that attempts cannot share; raises UsageError if it cannot be repeated."""
        gc.collect()  # Garbage may still hold descriptors.
        syslog_sockets = (getattr(handler, "socket", None) for handler in _find_instances(SysLogHandler))
        syslog_descriptors = {each.fileno() for each in syslog_sockets if each}
        unshareable = [f"the thread {thread.name}" for thread in set(threading.enumerate()) - self._threads]
        overwritten = []
        for descriptor, target in _list_descriptors().items():
            is_internal = target.startswith("anon_inode:")  # libzmq keeps such objects, which carry no data.
            if target in self._targets or is_internal or descriptor in syslog_descriptors:
                continue
            with suppress(OSError):  # A thread has closed it meanwhile.
                flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
                is_output_file = stat.S_ISREG(os.fstat(descriptor).st_mode) and flags & os.O_ACCMODE == os.O_WRONLY
                if not is_output_file:
                    unshareable.append(f"{target} (descriptor {descriptor})")
                elif not flags & os.O_APPEND:
                    overwritten.append(target)
        if not unshareable:
            unshareable = [f"the native thread {name}" for name in self._find_lasting_threads()]
        if unshareable and overwritten:
            problem = f"attempts cannot share {unshareable[0]}, and an import by each would overwrite {overwritten[0]}"
            raise UsageError(problem, "open that file for appending, or under the main guard")
        return unshareable

    def _find_lasting_threads(self) -> list[str]:
        """Name the import's native threads that outlast a fork. A fork-safe pool, like OpenBLAS's, ends first."""
        if self._name_new_threads():
            os.waitpid(fork_despite_threads() or os._exit(0), 0)
        for _ in Poll(0.01, timeout=THREAD_EXIT_SECONDS):
            if not (names := self._name_new_threads()):
                break
        return sorted(names)

    def _name_new_threads(self) -> set[str]:
        new = {name for thread_id, name in _list_native_threads().items() if thread_id not in self._native_threads}
        return {name for name in new if not name.startswith(_HARMLESS_THREADS)}


def _list_native_threads() -> dict[int, str]:
    """Return the name of each thread by its id, including those of libraries, which `threading` does not list."""
    names = {}
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # It has ended meanwhile.
            names[int(task.name)] = (task / "comm").read_text(errors="replace").strip()
    return names


def _list_descriptors() -> dict[int, str]:
    """Return what each open descriptor refers to, such as a path or `socket:[123]`."""
    targets = {}
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # The listing includes its own descriptor.
            targets[int(link.name)] = str(link.readlink())
    return targets


def _find_instances(classes: type | tuple[type, ...]) -> list[Any]:
    return [each for each in gc.get_objects() if issubclass(type(each), classes)]  # `isinstance` evaluates proxies.


def find_files() -> list[IO[Any]]:
    """Return this process's buffered files. After `gc.freeze`, this finds only newer ones, and costs little."""
    return _find_instances(_BUFFERED_TYPES)


def flush_files(files: Iterable[IO[Any]]) -> None:
    """Flush the files that are open for writing; raises OSError. Skip pipes and sockets, which could block."""
    for file in files:
        with suppress(ValueError):  # It is closed or detached.
            if file.writable() and file.seekable():
                file.flush()
