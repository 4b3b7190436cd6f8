"""Three hosts with only the minimal node file get everything else from one cluster file."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support.nodes.fake_packages import put_example
from support.nodes.hosts import Host, Hosts
from support.nodes.netns_cluster import can_build_network, ip
from support.waiting import block_until

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "controller-notes"
ADDRESS = "10.78.1.100"
TIMEOUT_SECONDS = 180.0

FILE = f"""\
covey: 1
controllers:
  ocf:
    options:
      agents:
        db-address: {{agent: 'ocf:heartbeat:IPaddr2', parameters: {{ip: {ADDRESS}, cidr_netmask: 24}}}}
failover:
  db:
    nodes: [db3, db2, db1]
    resources: [{{class: OcfHeartbeatIPaddr2, key: db-address}}]
resources:
  shopping:
    class: Note
    values: {{Name: shopping, Text: milk, Colour: green}}
"""
SECOND_FILE = FILE.replace("milk", "bread") + "  chores: {class: Note, values: {Name: chores, Text: sweep}}\n"

pytestmark = pytest.mark.skipif(
    not (
        can_build_network()
        and shutil.which("unshare")
        and Path("/etc/machine-id").exists()
        and Path("/usr/lib/ocf/resource.d/heartbeat/IPaddr2").exists()
    ),
    reason="needs root, namespaces, an /etc/machine-id to mount over, and the packages iproute2 and resource-agents",
)


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with closing(Hosts(3)) as hosts:
        site = put_example(hosts.folder / "site", EXAMPLE)
        try:
            hosts.up()
            for host in hosts:
                host.environment |= {"PYTHONPATH": str(site), "COVEY_NOTES": "/var/lib/notes"}
                host.start()
            hosts.wait_online(TIMEOUT_SECONDS)
            hosts.wait_voting(1, 2, 3, seconds=TIMEOUT_SECONDS)
            hosts.wait_ready(TIMEOUT_SECONDS)
            yield hosts
        finally:
            hosts.show()


def run(host: Host, *words: str) -> Any:
    answer = host.covey(*words, "-o", "json", timeout=TIMEOUT_SECONDS)
    assert answer.code == 0, answer.out + answer.err
    return answer.data


def note(host: Host, name: str = "shopping") -> Path:
    return host.state.parent / "notes" / f"{name}.txt"


def wait_for_note(hosts: list[Host], text: str, name: str = "shopping") -> None:
    paths = [note(host, name) for host in hosts]
    block_until(lambda: all(path.exists() and path.read_text() == text for path in paths), text, TIMEOUT_SECONDS)


def wait_for_address(hosts: Hosts, candidates: list[Host]) -> Host:
    """Wait until one of the candidates has the floating address. No two hosts may have it."""

    def find_owner() -> Host | None:
        owners = [host for host in hosts if has_address(host)]
        assert len(owners) < 2 or not has_address(owners[0]), owners
        return next((host for host in owners if host in candidates), None)

    return block_until(find_owner, "the floating address", TIMEOUT_SECONDS)


def has_address(host: Host) -> bool:
    return f" {ADDRESS}/" in ip("-n", host.namespace, "-4", "addr")


def wait_for_no_drift(host: Host) -> None:
    def is_clean() -> bool:
        answer = host.covey("cluster", "drift")
        print(answer.out, answer.err)
        return answer.code == 0

    block_until(is_clean, "no drift", TIMEOUT_SECONDS)


@pytest.mark.extended
def test_one_file_configures_the_hosts_through_absence_drift_and_rollback(hosts: Hosts) -> None:
    everyone, file = list(hosts), hosts.folder / "cluster.yaml"
    file.write_text(FILE)
    run(hosts[1], "cluster", "apply", str(file))
    first_version = run(hosts[1], "cluster", "history")[-1]["version"]
    first_settings = run(hosts[1], "cluster", "dump")
    wait_for_note(everyone, "milk")
    away = wait_for_address(hosts, everyone)
    assert not run(hosts[2], "cluster", "apply", str(file))["changed"]

    # The address moves when its host stops, and that host gets the second file when it returns.
    remaining = [host for host in hosts if host is not away]
    assert away.stop(TIMEOUT_SECONDS) == 0
    wait_for_address(hosts, remaining)
    file.write_text(SECOND_FILE)
    # The absent host cannot tell whether the new note would pass over a saved copy.
    run(remaining[0], "cluster", "apply", str(file), "--allow-irreversible")
    wait_for_note(remaining, "bread")
    assert note(away).read_text() == "milk" and remaining[0].covey("cluster", "drift").code == 3
    away.start()
    wait_for_note(everyone, "bread")
    wait_for_note(everyone, "sweep", "chores")
    wait_for_no_drift(away)

    # A periodic discovery may restore the value first, so the report is checked in the node's log.
    note(hosts[2]).write_text("beer")
    print(hosts[1].covey("cluster", "drift").out)
    wait_for_note(everyone, "bread")
    report = "Note 'shopping' was corrected: Text is 'beer', not 'bread'"
    block_until(lambda: report in hosts[2].log.read_text(), "the report", TIMEOUT_SECONDS)

    run(away, "cluster", "rollback", str(first_version), "--yes")
    wait_for_note(everyone, "milk")
    wait_for_no_drift(hosts[1])
    assert run(hosts[2], "cluster", "dump") == first_settings
    assert all(note(host, "chores").read_text() == "sweep" for host in hosts), "a rollback must not destroy data"
    wait_for_address(hosts, everyone)
