"""Long suite `ha`: pgBackRest, set up by the manual's recipes, restores every commit after moves and host losses."""

import os
import random
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest
from support.ha.cases import BACKUP, Case, Cases
from support.ha.pgbackrest import needs_pgbackrest, repository_host
from support.ha.recipes import as_pasted, read_recipe, recover_to_a_point_in_time, run_blocks, try_block
from support.ha.replicated import AS_POSTGRES, DATA
from support.ha.versions import VERSION

pytestmark = [pytest.mark.long, needs_pgbackrest]

SEED = os.environ.get("COVEY_HA_SEED", "0")

FILL_SEGMENT = "SELECT pg_walfile_name(pg_switch_wal() - 1) FROM pg_logical_emit_message(false, 'test', '');"

HOLD = f"archive_command = 'test ! -e {BACKUP}/hold-$(hostname) && pgbackrest --stanza=db archive-push %p'"
"""Lets a test make one host's archiver fail."""


class Backups:
    """A case whose database pgBackRest has backed up once."""

    def __init__(self, db: Case) -> None:
        self.db = db
        blocks = read_recipe("Back up with pgBackRest", {"15": VERSION})
        self._shared, self._enable, self._restart, self._back_up, self._asynchronous, *others = blocks
        self._client_of_vault, self._vault, self._drill, self._end_drill = others

    @contextmanager
    def set_up(self, has_vault: bool, is_asynchronous: bool) -> Iterator[None]:
        db = self.db
        db.is_reusable = False
        with ExitStack() as stack:
            if has_vault:
                vault = stack.enter_context(repository_host(db.hosts, db.cluster.backup))
                vault.run(as_pasted(self._vault))
            run_blocks(db, [self._client_of_vault if has_vault else self._shared, self._enable])
            if is_asynchronous:
                run_blocks(db, [self._asynchronous])
            with db.planned_outage():
                run_blocks(db, [self._restart])
            if has_vault:
                db.cluster.wait_until_settled()
                vault.run(as_pasted(self._back_up))
            else:
                run_blocks(db, [self._back_up])
            yield
            db.finish()  # This needs the repository host.
            db.must_recover = False

    def wait_until_archived(self, segments: list[str]) -> None:
        def has_all() -> bool:
            return set(segments) <= {file.name[:24] for file in self.db.cluster.backup.glob("archive/db/*/*/*.gz")}

        self.db.wait(has_all, f"the repository to get {segments}")

    def change_primary(self, fault: str, generator: random.Random) -> None:
        """Leave segments unarchived, which the old host never sends. They must arrive all the same."""
        db = self.db
        db.cluster.wait_until_settled()
        old = db.cluster.owner
        hold = db.cluster.backup / f"hold-{old}"
        hold.touch()
        segments = db.sql(FILL_SEGMENT * generator.randint(1, 4))
        db.wait_for_commits(generator.randint(1, 40))
        if fault == "move":
            db.move_to(generator.choice([name for name in db.cluster.nodes if name != old]))
        else:
            db.hosts.power_off(old)
            db.cluster.wait_for_takeover(old)
        self.wait_until_archived(segments)
        hold.unlink()
        db.cluster.switches.power_on(old)
        db.wait(lambda: db.cluster.call(db.cluster.owner, "failover", "clear", name="db"), "`failover clear`")

    def rehearse_restore(self, is_careless: bool = False) -> None:
        """Restore the first backup, which must then have each row that was committed before the last segment ended."""
        db = self.db
        db.cluster.wait_until_settled()
        acknowledged = {str(write.row) for write in list(db.client.writes)}
        self.wait_until_archived(db.sql(FILL_SEGMENT))
        drill = self._drill
        if is_careless:  # The copy archives, as it would on another host that has it in the usual directory.
            drill = drill.replace(" --archive-mode=off", "").replace("\ndrill=", "\nexport PGBACKREST_PG1_PATH=")
            drill = drill.replace("$drill", "$PGBACKREST_PG1_PATH")
        run_blocks(db, [drill])
        restored = db.hosts["n1"].run(f"{AS_POSTGRES} psql -p 5433 -XAtc 'SELECT id FROM writes'").split()
        db.hosts["n1"].run(f"{AS_POSTGRES} timeout 30 psql -p 5433 -Xc 'CREATE TABLE drill ()'")
        run_blocks(db, [self._end_drill])
        assert not acknowledged - set(restored)
        db.cluster.log(f"the restore has all {len(acknowledged)} rows")

    def recover_to_the_last_commit(self, is_primary_lost: bool) -> None:
        """Recover on n1, while the primary is elsewhere and has segments that it could not archive."""
        db = self.db
        db.cluster.wait_until_settled()
        if db.cluster.owner == "n1":
            db.move_to("n2")
            db.cluster.wait_until_settled()
        primary = db.cluster.owner
        self.wait_until_archived(db.sql(FILL_SEGMENT))
        hold = db.cluster.backup / f"hold-{primary}"
        hold.touch()
        segments = db.sql(FILL_SEGMENT)
        db.wait_for_commits()
        segments += db.sql("SELECT pg_walfile_name(pg_current_wal_lsn())")
        blocks = read_recipe("Recover to a point in time", {"15": VERSION})
        target = r"--type=time --target='.*' |recovery_target_time = .*\n"
        _, move_away, _, restore, recover, define = (re.sub(target, "", block) for block in blocks)
        with db.planned_outage():
            if is_primary_lost:  # No replica takes over, so the last segment stays incomplete.
                db.covey("failover pause db")
                db.hosts.power_off(primary)
                db.wait(lambda: db.cluster.call("n1", "failover", "undefine", name="db"), "`failover undefine`")
            else:
                assert "the archive may lack its last part" in db.try_covey("failover undefine db --yes")[1]
                assert try_block(db, primary, move_away) != 0
                hold.unlink()
                assert try_block(db, primary, move_away) == 0
                self.wait_until_archived(segments)
            for name in db.cluster.nodes:
                assert name == primary or try_block(db, name, move_away) == 0
            run_blocks(db, [restore, recover])
            restored = db.hosts["n1"].run(f"{AS_POSTGRES} psql -XAtc 'SELECT id FROM writes'").split()
            assert not {str(write.row) for write in list(db.client.writes)} - set(restored)
            hold.unlink(missing_ok=True)
            if is_primary_lost:
                db.cluster.switches.power_on(primary)
                db.wait(lambda: try_block(db, primary, move_away) == 0, "the returned host to move its data away")
            run_blocks(db, [define])
        db.wait_for_commits()
        for name in db.cluster.nodes:
            db.hosts[name].run(f"rm -rf {DATA}.before-recovery")


