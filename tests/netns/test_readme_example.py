"""The README's cluster file on fresh hosts with the Debian package: long suite `nginx`. The tests run in order."""

import json
import re
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.nodes.debian_cluster import ROOT, Hosts, debian_cluster, manual, on_all, query, unavailable, wait_for
from support.nodes.web_clients import WEBHOOK_URL, Observations, web_clients

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]

ADDRESS = "10.0.0.100"
SITE = "/etc/nginx/sites-enabled/shop"
FETCH = "curl -s -H 'Host: shop.example' http://localhost/"
RESPONSE = {"webhook": {"url": WEBHOOK_URL}, "on": "both", "built_in_conditions": True}


def apply(hosts: Hosts, status: int, text: str) -> tuple[int, str]:
    site = f'server {{ listen 80; server_name shop.example; return {status} "{text} $hostname"; }}\n'
    (hosts[0].files / "root/shop.conf").write_text(site)
    return hosts[0].attempt("covey cluster apply cluster.yaml --wait")


def fetch(hosts: Hosts) -> str:
    """Return what a client gets from the service's address."""
    command = [*hosts[0].enter_client, "curl", "--silent", "--noproxy", "*", "--max-time", "1", f"http://{ADDRESS}/"]
    command += ["--header", "Host: shop.example"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


def alerts(seen: Observations, condition: str) -> list[dict]:
    return [each["values"] for each in seen.alerts if (each["condition"], each["state"]) == (condition, "fired")]


def wait_for_spares(hosts: Hosts) -> None:
    wait_for(lambda: hosts[0].attempt("covey failover why shop")[1].count("can take it over") == 2, "two spares")


def holders(hosts: Hosts) -> Hosts:
    return [host for host in hosts if f" {ADDRESS}/" in host.run("ip address")]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    (cluster_file,) = re.findall(r"```\n(covey: 1\n.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    with debian_cluster() as hosts:
        (hosts[0].files / "root/cluster.yaml").write_text(cluster_file.replace("192.0.2.100", ADDRESS))
        (hosts[0].files / "root/alerts.yaml").write_text(json.dumps({"covey": 1, "responses": {"hook": RESPONSE}}))
        hosts[0].run("covey cluster apply alerts.yaml")
        yield hosts


@pytest.fixture
def seen(hosts: Hosts) -> Iterator[Observations]:
    with web_clients(hosts, 80, "/", ADDRESS) as observations:
        yield observations


def test_every_host_has_the_site_and_one_has_the_address(hosts: Hosts) -> None:
    code, output = apply(hosts, 200, "shop")
    print(output)
    assert code == 0
    wait_for(lambda: fetch(hosts).startswith("shop"), "the address")
    (holder,) = holders(hosts)
    assert fetch(hosts) == f"shop {holder.name}"
    assert on_all(hosts, FETCH) == [f"shop {host.name}" for host in hosts]


def test_an_edit_by_hand_is_undone(hosts: Hosts) -> None:
    declared = hosts[1].run(f"cat {SITE}")
    hosts[1].run(f"sed -i s/shop/edited/ {SITE}")
    wait_for(lambda: hosts[1].run(f"cat {SITE}") == declared, "the correction")


def test_a_site_that_fails_the_check_is_taken_back(hosts: Hosts) -> None:
    code, output = apply(hosts, 500, "broken")
    print(output)
    assert code == 1 and "halted" in output
    served = [f"shop {host.name}" for host in hosts]
    wait_for(lambda: on_all(hosts, FETCH) == served, "the earlier site")
    assert on_all(hosts, f"grep -c broken {SITE} || true") == ["0", "0", "0"]
    assert apply(hosts, 200, "shop")[0] == 0
    wait_for(lambda: not any(each["fired"] for each in query(hosts[0], "condition ls")), "the end of the alert")


def test_a_bad_site_costs_no_request_at_the_address(hosts: Hosts) -> None:
    """The address is on each host in turn, so it is also on the one that would go first by its number."""
    for holder in hosts:
        wait_for_spares(hosts)
        if holders(hosts) != [holder]:
            hosts[0].run(f"covey failover move shop --to {holder.name}")
        wait_for(lambda holder=holder: fetch(hosts) == f"shop {holder.name}", "the address")
        with web_clients(hosts, 80, "/", ADDRESS, server_name="shop.example") as seen:
            wait_for(seen.all_responses, "the first request")
            for text in ("broken", "still broken"):  # The second attempt follows a halt.
                code, output = apply(hosts, 500, text)
                assert code == 1 and "halted" in output, output
            code, output = apply(hosts, 200, "shop")
            assert code == 0, output
        answers = Counter((each.status, each.body) for each in seen.all_responses())
        print(f"with the address on {holder.name}: {answers}")
        assert list(answers) == [(200, f"shop {holder.name}")]
    wait_for(lambda: not any(each["fired"] for each in query(hosts[0], "condition ls")), "the end of the alert")


def test_the_address_stays_during_a_reload_and_a_slow_restart(hosts: Hosts, seen: Observations) -> None:
    (holder,) = holders(hosts)
    earlier_stops = holder.run("covey failover history shop").count("stopped")
    drop_in = "/etc/systemd/system/nginx.service.d/slow.conf"
    holder.run(f"mkdir -p $(dirname {drop_in}); printf '[Service]\\nExecStartPre=/bin/sleep 13\\n' >{drop_in}")
    holder.run("systemctl daemon-reload; for i in $(seq 15); do systemctl reload nginx; sleep 0.2; done")
    holder.run(f"systemctl restart nginx; rm {drop_in}; systemctl daemon-reload")
    holder.run("for i in 1 2 3; do systemctl restart nginx; sleep 1; done")
    assert holder.run("covey failover history shop").count("stopped") == earlier_stops
    assert holders(hosts) == [holder]
    assert {alert["condition"] for alert in seen.alerts} <= {"rollout-failed"}  # That of the last test may be late.


def test_the_hosts_reboot_in_turn_without_an_outage_or_an_alarm(hosts: Hosts, seen: Observations) -> None:
    leave, come_back = manual("Maintain a host", "failover.md")
    moves = 0
    for host, following in zip(hosts, [*hosts[1:], hosts[0]], strict=True):
        moves += holders(hosts) == [host]
        host.run(leave)
        code, output = following.attempt("covey node offline --if-safe")
        assert code == 5 and "shop on" in output
        host.attempt("systemctl poweroff")
        wait_for(lambda host=host: not Path(f"/proc/{host.pid}").exists(), "the shutdown")
        host.power_off()
        host.power_on()
        wait_for(lambda host=host: host.attempt("systemctl is-active covey")[0] == 0, "the boot")
        host.run(come_back)
    print(f"{moves} moves, and outages of {seen.outages()} s")
    assert len(seen.outages()) <= moves and max(seen.outages(), default=0) < 10
    assert {alert["condition"] for alert in seen.alerts} <= {"registry-at-risk"}


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
def test_the_address_leaves_an_nginx_that_dies_or_hangs(hosts: Hosts, seen: Observations, signal: str) -> None:
    wait_for_spares(hosts)
    (holder,) = holders(hosts)
    holder.run(f"systemctl kill --signal={signal} nginx")
    lost_at = time.monotonic()
    wait_for(lambda: fetch(hosts) not in ("", f"shop {holder.name}"), "the move")
    print(f"the site was unavailable for {time.monotonic() - lost_at:.1f} s")
    assert holder not in holders(hosts)
    assert "because a requirement was lost (Service nginx" in holder.run(
        "covey failover history shop | grep stopped | tail -1"
    )
    if signal == "KILL":  # The alert then lasts for ten minutes.
        assert f"from {holder.name}" in wait_for(lambda: alerts(seen, "service-moved"), "the alert")[0]["Moved"]
    holder.run("systemctl kill --signal=KILL nginx || true; systemctl restart nginx")


def test_the_orphans_of_a_crashed_agent_are_killed_and_earlier_daemons_are_not(hosts: Hosts) -> None:
    host = hosts[0]
    # Debian's nginx logs to its standard error by default, and the agent would wait for that to be closed.
    directives = ["pid /run/own.pid;", "error_log /run/own.log;", "events {}", "http { server { listen 8081; } }"]
    (host.files / "root/own.conf").write_text("\n".join(directives))
    agents = {
        "first": {"agent": "ocf:heartbeat:anything", "parameters": {"binfile": "/bin/sleep", "cmdline_options": "999"}},
        "own": {"agent": "ocf:heartbeat:nginx", "parameters": {"configfile": "/root/own.conf", "port": 8081}},
    }
    settings = json.loads(host.run("covey cluster dump -o json"))["data"]
    settings["controllers"]["ocf"]["options"]["agents"] |= agents
    resources = [{"class": "OcfHeartbeatAnything", "key": "first"}, {"class": "OcfHeartbeatNginx", "key": "own"}]
    settings["failover"]["pair"] = {"nodes": [host.name], "resources": resources, "fence": "none"}
    (host.files / "root/pair.yaml").write_text(json.dumps(settings))
    host.run("covey cluster apply pair.yaml")
    wait_for(lambda: "started" in host.run("covey failover history pair"), "the service")
    first, master = host.run("pgrep -fx '/bin/sleep 999'; cat /run/own.pid").split()
    host.run(f"kill -KILL {master}")
    wait_for(lambda: host.run("covey failover history pair").count("  started  ") == 2, "the restart")
    assert host.run("pgrep -fx '/bin/sleep 999'") == first
    assert host.run("covey failover history pair").count("  failed  ") == 1
    host.run("covey node restart; kill -KILL $(cat /run/own.pid)")  # The new guard has only adopted the agents.
    wait_for(lambda: host.run("covey failover history pair").count("  started  ") == 3, "the restart")
    assert host.run("pgrep -fx '/bin/sleep 999'") == first
    assert host.run("covey failover history pair").count("  failed  ") == 2
    host.run("covey failover undefine pair --yes")


def test_another_host_takes_the_address_over(hosts: Hosts) -> None:
    wait_for_spares(hosts)
    (holder,) = holders(hosts)
    survivors = [host for host in hosts if host is not holder]
    holder.power_off()
    lost_at = time.monotonic()
    answer = wait_for(lambda: fetch(hosts), "the takeover")
    print(f"the address was unavailable for {time.monotonic() - lost_at:.1f} s")
    (successor,) = holders(survivors)
    assert answer == f"shop {successor.name}"


def test_a_lone_survivor_serves_again_by_following_its_alert(hosts: Hosts, seen: Observations) -> None:
    running = [host for host in hosts if Path(f"/proc/{host.pid}").exists()]
    (holder,) = holders(running)
    (survivor,) = (host for host in running if host is not holder)
    holder.power_off()
    (values,) = wait_for(lambda: alerts(seen, "quorum-lost"), "the alert")
    print(values, survivor.attempt("covey failover ls; true")[1], sep="\n")
    assert values["Reason"].endswith(": shop")
    stop, force, start, resume = re.findall(r"`(.*?)`", values["Hint"].partition("remaining server")[2])[:4]
    began_at = time.monotonic()
    survivor.run(f"{stop}; {force} --yes; {start}")
    wait_for(lambda: survivor.attempt(f"{resume} --yes")[0] == 0, "the end of the hold")
    assert wait_for(lambda: fetch(hosts), "the service") == f"shop {survivor.name}"
    print(f"it served again after {time.monotonic() - began_at:.1f} s")
