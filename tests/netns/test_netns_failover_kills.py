"""What systemd and the users of a mount can do to a stop, on a host with a real systemd."""

import json
from pathlib import Path

import pytest
from support.nodes.systemd_shell import SystemdShell, systemd_shell
from support.waiting import block_until

__all__ = ["systemd_shell"]  # fixtures

SLOW_DAEMON = """\
[Service]
ExecStart=/bin/sh -c 'echo %N >> /run/starts; trap "" TERM; exec sleep 1000'
TimeoutStopSec=100
Restart=always
"""

UNITS = {
    "run-data.mount": "[Mount]\nWhat=tmpfs\nWhere=/run/data\nType=tmpfs\n",
    "db.service": SLOW_DAEMON,
    "address.service": "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/bin/touch /run/address\n"
    "ExecStop=/bin/sh -c 'sleep 0.3; rm /run/address'\n",
    "app.service": SLOW_DAEMON,
    "app.socket": "[Socket]\nListenStream=/run/app.sock\n",
    "job.timer": "[Timer]\nOnActiveSec=0\nAccuracySec=1ms\n",
    "job.service": "[Service]\nExecStart=/bin/sleep 1000\n",
}


def define(shell: SystemdShell, resources: list[dict[str, str]], **sections: object) -> str:
    """Define the service `app`, and return the warnings."""
    service = {"resources": resources, "stop_timeout": "6s", "lease": "10s", "monitor": "0.5s", "fence": "none"}
    (shell.directory / "app.yaml").write_text(json.dumps({"covey": 1, "failover": {"app": service}, **sections}))
    return shell.run("covey cluster apply app.yaml 2>&1")


def units(*names: str) -> list[dict[str, str]]:
    return [{"class": "Service", "key": name} for name in names]


@pytest.mark.skipif(not Path("/usr/lib/ocf/resource.d/heartbeat").is_dir(), reason="needs the package resource-agents")
@pytest.mark.extended
def test_restarting_units_and_busy_mounts_do_not_outlast_a_kill(systemd_shell: SystemdShell) -> None:
    shell = systemd_shell
    shell.add_units(UNITS)
    shell.run("mkdir -p /run/source /run/bound /run/resource-agents; ln -s /run /var/run; systemctl start app.socket")
    shell.run("ln -s /bin/true /usr/local/bin/modprobe")  # The agent requires it, but a bind mount needs no module.
    shell.start_node()
    parameters = {"device": "/run/source", "directory": "/run/bound", "fstype": "none", "options": "bind"}
    agents = {"bound": {"agent": "ocf:heartbeat:Filesystem", "parameters": parameters}}
    resources = [{"class": "OcfHeartbeatFilesystem", "key": "bound"}]
    resources += units("run-data.mount", "db", "address", "job.timer", "app")
    controllers = {"ocf": {"options": {"agents": agents}}}
    with pytest.raises(AssertionError, match=r"app\.service is started by app\.socket"):
        define(shell, resources, controllers=controllers)
    shell.run("systemctl stop app.socket")
    warnings = define(shell, resources, controllers=controllers)
    assert "no watchdog and no fencing for the mount OcfHeartbeatFilesystem bound" in warnings
    log = shell.state / "failover/guard.log"
    block_until(lambda: log.exists() and "app: running" in log.read_text(), "the service")
    for name in ("data", "bound", "source"):
        shell.run(f"systemd-run --unit=in-{name} -p WorkingDirectory=/run/{name} sh -c 'trap \"\" TERM; sleep 1000'")
    block_until(lambda: shell.show("job", "ActiveState") == "active", "the timer's job")

    shell.run("systemctl kill --signal=KILL app")
    block_until(lambda: "Service app has crashed, and systemd has restarted it" in log.read_text(), "the crash")

    shell.run("systemctl kill --kill-who=main --signal=KILL covey; systemctl stop covey")
    block_until(lambda: log.read_text().endswith(("app: stopped\n", "app: blocked\n")), "the stop")
    print(log.read_text())
    assert log.read_text().endswith("app: stopped\n")
    assert log.read_text().count("app: killing it") == 1, "a second kill means that a stop has failed after the first"
    assert shell.run("cat /run/starts").split() == ["db", "app", "app"]
    assert not shell.succeeds("mountpoint /run/data || mountpoint /run/bound || test -e /run/address")
    active = [unit for unit in ("db", "app", "job", "in-source") if shell.show(unit, "ActiveState") == "active"]
    assert active == ["in-source"], "it uses the same file system, but through another mount"
