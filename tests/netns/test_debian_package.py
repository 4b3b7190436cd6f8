"""Follows the manual on fresh Debian hosts: long suite `deb`. The tests share three hosts, and build on each other."""

import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import covey
import pytest
from support.nodes.debian_cluster import (
    DEBIAN_ROOT,
    ROOT,
    Hosts,
    built_package,
    main_pid,
    manual,
    on_all,
    query,
    unavailable,
    wait_for,
    wait_for_cluster,
)
from support.nodes.debian_hosts import DebianHost, create_root, debian_hosts
from support.nodes.output_schema import check as check_output_schema

VERSION, NEXT_VERSION = covey.__version__, f"{covey.__version__}.1"
UPGRADE = "dpkg --install next/covey_next.deb"
"""Unlike apt, dpkg installs the same version again, so one package serves for every upgrade."""

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]

RECEIVER = """\
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        with open("/root/alerts", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])) + b"\\n")
        self.send_response(204)
        self.end_headers()

HTTPServer(("10.0.0.1", 8080), Handler).serve_forever()
"""


def nginx_pids(hosts: Hosts) -> dict[str, int]:
    """Ask each host's systemd, not covey."""
    return {host.name: pid for host in hosts if (pid := main_pid(host, "nginx"))}


def wait_for_service(host: DebianHost, state: str = "running") -> Any:
    def find() -> Any:
        return next(
            (row for row in query(host, "failover ls") or () if (row["name"], row["state"]) == ("web", state)), 0
        )

    return wait_for(find, f"the service to be {state}")


def owner_first(hosts: Hosts) -> Hosts:
    """Wait until all is well, and return the hosts, beginning with the one that runs nginx."""
    wait_for_cluster(hosts[0])
    owner = wait_for_service(hosts[0])["node"]
    assert list(nginx_pids(hosts)) == [owner]
    return sorted(hosts, key=lambda host: host.name != owner)


def runtime_of(host: DebianHost, pid: int | str) -> str:
    return re.findall(r"/usr/lib/covey/runtimes/[^/]+", host.run(f"cat /proc/{pid}/cmdline"))[0]


def restart_findings(host: DebianHost) -> list[Any]:
    return [finding for finding in query(host, "doctor") if "covey node restart" in finding["hint"]]


