"""`make ha-test`: the manual's recipes for PostgreSQL, run as they are written, and its health routes."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys

import pytest
from support.failover.site import NAMES
from support.ha.cases import Case, Cases
from support.ha.versions import DEBIAN_VERSION, VERSION
from support.manual import read_blocks

EXAMPLE_TIME = "2026-03-01 12:00:00+00"

ENVIRONMENT = "export PGHOST=/run/postgresql\n"
"""Programs that Debian has not built look for the socket elsewhere."""

PRINT_STATUS = """
import http.client, sys
for address in sys.argv[2:]:
    connection = http.client.HTTPConnection(address, 9464)
    connection.request("GET", sys.argv[1])
    print(connection.getresponse().status)
"""


def read_recipe(title: str, replacements: dict[str, str]) -> list[str]:
    """Return the blocks of a recipe, with the test's values in place of the example's."""
    blocks = read_blocks("postgresql-recipes.md", title)
    for example, value in replacements.items():
        blocks = [re.sub(rf"(?<!\w){re.escape(example)}(?!\w)", value, block) for block in blocks]
    return blocks


def run_blocks(db: Case, blocks: list[str]) -> None:
    """Run each block on the hosts that its first line names."""
    shutil.copy(db.cluster.cluster_file, db.cluster.cluster_file.with_name("cluster.yaml"))
    for block in blocks:
        heading = block.partition("\n")[0]
        names = re.findall(r"n\d", heading) or NAMES
        if "primary" in heading:
            db.cluster.wait_until_settled()
            names = [db.cluster.owner]
        for name in names:
            db.cluster.log(f"{name}: {block}")
            db.cluster.log(db.hosts[name].run(ENVIRONMENT + block))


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
        db.wait_for_commits()
        kept = len(db.client.writes)
        (target,) = db.sql("SELECT now()")
        db.sql("DROP TABLE existing")
        db.wait_for_commits()
        undone = db.client.writes[-1].row
        *recover, define = read_recipe("Recover to a point in time", {"15": VERSION, EXAMPLE_TIME: target})
        with db.planned_outage():
            run_blocks(db, recover)
            del db.client.writes[kept:]
            run_blocks(db, [define])
        db.wait_for_commits()
        assert db.sql(f"SELECT count(*) FROM writes WHERE id = {undone}") == ["0"]


@pytest.mark.skipif(VERSION == DEBIAN_VERSION, reason="needs a newer version in COVEY_TEST_POSTGRESQL")
def test_the_service_is_upgraded_to_a_new_major_version(case: Cases) -> None:
    with case(version=DEBIAN_VERSION) as db:
        db.is_reusable = False
        # pg_upgrade needs the old cluster's size of segments, which is not the default here.
        replacements = {"18": VERSION, "--no-data-checksums": "--no-data-checksums --wal-segsize=1"}
        with db.planned_outage():
            run_blocks(db, read_recipe("Upgrade to a new major version", replacements))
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
    for name in NAMES:
        host, address = db.hosts[name], db.cluster.address(name)
        host.run(f"systemd-run --unit=metrics --property=DynamicUser=yes covey metrics --listen {address}:9464")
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


@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs the Debian package haproxy")
def test_haproxy_follows_a_move(case: Cases) -> None:
    with case() as db:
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
            replicas = {db.cluster.address(name) for name in NAMES if name != primary}
            db.wait(lambda: reached_hosts(5000) == {db.cluster.address(primary)}, f"HAProxy to choose {primary}")
            db.wait(lambda: reached_hosts(5001) == replicas, "HAProxy to choose the replicas")

        wait_for_roles(db.owner)
        db.move_to(db.standby)
        wait_for_roles(db.standby)
