"""examples/nginx on fresh hosts with the Debian package: long suite `nginx`. The tests build on each other."""

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest
from support.nodes.debian_cluster import (
    ROOT,
    Hosts,
    debian_cluster,
    main_pid,
    on_all,
    query,
    unavailable,
    wait_for,
    wait_for_cluster,
    wait_for_no_drift,
)
from support.nodes.debian_hosts import DebianHost
from support.nodes.web_clients import Observations, web_clients

EXAMPLE = ROOT / "examples/nginx"
APPLY = "covey cluster apply nginx/cluster.yaml"
SITE = "etc/nginx/sites-enabled/shop"

pytestmark = [pytest.mark.long, pytest.mark.skipif(bool(unavailable()), reason=unavailable())]


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with debian_cluster([EXAMPLE]) as booted:
        yield booted


@pytest.fixture
def seen(hosts: Hosts) -> Iterator[Observations]:
    with web_clients(hosts, 8000, "/health") as observations:
        yield observations


def wait_for_uploads(hosts: Hosts, seen: Observations, default: str) -> None:
    for host in hosts:
        body = f"{host.name} accepts {'16m' if host.name == 'db3' else default}"
        wait_for(lambda host=host, body=body: seen.is_serving(host, body), repr(body))


def upstreams_in_use(host: DebianHost) -> list[str]:
    return sorted(set(host.run("curl -s 'http://localhost:8000/[1-12]' || true").split()))


def test_one_short_file_sets_up_the_site_the_unit_and_the_upstreams(hosts: Hosts, seen: Observations) -> None:
    assert len((EXAMPLE / "cluster.yaml").read_text().splitlines()) < 40
    on_all(hosts, "systemctl disable --now nginx")
    print(hosts[0].run("covey cluster check nginx/cluster.yaml"), hosts[0].run(APPLY), sep="\n")
    wait_for_uploads(hosts, seen, "4m")
    for host in hosts:
        assert host.run("systemctl is-enabled nginx; systemctl show -P LimitNOFILE nginx").split() == [
            "enabled",
            "8192",
        ]
        assert upstreams_in_use(host) == ["db1", "db2", "db3"]
    wait_for_no_drift(hosts[0])
    assert query(hosts[0], "cluster apply nginx/cluster.yaml")["changed"] is False


def test_a_hand_edit_is_reported_saved_and_undone(hosts: Hosts, seen: Observations) -> None:
    host = hosts[1]
    declared = (host.files / SITE).read_text()
    host.run(f"sed -i s/accepts/refuses/ /{SITE}; systemctl reload nginx")
    edited_at = time.monotonic()
    wait_for(lambda: (host.files / SITE).read_text() == declared, "the correction")
    print(f"the edit was undone after {time.monotonic() - edited_at:.1f} s")
    seen.clear()
    wait_for_uploads(hosts, seen, "4m")
    report = wait_for_no_drift(hosts[0])
    print(report)
    assert "was corrected" in report and host.name in report
    assert "refuses" in host.run("cat /var/lib/covey/files/saved/shop-*/*.edited")


def test_a_site_that_nginx_rejects_never_goes_live(hosts: Hosts, seen: Observations) -> None:
    sites = [(host.files / SITE).read_text() for host in hosts]
    code, output = hosts[0].attempt(f"sed -i s/listen/lisen/ nginx/shop.conf.j2; {APPLY}")
    print(output)
    assert code == 1 and 'unknown directive "lisen"' in output
    assert [(host.files / SITE).read_text() for host in hosts] == sites
    on_all(hosts, "nginx -t")
    print(hosts[0].run(f"sed -i s/lisen/listen/ nginx/shop.conf.j2; {APPLY}"))
    wait_for_uploads(hosts, seen, "4m")
    assert not any(map(seen.failures, hosts))


def test_a_changed_unit_file_is_reloaded(hosts: Hosts) -> None:
    print(hosts[0].run(f"sed -i s/8192/4096/ nginx/nginx.service; {APPLY}"))
    for host in hosts:
        assert host.run("systemctl show -P NeedDaemonReload nginx") == "no"
        assert "4096" in host.run(f"grep 'open files' /proc/{main_pid(host, 'nginx')}/limits")


def test_a_stopped_unit_is_started_again(hosts: Hosts) -> None:
    hosts[2].run("systemctl disable --now nginx")
    wait_for(lambda: hosts[2].attempt("systemctl is-active nginx; systemctl is-enabled nginx")[0] == 0, "nginx")
    hosts[0].run("covey cluster wait-for converged")


