"""Offline access to a state directory for restore and forced recovery, holding the daemon's lock."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from covey.components.dcm.storage.audit_log import AuditLog
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.lock import StateLock
from covey.components.dcm.storage.store import Store
from covey.errors import AlreadyRunning, Busy, CoveyError, Refused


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


def _require_daemon_user(layout: Layout) -> None:
    """Raise Refused if the state belongs to another user."""
    if not layout.state_dir.exists():  # A restore creates it.
        return
    owner = layout.state_dir.stat().st_uid
    # With Kubernetes' `fsGroup`, a volume belongs to root, and only its contents to the daemon's user.
    # So check the owner of the DCM's subdirectory instead. If that is missing, accept the current user.
    if owner == 0 and os.access(layout.state_dir, os.W_OK | os.X_OK):
        owner = layout.dcm.stat().st_uid if layout.dcm.exists() else os.geteuid()
    if owner != os.geteuid():
        raise Refused(
            f"{layout.state_dir} belongs to uid {owner}, but you are uid {os.geteuid()}",
            "run this as the daemon's user, so that it can read the new files",
        )


@contextmanager
def lock_stopped_node(state_dir: Path) -> Iterator[StoppedNode]:
    """Lock a state directory. Raises AlreadyRunning if it is in use, or Refused if another user owns it."""
    layout = Layout(state_dir)
    _require_daemon_user(layout)
    with StateLock(layout.lock) as lock:
        if lock.holder == os.getpid():
            raise Busy(f"{layout.state_dir} is named twice", "name each state directory once")
        if lock.holder is not None:
            raise AlreadyRunning(
                f"process {lock.holder} is running on {layout.state_dir}",
                f"{lock.stop_hint}; nothing was done",
            )
        yield StoppedNode(layout)
