"""Three registry servers on real nodes: loss of the primary, a minority, membership changes and a lost replica."""

import asyncio
import os
import re
import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest
from covey.components.client.connection import connect
from covey.components.client.groups import Group
from covey.errors import CoveyError
from covey.testing import Cluster, Node
from support.nodes.boot_order import out_of_order
from support.registry.workload import status, wait_for_three_voters
from support.waiting import block_until, wait_for_log

pytestmark = pytest.mark.xdist_group("servers")

RETRYABLE_CODES = ("registry.read_only", "registry.no_quorum", "registry.not_primary", "core.timeout", "bus.no_service")
"""Errors that a retry with the same request id overcomes."""

PAUSE_SECONDS = 0.005
"""The delay between writes, which leaves CPU time for other tests."""


@pytest.fixture(scope="module")
def shared_clusters() -> Iterator[list[Cluster]]:
    """The cluster that tests share, as long as each leaves it healthy."""
    clusters: list[Cluster] = []
    yield clusters
    for cluster in clusters:
        cluster.close()


@pytest.fixture
def three_servers(shared_clusters: list[Cluster]) -> Iterator[Cluster]:
    """Three nodes with three servers, all online and voting, which must be so again when the test ends."""
    if not shared_clusters:
        shared_clusters.append(Cluster(3, isolation="inline", servers=3))
        shared_clusters[0].up()
    yield shared_clusters[0]
    shared_clusters[0].show()
    try:
        wait_for_three_voters(shared_clusters[0], 10.0)
    except AssertionError:
        shared_clusters.pop().close()


class Writer(threading.Thread):
    """Writes consecutive numbers through one node, retrying each with the same id until it is acknowledged."""

    def __init__(self, node: Node, prefix: str) -> None:
        super().__init__(daemon=True)
        self.node, self.prefix = node, prefix
        self.acknowledged = 0
        self.errors: list[str] = []
        self._stop_requested = threading.Event()
        self._wrote = threading.Condition()

    def run(self) -> None:
        asyncio.run(self._write())

    async def _write(self) -> None:
        async with self.node.connect() as bus:
            while not self._stop_requested.is_set():
                number = self.acknowledged + 1
                while True:
                    try:
                        arguments = {"key": f"{self.prefix}/{number}", "value": number, "if_revision": 0}
                        result = await bus.call("registry", "put", request_id=f"{self.prefix}-{number}", **arguments)
                        assert result["succeeded"], f"{number} was applied twice"
                        break
                    except CoveyError as error:
                        self.errors.append(error.code)
                        if error.code not in RETRYABLE_CODES or self._stop_requested.is_set():
                            return
                with self._wrote:
                    self.acknowledged = number
                    self._wrote.notify_all()
                await asyncio.sleep(PAUSE_SECONDS)

    def wait_for_more(self, count: int = 20) -> None:
        """Wait for this many more acknowledgements."""
        with self._wrote:
            wanted = self.acknowledged + count
            assert self._wrote.wait_for(lambda: self.acknowledged >= wanted, 30), self.errors[-5:]

    def stop(self) -> None:
        self._stop_requested.set()
        self.join(30)
        assert set(self.errors) <= set(RETRYABLE_CODES), self.errors


@contextmanager
def writing(node: Node, prefix: str) -> Iterator[Writer]:
    """Write during the block, and check afterwards that every node has all acknowledged writes."""
    writer = Writer(node, prefix)
    writer.start()
    try:
        writer.wait_for_more()
        yield writer
        writer.wait_for_more()
    finally:
        writer.stop()
    listed = node.call("registry", "ls", prefix=f"{prefix}/", limit=100_000)["items"]
    stored_values = {item["value"] for item in listed}
    assert set(range(1, writer.acknowledged + 1)) <= stored_values


