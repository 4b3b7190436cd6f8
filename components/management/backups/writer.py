"""Follows one schedule on this node.

Each round lists the files, verifies the newest, takes a backup if one is due, and deletes the expired ones.
"""

import asyncio
import logging
from collections.abc import Callable
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import NamedTuple

import covey
from covey.bus.rpc.timing.wakeups import Signal, wait_for_event
from covey.bus.text.timestamps import format_time
from covey.components.interfaces.registry import call_registry
from covey.components.registry import administration
from covey.errors import BackupDamaged, Busy, CoveyError

from .files import Series, call_detached, check_directory
from .interface import BackupFile, NodeReport, Schedule
from .policy import backup_age, choose_writers, expired_files

log = logging.getLogger(__name__)


ROUND_SECONDS = 60.0
"""The longest time between rounds, and so until a lost file or a clock step is noticed."""

RETRY_DELAY_SECONDS = (0.5, 300.0)
BUSY_DELAY_SECONDS = (0.2, 5.0)
"""Back-off after a failure, and while the primary serves another node's backup."""

TRANSFER_TIMEOUT_SECONDS = 120.0

STALL_SECONDS = 300.0
"""Seconds after which a call to the file system is reported as a failure."""

REFRESH_TIMEOUT_SECONDS = 1.0
"""How long a report waits for a new listing, before it uses the last one."""

MAX_REPORTED_FILES = 50


class _Verified(NamedTuple):
    """A verified file. `taken` is a time of the loop's clock, or None if an earlier process took it."""

    file: BackupFile
    taken: float | None


