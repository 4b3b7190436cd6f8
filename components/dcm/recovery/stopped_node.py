"""Offline access to a state directory for restore and forced recovery, holding the daemon's lock."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ....errors import AlreadyRunning, Busy, CoveyError, Refused
from ..storage.audit_log import AuditLog
from ..storage.layout import Layout
from ..storage.lock import StateLock
from ..storage.store import Store


class StoppedNode:
    """The files of a stopped node."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.store = Store(layout)

    @contextmanager
    def audited(self, action: str, **details: Any) -> Iterator[None]:
        """Audit the start and outcome of an operation. Raises CoveyError if the start cannot be logged."""
        log = AuditLog(self.layout.audit_log)
        try:
            log.append("covey", os.getuid(), action, "begun", **details)
        except OSError as error:
            raise CoveyError(
                f"{self.layout.audit_log} cannot be written: {error.strerror}", "nothing was done"
            ) from None
        try:
            yield
        except BaseException as error:
            log.append(
                "covey", os.getuid(), action, error.code if isinstance(error, CoveyError) else type(error).__name__
            )
            raise
        log.append("covey", os.getuid(), action, "done")


@contextmanager
def lock_stopped_node(state_dir: Path) -> Iterator[StoppedNode]:
    """Lock a state directory. Raises AlreadyRunning if it is in use, or Refused if another user owns it."""
    layout = Layout(state_dir)
    # A restore may name a state directory that does not exist yet.
    nearest = next(directory for directory in (layout.state_dir, *layout.state_dir.parents) if directory.exists())
    owner = nearest.stat().st_uid
    if layout.state_dir.exists() and owner != os.geteuid():
        raise Refused(
            f"{layout.state_dir} belongs to uid {owner}, but you are uid {os.geteuid()}",
            "run this as the daemon's user, so that it can read the new files",
        )
    with StateLock(layout.lock) as lock:
        if lock.holder == os.getpid():
            raise Busy(f"{layout.state_dir} is named twice", "name each state folder once")
        if lock.holder is not None:
            raise AlreadyRunning(
                f"process {lock.holder} is running on {layout.state_dir}",
                f"stop it first: kill {lock.holder}; nothing was done",
            )
        yield StoppedNode(layout)