class Votes(threading.Thread):
    """Two group members on two nodes vote on consecutive numbers, and both approve each."""

    def __init__(self, nodes: list[Node]) -> None:
        super().__init__(daemon=True)
        self.nodes = nodes
        self.outcomes: list[str] = []  # For each number, "decided" or an error code.
        self.seen: list[list[int]] = [[], []]  # The decisions that each member received.
        self._stop_requested = threading.Event()
        self._outcome_added = threading.Condition()

    def run(self) -> None:
        asyncio.run(self._vote())

    async def _vote(self) -> None:
        async with AsyncExitStack() as stack:
            groups = []
            for node in self.nodes:
                bus = await stack.enter_async_context(connect(str(node.state)))
                groups.append(await stack.enter_async_context(bus.group("test.votes")))
                groups[-1].vote(lambda proposal: "approve")
            listeners = [
                asyncio.create_task(self._collect_decisions(*membership))
                for membership in zip(groups, self.seen, strict=True)
            ]
            while not self._stop_requested.is_set() or self.outcomes[-1] != "decided":
                try:
                    await groups[0].propose(len(self.outcomes), deadline=10.0)
                    outcome = "decided"
                except CoveyError as error:
                    outcome = error.code
                with self._outcome_added:
                    self.outcomes.append(outcome)
                    self._outcome_added.notify_all()
            last = len(self.outcomes) - 1
            while not all(seen and seen[-1] == last for seen in self.seen):
                await asyncio.wait(listeners, timeout=0.01)
            for task in listeners:
                task.cancel()

    @staticmethod
    async def _collect_decisions(group: Group, seen: list[int]) -> None:
        async for event in group:
            if event.kind == "decided":
                seen.append(event.body)

    def wait_for_more(self, count: int = 5) -> None:
        """Wait for this many more decisions."""
        with self._outcome_added:
            wanted = self.outcomes.count("decided") + count
            assert self._outcome_added.wait_for(lambda: self.outcomes.count("decided") >= wanted, 30), self.outcomes[
                -5:
            ]

    def stop(self) -> None:
        """Stop, and check that the members received the same decisions and that they match the proposer's results."""
        self._stop_requested.set()
        self.join(30)
        assert self.seen[0] == self.seen[1] == sorted(set(self.seen[0])), self.seen
        for number, outcome in enumerate(self.outcomes):
            if outcome == "decided":
                assert number in self.seen[0], f"{number} was reported as decided, but no member received it"
            elif outcome != "core.timeout":  # After a timeout, the outcome is unknown.
                assert outcome in ("groups.coordinator_changed", "groups.frozen"), outcome
                assert number not in self.seen[0], f"{outcome}, but the members received {number} as decided"


def test_writes_and_votes_continue_when_the_primary_is_killed(three_servers: Cluster) -> None:
    """Its node also coordinates the groups, so it may die at any point of a vote."""
    before = status(three_servers[1])
    dead, other = three_servers[before["primary"]], three_servers[before["primary"] % 3 + 1]
    votes = Votes([other, three_servers[(before["primary"] + 1) % 3 + 1]])
    votes.start()
    with writing(other, "/app/killed") as writer:
        votes.wait_for_more()
        dead.kill()
        writer.wait_for_more()
        seen = other.wait(
            "the killed node to leave the view", lambda result: dead.number not in result["view"]["members"], seconds=30
        )
        assert seen["quorate"] and seen["view"]["id"][0] > before["epoch"], (
            "the new primary's node must have proposed the view"
        )
        groups = other.wait(
            "its membership to end",
            lambda result: len(result["members"]) == 2,
            ask=("groups", "show"),
            name="sys.registry",
        )
        assert {member["node"] for member in groups["members"]} == {1, 2, 3} - {dead.number}
        votes.wait_for_more()
        votes.stop()
        dead.start()
        dead.wait_online()
    after = status(dead)
    assert after["primary"] != dead.number and after["epoch"] > before["epoch"]
    wait_for_three_voters(three_servers)
    timeline = dead.call("dcm", "node_boot_log")
    assert out_of_order(timeline) == []
    steps = {line["step"]: line for line in timeline}
    assert f"at primary {after['primary_name']}" in steps[5]["event"] and steps[16]["how"] == "done"


def test_a_hung_primary_is_replaced_and_steps_down_when_it_resumes(three_servers: Cluster) -> None:
    before = status(three_servers[1])
    hung, other = three_servers[before["primary"]], three_servers[before["primary"] % 3 + 1]
    processes = hung.processes()
    with writing(other, "/app/frozen") as writer:
        for pid in processes:
            os.kill(pid, signal.SIGSTOP)
        try:
            writer.wait_for_more()
        finally:
            for pid in processes:
                os.kill(pid, signal.SIGCONT)
        assert hung.call("registry", "get", key="/app/frozen/1", timeout=20.0)["value"] == 1
    wait_for_three_voters(three_servers)
    assert status(hung)["epoch"] > before["epoch"]


def test_a_primary_that_shuts_down_offers_leadership_and_writes_continue(three_servers: Cluster) -> None:
    """A busy host may delay the successor, so `test_primary_shutdown.py` checks the transfer itself."""
    primary = three_servers[status(three_servers[1])["primary"]]
    other = three_servers[primary.number % 3 + 1]
    logged = len(primary.log.read_text())
    with writing(other, "/app/ended") as writer:
        assert primary.stop() == 0
        writer.wait_for_more()
        primary.start()
        primary.wait_online()
    wait_for_three_voters(three_servers)
    assert re.search("took over as the primary|no other server took over within", primary.log.read_text()[logged:])