@pytest.mark.parametrize(
    ("repository", "archiving", "rounds"),
    [("shared", "synchronous", 2), ("shared", "queued", 2), ("vault", "synchronous", 2), ("vault", "queued", 10)],
)
def test_pgbackrest_restores_the_first_backup_after_moves_and_host_losses(
    case: Cases, repository: str, archiving: str, rounds: int
) -> None:
    generator = random.Random(f"{SEED} {repository} {archiving}")
    faults = generator.sample(["move", "loss"], rounds, counts=[rounds // 2] * 2)
    with case() as db, (backups := Backups(db)).set_up(repository == "vault", archiving == "queued"):
        db.configure(HOLD)
        for fault in faults:
            backups.change_primary(fault, generator)
        backups.rehearse_restore()


def test_pgbackrest_archives_after_a_careless_drill_and_recovers_to_a_point_in_time(case: Cases) -> None:
    with case() as db, (backups := Backups(db)).set_up(has_vault=False, is_asynchronous=False):
        backups.rehearse_restore(is_careless=True)
        timeline = db.client.writes[-1].timeline
        assert list(db.cluster.backup.glob(f"archive/db/*/{timeline + 1:08X}.history"))
        db.move_to("n3" if db.cluster.owner == "n2" else "n2")
        assert db.client.writes[-1].timeline == timeline + 2
        backups.rehearse_restore()
        recover_to_a_point_in_time(db, with_pgbackrest=True)
        backups.wait_until_archived(db.sql(FILL_SEGMENT))


def test_pgbackrest_recovers_the_commits_that_the_primary_had_not_archived(case: Cases) -> None:
    with case() as db, (backups := Backups(db)).set_up(has_vault=False, is_asynchronous=True):
        assert db.sql("SHOW archive_timeout") == ["1min"]
        db.configure(HOLD)
        backups.recover_to_the_last_commit(is_primary_lost=False)
        backups.recover_to_the_last_commit(is_primary_lost=True)
