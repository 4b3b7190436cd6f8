"""`make long-test SUITE=ha`: each host in turn leaves in each of the manual's ways, and the other two do not notice.

The hosts run calls, writes, locks, jobs, durable events, a schedule and two failover services. The one that leaves has
both services, of which one needs 50 s to stop. The first two hosts leave as the primary, and the third does not.
"""

import json
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import covey
import pytest
from support.failover.site import NAMES
from support.ha.alerts import Alerts
from support.ha.cache import LOGS
from support.ha.cluster import EXAMPLE, INSTALL_COVEY
from support.ha.hosts import Hosts, unavailable
from support.nodes.workload import Workload, critical_alerts
from support.waiting import block_until

pytestmark = pytest.mark.long

SLOW_STOP_SECONDS = 50
MAX_QUEUE_WAIT_SECONDS = 5
SERVICES = ("slow", "fast")

UNIT = """\
[Service]
Type=oneshot
RemainAfterExit=yes
TimeoutStopSec=100
ExecStart=/bin/sh -c 'echo start {service} %H >> {directory}/journal'
ExecStop=/bin/sh -c 'if [ -e {directory}/delay-{service} ]; then sleep {seconds}; fi'
ExecStop=/bin/sh -c 'echo stop {service} %H >> {directory}/journal'
"""

# The commands before and after a host's absence. A host that has powered off is booted in between.
WAYS = {
    "stop": ("systemctl stop covey", "systemctl start covey"),
    "restart": ("systemctl restart covey", ""),
    "node_restart": ("covey node restart", ""),
    "offline": ("covey node offline --if-safe", "covey node online --wait"),
    "standby": (
        'covey failover standby "$(hostname)" --if-safe && covey node offline --if-safe',
        'covey node online --wait && covey failover unstandby "$(hostname)"',
    ),
    "reboot": ("systemctl --no-block poweroff", "systemctl start covey"),
    "paused_reboot": (
        "covey failover pause slow && covey failover pause fast && systemctl --no-block poweroff",
        "systemctl start covey && covey cluster wait-for ready"
        " && covey failover resume slow && covey failover resume fast",
    ),
}


class Site:
    """Three hosts with the two services, and a record of the alerts."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.alerts = Alerts(hosts.directory / "alerts")
        self.journal = hosts.directory / "journal"

    def start(self) -> None:
        hosts = self.hosts
        hosts.create()
        hosts["n1"].run(f"covey cluster secret new {hosts.directory}/cluster.secret")
        for name in NAMES:
            directory = hosts[name].directory
            shutil.copy(EXAMPLE / "node.yaml", directory / "etc-covey")
            shutil.copy(hosts.directory / "cluster.secret", directory / "etc-covey")
            for service in SERVICES:
                unit = UNIT.format(service=service, directory=hosts.directory, seconds=SLOW_STOP_SECONDS)
                (directory / "etc-systemd" / f"{service}.service").write_text(unit)
            hosts[name].run(INSTALL_COVEY)
        self.wait_for_voters()
        services = {
            service: {"resources": [{"class": "Service", "key": service}], "fence": "none"} for service in SERVICES
        }
        services["slow"]["stop_timeout"] = "60s"  # A service whose stop exceeds this counts as down.
        sections = {
            "covey": 1,
            "controllers": {"service": {"options": {"units": SERVICES}}},
            "failover": services,
        }
        file = hosts.directory / "cluster.yaml"
        file.write_text(
            "".join(f"{key}: {json.dumps(value)}\n" for key, value in sections.items()) + self.alerts.response
        )
        hosts["n1"].run(f"covey cluster wait-for ready --timeout 5m && covey cluster apply {file}")

    def call(self, name: str, service: str, method: str, /, **arguments: Any) -> Any:
        with covey.connect_sync(self.hosts.state_directory(name)) as bus:
            return bus.call(service, method, arguments)

    def wait(self, condition: Callable[[], object], description: str) -> None:
        def holds() -> object:
            try:
                return condition()
            except covey.CoveyError:
                return False

        block_until(holds, description, timeout=300)

    def wait_for_voters(self) -> None:
        def all_vote() -> bool:
            states = sorted(server["state"] for server in self.call("n1", "registry", "status")["servers"])
            return states == ["follower", "follower", "primary"]

        self.wait(all_vote, "three registry servers")

    def wait_for_services(self) -> None:
        """Wait until both services run, and both other hosts could take them over."""

        def is_settled(service: str) -> bool:
            row = self.call("n1", "failover", "why", name=service)
            standbys = [line for line in row["explanation"] if line.endswith("can take it over.")]
            return row["state"] == "running" and len(standbys) == 2

        self.wait(lambda: all(map(is_settled, SERVICES)), "running services with their standbys")

    def prepare(self, owner: str, primary: str) -> None:
        self.wait_for_voters()
        self.wait_for_services()
        for service in SERVICES:
            if self.call(owner, "failover", "why", name=service)["node"] != owner:
                self.hosts[owner].run(f"covey failover move {service} --to {owner}")
        self.wait_for_services()
        number = self.call(primary, "dcm", "node_show")["number"]
        self.wait(lambda: self.call(primary, "registry", "hand_over", to=number)["primary"] == number, "the primary")

    def leave_and_return(self, name: str, way: str, while_away: Callable[[], None]) -> None:
        before, after = WAYS[way]
        host, delay = self.hosts[name], self.hosts.directory / "delay-slow"
        delay.touch()
        host.run(before)
        if "poweroff" in before:
            self.wait(lambda: not host.running, f"{name} to power off")
            self.hosts.power_off(name)
        delay.unlink()
        while_away()
        self.hosts.power_on(name)
        host.run(f"{after or 'true'} && covey cluster wait-for ready --timeout 5m")

    def assert_one_copy_at_a_time(self) -> None:
        running: dict[str, str] = {}
        for event, service, name in map(str.split, self.journal.read_text().splitlines()):
            if event == "start":
                assert service not in running, self.journal.read_text()
                running[service] = name
            else:
                assert running.pop(service) == name, self.journal.read_text()


@pytest.fixture
def site(request: pytest.FixtureRequest) -> Iterator[Site]:
    if reason := unavailable():
        pytest.fail(reason)
    with closing(Hosts()) as hosts:
        site = Site(hosts)
        try:
            site.start()
            yield site
        finally:
            hosts.save_logs(LOGS / request.node.name)


@pytest.mark.parametrize("way", WAYS)
def test_the_other_hosts_do_not_notice_maintenance(site: Site, way: str) -> None:
    with Workload({name: site.hosts.state_directory(name) for name in NAMES}, interval=0.2) as workload:
        for name, primary in zip(NAMES, ("n1", "n2", "n1"), strict=True):
            others = [other for other in NAMES if other != name]
            site.prepare(name, primary)
            workload.wait_for_progress(*NAMES)
            started, wall_time = time.monotonic(), time.time()
            site.leave_and_return(name, way, lambda others=others: workload.wait_for_progress(*others))
            site.wait_for_services()
            longest = workload.judge(started, name)
            seconds = time.monotonic() - started
            figures = ", ".join(f"{kind} {each:.2f} s" for kind, each in longest.items())
            print(f"{way} of {name}, with the primary on {primary}, took {seconds:.0f} s. The longest waits: {figures}")
            assert way == "node_restart" or seconds > SLOW_STOP_SECONDS
            assert max(longest["job"], longest["event"]) < MAX_QUEUE_WAIT_SECONDS
            assert workload.find_missed_slots(wall_time) == []
            assert critical_alerts(site.alerts) == []
            site.assert_one_copy_at_a_time()