def test_the_upstreams_follow_a_stopped_node_which_then_catches_up(hosts: Hosts, seen: Observations) -> None:
    first, stopped, last = hosts
    stopped.run("systemctl stop covey")
    for host in (first, last):
        wait_for(lambda host=host: upstreams_in_use(host) == ["db1", "db3"], "two upstreams")
    print(first.run(f"sed -i 's/max_upload: 4m/max_upload: 8m/' nginx/cluster.yaml; {APPLY}"))
    wait_for_uploads([first, last], seen, "8m")
    wait_for_uploads([stopped], seen, "4m")

    stopped.run("systemctl start covey")
    wait_for_uploads(hosts, seen, "8m")
    for host in hosts:
        wait_for(lambda host=host: upstreams_in_use(host) == ["db1", "db2", "db3"], "three upstreams")
    assert not any(map(seen.failures, hosts))
    wait_for_cluster(first)
    wait_for_no_drift(first)
    assert [finding for finding in query(first, "doctor") if finding["severity"] == "error"] == []


def apply_resources(host: DebianHost, resources: dict[str, Any], options: str = "") -> tuple[int, str]:
    (host.files / "root/more.yaml").write_text(json.dumps({"covey": 1, "resources": resources}))
    return host.attempt(f"covey cluster apply more.yaml {options}")


@pytest.mark.parametrize("is_one_file", [True, False])
def test_a_key_that_is_renewed_before_its_certificate_breaks_no_host(hosts: Hosts, is_one_file: bool) -> None:
    name, port = ("joined", 8443) if is_one_file else ("split", 8444)
    request = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
    on_all(hosts, f"for n in old new; do {request} -subj /CN=$n -keyout /root/$n.key -out /root/$n.crt; done")

    def renew(part: str, age: str) -> None:
        on_all(hosts, f"install -m 600 /root/{age}.{part} /etc/covey/{name}.{part}")

    def from_secrets(suffix: str, *parts: str) -> dict[str, Any]:
        variables = {part: {"file": f"/etc/covey/{name}.{part}"} for part in parts}
        template = "".join(f"{{{{ {part} }}}}\n" for part in parts)
        values = {"Path": f"/etc/nginx/{name}.{suffix}", "Template": template, "Variables": variables}
        return {"class": "File", "values": values}

    def serve(subject: str) -> bool:
        return all(f"CN={subject}" in each for each in on_all(hosts, f"curl -kv https://localhost:{port}/ 2>&1; true"))

    renew("key", "old")
    renew("crt", "old")
    reload = {"on_change": [{"class": "Service", "key": "nginx", "action": "Reload"}]}
    if is_one_file:
        resources = {f"{name}-crt": from_secrets("crt", "crt", "key") | reload}
    else:
        resources = {f"{name}-key": from_secrets("key", "key")}
        resources[f"{name}-crt"] = from_secrets("crt", "crt") | reload | {"after": [f"{name}-key"]}
    resources[f"{name}-crt"]["values"]["Validate"] = ["nginx", "-t"]
    paths = f"ssl_certificate {name}.crt; ssl_certificate_key {name}.{'crt' if is_one_file else 'key'};"
    site = {"Path": f"/etc/nginx/sites-enabled/{name}", "Content": f"server {{ listen {port} ssl; {paths} }}"}
    resources[name] = {"class": "File", "values": site, "after": [f"{name}-crt"]} | reload
    code, output = apply_resources(hosts[0], resources)
    assert code == 0, output
    wait_for(lambda: serve("old"), "the first certificate")

    renew("key", "new")
    wait_for(lambda: hosts[0].attempt("covey cluster drift")[1].count("set failed: nginx") == 3, "the drift")
    # Each retry has the rejected file in place for a moment.
    wait_for(lambda: all(host.attempt("nginx -t")[0] == 0 for host in hosts), "a valid configuration")
    assert serve("old")
    renew("crt", "new")
    wait_for(lambda: serve("new"), "the renewed certificate")
    wait_for_no_drift(hosts[0])


def test_a_plan_warns_before_the_unit_file_of_a_running_service_is_removed(hosts: Hosts) -> None:
    absent = {"class": "File", "values": {"Path": "/etc/systemd/system/nginx.service", "Type": "absent"}}
    assert "is the unit file of nginx.service" in apply_resources(hosts[0], {"unit": absent}, "--plan")[1]


def test_on_change_restarts_covey_neither_by_its_name_nor_by_an_alias(hosts: Hosts) -> None:
    on_all(hosts, "ln -s $(systemctl show -P FragmentPath covey) /etc/systemd/system/bus.service")
    on_all(hosts, "systemctl daemon-reload")
    pids = [main_pid(host, "covey") for host in hosts]
    for unit, message in (("covey", "runs covey itself"), ("bus", "would end covey itself")):
        entry = {"class": "File", "values": {"Path": "/etc/motd", "Content": unit}, "rollout": {}}
        entry["on_change"] = [{"class": "Service", "key": unit, "action": "Restart"}]
        code, output = apply_resources(hosts[0], {"motd": entry}, "--wait --yes")
        assert code != 0 and message in output, output
    assert [main_pid(host, "covey") for host in hosts] == pids
