"""Replaces an outdated copy's data with the primary's, by a rewind or else a clone.

Both destroy the copy before the new one is complete. So each is first tried in a way that changes nothing.
"""

import logging
from collections.abc import Callable
from contextlib import closing

from covey.controllers.api.replication import TIMEOUT_SECONDS, Primary
from covey.errors import Failed

from .aside import Aside
from .directory import CLONE, SHUT_DOWN_STATES
from .instance import DETACHED, Instance
from .session import connection_string
from .source import Source
from .wal import UNENDED, Log, fork_offset

log = logging.getLogger(__name__)

_BACKUP_OPTIONS = ("--checkpoint=fast", "--no-manifest", "--no-password")


def rejoin(instance: Instance, primary: Primary) -> None:
    """Implement `Replicable.rejoin`."""
    server = instance.server
    if server.data.is_rejoining():
        server.stop()
    if server.processes():
        raise Failed(f"the server in {server.data.path} is running")
    server.await_exit()
    with closing(Source(primary, server.options, instance.node)) as source:
        _Rejoin(instance, source).run(primary.term)


class _Rejoin:
    """One attempt to make a stopped instance a copy of a primary."""

    def __init__(self, instance: Instance, source: Source) -> None:
        self._instance = instance
        self._source = source
        self._server = instance.server
        self._data = instance.server.data
        self._aside = Aside(self._data)

    def run(self, term: int) -> None:
        """Replace the data, and give it a new identity in a term."""
        has_data = bool(self._data.identity().data_id)
        self._check_directory(has_data)
        self._source.reserve_slot()
        self._instance.monitor.archiver.keep_unarchived()
        can_rewind = has_data and self._try_rewind_step(self._dry_run_rewind)
        if has_data and not can_rewind:
            self._dry_run_clone()
        if not self._data.is_rejoining():
            self._aside.keep_config()
        self._data.begin_rejoin()
        if not can_rewind or not self._try_rewind_step(self._rewind):
            self._clone()
        self._data.set_parameters(DETACHED)
        self._data.finish_rejoin(term)
        self._aside.discard_config()
        self._instance.monitor.unused_copies += 1

    def _check_directory(self, has_data: bool) -> None:
        """Raise Failed if the directory may hold the only copy of something, or if a new copy could not start."""
        origin = self._data.origin()
        if origin != self._source.origin and (has_data or origin):
            raise Failed(f"{self._data.path} is not a copy of the primary's database", "move its content away")
        self._data.check_replaceable()
        self._server.program("pg_basebackup", self._source.version)
        self._server.find_config()
        if self._server.config == self._data.path and not self._source.has_config_in_data():
            raise Failed(
                f"the primary's configuration is outside its data directory, and {self._data.path} has none here",
                "copy its directory under /etc/postgresql from the primary, or set the option `config`",
            )
        for location in self._source.tablespaces().values():
            self._data.check_tablespace(location, self._source.version)

    def _try_rewind_step(self, step: Callable[[], None]) -> bool:
        try:
            step()
        except (Failed, FileNotFoundError) as error:
            self._server.stop()
            self._source.require_reachable()  # A clone deletes the data, so it needs a primary that responds.
            log.warning("%s cannot be rewound, and needs a clone: %s", self._data.path, error)
            return False
        return True

    def _dry_run_rewind(self) -> None:
        ours, theirs = Log.local(self._data.wal, self._source.segment_bytes), self._source.log()
        fork = fork_offset(ours.history(ours.timeline()), theirs.history(self._source.timeline))
        if fork == UNENDED or not ours.agrees_with(theirs, fork):
            raise Failed("the two logs have no known point of divergence")
        self._source.require_senders(1)
        if self._data.state() not in SHUT_DOWN_STATES:
            self._instance.start()
            self._server.stop()
        # pg_rewind reads the primary's timeline from its last checkpoint.
        self._source.session.rows("CHECKPOINT", TIMEOUT_SECONDS["rejoin"])
        self._run_pg_rewind("--dry-run")

    def _run_pg_rewind(self, *options: str) -> None:
        arguments = (f"--target-pgdata={self._data.path}", f"--source-server={self._source.target} dbname=postgres")
        self._server.run("pg_rewind", self._source.version, "--no-ensure-shutdown", *options, *arguments)

    def _rewind(self) -> None:
        self._run_pg_rewind()
        if not (self._data.path / "backup_label").exists():
            raise Failed("pg_rewind has found nothing to undo")
        self._remove_abandoned_segments()
        self._data.check_backup()
        self._instance.monitor.archiver.discard_marks()
        self._aside.restore_config()
        # A rewound copy is consistent only after it has streamed what the primary wrote meanwhile.
        self._instance.write_passfile()
        stream = self._instance.format_stream(f"{self._source.target} application_name=covey-rewind", self._data.path)
        parameters = DETACHED | {"primary_conninfo": stream, "primary_slot_name": self._source.slot}
        self._server.start(parameters, self._require_slot)
        self._server.stop()

    def _remove_abandoned_segments(self) -> None:
        """pg_rewind keeps the segments that it has read, even of a timeline that only this copy had."""
        timelines = {f"{number:08X}" for number, _ in self._source.log().history(self._source.timeline)}
        self._data.remove(*(file for file in self._data.wal.glob("[0-9A-F]" * 24) if file.name[:8] not in timelines))

    def _require_slot(self) -> None:
        if self._source.has_lost_slot():
            raise Failed("the primary no longer has the WAL that the rewound copy needs")

    def _dry_run_clone(self) -> None:
        self._source.require_senders(2)
        self._source.try_backup()

    def _clone(self) -> None:
        """pg_basebackup needs an empty directory, while the data directory has the marker and may be a mount point."""
        clone, wal = self._data.path / CLONE, self._data.wal.resolve() / CLONE
        tablespaces = self._source.tablespaces()
        for location in tablespaces.values():
            self._data.check_tablespace(location, self._source.version)
        self._data.clear(tablespaces, self._source.version)
        self._source.renew_slot()
        places = (f"--pgdata={clone}", f"--waldir={wal}", f"--slot={self._source.slot}")
        # A slow disk can keep the program from responding for longer than the primary would wait.
        target = f"{self._source.target} {connection_string(options='-c wal_sender_timeout=0')}"
        self._server.run("pg_basebackup", self._source.version, f"--dbname={target}", *_BACKUP_OPTIONS, *places)
        self._data.remove(clone / "server.log")
        self._data.move_in()
        self._aside.restore_config()
