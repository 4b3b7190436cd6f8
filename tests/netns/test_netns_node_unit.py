"""The unit that `covey node install` writes, under a real systemd."""

import json
import sys
from pathlib import Path

import pytest
from support.nodes.slow_stop import SlowStop
from support.nodes.systemd_shell import SystemdShell, systemd_shell
from support.waiting import block_until

__all__ = ["systemd_shell"]  # fixtures


@pytest.mark.extended
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_systemctl_stop_waits_for_an_extended_stop(systemd_shell: SystemdShell, tmp_path: Path, isolation: str) -> None:
    slow = SlowStop(tmp_path)
    systemd_shell.start_node(isolation, f"Environment=PYTHONPATH={tmp_path}\nTimeoutStopSec=5s")
    slow.delay("n1", 23)  # This also exceeds the 20 s that the supervisor allows for a shutdown.
    systemd_shell.run("systemctl stop covey")
    assert slow.finished_as_member("n1")
    assert systemd_shell.show("covey", "Result") == "success"


def test_the_unit_restarts_while_a_delegated_cgroup_has_processes(systemd_shell: SystemdShell) -> None:
    systemd_shell.start_node()
    cgroup = f"$(findmnt -nt cgroup2 -o TARGET){systemd_shell.show('covey', 'ControlGroup')}/web"
    systemd_shell.run(f"mkdir {cgroup}; sleep 1000 >/dev/null 2>&1 & echo $! > {cgroup}/cgroup.procs")
    processes = systemd_shell.run(f"cat {cgroup}/cgroup.procs")
    systemd_shell.run("systemctl reload covey; systemctl daemon-reload")
    daemon_id = systemd_shell.show("covey", "MainPID")
    systemd_shell.run(f"{sys.executable} -P -c 'import covey; covey.connect_sync().nodes.restart(1, force=True)'")
    assert systemd_shell.show("covey", "MainPID") != daemon_id
    assert systemd_shell.show("covey", "ActiveState") == "active"
    assert systemd_shell.run(f"cat {cgroup}/cgroup.procs") == processes != ""


def test_doctor_reports_an_old_unit_until_it_is_migrated(systemd_shell: SystemdShell) -> None:
    def unit_findings() -> list[tuple[str, str]]:
        findings = json.loads(systemd_shell.run("covey doctor -o json || true"))["data"]
        return [(item["severity"], item["message"]) for item in findings if item["code"] == "doctor.systemd_unit"]

    systemd_shell.start_node()
    unit = "/run/systemd/system/covey.service"
    downgrade = "/^#/d; /^Delegate/d; /^OOMPolicy/d; s/KillMode=.*/KillMode=mixed/; s/\\(online.target\\).*/\\1/"
    systemd_shell.run(f"sed -i '{downgrade}; s|^ExecReload=.*|ExecReload=/bin/kill -HUP $MAINPID|' {unit}")
    systemd_shell.run(f"sed -i 's/^TasksMax=.*/TasksMax=5000/; /^Nice/d; /^OOMScoreAdjust/d' {unit}")
    systemd_shell.run("systemctl daemon-reload")
    findings = unit_findings()
    assert any("has TasksMax=5000" in message for _, message in findings)
    assert [severity for severity, _ in findings] == ["error", "warning", "warning", "warning", "warning"]
    assert findings[0][1].startswith("covey.service on n1 has KillMode=mixed")

    systemd_shell.run(f"sed -i /^TasksMax/d {unit}")
    systemd_shell.run(f"covey node install n1.yaml --unit {unit}; systemctl daemon-reload")
    assert unit_findings() == []

    systemd_shell.run("systemctl reload covey; echo 'controlers: {}' >> n1.yaml")
    assert "failed" in systemd_shell.run("systemctl reload covey 2>/dev/null || echo failed")
    assert systemd_shell.show("covey", "ActiveState") == "active"


def test_journal_has_the_priority_of_each_line(systemd_shell: SystemdShell) -> None:
    def journal(priority: str) -> str:
        return systemd_shell.run(f"journalctl --sync; journalctl --output=cat --priority={priority}..{priority}")

    systemd_shell.start_journal()
    systemd_shell.start_node("process", "StandardOutput=journal\nStandardError=journal")
    systemd_shell.run("kill -KILL $(pgrep -x covey:liveness)")  # The host has process ids of its own.
    block_until(lambda: "liveness crashed" in journal("err"), "the error about the crash")
    assert "the node is online" in journal("info")
    assert " INFO " not in journal("err") and " ERROR " not in journal("info")

    systemd_shell.run("echo 'controlers: {}' >> n1.yaml; systemctl restart covey || true")
    assert "controlers" in journal("err")
