"""Web hosts known only by a label, behind a load balancer: long suite `nginx`. The tests build on each other."""

import time
from collections.abc import Iterator

import pytest
from support.nodes.debian_cluster import (
    DEBIAN_ROOT,
    Hosts,
    built_package,
    manual,
    on_all,
    unavailable,
    wait_for,
    wait_for_cluster,
    wait_for_no_drift,
)
from support.nodes.debian_hosts import NAMES, DebianHost, create_root, debian_hosts

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]

CLUSTER_FILE = """\
covey: 1
resources:
  site:
    class: File
    nodes: {role: web}
    values:
      Path: /etc/nginx/sites-enabled/shop
      Template: |
        server { listen 8080; return 200 "{{ node.labels.role }}@{{ node.name }} "; }
    on_change: [{class: Service, key: nginx, action: Reload}]
    rollout: {check: [curl, -fsS, 'http://localhost:8080/']}
  balancer:
    class: File
    nodes: {role: balancer}
    values:
      Path: /etc/nginx/sites-enabled/balancer
      Template: |
        upstream shop {
        {%- for each in nodes if each.labels.role == 'web' %}
            server {{ each.address }}:8080;
        {%- endfor %}
        }
        server { listen 8000; location / { proxy_pass http://shop; } }
      Validate: [nginx, -t]
    on_change: [{class: Service, key: nginx, action: Reload}]
"""


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    """db1 is the balancer, and db2 and db3 are web hosts. db4 has a copy of db2's files, and is switched off."""
    create_root(DEBIAN_ROOT)
    with debian_hosts(DEBIAN_ROOT, [built_package()], (*NAMES, "db4")) as booted:
        on_all(booted, manual("Install the Debian package")[1])
        booted[0].run(*manual("Form a cluster"))
        booted[0].run("echo 'node: {labels: {role: balancer}}' >> /etc/covey/node.yaml")
        on_all(booted[1:3], "echo 'node: {labels: {role: web}}' >> /etc/covey/node.yaml")
        booted[1].run("scp -p /etc/covey/cluster.secret /etc/covey/node.yaml db4:/etc/covey/")
        booted[3].run("systemctl enable covey")
        booted[3].power_off()
        on_all(booted[:3], "systemctl enable --now covey")
        booted[0].run(manual("Start the nodes")[2])
        wait_for_cluster(booted[0])
        (booted[0].files / "root/cluster.yaml").write_text(CLUSTER_FILE)
        print(booted[0].run("covey cluster apply cluster.yaml"))
        yield booted


def wait_for_backends(balancer: DebianHost, *names: str) -> None:
    def is_balanced() -> bool:
        responses = balancer.attempt("curl -s 'http://localhost:8000/[1-12]'")[1]
        return set(responses.split()) == {f"web@{name}" for name in names}

    started_at = time.monotonic()
    wait_for(is_balanced, f"responses from exactly {names}")
    print(f"{', '.join(names)} respond after {time.monotonic() - started_at:.1f} s")


def test_a_host_that_boots_with_the_web_hosts_file_serves_the_site_through_the_balancer(hosts: Hosts) -> None:
    wait_for_backends(hosts[0], "db2", "db3")
    hosts[3].power_on()
    wait_for_backends(hosts[0], "db2", "db3", "db4")
    assert not (hosts[0].files / "etc/nginx/sites-enabled/shop").exists()
    assert not (hosts[3].files / "etc/nginx/sites-enabled/balancer").exists()
    wait_for_no_drift(hosts[0])


def test_a_host_that_loses_its_label_leaves_the_balancer_and_keeps_its_site(hosts: Hosts) -> None:
    hosts[1].run("sed -i /labels/d /etc/covey/node.yaml; covey reload")
    wait_for_backends(hosts[0], "db3", "db4")
    assert hosts[1].run("curl -fsS http://localhost:8080/") == "web@db2"
    wait_for_no_drift(hosts[0])
