"""The `Service` controller verifies what it does to the units of a real systemd."""

import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest
from support.nodes import service_driver
from support.nodes.systemd_shell import SystemdShell, systemd_shell
from support.waiting import block_until

__all__ = ["systemd_shell"]  # fixtures

DAEMON = "[Service]\nExecStart=/bin/sleep 1000\n"
UMBRELLA = "[Service]\nType=oneshot\nExecStart=/bin/true\nRemainAfterExit=yes\n"
INSTANCE = "[Unit]\nPartOf=db.service\nBefore=db.service\n" + DAEMON + "ExecStop=/bin/sleep 0.5\n"


def driver_command(units: list[str], steps: str, *, supervised: bool) -> str:
    options = json.dumps({"units": units, "supervised": supervised})
    return shlex.join([sys.executable, "-P", service_driver.__file__, options, *steps.split()])


def drive(shell: SystemdShell, units: list[str], steps: str, *, supervised: bool = False) -> Any:
    return json.loads(shell.run(driver_command(units, steps, supervised=supervised)))


def test_stop_fails_if_a_process_survives_it(systemd_shell: SystemdShell) -> None:
    stubborn = "[Service]\nType=forking\nExecStart=/bin/sh -c 'trap \"\" TERM; sleep 1000 &'\n"
    systemd_shell.add_units({"io.service": stubborn + "TimeoutStopSec=1\nSendSIGKILL=no\n"})
    before, _, stop, after = drive(systemd_shell, ["io"], "io:read io:start io:stop io:read")
    assert stop == "Failed: io.service is failed, but processes are left in its control group"
    assert (before["Populated"], after["Populated"]) == (False, True)
    assert before["ControlGroups"] == after["ControlGroups"] == ["system.slice/_io.service"]

    systemd_shell.run("systemctl reset-failed; systemctl daemon-reload")
    assert drive(systemd_shell, ["io"], "io:read")[0]["Populated"]
    systemd_shell.run("kill -9 $(cat $(findmnt -nt cgroup2 -o TARGET)/system.slice/_io.service/cgroup.procs)")
    stop, after = drive(systemd_shell, ["io"], "io:stop io:read")
    assert (stop, after["Populated"]) == (None, False)


def test_only_a_supervised_stop_rejects_processes_that_the_kill_mode_spares(systemd_shell: SystemdShell) -> None:
    unit = "[Service]\nType=notify\nNotifyAccess=all\nKillMode=process\n"
    unit += "ExecStart=/bin/sh -c 'sleep 1000 & systemd-notify --ready; exec sleep 1000'\n"
    systemd_shell.add_units({"ssh.service": unit})
    _, stop, state = drive(systemd_shell, ["ssh"], "ssh:start ssh:stop ssh:read")
    assert (stop, state["ActiveState"], state["Populated"]) == (None, "inactive", True)
    assert "processes are left" in drive(systemd_shell, ["ssh"], "ssh:stop", supervised=True)[0]


def test_an_umbrella_unit_covers_its_parts(systemd_shell: SystemdShell) -> None:
    systemd_shell.add_units({"db.service": UMBRELLA, "db@.service": INSTANCE, "idle.service": UMBRELLA})
    unwanted, idle = drive(systemd_shell, ["db", "idle"], "db:read idle:read")
    assert (unwanted["Umbrella"], idle["Umbrella"]) == (["db@.service"], [])

    systemd_shell.add_units({"db.service.d/wants.conf": "[Unit]\nWants=db@15-main.service\n"})
    steps = "db:read db:start db:read db@15-main:read db:stop db:read db@15-main:start db:stop db@15-main:read"
    stopped, _, running, part, stop, after, _, second_stop, part_after = drive(systemd_shell, ["db"], steps)
    assert stopped["Umbrella"] == running["Umbrella"] == ["db@15-main.service"]
    cgroups = ["system.slice/db.service", "system.slice/system-db.slice/db@15-main.service"]
    assert stopped["ControlGroups"] == running["ControlGroups"] == cgroups
    assert [state["Populated"] for state in (stopped, running, after)] == [False, True, False]
    assert (part["Umbrella"], part["WantedBy"]) == ([], ["db.service"])
    assert (stop, second_stop, part_after["ActiveState"]) == (None, None, "inactive")


def test_an_alias_is_a_key_and_deadlines_follow_the_unit(systemd_shell: SystemdShell) -> None:
    slow = DAEMON + "TimeoutStartSec=900\nTimeoutStopSec=infinity\n[Install]\nAlias=mysql.service\n"
    systemd_shell.add_units({"mariadb.service": slow})
    systemd_shell.run("systemctl enable --runtime mariadb")
    found, _, state, stop = drive(systemd_shell, ["mysql"], ":found mysql:start mysql:read mysql:stop")
    assert found == {"mysql.service": {"Start": 930, "Reload": 930, "Stop": 86400, "Restart": 86400}}
    assert (state["ActiveState"], state["ControlGroups"], stop) == ("active", ["system.slice/mariadb.service"], None)
    assert state["Aliases"] == ["mariadb.service"]


def test_a_cancelled_start_does_not_finish_later(systemd_shell: SystemdShell, tmp_path: Path) -> None:
    slow = DAEMON + f"ExecStartPre=/bin/sh -c 'touch {tmp_path}/starting; exec sleep 1000'\nTimeoutStartSec=infinity\n"
    systemd_shell.add_units({"slow.service": slow})
    assert drive(systemd_shell, ["slow"], "slow:cancel-start")[0].startswith("Cancelled")
    block_until(lambda: systemd_shell.show("slow", "ActiveState") in ("inactive", "failed"), "the start to end")
    assert systemd_shell.show("slow", "Job") == ""


@pytest.mark.parametrize("command", ["stop owner", "start --job-mode=replace-irreversibly shutdown.target"])
def test_supervised_units_are_left_for_their_owner_to_stop(
    systemd_shell: SystemdShell, tmp_path: Path, command: str
) -> None:
    logged = f"ExecStopPost=/bin/sh -c 'echo %n >> {tmp_path}/stopped'\n"
    owner = driver_command(["web", "db", "late"], ":sigterm web:stop db:stop", supervised=True)
    systemd_shell.add_units(
        {
            "web.service": DAEMON + "ExecStop=/bin/sleep 1\n" + logged,
            "db.service": "[Unit]\nWants=db@1.service\n" + UMBRELLA + logged,
            "db@.service": INSTANCE + logged,
            "late.service": "[Unit]\nAfter=owner.service\n" + DAEMON,
            "owner.service": f"[Service]\nWorkingDirectory={tmp_path}\nExecStart={owner}\nKillMode=process\n" + logged,
        }
    )
    systemd_shell.run("systemctl start web db owner")
    block_until((tmp_path / "waiting").exists, "the owner's discovery")
    assert "late.service" not in systemd_shell.show("owner", "After"), "that would be an ordering cycle"
    systemd_shell.run(f"systemctl {command}")
    block_until(lambda: systemd_shell.show("owner", "ActiveState") == "inactive", "the owner to stop")
    assert (tmp_path / "stopped").read_text().split() == ["web.service", "db.service", "db@1.service", "owner.service"]
