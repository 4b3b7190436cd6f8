"""The README's cluster file on fresh hosts with the Debian package: `make nginx-test`. The tests run in order."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Iterator

import pytest
from support.nodes.debian_cluster import ROOT, Hosts, debian_cluster, on_all, unavailable, wait_for

pytestmark = pytest.mark.skipif(bool(unavailable()), reason=unavailable())

ADDRESS = "10.0.0.100"
SITE = "/etc/nginx/sites-enabled/shop"


def apply(hosts: Hosts, status: int, text: str) -> tuple[int, str]:
    site = f'server {{ listen 80; server_name localhost {ADDRESS}; return {status} "{text} $hostname"; }}\n'
    (hosts[0].files / "root/shop.conf").write_text(site)
    return hosts[0].attempt("covey cluster apply cluster.yaml --wait")


def fetch(hosts: Hosts) -> str:
    """Return what a client gets from the service's address."""
    command = [*hosts[0].enter_client, "curl", "--silent", "--noproxy", "*", "--max-time", "1", f"http://{ADDRESS}/"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def holders(hosts: Hosts) -> Hosts:
    return [host for host in hosts if f" {ADDRESS}/" in host.run("ip address")]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    (cluster_file,) = re.findall(r"^covey: 1\n.*?(?=^```)", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    with debian_cluster() as hosts:
        (hosts[0].files / "root/cluster.yaml").write_text(cluster_file.replace("192.0.2.100", ADDRESS))
        yield hosts


def test_every_host_has_the_site_and_one_has_the_address(hosts: Hosts) -> None:
    code, output = apply(hosts, 200, "shop")
    print(output)
    assert code == 0
    wait_for(lambda: fetch(hosts).startswith("shop"), "the address")
    (holder,) = holders(hosts)
    assert fetch(hosts) == f"shop {holder.name}"
    assert on_all(hosts, "curl -s http://localhost/") == [f"shop {host.name}" for host in hosts]


def test_an_edit_by_hand_is_undone(hosts: Hosts) -> None:
    declared = hosts[1].run(f"cat {SITE}")
    hosts[1].run(f"sed -i s/shop/edited/ {SITE}")
    wait_for(lambda: hosts[1].run(f"cat {SITE}") == declared, "the correction")


def test_a_site_that_fails_the_check_is_taken_back(hosts: Hosts) -> None:
    code, output = apply(hosts, 500, "broken")
    print(output)
    assert code == 1 and "halted" in output
    served = [f"shop {host.name}" for host in hosts]
    wait_for(lambda: on_all(hosts, "curl -s http://localhost/") == served, "the earlier site")
    assert on_all(hosts, f"grep -c broken {SITE} || true") == ["0", "0", "0"]


def test_another_host_takes_the_address_over(hosts: Hosts) -> None:
    (holder,) = holders(hosts)
    survivors = [host for host in hosts if host is not holder]
    holder.power_off()
    lost_at = time.monotonic()
    answer = wait_for(lambda: fetch(hosts), "the takeover")
    print(f"the address was unavailable for {time.monotonic() - lost_at:.1f} s")
    (successor,) = holders(survivors)
    assert answer == f"shop {successor.name}"
