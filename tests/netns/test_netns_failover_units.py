"""Failover of systemd units that stop badly, start slowly or run during a shutdown, under a real systemd."""

import json
import re
from pathlib import Path

import pytest
from support.nodes.systemd_shell import SystemdShell, systemd_shell, two_hosts
from support.waiting import block_until

__all__ = ["systemd_shell", "two_hosts"]  # fixtures

DAEMON = "[Service]\nExecStart=/bin/sleep 1000\n"


def start_service(shell: SystemdShell, *units: str) -> None:
    """Define the service `app` with these units, and wait until it runs."""
    service = {"resources": [{"class": "Service", "key": unit} for unit in units], "fence": "none"}
    (shell.directory / "app.yaml").write_text(json.dumps({"covey": 1, "failover": {"app": service}}))
    shell.covey(f"failover define {shell.directory}/app.yaml")
    block_until(lambda: re.search("app +running", shell.covey("failover ls")), "the service")


@pytest.mark.parametrize("two_hosts", ["inline"], indirect=True)
@pytest.mark.extended
def test_a_unit_that_survives_its_stop_is_killed_before_it_moves(two_hosts: list[SystemdShell], tmp_path: Path) -> None:
    # Both hosts lock the same file, as two databases would write to shared storage.
    script = tmp_path / "stubborn.sh"
    script.write_text(f"trap '' TERM; exec 9>{tmp_path}/lock; flock -n 9 || touch {tmp_path}/overlap; exec sleep 1000")
    first, second = two_hosts
    for host in two_hosts:
        host.add_units({"db.service": f"[Service]\nExecStart=/bin/sh {script}\nTimeoutStopSec=1\nSendSIGKILL=no\n"})
    start_service(first, "db")
    pid = first.show("db", "MainPID")
    assert pid != "0"

    first.covey("cluster wait-for ready")
    first.covey("failover move app --to n2")
    assert second.show("db", "ActiveState") == "active"
    assert not first.succeeds(f"kill -0 {pid}")
    assert not (tmp_path / "overlap").exists()


@pytest.mark.extended
def test_a_unit_that_starts_slowly_runs_under_its_alias(systemd_shell: SystemdShell, tmp_path: Path) -> None:
    slow_start = f"ExecStartPre=/bin/sh -c 'echo start >> {tmp_path}/starts; sleep 12'\nTimeoutStartSec=900\n"
    systemd_shell.add_units({"mariadb.service": DAEMON + slow_start})
    systemd_shell.run("ln -s mariadb.service /run/systemd/system/mysql.service; systemctl daemon-reload")
    systemd_shell.start_node()
    start_service(systemd_shell, "mysql")
    assert systemd_shell.show("mariadb", "ActiveState") == "active"
    assert (tmp_path / "starts").read_text() == "start\n"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("command", "stop_seconds"), [("stop covey", 23), ("start --job-mode=replace-irreversibly shutdown.target", 2)]
)
def test_units_stop_in_reverse_order_before_covey_exits(
    systemd_shell: SystemdShell, tmp_path: Path, command: str, stop_seconds: int
) -> None:
    log_stop = f"ExecStopPost=/bin/sh -c 'echo %N $$SERVICE_RESULT >> {tmp_path}/stops'\n"
    slow_stop = f"ExecStop=/bin/sleep {stop_seconds}\n"
    systemd_shell.add_units({"data.service": DAEMON + log_stop, "web.service": DAEMON + slow_stop + log_stop})
    systemd_shell.start_node("process", "TimeoutStopSec=10s\n" + log_stop)
    start_service(systemd_shell, "data", "web")
    systemd_shell.run(f"systemctl {command}")
    block_until(lambda: systemd_shell.show("covey", "ActiveState") in ("inactive", "failed"), "covey to stop")
    assert (tmp_path / "stops").read_text().splitlines() == ["web success", "data success", "covey success"]
