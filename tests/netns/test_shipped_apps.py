"""An app on systemd hosts, under a steady load: long suite `packages`. The tests run in order."""

import shlex
import time
from collections.abc import Iterator

import pytest
from support.failover.site import NAMES
from support.ha.cache import LOGS
from support.nodes.isolated_cluster import SPARE, isolated_cluster, unavailable
from support.nodes.shop_site import BOOT_SCRIPT, REQUIREMENTS, SECRET, VISITOR_UID, ShopSite
from support.waiting import block_until

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]

APPLY = "cluster apply cluster.yaml --yes"
MAX_RETURN_SECONDS = 5

LISTINGS = """\
covey log show --node all --last 10000
covey resource ls App -o json
covey resource ls App -o declarations
covey cluster dump
covey cluster history -o json
covey cluster rollout status -o json
systemctl status covey
systemctl show covey
journalctl
cat /proc/[0-9]*/cmdline
grep -rsa -D skip s3cret /var/lib/covey /var/log /var/tmp /run /srv
"""
"""Commands that must show the secret to nobody, not even to root."""


@pytest.fixture(scope="module")
def site() -> Iterator[ShopSite]:
    with isolated_cluster(LOGS / "apps", REQUIREMENTS, BOOT_SCRIPT) as cluster:
        site = ShopSite(cluster)
        site.add_web_host("n1")
        site.write("first")
        print(site.workstation.covey(APPLY))
        for host in NAMES:
            site.start_load(host)
        site.require("first")
        yield site


def as_visitor(script: str) -> str:
    """Return a command that runs a script as an ordinary user, in that user's home directory."""
    user = "setpriv --reuid=visitor --regid=visitor --init-groups env --chdir=/srv/visitor HOME=/srv/visitor"
    return f"{user} sh -ec {shlex.quote(script)}"


def deploy_and_roll_back(site: ShopSite) -> None:
    """Deploy a good build and a broken one, and return to the first."""
    version = site.workstation.query("cluster history")[-1]["version"]
    with site.failing_nothing():
        site.write("second")
        print(site.workstation.covey(APPLY))
        pids = site.require("second")
    with site.failing_nothing():
        site.write("broken")
        code, output = site.workstation.attempt(APPLY)
        print(output)
        assert code == 1 and "the database refuses <redacted>" in output
        assert site.require("second") == pids
    with site.failing_nothing():
        print(site.workstation.covey(f"cluster rollback {version} --yes"))
        site.require("first")
    site.write("first")


def test_deployments_on_one_node_fail_nothing(site: ShopSite) -> None:
    deploy_and_roll_back(site)


def test_a_host_that_gets_the_label_runs_the_app(site: ShopSite) -> None:
    site.add_web_host("n2")
    pids = site.require("first")

    def list_running() -> set[int]:
        apps = [row["attributes"] for row in site.workstation.query("resource ls App")]
        return {app["Pid"] for app in apps if app["State"] == "running"}

    block_until(lambda: list_running() == set(pids.values()), "the listing")


def test_deployments_on_two_nodes_fail_nothing(site: ShopSite) -> None:
    deploy_and_roll_back(site)


def test_a_version_that_lacks_a_grant_fails_nothing(site: ShopSite) -> None:
    version, pids = site.workstation.query("cluster history")[-1]["version"], site.require("first")
    with site.failing_nothing():
        site.write("denied")
        code, output = site.workstation.attempt(APPLY)
        print(output)
        assert code == 1 and "payroll" in output
        site.workstation.covey(f"cluster rollback {version} --yes")
        assert site.require("first") == pids
    site.write("first")


def test_another_user_cannot_read_the_secret(site: ShopSite) -> None:
    host = site.hosts["n1"]
    listings = f"exec 2>&1; set +e\n{LISTINGS}true"
    private = "cat /proc/[0-9]*/environ /etc/covey/shop.token 2>&1 | tr -cd '[:print:]'"
    seen_by_root = host.run(f"({listings}) | tr -cd '[:print:]'")
    assert "the token is <redacted>" in seen_by_root and "logging in with <redacted>" in seen_by_root
    assert SECRET not in seen_by_root
    assert f"TOKEN={SECRET}" in host.run(private)
    assert SECRET not in host.run(as_visitor(f"({listings}) | tr -cd '[:print:]'; {private}"))


