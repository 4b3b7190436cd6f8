"""Rollouts of an nginx site under steady load, on hosts with the Debian package: `make long-test SUITE=nginx`.

The tests build on each other. They judge by what the clients and a webhook's receiver see.
"""

import time
from collections.abc import Callable, Iterator

import pytest
from support.nodes.debian_cluster import (
    Hosts,
    debian_cluster,
    on_all,
    query,
    unavailable,
    wait_for,
    wait_for_cluster,
    wait_for_no_drift,
)
from support.nodes.debian_hosts import DebianHost
from support.nodes.web_clients import WEBHOOK_URL, Observations, web_clients

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]

CLUSTER_FILE = f"""\
covey: 1
resources:
  site:
    class: File
    values:
      Path: /etc/nginx/sites-enabled/shop
      Template: {{source: shop.conf.j2}}
      Variables: {{workers: 4}}
      Mode: '0644'
      Validate: [nginx, -t]
    per_node:
      db3: {{Variables: {{workers: 16}}}}
    on_change: [{{class: Service, key: nginx, action: Reload}}]
    rollout: {{at_once: 1, check: [curl, -fsS, 'http://localhost/'], timeout: 1m}}
  nginx:
    class: Service
    values: {{Name: nginx, StartAtBoot: true, ShouldRun: true}}
    after: [site]
conditions:
  rollout-failed: {{responses: [receiver]}}
responses:
  receiver: {{webhook: {{url: '{WEBHOOK_URL}'}}, on: both}}
"""

SITE_BEFORE_COVEY = """\
echo 'server { listen 80; return 200 "by hand"; }' > /etc/nginx/sites-available/shop
ln -s ../sites-available/shop /etc/nginx/sites-enabled/shop
rm /etc/nginx/sites-enabled/default
systemctl restart nginx
"""

APPLY = "covey cluster apply cluster.yaml"


class Shop:
    """`hosts` are in the order in which they take their turns, and `bodies` has what each should serve."""

    def __init__(self, hosts: Hosts, seen: Observations) -> None:
        numbers = {node["name"]: node["number"] for node in query(hosts[0], "node ls")}
        self.hosts = sorted(hosts, key=lambda host: numbers[host.name])
        self.first, *self.others = self.hosts
        self.seen = seen
        self.bodies = dict.fromkeys(hosts, "by hand")

    def write_site(self, status: int, text: str) -> None:
        site = f'server {{ listen 80; return {status} "{text} {{{{ node.name }}}} {{{{ workers }}}}"; }}\n'
        for host in self.hosts:
            (host.files / "root/cluster.yaml").write_text(CLUSTER_FILE)
            (host.files / "root/shop.conf.j2").write_text(site)

    def wait_until_served(self) -> None:
        for host, body in self.bodies.items():
            wait_for(lambda host=host, body=body: self.seen.is_serving(host, body), f"{host.name} to serve {body!r}")

    def wait_for_alert(self, state: str) -> None:
        def find() -> list[object]:
            return [
                each for each in self.seen.alerts if (each["condition"], each["state"]) == ("rollout-failed", state)
            ]

        wait_for(find, f"the alert to be {state}")

    def primary(self) -> DebianHost:
        wait_for_cluster(self.first)
        servers = query(self.first, "cluster status")["registry"]["servers"]
        (name,) = (server["name"] for server in servers if server["state"] == "primary")
        return next(host for host in self.hosts if host.name == name)

    def apply_good_site(self, text: str) -> None:
        """Roll a site out, and check that no request fails meanwhile."""
        self.seen.clear()
        self.write_site(200, text)
        started_at = time.monotonic()
        print(self.first.run(APPLY))
        print(f"the rollout took {time.monotonic() - started_at:.1f} s")
        self.bodies = {host: f"{text} {host.name} {16 if host.name == 'db3' else 4}" for host in self.hosts}
        self.wait_until_served()
        assert not any(map(self.seen.failures, self.hosts))

    def apply_bad_site(
        self,
        operator: DebianHost,
        halfway: Callable[[], object] = lambda: None,
        afterwards: Callable[[], object] = lambda: None,
    ) -> None:
        """Apply a site that answers 500, and check that it is contained. `halfway` runs at the first such answer."""
        self.wait_until_served()
        self.seen.clear()
        self.write_site(500, "broken")
        with operator.start(APPLY) as command:
            wait_for(lambda: self.seen.failures(self.first) or command.poll() is not None, "the first failed request")
            halfway()
            output = command.communicate(timeout=300)[0]
        print(output)
        assert command.returncode == 1 and "halted" in output
        self.wait_for_alert("fired")
        afterwards()
        self.wait_until_served()
        failures = self.seen.failures(self.first)
        assert failures[0].status == 500
        print(f"{self.first.name} failed {len(failures)} requests, for {failures[-1].time - failures[0].time:.1f} s")
        for host in self.others:
            assert {(each.status, each.body) for each in self.seen.responses(host)} == {(200, self.bodies[host])}
        assert on_all(self.hosts, "grep -Rl broken /etc/nginx || true") == ["", "", ""]

    def recover(self, text: str) -> None:
        wait_for_cluster(self.others[0])
        self.apply_good_site(text)
        self.wait_for_alert("rearmed")


@pytest.fixture(scope="module")
def shop() -> Iterator[Shop]:
    with debian_cluster() as hosts:
        on_all(hosts, SITE_BEFORE_COVEY)
        with web_clients(hosts, 80, "/") as seen:
            yield Shop(hosts, seen)


def test_a_site_from_before_covey_returns_if_its_first_replacement_fails(shop: Shop) -> None:
    shop.apply_bad_site(shop.others[0])
    assert shop.first.run("readlink /etc/nginx/sites-enabled/shop") == "../sites-available/shop"


def test_a_good_site_replaces_it_without_a_failed_request(shop: Shop) -> None:
    shop.recover("first")
    assert on_all(shop.hosts, "grep -c 'by hand' /etc/nginx/sites-available/shop") == ["1", "1", "1"]
    on_all(shop.hosts, "ls /var/lib/covey/files/saved/shop-*/*.original")


def test_a_site_that_answers_500_reaches_one_host_until_a_rollback(shop: Shop) -> None:
    operator = shop.others[0]
    version = max(row["version"] for row in query(operator, "cluster history"))
    shop.apply_bad_site(operator)
    shop.seen.clear()
    print(operator.run(f"covey cluster rollback {version} --yes --wait"))
    wait_for_no_drift(operator)
    shop.wait_for_alert("rearmed")
    shop.wait_until_served()
    assert not any(map(shop.seen.failures, shop.hosts))


def test_the_same_holds_if_the_primary_is_killed_halfway(shop: Shop) -> None:
    while (primary := shop.primary()) is shop.first:
        primary.run("systemctl restart covey")
    (operator,) = set(shop.others) - {primary}
    kill = "systemctl kill --signal=KILL covey; systemctl stop covey"
    shop.apply_bad_site(operator, halfway=lambda: primary.run(kill))
    primary.run("systemctl start covey")
    shop.recover("second")


def test_the_same_holds_if_the_first_node_is_killed_halfway(shop: Shop) -> None:
    """systemd starts the daemon again."""
    shop.apply_bad_site(shop.others[0], halfway=lambda: shop.first.run("systemctl kill --signal=KILL covey"))
    shop.recover("third")


def test_the_same_holds_if_the_first_host_loses_power_halfway(shop: Shop) -> None:
    shop.apply_bad_site(shop.others[0], halfway=shop.first.power_off, afterwards=shop.first.power_on)
    shop.recover("fourth")
