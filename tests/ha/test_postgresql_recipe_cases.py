"""`make long-test SUITE=ha`: the manual's recipes for PostgreSQL, run as they are written, and its health routes."""

import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from support.failover.site import NAMES
from support.ha.cases import Case, Cases
from support.ha.recipes import read_recipe, recover_to_a_point_in_time, run_blocks, try_block
from support.ha.versions import DEBIAN_VERSION, VERSION
from support.manual import ROOT, read_blocks

pytestmark = pytest.mark.long

POOL_SIZE = 6

POOL = """
import pathlib, sys, threading, time, psycopg
QUERY = "SELECT concat_ws(' ', host(inet_server_addr()), current_setting('transaction_read_only'), pg_backend_pid())"
def hold(file):
    while True:
        try:
            with psycopg.connect("host=127.0.0.1 port=5000 user=app dbname=postgres", autocommit=True) as connection:
                while True:
                    file.with_suffix(".new").write_text(connection.execute(QUERY).fetchone()[0])
                    file.with_suffix(".new").rename(file)
                    time.sleep(0.1)
        except psycopg.Error:
            time.sleep(0.05)
for number in range(int(sys.argv[2])):
    threading.Thread(target=hold, args=(pathlib.Path(sys.argv[1], str(number)),)).start()
"""
"""Like a real pool, this reconnects at once, and keeps any connection that responds."""

PRINT_STATUS = """
import http.client, sys
for address in sys.argv[2:]:
    connection = http.client.HTTPConnection(address, 9464)
    connection.request("GET", sys.argv[1])
    print(connection.getresponse().status)
"""


def test_the_replication_password_is_changed(case: Cases) -> None:
    with case() as db:
        files = [db.hosts[name].directory / "etc-covey/replication.password" for name in NAMES]
        old = files[0].read_text().strip()
        create, *apply = read_recipe("Change the replication password", {})
        run_blocks(db, [create])
        for file in files[1:]:
            shutil.copy(files[0], file)
        run_blocks(db, apply)
        db.cluster.wait_until_settled()
        db.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
        db.wait_for_commits()
        db.move_to(db.standby)
        assert can_replicate(db, files[0].read_text().strip()) and not can_replicate(db, old)


def can_replicate(db: Case, password: str) -> bool:
    target = f"host={db.cluster.owner} user=covey_replication password={password} dbname=postgres"
    return db.as_postgres(db.third, f"psql -XAtc 'SELECT 1' '{target}' || true") == "1\n"


def test_the_service_is_restored_to_a_point_in_time_after_a_move(case: Cases) -> None:
    with case() as db:
        db.is_reusable = False
        with db.planned_outage():
            run_blocks(db, read_recipe("Take backups", {"15": VERSION}))
        db.move_to("n3" if db.cluster.owner == "n2" else "n2")
        recover_to_a_point_in_time(db, with_pgbackrest=False)


@pytest.mark.skipif(VERSION == DEBIAN_VERSION, reason="needs a newer version in COVEY_TEST_POSTGRESQL")
def test_the_service_is_upgraded_to_a_new_major_version(case: Cases) -> None:
    with case(version=DEBIAN_VERSION) as db:
        db.is_reusable = False
        # pg_upgrade needs the old cluster's size of segments, which is not the default here.
        replacements = {"18": VERSION, "--no-data-checksums": "--no-data-checksums --wal-segsize=1"}
        *prepare, upgrade = read_recipe("Upgrade to a new major version", replacements)
        old, new = (f"/postgresql/{version}/" for version in (DEBIAN_VERSION, VERSION))
        with db.planned_outage():
            run_blocks(db, prepare)
            db.hosts["n1"].run(f"chmod 0 /var/lib{old}main/PG_VERSION")
            assert try_block(db, "n1", upgrade) != 0
            assert new not in db.hosts["n1"].run("cat /etc/covey/cluster.yaml")
            db.hosts["n1"].run(f"chmod 600 /var/lib{old}main/PG_VERSION")

            # An operator who goes on by hand gets no empty database either.
            db.hosts["n1"].run(f"cd /etc/covey; sed 's|{old}|{new}|' cluster.yaml > new.yaml")
            db.cluster.run_covey("n1", "cluster apply /etc/covey/new.yaml --no-wait")
            db.wait(lambda: "holds an empty database" in db.cluster.explain("n2"), "the refusal")
            assert "holds an empty database" in db.try_covey("doctor")[1]
            assert not any(map(db.hosts.has_address, NAMES))
            db.covey("failover undefine db --yes")
            run_blocks(db, [upgrade])
        db.cluster.version = VERSION
        db.wait_for_commits()
        db.cluster.wait_until_settled()
        assert db.sql("SELECT current_setting('server_version_num')::int / 10000") == [VERSION]
        db.lose_power()