def test_a_minority_serves_stale_reads_and_no_writes(three_servers: Cluster) -> None:
    first, *others = three_servers
    first.call("registry", "put", key="/app/minority", value="before")
    stale_read = {"key": "/app/minority", "consistency": "stale"}
    first.wait(
        "the local replica to catch up",
        lambda result: result["value"] == "before",
        ask=("registry", "get"),
        **stale_read,
    )
    for node in others:
        node.kill()
    first.wait("the loss of the primary", lambda result: result["primary"] is None, ask=("registry", "status"))
    deadline = time.monotonic() + 60
    while (result := read_error(first)) != ("registry.no_quorum", True):
        assert time.monotonic() < deadline, result
    response = first.covey("registry", "put", "/app/minority", "after", "-o", "json")
    assert response.code == 6 and "a majority of the servers is unreachable or damaged" in response.error["message"]
    assert first.covey("registry", "get", "/app/minority").code == 6
    stale = first.covey("registry", "get", "/app/minority", "--consistency", "stale", "-o", "json").data
    assert (stale["value"], stale["consistency"]) == ("before", "stale")
    for node in others:
        node.start()
    for node in others:
        node.wait_online()
    wait_for_three_voters(three_servers)
    assert first.call("registry", "get", key="/app/minority")["value"] == "before"


def read_error(node: Node, key: str = "/app/minority") -> tuple[str, bool]:
    """Return the error code of a read, and whether it came without waiting for an election."""
    start_time = time.monotonic()
    try:
        node.call("registry", "get", key=key, timeout=5.0)
    except CoveyError as error:
        return error.code, time.monotonic() - start_time < 1.0
    return "", False


def test_servers_are_added_and_removed_under_writes(three_servers: Cluster) -> None:
    first, two, _ = three_servers
    with writing(two, "/app/changed") as writer:
        for removed in ("3", "1"):
            assert first.covey("registry", "undefine-server", removed).code == 0
            writer.wait_for_more(5)
        alone = two.wait("a single server", lambda result: len(result["servers"]) == 1, ask=("registry", "status"))
        assert alone["primary"] == 2 and alone["tolerates"] == 0
        last = two.covey("registry", "undefine-server", "2", "-o", "json")
        assert last.code == 5 and "the last registry server" in last.error["message"]
        definition = first.covey("registry", "define-server", "n1", "3", "--wait", "-o", "json")
        assert {server["state"] for server in definition.data["servers"]} == {"primary", "follower"}
    refusal = first.covey("node", "undefine", "3", "--yes", "-o", "json")
    assert refusal.code == 5 and "covey registry undefine-server n3" in refusal.error["hint"]
    for node in three_servers:
        node.wait(
            "its own list of servers",
            lambda local: sorted(local["servers"]) == [1, 2, 3] and not local["learners"],
            ask=("dcm", "local"),
        )
    wait_for_three_voters(three_servers)


def test_a_server_can_be_taken_offline_and_online(three_servers: Cluster) -> None:
    first = three_servers[1]
    assert first.covey("registry", "offline", "3", "--wait", "-o", "json").code == 0
    second = first.covey("registry", "offline", "2", "-o", "json")
    assert second.code == 5 and "would lose its quorum" in second.error["message"]
    assert three_servers[3].call("registry", "get", key="/cluster/definition")["value"]["name"] == "lab", (
        "it is a client now"
    )
    three_servers[3].wait("the stop to be recorded", lambda local: local["stopped"] == [3], ask=("dcm", "local"))
    forced = first.covey("registry", "offline", "2", "--force", "-o", "json")
    assert forced.code == 0, forced
    block_until(lambda: read_error(first, "/cluster/definition")[0] == "registry.no_quorum", "the loss of quorum")
    for number in ("2", "3"):  # The first of them completes the quorum that its own start needs.
        started = first.covey("registry", "online", number, "--wait", "-o", "json")
        assert started.code == 0, started
    wait_for_three_voters(three_servers)


def replica_directory_of(node: Node) -> Path:
    return Path(node.call("dcm", "local")["folder"]) / "configuration" / "registry"


def test_a_deleted_replica_is_rebuilt(three_servers: Cluster) -> None:
    primary = status(three_servers[1])["primary"]
    lost, other = three_servers[primary % 3 + 1], three_servers[primary]
    directory = replica_directory_of(lost)
    lost.kill()
    shutil.rmtree(directory)
    other.call("registry", "put", key="/app/lost", value="there")
    lost.start()
    lost.wait_online()
    wait_for_three_voters(three_servers)
    wait_for_log(lost.log, f"{directory} is corrupt at byte 0: the replica's directory is missing")
    assert lost.call("registry", "get", key="/app/lost", consistency="stale")["value"] == "there"
    assert list(directory.glob("snapshot-*"))