class Writer:
    """Takes and rotates this node's backups for a schedule, while the node is one of its writers."""

    def __init__(
        self, context: covey.ComponentContext, name: str, schedule: Schedule, clock: covey.TrustedClock
    ) -> None:
        self.schedule = schedule
        self._context = context
        self._name = name
        self._clock = clock
        self._now = asyncio.get_running_loop().time
        self._started = self._now()
        self._files: list[BackupFile] = []
        self._verified: _Verified | None = None
        self._generation: int | None = None  # The registry's generation; a restore starts a new one.
        self._error = ""
        self._retry_at = 0.0
        self._blocked_since: float | None = None
        self._wakeup = asyncio.Event()
        self._listed = Signal()

    async def run(self) -> None:
        """Run rounds until cancelled."""
        longest = min(RETRY_DELAY_SECONDS[1], self.schedule.every)
        retry, busy = covey.RetryDelay(RETRY_DELAY_SECONDS[0], longest), covey.RetryDelay(*BUSY_DELAY_SECONDS)
        await self._clock.wait_until_checked()
        while True:
            self._wakeup.clear()
            try:
                if await self._run_round():
                    self._error = ""
                    retry.reset()
                    busy.reset()
            except Busy:
                self._retry_at = self._now() + busy.take()
            except (CoveyError, OSError) as error:
                self._retry_at = self._now() + retry.take()
                self._record_failure(error)
            self._listed.notify()
            await wait_for_event(self._wakeup, self._seconds_to_next_round())

    async def report(self) -> NodeReport:
        """Return what the directory holds now."""
        self._wakeup.set()
        await self._listed.wait(REFRESH_TIMEOUT_SECONDS)
        local, error = self._context.local, self._error
        if self._blocked_since is not None and self._now() - self._blocked_since > STALL_SECONDS:
            error = f"{self.schedule.directory} has not responded for {self._now() - self._blocked_since:.0f} s"
        return NodeReport(
            local.node,
            local.node_name,
            age_seconds=self._age(),
            running_seconds=self._now() - self._started,
            error=error,
            count=len(self._files),
            files=tuple(self._files[:MAX_REPORTED_FILES]),
        )

    async def _run_round(self) -> bool:
        """Return whether everything is done, as opposed to waiting for a retry."""
        local = await self._context.refresh()
        if local.node not in choose_writers(local.nodes, local.servers):
            self._files, self._verified, self._started = [], None, self._now()
            return True
        series = Series(Path(self.schedule.directory), self._name, local.node_name, local.cluster_id)
        await self._inspect(series)
        self._listed.notify()
        if self._now() < self._retry_at:
            return False
        if await self._is_due():
            try:
                await self._take_backup(series)
            except CoveyError, OSError:
                # The expired files may be what fills the disk, so they are deleted even now. After a restore they stay,
                # because `keep` comes from the restored backup, which may have been the wrong one.
                if not await self._predates_restore():
                    await self._delete_expired()
                raise
        await self._delete_expired()
        return True

    async def _delete_expired(self) -> None:
        """The newest file is a verified one, so there is always a good backup that is newer than those deleted."""
        for file in expired_files(self._files, self.schedule.keep):
            await self._call_file_system(Path(file.file).unlink, True)
            self._files.remove(file)

    async def _inspect(self, series: Series) -> None:
        """List the files, and verify the newest intact one unless that has been done."""
        try:
            await self._call_file_system(check_directory, series.directory, Path(self._context.local.state_dir))
            files = await self._call_file_system(series.list_files)
            while files and (self._verified is None or self._verified.file != files[0]):
                try:
                    await self._call_file_system(_verify, files[0])
                    self._verified = _Verified(files[0], None)
                except BackupDamaged as error:
                    log.warning("backup schedule %s: %s", self._name, error.message)
                    # Under its old name, the file would count towards `keep` and displace an intact one.
                    path = Path(files.pop(0).file)
                    await self._call_file_system(path.rename, path.with_suffix(".corrupt"))
        except CoveyError, OSError:
            self._files = []
            raise
        self._files = files

    async def _is_due(self) -> bool:
        if (age := self._age()) is None or age >= self.schedule.every:
            return True
        # A restore changes the node keys in the registry, so the backups from before it are not enough.
        return await self._predates_restore()

    async def _predates_restore(self) -> bool:
        """Whether the registry has been restored since the newest backup was taken."""
        if self._verified is None or self._verified.taken is not None:
            return False
        if self._generation is None:
            incarnation = (await call_registry(self._context.bus).status()).incarnation
            self._generation = incarnation[0] if incarnation else None
        return self._generation not in (None, self._verified.file.incarnation[0])

    async def _take_backup(self, series: Series) -> None:
        registry = partial(call_registry, self._context.bus, timeout=TRANSFER_TIMEOUT_SECONDS)
        taken, taken_at = self._now(), format_time(self._clock.now())
        record = await administration.download_backup(lambda node: registry(node=node), await registry().backup())
        file = await self._call_file_system(series.write, record, taken_at, Path(self._context.local.state_dir))
        self._files, self._verified = [file, *self._files], _Verified(file, taken)
        log.info("backup schedule %s: wrote %s at revision %d", self._name, file.file, file.revision)

    def _age(self) -> float | None:
        """Return the age of the newest file, if it was verified and is still there."""
        if self._verified is None or self._files[:1] != [self._verified.file]:
            return None
        file, taken = self._verified
        by_wall_clock = (self._clock.now() - datetime.fromisoformat(file.taken_at)).total_seconds()
        return backup_age(by_wall_clock, None if taken is None else self._now() - taken)

    def _seconds_to_next_round(self) -> float:
        if self._retry_at > self._now():
            return min(self._retry_at - self._now(), ROUND_SECONDS)
        return min(max(self.schedule.every - (self._age() or 0.0), 0.01), ROUND_SECONDS)

    def _record_failure(self, error: CoveyError | OSError) -> None:
        if isinstance(error, CoveyError):
            reason = error.message
        else:
            reason = f"{error.filename or self.schedule.directory}: {error.strerror or error}"
        log.log(logging.DEBUG if self._error else logging.WARNING, "backup schedule %s: %s", self._name, reason)
        self._error = reason

    async def _call_file_system[Result](self, function: Callable[..., Result], *arguments: object) -> Result:
        self._blocked_since = self._now()
        try:
            return await call_detached(function, *arguments)
        finally:
            self._blocked_since = None


def _verify(file: BackupFile) -> None:
    """Raise BackupDamaged if the content is corrupt, and OSError if it cannot be read now."""
    with Path(file.file).open("rb") as stream:
        administration.read_from(stream, file.file)
