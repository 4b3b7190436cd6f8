"""Rollouts with removals, failover and absent nodes, on hosts with the Debian package: `make long-test SUITE=nginx`.

The tests build on each other. They judge by the hosts' files, and by what nginx serves.
"""

import json

import pytest
from support.nodes.debian_cluster import debian_cluster, on_all, query, unavailable, wait_for, wait_for_cluster

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]

SITES = "/etc/nginx/sites-enabled"
PACKAGED = "/etc/nginx/sites-available/default"
CHECKED = {"at_once": 1, "check": ["curl", "-fsS", "http://localhost:8000/"]}
FAILS_CHECK = "return 500"
FAILS_START = "retrun 200"

LIMIT_CLASS = {
    "version": 1,
    "key": ["Name"],
    "attributes": {
        "Name": {"type": "string", "kind": "persistent"},
        "Value": {"type": "string", "kind": "persistent", "writable": True},
    },
    # `exec` reads a value back after setting it. Only that one read shows it.
    "exec": {
        "get": ["sh", "-c", "cat /run/limit || echo Value=8; rm -f /run/limit"],
        "set": ["sh", "-c", "echo Value=$COVEY_VALUE_Value > /run/limit"],
    },
}


def site(name, statement, action="Restart", rollout=CHECKED):
    entry = {
        "class": "File",
        "values": {"Path": f"{SITES}/{name}", "Content": f"server {{ listen 8000; {statement}; }}\n"},
        "on_change": [{"class": "Service", "key": "nginx", "action": action}],
    }
    return {name: entry | ({"rollout": rollout} if rollout else {})}


def serves(text):
    return f"return 200 {text}"


class Shop:
    """`hosts` are in the order in which they take their turns. Commands run on the last one that is up."""

    def __init__(self, hosts):
        numbers = {node["name"]: node["number"] for node in query(hosts[0], "node ls")}
        self.hosts = sorted(hosts, key=lambda host: numbers[host.name])
        self.up = list(self.hosts)

    def covey(self, command):
        code, output = self.up[-1].attempt(f"covey {command}")
        print(f"$ covey {command}\n{output}\n[{code}]")
        return code, output

    def apply(self, resources, options="", **sections):
        (self.up[-1].files / "root/cluster.yaml").write_text(
            json.dumps({"covey": 1, "resources": resources, **sections})
        )
        return self.covey(f"cluster apply cluster.yaml --wait --yes {options}")

    def stop(self, host):
        host.power_off()
        self.up.remove(host)
        wait_for(lambda: "node-down" in self.alerts, "the loss of the host")

    def start(self, host):
        host.power_on()
        self.up = list(self.hosts)
        wait_for_cluster(self.up[-1])

    @property
    def version(self):
        return max(row["version"] for row in query(self.up[-1], "cluster history"))

    @property
    def state(self):
        return (query(self.up[-1], "cluster rollout status") or {}).get("state")

    @property
    def alerts(self):
        return [row["name"] for row in query(self.up[-1], "condition ls --all") or () if row["fired"]]

    @property
    def served(self):
        return on_all(self.up, "curl -s http://localhost:8000/ || true")

    @property
    def files(self):
        return [
            sorted(path.name for path in (host.files / SITES[1:]).iterdir() if path.name != "default")
            for host in self.up
        ]

    def count(self, text):
        return sum(map(int, on_all(self.up, f"grep -R '{text}' {SITES} | wc -l")))


@pytest.fixture(scope="module")
def shop():
    with debian_cluster() as hosts:
        # A restart after each failed one would soon reach the limit.
        on_all(
            hosts,
            "mkdir /etc/systemd/system/nginx.service.d; cd $_; printf '[Unit]\\nStartLimitBurst=100\\n' > limit.conf",
        )
        on_all(hosts, "systemctl daemon-reload")
        yield Shop(hosts)


def test_the_first_version_of_a_new_site_is_taken_back(shop):
    assert shop.apply(site("shop", FAILS_CHECK))[0] == 1
    assert (shop.files, shop.served) == ([[]] * 3, [""] * 3)
    assert shop.apply(site("shop", serves("first")))[0] == 0
    assert shop.served == ["first"] * 3


def test_a_rollback_gives_the_file_of_a_package_back(shop):
    version, packaged = shop.version, on_all(shop.hosts, f"cat {PACKAGED}")
    assert shop.apply({"default": {"class": "File", "values": {"Path": PACKAGED, "Content": "# mine"}}})[0] == 0
    assert on_all(shop.hosts, f"cat {PACKAGED}") == ["# mine"] * 3
    assert shop.covey(f"cluster rollback {version} --undefine --wait --yes")[0] == 0
    assert on_all(shop.hosts, f"cat {PACKAGED}") == packaged


def test_a_rename_with_a_typo_leaves_every_host_its_site(shop):
    assert shop.apply(site("store", FAILS_START), "--prune --undefine")[0] == 1
    wait_for(lambda: shop.served == ["first"] * 3, "the earlier site")
    assert (shop.state, shop.files) == ("halted", [["shop"]] * 3)


def test_another_team_neither_retries_the_halted_change_nor_waits_for_it(shop):
    started = on_all(shop.hosts, "systemctl show -P InvocationID nginx")
    assert shop.apply({"motd": {"class": "File", "values": {"Path": "/etc/motd", "Content": "hello"}}})[0] == 0
    assert on_all(shop.hosts, "cat /etc/motd") == ["hello"] * 3
    assert (on_all(shop.hosts, "systemctl show -P InvocationID nginx"), shop.state) == (started, "halted")


