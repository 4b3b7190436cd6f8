"""What pgBackRest needs on the hosts: its package's directories, certificates, and a repository host."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.failover.site import NAMES
from support.nodes.systemd_hosts import PACKAGED_UNITS, SystemdHost

from .hosts import CLUSTER_INTERFACE, SUBNETS, Hosts

needs_pgbackrest = pytest.mark.skipif(not shutil.which("pgbackrest"), reason="needs the Debian package pgbackrest")

VAULT = "vault"
UNIT = "pgbackrest.service"

BOOT_SCRIPT = """\
mkdir -p {directory}/$(hostname)/etc-pgbackrest/conf.d /etc/pgbackrest
mount --bind {directory}/$(hostname)/etc-pgbackrest /etc/pgbackrest
printf '[global]\\nlock-path=/run/pgbackrest\\n' > /etc/pgbackrest/conf.d/locks.conf
install -d -o postgres /run/pgbackrest /var/log/pgbackrest /var/spool/pgbackrest
"""
"""The hosts share /tmp, where the locks would be."""

NEW_KEY = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"


def boot_script(hosts: Hosts) -> str:
    return BOOT_SCRIPT.format(directory=hosts.directory)


@contextmanager
def repository_host(hosts: Hosts, repository: Path) -> Iterator[SystemdHost]:
    """Boot the host `VAULT` in the client's network, and give all four hosts certificates and the server's unit."""
    addresses = {name: hosts.network.address(name) for name in NAMES}
    script = f"{boot_script(hosts)}mkdir -p /var/backups/db; mount --bind {repository} /var/backups/db"
    namespaces = [f"--target={hosts.network.client.pid}", "--net", "--mount"]
    vault = SystemdHost(hosts.directory / VAULT, namespaces, addresses, [UNIT], script)
    try:
        vault.boot()
        for name in NAMES:
            shutil.copy(PACKAGED_UNITS / UNIT, hosts[name].directory / "etc-systemd")
            with (hosts[name].directory / "hosts").open("a") as file:
                file.write(f"{SUBNETS[CLUSTER_INTERFACE]}.9 {VAULT}\n")
        _issue_certificates(hosts.directory)
        yield vault
    finally:
        vault.power_off()


def _issue_certificates(directory: Path) -> None:
    script = [f"{NEW_KEY} -subj /CN=authority -keyout ca.key -out ca.crt"]
    for name in (*NAMES, VAULT):
        target = f"{name}/etc-pgbackrest"
        script += [
            f"{NEW_KEY} -subj /CN={name} -CA ca.crt -CAkey ca.key -keyout {target}/host.key -out {target}/host.crt",
            f"cp ca.crt {target}; chown postgres {target}/host.key",
        ]
    subprocess.run(["sh", "-ec", "\n".join(script)], cwd=directory, check=True, capture_output=True)