@pytest.mark.parametrize("host", ["n1", "n2"])
def test_a_killed_app_is_back_within_five_seconds(site: ShopSite, host: str) -> None:
    pid = site.require("first")[host]
    former = site.list_processes(host)
    site.cluster.find_process(host, pid).kill()
    killed_at = time.monotonic()
    response = site.wait_for_response(host, killed_at)
    print(f"back after {response['ended'] - killed_at:.1f} s")
    assert response["result"]["pid"] != pid
    assert not set(former) & set(site.list_processes(host))
    site.require_no_loss()
    assert response["ended"] - killed_at < MAX_RETURN_SECONDS


def test_a_killed_node_leaves_nothing_of_the_app_and_starts_it_again(site: ShopSite) -> None:
    former = site.list_processes("n2")
    site.cluster.find_daemon("n2").kill()
    block_until(lambda: not set(former) & set(site.list_processes("n2")), "the end of the copy", 10)
    site.cluster.wait_until_ready()
    site.require("first")
    site.require_no_loss()


def begin_report(site: ShopSite, name: str) -> str:
    """Add a job of 20 s that is not repeated, and return the host on which it has begun."""
    site.workstation.covey(f"queue put shop.reports {name} --id {name} --attempts 1")
    (host,) = block_until(lambda: [each for each in site.web_hosts if name in site.read_notes(each, "begun")], "a job")
    return host


@pytest.mark.parametrize("closing", ["quickly", "slowly"])
def test_a_stop_of_the_unit_lets_a_job_finish_and_leaves_no_process(site: ShopSite, closing: str) -> None:
    """An app that closes slowly needs more than the unit's `TimeoutStopSec`."""
    pids = site.require("first")
    host = begin_report(site, closing)
    site.hosts[host].run(f"touch /srv/shop/close-{closing}; systemctl stop covey; rm /srv/shop/close-{closing}")
    assert not site.list_processes(host)
    assert closing in site.read_notes(host, "finished")
    assert site.read_notes(host, "closed")[-1] == str(pids[host])
    state = site.hosts[host].run("systemctl show --property=Result,ControlGroup covey")
    assert state.split() == ["Result=success", "ControlGroup="]
    site.cluster.wait_until_ready()
    assert closing in site.workstation.covey("queue ls shop.reports --done")
    site.require("first")
    site.require_no_loss()


@pytest.mark.parametrize("power", ["shutdown", "cut"])
@pytest.mark.parametrize("host", NAMES)
def test_a_reboot_loses_no_job_or_event(site: ShopSite, host: str, power: str) -> None:
    since = time.monotonic()
    if power == "shutdown":
        site.reboot(host)
    else:
        site.hosts.power_off(host)
        site.hosts.power_on(host)
    site.cluster.wait_until_ready()
    site.start_load(host)
    site.require("first")
    site.require_no_loss()
    outcomes = site.read_outcomes("any", "job", "event", since=since)
    print("failed on the other hosts:", [each for each in outcomes if "error" in each and each["host"] != host])


def test_the_same_file_works_in_a_lab_of_an_ordinary_user(site: ShopSite) -> None:
    host = site.hosts[SPARE]
    for name in ("cluster.yaml", "shop", "wheels"):
        (site.workstation.home / name).copy_into(host.directory / "srv/visitor")
    host.run("chown -R visitor /srv/visitor /etc/covey/shop.token")
    variables = "export COVEY_STATE=covey-lab/n1 PIP_CONFIG_FILE=/dev/null PIP_NO_INDEX=1 PIP_FIND_LINKS=$PWD/wheels"
    host.run(f"systemd-run --scope {as_visitor('covey lab up --nodes 2 --label n1,n2:role=web --detach')}")
    print(host.run(as_visitor(f"{variables}; covey {APPLY} 2>&1")))
    for node in ("n1", "n2"):
        output = host.run(as_visitor(f"{variables}; covey call shop describe --node {node} -o json"))
        assert '"first"' in output and "/srv/visitor/covey-lab/" in output
    assert site.list_processes(SPARE, VISITOR_UID)
    host.run(as_visitor("covey lab down"))
    assert not site.list_processes(SPARE, VISITOR_UID)