def test_the_database_runs_without_covey_again(case: Cases) -> None:
    with case() as db:
        db.must_recover = False
        db.covey("failover undefine db --yes")
        commands = read_blocks("postgresql.md", "Run it without covey again")[0]
        db.hosts[db.owner].run(re.sub(r"\b15\b", VERSION, commands))
        db.wait_for_commits()
        acknowledged = {str(write.row) for write in list(db.client.writes)}
        assert acknowledged <= set(db.sql("SELECT id FROM writes", db.owner))


def start_exporters(db: Case) -> None:
    properties = f"-p DynamicUser=yes -p BindReadOnlyPaths={ROOT}"  # Such a user would not see a checkout in /tmp.
    for name in NAMES:
        host, address = db.hosts[name], db.cluster.address(name)
        host.run(f"systemd-run --unit=metrics {properties} covey metrics --listen {address}:9464")
        db.sessions.callback(host.run, "systemctl stop metrics")


def wait_for_route(db: Case, role: str, *expected: str) -> None:
    """Wait until the expected hosts return 200 for a role, and all others 503."""
    program = (sys.executable, "-c", PRINT_STATUS, f"/failover/db/{role}", *map(db.cluster.address, NAMES))
    command = db.hosts.network.client.enter(*program)
    statuses = ["200" if name in expected else "503" for name in NAMES]
    db.wait(
        lambda: subprocess.run(command, capture_output=True, text=True, check=False).stdout.split() == statuses,
        f"the {role} route to name {expected}",
    )


def test_the_health_routes_name_only_the_hosts_that_serve(case: Cases) -> None:
    with case() as db:
        start_exporters(db)
        wait_for_route(db, "primary", db.owner)
        wait_for_route(db, "replica", db.standby, db.third)
        with db.replication_cut(db.standby):
            wait_for_route(db, "replica", db.third)
            with db.replication_cut(db.third):
                wait_for_route(db, "primary")
                wait_for_route(db, "replica")
        wait_for_route(db, "primary", db.owner)
        db.as_postgres(db.owner, f"pg_ctl stop --mode=smart --no-wait -D /var/lib/postgresql/{VERSION}/main")
        wait_for_route(db, "primary")
        assert db.client.writes[-1].server_start == db.server_start, "the route has waited for the restart"
        db.wait_for_restart()


@contextmanager
def running_pool(db: Case) -> Iterator[Callable[[], list[str]]]:
    """Run a pool behind HAProxy, and yield a function that returns the last reply on each of its connections."""
    replies = db.hosts.directory / "pool"
    replies.mkdir()
    with db.hosts.network.client.start(sys.executable, "-c", POOL, str(replies), str(POOL_SIZE)) as pool:
        try:
            yield lambda: [file.read_text() for file in sorted(replies.glob("[0-9]"))]
        finally:
            pool.kill()
            shutil.rmtree(replies)


@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs the Debian package haproxy")
def test_haproxy_follows_a_move_and_keeps_its_sessions_through_a_restart_of_covey(case: Cases) -> None:
    with case() as db, running_pool(db) as read_pool:
        start_exporters(db)
        configuration = db.hosts.directory / "haproxy.cfg"
        configuration.write_text(read_blocks("postgresql.md", "Behind a load balancer")[0])
        haproxy = db.hosts.network.client.start("haproxy", "-f", str(configuration))
        db.sessions.callback(haproxy.wait)
        db.sessions.callback(haproxy.kill)

        def reached_hosts(port: int) -> set[str]:
            replies = [db.client.query("SELECT inet_server_addr()", f"127.0.0.1 port={port}") for _ in NAMES]
            return {reply[0] if reply else "none" for reply in replies}

        def wait_for_roles(primary: str) -> None:
            address = db.cluster.address(primary)
            replicas = {db.cluster.address(name) for name in NAMES if name != primary}
            db.wait(lambda: reached_hosts(5000) == {address}, f"HAProxy to choose {primary}")
            db.wait(lambda: [reply.split()[:2] for reply in read_pool()] == [[address, "off"]] * POOL_SIZE, "the pool")
            db.wait(lambda: reached_hosts(5001) == replicas, "HAProxy to choose the replicas")

        wait_for_roles(db.owner)
        for target in (db.standby, db.owner):
            db.move_to(target)
            wait_for_roles(target)
            db.cluster.wait_until_settled()

        sessions = read_pool()
        db.cluster.run_covey(db.owner, "node restart")
        wait_for_roles(db.owner)
        assert read_pool() == sessions
