"""Failures of real nodes reach a webhook's receiver once, and so does each recovery."""

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from covey.testing import Cluster, Node
from support.failover.flags import Flags, failover
from support.http_receiver import Receiver, http_receiver
from support.waiting import block_until

pytestmark = pytest.mark.cluster

CONDITIONS = """\
covey: 1
conditions:
  node-down: {class: ClusterNode, event: 'State == "down"', responses: [chat]}
  service-blocked: {class: FailoverService, event: 'State == "blocked"', responses: [chat]}
responses:
  chat: {webhook: {url: URL}, on: both}
"""


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with http_receiver() as server:
        yield server


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 32 MiB in memory."""
    command = ["mount", "-t", "tmpfs", "-o", "size=32m", "covey", str(tmp_path)]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a tmpfs")
    yield tmp_path
    subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)


def states(receiver: Receiver, condition: str, name: str) -> list[str]:
    matches = [body for body in receiver.accepted() if (body["condition"], body["key"]["Name"]) == (condition, name)]
    return [body["state"] for body in matches]


def expect(receiver: Receiver, condition: str, name: str, *wanted: str) -> None:
    block_until(lambda: len(states(receiver, condition, name)) >= len(wanted), f"{condition} of {name}: {wanted}", 120)
    assert states(receiver, condition, name) == list(wanted)


def wait_until_recorded(node: Node) -> None:
    """Wait until every delivery is recorded, after which killing its sender cannot repeat it."""
    node.wait("deliveries", lambda rows: not any(row["pending"] for row in rows), ask=("resources", "condition_ls"))


def test_the_loss_and_return_of_a_node_reach_the_receiver(cluster: Callable[..., Cluster], receiver: Receiver) -> None:
    server, client = cluster(2)
    server.call("resources", "condition_define", text=CONDITIONS.replace("URL", receiver.url))
    client.kill()
    expect(receiver, "node-down", "n2", "fired")
    client.start()
    expect(receiver, "node-down", "n2", "fired", "rearmed")


@pytest.mark.extended
def test_each_failure_fires_once_and_resolves(nodes: Callable[..., Cluster], receiver: Receiver) -> None:
    flags = Flags(nodes(3, hardware=True, servers=3))
    try:
        flags.cluster.up()
        flags.cluster[1].call("resources", "condition_define", text=CONDITIONS.replace("URL", receiver.url))
        check_a_node_and_its_observer(flags.cluster, receiver)
        check_lost_quorum(flags.cluster, receiver)
        check_a_blocked_service(flags, receiver)
    finally:
        flags.close()


def check_a_node_and_its_observer(cluster: Cluster, receiver: Receiver) -> None:
    """While the receiver is down, a node dies, and then the primary, which holds the undelivered notifications."""
    first, second, third = cluster
    receiver.status = 503
    third.kill()
    block_until(lambda: receiver.requests, "the first attempt")
    third.start()
    cluster.wait_online()
    cluster.wait_voting(1, 2, 3)
    first.wait(
        "the recovery to be recorded",
        lambda shown: [record["state"] for record in shown["records"]] == ["rearmed"],
        ask=("resources", "condition_show"),
        name="node-down",
    )
    if first.call("registry", "status")["primary"] != 1:
        first.wait("node 1 to lead", lambda _: True, ask=("registry", "hand_over"), to=1)
    first.kill()
    receiver.status = 200
    expect(receiver, "node-down", "n3", "fired", "rearmed")
    expect(receiver, "node-down", "n1", "fired")
    wait_until_recorded(second)


def check_lost_quorum(cluster: Cluster, receiver: Receiver) -> None:
    """The last node reports the loss by itself. The alert about the first node, which stays down, is not repeated."""
    first, second, third = cluster
    on_etcd = "etcd" in third.call("registry", "status")  # Then a single server has quorum.
    alert = ("node-down", "n2") if on_etcd else ("quorum-lost", "n3")
    second.kill()
    expect(receiver, *alert, "fired")
    assert on_etcd or all(row["unreadable"] for row in third.call("resources", "ls", cls="ClusterNode")["items"])
    second.start()
    expect(receiver, *alert, "fired", "rearmed")
    second.wait_online()
    assert states(receiver, "node-down", "n1") == ["fired"]
    first.start()
    expect(receiver, "node-down", "n1", "fired", "rearmed")
    cluster.wait_ready()


def check_a_blocked_service(flags: Flags, receiver: Receiver) -> None:
    node = flags.cluster[1]
    failover(node, "define", flags.file(nodes=["n2"], lease="10m"))
    flags.wait(node, "running", "n2")
    (flags.folder / "refuse-stop.n2.b").touch()
    node.call("failover", "stop", name="web", wait=False)
    expect(receiver, "service-blocked", "web", "fired")
    for name in ("refuse-stop.n2.b", "on/n2.b"):
        (flags.folder / name).unlink()
    failover(node, "clear", "web")
    expect(receiver, "service-blocked", "web", "fired", "rearmed")


@pytest.mark.parametrize("restarts", [False, True])
def test_a_node_reports_its_full_state_disk_although_it_cannot_write(
    small_disk: Path, nodes: Callable[..., Cluster], receiver: Receiver, restarts: bool
) -> None:
    cluster = nodes(1)
    node = cluster[1]
    node.state.symlink_to(small_disk)
    cluster.up()
    node.call("resources", "condition_define", text=CONDITIONS.replace("URL", receiver.url))
    with pytest.raises(OSError, match="No space"):
        (small_disk / "fill").write_bytes(bytes(33 * 2**20))
    expect(receiver, "state-disk-full", "n1", "fired")
    (row,) = node.call("resources", "condition_show", name="state-disk-full")["records"]
    assert (row["node"], row["state"]) == (1, "fired")
    if restarts:
        node.kill()
    (small_disk / "fill").unlink()
    if restarts:
        node.start()
    expect(receiver, "state-disk-full", "n1", "fired", "rearmed")
