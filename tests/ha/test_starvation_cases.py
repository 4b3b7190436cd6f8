"""Long suite `ha`: a replicated database runs in covey's unit, and must neither starve covey nor share its priority."""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from support.failover.site import NAMES
from support.ha.cases import Case, Cases
from support.ha.faults import GUARD_MODULE
from support.nodes.systemd_hosts import SystemdHost

pytestmark = pytest.mark.long

MANY_CONNECTIONS = "max_connections = 100"
LOAD_SECONDS = 40
"""Four default leases."""

BUSY_QUERIES = 20
BUSY_QUERY = "DO $$ BEGIN LOOP END LOOP; END $$"
BUSY_BACKENDS = "pg_stat_activity WHERE state = 'active' AND query LIKE 'DO %'"

SPARE_TASKS = 10
PIDS_CONTROLLER_V1 = Path("/sys/fs/cgroup/pids")


def show_unit(host: SystemdHost, setting: str) -> str:
    return host.run(f"systemctl show --value -p {setting} covey").strip()


def restart_in_coveys_unit(db: Case) -> None:
    """An adopted server is still in Debian's unit."""
    db.restart_service()
    db.cluster.wait_until_settled()
    assert "/covey.service/" in Path(f"/proc/{db.hosts.postmaster(db.owner).pid}/cgroup").read_text()


def confine_to_one_core(host: SystemdHost) -> None:
    core = max(os.sched_getaffinity(0))
    for pid in host.process_ids():
        with suppress(psutil.NoSuchProcess):
            for thread in psutil.Process(pid).threads():
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(thread.id, {core})


def move_processes(source: Path, destination: Path) -> None:
    """Move the processes in a control group and its descendants."""
    for file in source.rglob("cgroup.procs"):
        for pid in file.read_text().split():
            with suppress(ProcessLookupError):
                (destination / "cgroup.procs").write_text(pid)


@contextmanager
def task_counter(host: SystemdHost) -> Iterator[Path]:
    """Yield the control group whose `pids.max` limits covey's unit, as `TasksMax` does.

    A host's systemd sees only version 2. If this machine has the controller in version 1, the unit gets a group there.
    """
    assert host.cgroup is not None
    unit = host.cgroup / "system.slice/covey.service"
    if (unit / "pids.max").exists():
        yield unit
        return
    group = PIDS_CONTROLLER_V1 / host.cgroup.name
    group.mkdir()
    try:
        move_processes(unit, group)
        yield group
    finally:
        while (group / "cgroup.procs").read_text():
            move_processes(group, PIDS_CONTROLLER_V1)
        group.rmdir()


class TaskLimit:
    """Leaves the owner's unit a few more tasks, which `use_up` gives to idle connections."""

    def __init__(self, db: Case, group: Path, sessions: ExitStack) -> None:
        self._db = db
        self._group = group
        self._sessions = sessions
        self._limit = self._count_tasks() + SPARE_TASKS
        (group / "pids.max").write_text(str(self._limit))

    def use_up(self) -> bool:
        """Return whether the limit is reached, and otherwise open one more connection."""
        if self._count_tasks() >= self._limit:
            return True
        self._sessions.enter_context(self._db.client.session("SELECT", self._db.cluster.address(self._db.owner)))
        return False

    def _count_tasks(self) -> int:
        return int((self._group / "pids.current").read_text())


@contextmanager
def at_task_limit(db: Case) -> Iterator[TaskLimit]:
    """The owner's daemon must outlive the shortage."""
    restart_in_coveys_unit(db)
    host = db.hosts[db.owner]
    daemon_id = show_unit(host, "MainPID")
    with task_counter(host) as group, ExitStack() as sessions:
        limit = TaskLimit(db, group, sessions)
        db.wait(limit.use_up, "the connections to reach the limit")
        yield limit
        (group / "pids.max").write_text("max")
    assert show_unit(host, "MainPID") == daemon_id, "the daemon has ended"


def read_oom_score_adjustment(process: psutil.Process) -> int:
    return int(Path(f"/proc/{process.pid}/oom_score_adj").read_text())


def test_twenty_busy_queries_on_one_core_cost_no_lease(case: Cases) -> None:
    with case(adopted_with=MANY_CONNECTIONS) as db:
        db.is_reusable = False
        restart_in_coveys_unit(db)
        first_write = len(db.client.writes) - 1
        confine_to_one_core(db.hosts[db.owner])
        for _ in range(BUSY_QUERIES):
            db.sessions.enter_context(db.client.session(BUSY_QUERY))
        db.wait_for_sql(f"count(*) = {BUSY_QUERIES} FROM {BUSY_BACKENDS}")
        db.observe(LOAD_SECONDS)
        assert db.sql(f"SELECT count(pg_terminate_backend(pid)) FROM {BUSY_BACKENDS}") == [str(BUSY_QUERIES)]
        db.wait_for_commits()
        db.cluster.checker.check_undisturbed(first_write)


def test_connections_at_the_task_limit_do_not_block_the_database(case: Cases) -> None:
    with case() as db, at_task_limit(db) as limit:
        assert show_unit(db.hosts[db.owner], "TasksMax") == "infinity"
        end = time.monotonic() + LOAD_SECONDS

        def has_lasted() -> bool:
            limit.use_up()
            assert db.cluster.read_state(db.third) != "blocked", db.cluster.explain(db.third)
            return time.monotonic() >= end

        db.wait(has_lasted, f"{LOAD_SECONDS} s at the limit")
        db.wait_for_commits()


def test_an_owner_at_the_task_limit_stops_in_time_when_it_is_cut_off(case: Cases) -> None:
    with case() as db, at_task_limit(db) as limit, db.hosts.partitioned(db.owner):

        def has_moved() -> bool:
            limit.use_up()
            return db.cluster.owner != db.owner

        db.wait(has_moved, "the takeover")
        db.wait(lambda: db.hosts.has_address(db.cluster.owner), "the address to move")
        assert not db.hosts.has_address(db.owner)


def test_the_database_does_not_inherit_the_priority_of_a_drop_in(case: Cases) -> None:
    """Without CAP_SYS_RESOURCE, systemd ignores the negative `OOMScoreAdjust`, and only `Nice` is tested."""
    with case() as db:
        db.is_reusable = False
        for name in NAMES:
            directory = db.hosts[name].directory / "etc-systemd/covey.service.d"
            directory.mkdir()
            (directory / "priority.conf").write_text("[Service]\nNice=-15\nOOMScoreAdjust=-700\n")
        db.cold_start()
        db.cluster.wait_until_settled()

        assert min(process.nice() for process in db.covey_processes(GUARD_MODULE)) == -15
        for name in NAMES:
            postmaster = db.hosts.postmaster(name)
            assert (postmaster.nice(), read_oom_score_adjustment(postmaster)) == (0, 0), name
