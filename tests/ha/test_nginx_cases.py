"""Slow starts, hanging restarts, wrong checks and a killed daemon, with nginx under a real systemd: long suite `ha`.

The tests judge by the hosts' own addresses and units.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from support.failover.devices import Devices
from support.failover.site import NGINX
from support.nodes.systemd_shell import SystemdShell, clustered, two_hosts
from support.waiting import block_until

pytestmark = pytest.mark.long

__all__ = ["two_hosts"]  # fixtures

# nginx starts only while the host has no file `hold`.
UNIT = """\
[Service]
Type=forking
PIDFile=/run/nginx.pid
TimeoutStartSec=0
ExecStartPre=/bin/sh -c 'while [ -e {directory}/hold ]; do sleep 0.1; done'
ExecStart=/usr/sbin/nginx -e stderr -c {directory}/nginx.conf
ExecReload=/usr/sbin/nginx -e stderr -c {directory}/nginx.conf -s reload
"""

AGENTS = {"shop": {"agent": "ocf:heartbeat:IPaddr2", "parameters": {"ip": "10.0.0.9", "cidr_netmask": 24}}}
ADDRESS = {"class": "OcfHeartbeatIPaddr2", "key": "shop"}
SERVER = {"class": "Service", "key": "nginx"}


def install_nginx(host: SystemdShell, configuration: str) -> None:
    (host.directory / "nginx.conf").write_text(configuration)
    host.add_units({"nginx.service": UNIT.format(directory=host.directory)})
    host.run("mkdir -p /run/resource-agents")


@pytest.fixture
def hosts(two_hosts: list[SystemdShell]) -> list[SystemdShell]:
    for host in two_hosts:
        install_nginx(host, NGINX.format(name=host.directory.name))
    return two_hosts


@pytest.fixture
def hosts_without_site(tmp_path: Path) -> Iterator[list[SystemdShell]]:
    """Three hosts whose nginx serves what `/run/site.conf` says."""
    configuration = NGINX.format(name="").replace("server { listen 80; return 200 ; }", "include /run/site*.conf;")
    with clustered(tmp_path, 3, "inline") as three_hosts:
        for host in three_hosts:
            install_nginx(host, configuration)
        yield three_hosts


def apply(host: SystemdShell, service: dict[str, Any], options: str = "", **sections: Any) -> str:
    """Apply the service `shop`. Return the output, whose last line is the exit code."""
    file = {"covey": 1, "controllers": {"ocf": {"options": {"agents": AGENTS}}}, "failover": {"shop": service}}
    (host.directory / "shop.yaml").write_text(json.dumps(file | sections))
    return host.run(f"covey cluster apply shop.yaml {options} 2>&1 && echo 0 || echo $?")


def following_nginx(port: int = 80, **settings: Any) -> dict[str, Any]:
    requirement = SERVER | {"check": ["curl", "-fsS", f"http://127.0.0.1:{port}/"]}
    return {"nodes": ["n1", "n2"], "resources": [ADDRESS], "requires": [requirement], **settings}


def has_address(host: SystemdShell) -> bool:
    return "-- 10.0.0.9\n" in Path(f"/proc/{host.systemd_pid}/net/fib_trie").read_text()


def is_down(host: SystemdShell) -> bool:
    records = json.loads(host.run("covey condition show service-down -o json"))["data"]["records"]
    return any(record["state"] == "fired" for record in records)


def seconds_until(holds: Callable[[], bool], what: str, limit: float = 120) -> float:
    began_at = time.monotonic()
    block_until(holds, what, limit)
    seconds = time.monotonic() - began_at
    print(f"{what}: {seconds:.1f} s")
    return seconds


def assert_throughout(holds: Callable[[], bool], seconds: float) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        assert holds()
        time.sleep(0.05)


def hang_restart(host: SystemdShell) -> None:
    (host.directory / "hold").touch()
    host.run("systemctl restart --no-block nginx")


def test_a_failback_waits_for_a_slow_nginx_and_a_hanging_restart_is_not_excused_for_ever(hosts) -> None:
    first, second = hosts
    second.run("systemctl start nginx")
    hang_restart(first)
    assert apply(first, following_nginx(failback=True)).endswith("0")
    block_until(lambda: has_address(first) or has_address(second), "the address")
    assert_throughout(lambda: has_address(second) and not has_address(first), 15)
    assert "Service nginx: it is activating" in first.run("covey failover why shop")
    (first.directory / "hold").unlink()
    seconds_until(lambda: has_address(first), "the failback")
    assert_throughout(lambda: has_address(first), 12)  # Restarts that are less than 10 s apart would be added up.

    hang_restart(first)
    assert seconds_until(lambda: has_address(second), "the move from a hanging restart") > 55
    (first.directory / "hold").unlink()
    assert seconds_until(lambda: has_address(first), "the failback after a hold-down") > 9


def test_a_unit_that_hangs_in_a_restart_alerts_and_start_timeout_moves_it(hosts) -> None:
    first, second = hosts
    service = {"nodes": ["n1", "n2"], "resources": [ADDRESS, SERVER], "fence": "none"}
    assert apply(first, service).endswith("0")
    block_until(lambda: first.succeeds("covey failover ls | grep 'shop  *running  *n1'"), "the service")
    (first.directory / "hold").touch()
    first.run("systemctl stop nginx")
    # The alert's 30 s count from the failure if an evaluation sees it, and otherwise from the stall of the restart.
    assert seconds_until(lambda: is_down(first), "service-down") > 29
    assert has_address(first)

    assert apply(first, service | {"start_timeout": "10s"}).endswith("0")
    seconds_until(lambda: second.succeeds("curl -fsS http://10.0.0.9/ -m 1 | grep n2"), "the move")
    assert first.show("nginx", "ActiveState") in ("inactive", "failed")
    assert not has_address(first)
    block_until(lambda: not is_down(first), "the end of the alert")


def test_a_check_with_a_wrong_port_is_refused_unless_the_file_moves_nginx_there(hosts) -> None:
    first, second = hosts
    for host in hosts:
        host.run("systemctl start nginx")
    assert apply(first, following_nginx()).endswith("0")
    block_until(lambda: has_address(first), "the address")
    refused = apply(second, following_nginx(port=81), "--if-safe")
    print(refused)
    assert refused.endswith("5") and "the new check of Service nginx fails on n1, n2" in refused
    assert_throughout(lambda: has_address(first), 15)

    for host in hosts:
        host.run("echo 'include /run/nginx.conf;' > nginx.conf")
    values = {"Path": "/run/nginx.conf", "Content": NGINX.format(name="moved").replace("listen 80", "listen 81")}
    site = {"class": "File", "values": values, "on_change": [SERVER | {"action": "Restart"}]}
    applied = apply(second, following_nginx(port=81), "--if-safe", resources={"site": site})
    assert applied.endswith("0") and "was not run" in applied
    block_until(lambda: second.succeeds("curl -fsS http://10.0.0.9:81/ -m 1"), "the new port")


def test_a_daemon_that_is_back_but_slow_to_report_is_not_fenced(hosts, tmp_path: Path) -> None:
    first, second = hosts
    devices = Devices(tmp_path)
    service = {"nodes": ["n2", "n1"], "resources": [ADDRESS]}
    assert apply(first, service, fencing={"bmc": devices.entry("bmc", ["n2"])}).endswith("0")
    block_until(lambda: first.succeeds("covey failover why shop | grep 'n1 can take it over'"), "the spare")
    block_until(lambda: has_address(second), "the address")

    def components() -> set[psutil.Process]:
        found = set()
        for process in psutil.Process(second.systemd_pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.name() == "covey:failover":
                    found.add(process)
        return found

    old = components()
    assert len(old) == 1
    second.run("systemctl kill --kill-who=main --signal=KILL covey")
    while not (new := components() - old):
        time.sleep(0.005)
    (component,) = new
    component.suspend()  # A busy host takes this long to start it.
    try:
        block_until(
            lambda: first.succeeds("covey failover ls | grep 'n1 is fencing n2'") or devices.calls,
            "the end of the lease",
        )
        assert_throughout(lambda: not devices.calls, 5)
        assert "unless n2, which is online, reports in time" in first.run("covey failover why shop")
    finally:
        component.resume()
    seconds_until(lambda: has_address(first) or has_address(second), "the start")
    assert devices.calls == []


def test_an_nginx_that_systemd_keeps_restarting_is_reported_and_then_left(hosts) -> None:
    first, second = hosts
    first.add_units({"nginx.service": UNIT.format(directory=first.directory) + "Restart=always\n"})
    for host in hosts:
        host.run("systemctl start nginx")
    assert apply(first, following_nginx()).endswith("0")
    block_until(lambda: has_address(first) or has_address(second), "the address")
    first.run("covey failover move shop --to n1")

    def crash() -> None:
        first.run("systemctl kill --signal=KILL nginx || true")

    crash()
    block_until(lambda: "systemd has restarted it" in first.run("covey failover history shop"), "the recovery")
    assert has_address(first)
    for _ in range(10):
        crash()
        time.sleep(3)  # This is the pace of the crashes, which stays below systemd's limit of starts.
        if has_address(second):
            break
    assert has_address(second) and not has_address(first)


def checked_site(statement: str) -> dict[str, Any]:
    return {
        "class": "File",
        "values": {"Path": "/run/site.conf", "Content": f"server {{ listen 80; {statement}; }}\n"},
        "on_change": [SERVER | {"action": "Reload"}],
        "rollout": {"check": ["curl", "-fsS", "http://127.0.0.1/"]},
    }


def test_a_failed_start_brings_back_a_site_that_was_stopped_before_its_first_check(hosts_without_site) -> None:
    first = hosts_without_site[0]
    service = {"resources": [ADDRESS, SERVER], "fence": "none"}

    def serves_good_site() -> bool:
        return first.succeeds("curl -fsS http://10.0.0.9/ -m 0.2 | grep good")

    for host in hosts_without_site:  # nginx serves before its start ends, so the stop precedes the check.
        host.add_units({"nginx.service.d/slow.conf": "[Service]\nExecStartPost=/bin/sleep 3\n"})
    assert apply(first, service, "--no-wait", resources={"site": checked_site("return 200 good")}).endswith("0")
    block_until(serves_good_site, "the site", 120)
    first.covey("failover stop shop")
    assert "no node could check site" in first.run("covey cluster rollout status || true")

    assert apply(first, service, resources={"site": checked_site("retrun 200")}).endswith("0")
    first.covey("failover start shop --no-wait")
    seconds_until(serves_good_site, "the earlier site", 180)
    for host in hosts_without_site:
        block_until(lambda host=host: host.succeeds("grep good /run/site.conf"), "the earlier file")
    assert "halted" in first.run("covey cluster rollout status || true")