def repack(package: Path, directory: Path, version: str) -> None:
    """Repack the package as another version, into a file that is named after the directory."""
    tree = directory.with_suffix(".tree")
    subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
    (module,) = tree.glob("usr/lib/covey/environment/lib/*/site-packages/covey/__init__.py")
    for path in (module, tree / "DEBIAN/control", tree / "DEBIAN/postinst"):
        path.write_text(path.read_text().replace(VERSION, version))
    directory.mkdir()
    subprocess.run(["dpkg-deb", "-Znone", "--build", tree, directory / f"covey_{directory.name}.deb"], check=True)


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What pip would download, because the hosts have no network."""
    directory = tmp_path_factory.mktemp("pip") / "wheels"
    metadata = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    names = ("top", "web", "etcd", "postgresql")
    extras = [each for name in names for each in metadata["optional-dependencies"][name]]
    command = [sys.executable, "-m", "pip", "download", "-qq", "--dest", directory]
    subprocess.run([*command, "setuptools", *metadata["dependencies"], *extras], check=True)
    return directory


def use_wheels(hosts: Hosts) -> None:
    on_all(hosts, r"printf '[global]\nno-index = true\nfind-links = /root/wheels\n' > /etc/pip.conf")


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory, wheels: Path) -> Iterator[Hosts]:
    create_root(DEBIAN_ROOT)
    package = built_package()
    directory = tmp_path_factory.mktemp("files")
    repack(package, directory / "next", NEXT_VERSION)
    repack(package, directory / "outdated", "0.9.0")
    (directory / "receiver.py").write_text(RECEIVER)
    shutil.copytree(ROOT / "examples/controller-loadavg", directory / "covey-loadavg")
    files = [package, wheels, *(directory / name for name in ("next", "outdated", "receiver.py", "covey-loadavg"))]
    with debian_hosts(DEBIAN_ROOT, files) as booted:
        use_wheels(booted)
        on_all(booted, "echo 10.0.0.1 alerts.example.org >> /etc/hosts; find /etc /lib/ /usr -xdev | sort > before")
        booted[0].run("systemd-run --unit=receiver python3 -B /root/receiver.py")
        yield booted


def test_the_manual_works_with_a_virtual_environment(wheels: Path, tmp_path: Path) -> None:
    """This comes first, because its hosts have the same names as those that the other tests share."""
    clone = tmp_path / "covey"
    shutil.copytree(ROOT, clone, ignore=shutil.ignore_patterns(".*", "build", "dist", "*.egg-info", "__pycache__"))
    create_root(DEBIAN_ROOT)
    with debian_hosts(DEBIAN_ROOT, [clone, wheels]) as hosts:
        use_wheels(hosts)
        on_all(hosts, "cd covey\n" + manual("Install in a virtual environment")[0])
        hosts[0].run(*manual("Form a cluster"))
        install, start, check = manual("Start the nodes")
        on_all(hosts, install + start)
        hosts[0].run(check)
        wait_for_cluster(hosts[0])
        hosts[0].run(*manual("Restart a node", "upgrade.md"))
        hosts[0].run("covey registry undefine-server db3 && covey node undefine db3 --yes")
        assert sorted(node["name"] for node in query(hosts[0], "node ls")) == ["db1", "db2"]
        hosts[0].run(manual("Remove covey")[2])


def test_the_package_installs_without_a_network_and_starts_nothing(hosts: Hosts) -> None:
    assert not hosts[0].run("ip route show default")
    assert all(VERSION in output for output in on_all(hosts, manual("Install the Debian package")[1]))
    host = hosts[0]
    assert host.attempt("systemctl is-enabled covey")[1] == "disabled"
    code, output = host.attempt("systemctl start covey")
    assert code != 0 and "Assertion failed" in output
    assert not (host.files / "var/lib/covey").exists()
    assert not host.run("dpkg --verify covey; systemd-analyze verify --man=no covey.service")
    assert "node restart" in host.run("zcat /usr/share/man/man1/covey.1.gz")
    completion = "COMP_WORDS=(covey fail); COMP_CWORD=1; _covey_completion covey; echo ${COMPREPLY[*]}"
    assert host.run(f". /usr/share/bash-completion/completions/covey; {completion}") == "failover"
    host.run("/var/lib/covey-plugins/bin/python -c 'import aetcd, aiohttp, covey, jinja2, psycopg, textual'")
    host.run("mkdir example; cp /etc/covey/node.yaml.example example/node.yaml")
    host.run("covey cluster secret new example/cluster.secret; covey config check example/node.yaml")


def test_the_manual_gives_a_cluster_with_a_service_an_alert_and_backups(hosts: Hosts) -> None:
    first = hosts[0]
    first.run(*manual("Form a cluster"))
    _, start, check = manual("Start the nodes")
    on_all(hosts, start)
    first.run(check)
    assert query(first, "registry status")["tolerates"] == 1
    prepare, apply, check = manual("Apply a cluster file")
    on_all(hosts, prepare)
    first.run(apply)
    owner_first(hosts)
    for host in hosts:
        wait_for(lambda host=host: list(host.files.glob("var/backups/covey/*.backup")), "the first backup")
    first.run(check)
    assert query(first, "doctor") == []
    first.run("systemctl reload covey")
    assert query(first, "node install /etc/covey/node.yaml")["written"] is False
    assert not first.run("find /usr/lib/covey/current/ -name '*.pyc' -links 1"), "the bytecode was not up to date"

    last = hosts[-1]
    last.run("systemctl kill --signal=STOP covey")
    try:
        wait_for(lambda: '"node-down"' in first.run(f"grep {last.name} alerts || true"), "the alert")
    finally:
        last.run("systemctl kill --signal=CONT covey")


def test_the_exporter_runs_with_the_unit_from_the_manual(hosts: Hosts) -> None:
    host = owner_first(hosts)[0]
    assert (host.files / "usr/share/doc/covey/examples/prometheus/rules.yml").exists()
    unit = "\n".join(manual("Set-up", "monitoring.md")).replace("192.0.2.1", "127.0.0.1")
    (host.files / "root/exporter.service").write_text(unit)
    host.run("cp exporter.service /run/systemd/system; systemctl start exporter")
    scrape = "from urllib.request import urlopen; print(urlopen('http://127.0.0.1:9464/metrics').read().decode())"
    try:
        wait_for(lambda: "\ncovey_up 1" in host.attempt(f'python3 -c "{scrape}"')[1], "the node's metrics")
    finally:
        host.run("systemctl stop exporter")


def test_the_cluster_is_recovered_from_a_scheduled_backup_after_all_state_is_lost(hosts: Hosts) -> None:
    first = owner_first(hosts)[-1]
    cluster_id, settings = query(first, "cluster status")["id"], first.run("covey cluster dump")
    on_all(hosts, "rm -rf /var/lib/covey")

    stop, restore, start, resume = manual("Recover from the loss of every node", "backups.md")
    on_all(hosts, stop)
    first.run(restore)
    on_all([host for host in hosts if host is not first], start)
    first.run(resume)
    owner_first(hosts)
    for host in hosts:
        assert (query(host, "cluster status")["id"], host.run("covey cluster dump")) == (cluster_id, settings)
    first.run("covey response test chat")
    wait_for(lambda: query(first, "doctor") == [], "doctor to find nothing")


def test_a_plugin_is_installed_as_the_manual_says(hosts: Hosts) -> None:
    owner_first(hosts)
    assert all("loadavg" in output for output in on_all(hosts, *manual("Install plugins")))
    code, output = hosts[0].attempt("/var/lib/covey-plugins/bin/python -m pip install 'click<8'")
    assert code != 0 and "constraint" in output
    assert "/var/lib/covey-plugins/bin/python -m pip" in hosts[0].attempt("cd covey-loadavg; covey plugin test")[1]
    # From now on, nginx runs only if the guard's workers can load the plugin.
    wait_for(lambda: len(query(hosts[0], "resource ls LoadAverage") or ()) == 9, "the plugin's resources")
    file = hosts[0].files / "root/cluster.yaml"
    requirement = "    requires: [{class: LoadAverage, key: '1', when: 'Load >= 0'}]\n"
    file.write_text(file.read_text().replace("responses:", requirement + "responses:"))
    hosts[0].run("covey cluster apply cluster.yaml")
    assert "LoadAverage" in hosts[0].run("covey cluster dump")


def test_a_restart_that_would_cost_the_quorum_is_postponed_and_the_old_version_keeps_working(hosts: Hosts) -> None:
    owner, other, _ = owner_first(hosts)
    nginx, daemon = nginx_pids(hosts), main_pid(owner, "covey")
    runtime = runtime_of(owner, daemon)
    other.run("systemctl stop covey")

    output = owner.run(f"cd next; {manual('With the Debian package', 'upgrade.md')[0]}")
    assert "postponed" in output and f"lacks {other.name}" in output and "covey node restart" in output
    assert main_pid(owner, "covey") == daemon
    assert NEXT_VERSION in owner.run("covey version")
    assert owner.run(f"{runtime}/bin/python -c 'import covey; print(covey.__version__)'") == VERSION
    assert not wait_for_service(owner)["paused"]
    assert [each["node"] for each in restart_findings(owner)] == [query(owner, "node show")["number"]]

    find_guard = "pgrep -f 'failover[.]guard'"
    guard = owner.run(find_guard)
    owner.run(f"kill -KILL {guard}")
    wait_for(lambda: owner.attempt(find_guard)[1] not in ("", guard), "a new guard")
    wait_for_service(owner)
    assert runtime_of(owner, owner.run(find_guard)) == runtime

    other.run("systemctl start covey")
    wait_for_cluster(owner)
    words = ["node", "restart", "-o", "json"]
    check_output_schema(words, owner.run(f"covey {' '.join(words)}"))
    assert [node["name"] for node in query(owner, "node ls") if node["version"] == NEXT_VERSION] == [owner.name]
    assert runtime_of(owner, owner.run(find_guard)) != runtime
    assert not restart_findings(owner)
    assert query(owner, "failover why web")["state"] == "running"
    assert nginx_pids(hosts) == nginx


def test_upgrading_all_hosts_at_once_interrupts_no_service(hosts: Hosts) -> None:
    owner = owner_first(hosts)[0]
    nginx = nginx_pids(hosts)
    for output in on_all(hosts, UPGRADE):
        assert "was restarted, and the node is online" in output
    service = query(owner, "failover why web")
    assert (service["state"], service["pending_restart"], nginx_pids(hosts)) == ("running", [], nginx)
    assert {node["version"] for node in query(owner, "node ls")} == {NEXT_VERSION}
    assert len(query(owner, "resource ls LoadAverage")) == 9
    for host in hosts:
        assert host.run("echo /usr/lib/covey/runtimes/*") == runtime_of(host, main_pid(host, "covey"))


def test_an_upgrade_keeps_a_pause_and_an_offline_node(hosts: Hosts) -> None:
    owner, other, _ = owner_first(hosts)
    nginx = nginx_pids(hosts)
    owner.run("covey failover pause web")
    assert "was restarted" in owner.run(UPGRADE)
    other.run("covey node offline --wait")
    assert "was restarted, and the node is offline" in other.run(UPGRADE)
    assert query(other, "cluster status")["node_state"] == "offline"
    assert query(owner, "failover why web")["reason"] == "an operator paused it"
    other.run("covey node online --wait")
    owner.run("covey failover resume web")
    wait_for_service(owner)
    assert nginx_pids(hosts) == nginx


def test_services_resume_if_the_restart_command_is_killed(hosts: Hosts) -> None:
    owner = owner_first(hosts)[0]
    nginx, daemon = nginx_pids(hosts), main_pid(owner, "covey")
    wrapper = '#!/bin/sh\n[ "$1" != restart ] || kill -KILL $PPID\nexec /usr/bin/systemctl "$@"\n'
    owner.run(f"mkdir bin; echo '{wrapper}' > bin/systemctl; chmod +x bin/systemctl")
    assert owner.attempt("PATH=/root/bin:$PATH covey node restart; true")[0] == 137
    wait_for(lambda: main_pid(owner, "covey") not in (0, daemon), "the restart")
    wait_for_service(owner)
    assert nginx_pids(hosts) == nginx


def test_an_invalid_node_file_or_the_policy_prevents_the_restart(hosts: Hosts) -> None:
    host = owner_first(hosts)[0]
    daemon = main_pid(host, "covey")
    output = host.run(f"echo 'nod: {{}}' >> /etc/covey/node.yaml; {UPGRADE}; sed -i '$d' /etc/covey/node.yaml")
    assert "postponed" in output and "node.yaml" in output
    policy = "/usr/sbin/policy-rc.d"
    output = host.run(f"printf '#!/bin/sh\\nexit 101\\n' > {policy}; chmod +x {policy}; {UPGRADE}; rm {policy}")
    assert "policy-rc.d forbids" in output
    assert main_pid(host, "covey") == daemon
    assert (host.files / runtime_of(host, daemon).lstrip("/") / "bin/covey").exists()


def test_an_upgrade_is_refused_while_an_outdated_node_runs(hosts: Hosts) -> None:
    _, host, _ = owner_first(hosts)
    host.run("systemctl stop covey; dpkg --install outdated/covey_outdated.deb; systemctl start covey")
    wait_for(lambda: (query(host, "cluster status") or {}).get("node_state") == "offline", "the node to be turned away")
    daemon = main_pid(host, "covey")
    code, output = host.attempt(f"{UPGRADE} 2>&1")
    assert code and "'systemctl stop covey' on all nodes" in output
    assert host.run("dpkg-query --show --showformat='${db:Status-Status} ${Version}' covey").startswith(
        "installed 0.9.0"
    )
    assert main_pid(host, "covey") == daemon

    host.run(f"systemctl stop covey; {UPGRADE}; systemctl start covey; covey node online --wait")
    wait_for_cluster(host)


def test_removal_hands_the_service_over_and_keeps_the_state(hosts: Hosts) -> None:
    host, other, _ = owner_first(hosts)
    remove, purge, _ = manual("Remove covey")
    identity = query(host, "node show")["definition_id"]
    host.run(remove)
    assert not main_pid(host, "nginx")
    assert wait_for_service(other)["node"] != host.name
    wait_for(lambda: not host.attempt("pgrep -af '/usr/lib/cove[y]'")[1], "covey's processes to end")

    host.run(f"{UPGRADE}; systemctl start covey")
    wait_for_cluster(host)
    assert query(host, "node show")["definition_id"] == identity

    host.run("/var/lib/covey-plugins/bin/python -m pip uninstall --yes covey-loadavg")
    assert "kept /var/lib/covey" in host.run(purge)
    added = host.run("find /etc /lib/ /usr -xdev | sort | comm -13 before - | grep covey").split()
    assert added == ["/etc/covey", "/etc/covey/cluster.secret", "/etc/covey/node.yaml"]
    assert (
        host.run("ls -d /var/lib/covey /var/lib/covey-* 2>/dev/null || true; find /var/lib/systemd -name '*covey*'")
        == "/var/lib/covey"
    )
    assert (host.files / "var/lib/covey/node.key").exists() and list(host.files.glob("var/backups/covey/*.backup"))