def test_the_alert_outlasts_the_node_on_which_the_rollout_halted(shop):
    wait_for(lambda: "rollout-failed" in shop.alerts, "the alert")
    shop.stop(shop.hosts[0])
    findings = query(shop.up[-1], "doctor")
    assert ("doctor.rollout", "error") in {(each["code"], each["severity"]) for each in findings}
    assert "rollout-failed" in shop.alerts


def test_a_node_that_returns_removes_a_file_whose_absence_is_no_longer_declared(shop):
    fixed = site("store", serves("second"))
    absence = {"motd": {"class": "File", "values": {"Path": "/etc/motd", "Type": "absent"}}}
    assert shop.apply(fixed | absence, "--undefine")[0] == 0  # This confirms the removal of the halted rename again.
    assert shop.apply(fixed, "--prune")[0] == 0
    assert "is still on" in shop.covey("cluster drift")[1]
    shop.start(shop.hosts[0])
    wait_for(lambda: shop.served == ["second"] * 3 and shop.covey("cluster drift")[0] == 0, "the node to catch up")
    assert (shop.files, on_all(shop.hosts, "ls /etc/motd 2>/dev/null || true")) == ([["store"]] * 3, [""] * 3)


def test_a_retry_fails_with_a_node_that_has_returned_and_fails(shop):
    late = shop.hosts[0]
    late.run(f"systemctl stop covey; echo mistake > {SITES}/zz")
    assert shop.apply(site("store", serves("third"), rollout=None))[0] == 0
    late.run("systemctl start covey")
    wait_for_cluster(shop.up[-1])
    assert shop.covey("cluster rollout retry --wait")[0] == 1
    late.run(f"rm {SITES}/zz")
    wait_for(lambda: shop.covey("cluster rollout retry --wait")[0] == 0, "a retry that succeeds")
    assert shop.served == ["third"] * 3


def test_a_rollback_fails_for_as_long_as_the_restart_does(shop):
    version, first = shop.version, shop.hosts[0]
    first.run(f"echo mistake > {SITES}/zz")
    assert shop.apply(site("store", serves("fourth"), rollout=None))[0] == 1
    assert shop.covey(f"cluster rollback {version} --wait --yes")[0] == 1
    assert shop.served == ["", "third", "third"]
    first.run(f"rm {SITES}/zz")
    assert shop.covey("cluster rollout retry --wait")[0] == 0
    assert shop.served == ["third"] * 3


def test_a_value_that_never_appears_fails_on_the_first_node(shop):
    version, started = shop.version, on_all(shop.hosts, "systemctl show -P InvocationID nginx")
    limit = site("store", "", rollout={"at_once": 1})["store"] | {
        "class": "Limit",
        "values": {"Name": "workers", "Value": "20"},
    }
    code, output = shop.apply({"limit": limit}, controllers={"exec": {"options": {"classes": {"Limit": LIMIT_CLASS}}}})
    assert code == 1 and "a discovery after the change shows that it differs: Value is" in output
    assert on_all(shop.hosts, "systemctl show -P InvocationID nginx")[1:] == started[1:]
    assert shop.covey(f"cluster rollback {version} --wait --yes")[0] == 0


def test_a_broken_file_for_a_stopped_service_is_taken_back_at_its_start(shop):
    on_all(shop.hosts, "systemctl disable --now nginx")
    service = {"web": {"resources": [{"class": "Service", "key": "nginx"}], "restarts": 0, "fence": "none"}}
    assert shop.apply(site("store", serves("third"), "Reload"), failover=service)[0] == 0
    wait_for(lambda: "third" in shop.served, "the service")
    assert shop.apply(site("store", serves("fifth"), "Reload"))[0] == 0
    assert (sorted(shop.served), shop.state) == (["", "", "fifth"], "complete")
    assert shop.covey("failover stop web")[0] == 0
    code, output = shop.apply(site("store", FAILS_START, "Reload"))
    assert (code, shop.state) == (0, "waiting") and "no node could check store" in output
    shop.covey("failover start web")
    wait_for(lambda: "fifth" in shop.served, "the earlier site")
    assert (shop.state, shop.count(FAILS_START)) == ("halted", 0)


def test_a_standby_during_a_rollout_does_not_spread_a_broken_file(shop):
    owner = shop.hosts[shop.served.index("fifth")]
    (owner.files / "root/cluster.yaml").write_text(
        json.dumps({"covey": 1, "resources": site("store", FAILS_CHECK, "Reload")})
    )
    owner.run(f"covey cluster apply cluster.yaml --yes --no-wait; covey failover standby {owner.name}")
    wait_for(lambda: shop.state == "halted" and "fifth" in shop.served, "the halt, and the earlier site")
    wait_for(lambda: shop.count(FAILS_CHECK) == 0, "the earlier file on all hosts")
    owner.run(f"covey failover unstandby {owner.name}")


def test_a_fix_reaches_a_service_that_is_down_while_a_host_is_dead(shop):
    shop.stop(shop.hosts[0])
    assert shop.covey("failover stop web")[0] == 0
    broken = site("store", FAILS_START, rollout=None)
    del broken["store"]["on_change"]  # With it, the failed start would undo the change.
    shop.apply(broken)
    assert shop.covey("failover start web --timeout 30s")[0] != 0
    assert shop.count(FAILS_START) == 2
    assert shop.apply(site("store", serves("fixed"), "Reload", rollout=None))[0] == 0
    assert shop.count("fixed") == 2
    wait_for(lambda: "fixed" in shop.served, "the service")
