"""Two brokers in network namespaces, whose link through a switch is interrupted and restored."""

import json
import os
import queue
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
from covey.bus.peers.session import PEER_TIMEOUT_SECONDS
from support.nodes.netns_cluster import can_build_network, ip

NODE_PROGRAM = Path(__file__).parent.parent / "support" / "nodes" / "netns_node.py"
PORT = 7400


pytestmark = pytest.mark.skipif(not can_build_network(), reason="needs root, ip(8), namespaces, veth and bridge")


class Switch:
    """A namespace with a bridge, and one namespace for each of two nodes that are attached to it."""

    def __init__(self) -> None:
        self.names = {number: f"cv{os.getpid()}n{number}" for number in (0, 1, 2)}

    def create(self) -> None:
        switch = self.names[0]
        for name in self.names.values():
            ip("netns", "add", name)
            ip("-n", name, "link", "set", "lo", "up")
        ip("-n", switch, "link", "add", "br0", "type", "bridge")
        ip("-n", switch, "link", "set", "br0", "up")
        for number in (1, 2):
            node = self.names[number]
            ip("-n", switch, "link", "add", f"p{number}", "type", "veth", "peer", "name", "eth0", "netns", node)
            ip("-n", switch, "link", "set", f"p{number}", "master", "br0", "up")
            ip("-n", node, "addr", "add", f"10.77.1.{number}/24", "dev", "eth0")
            ip("-n", node, "link", "set", "eth0", "up")

    def disconnect(self, failure: str) -> None:
        """Disconnect node 1. With `carrier` its interface loses the carrier, and with `silent` it does not."""
        ip("-n", self.names[0], "link", "set", "p1", *(["down"] if failure == "carrier" else ["nomaster"]))

    def reconnect(self, failure: str) -> None:
        ip("-n", self.names[0], "link", "set", "p1", *(["up"] if failure == "carrier" else ["master", "br0"]))

    def remove(self) -> None:
        for name in self.names.values():
            with suppress(subprocess.CalledProcessError):
                ip("netns", "del", name)


class Node:
    """A node's process and the events that it has printed."""

    def __init__(self, switch: Switch, directory: Path, number: int) -> None:
        argv = ["ip", "netns", "exec", switch.names[number], sys.executable, str(NODE_PROGRAM), str(directory)]
        self.process = subprocess.Popen(
            [*argv, str(number), str(PORT)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
        )
        self.events: list[dict[str, Any]] = []
        self._lines: queue.Queue[str] = queue.Queue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def wait_for(self, condition: Callable[[dict[str, Any]], bool], timeout: float) -> dict[str, Any]:
        """Read events until one meets the condition, and return it."""
        deadline = monotonic() + timeout
        while True:
            try:
                event = json.loads(self._lines.get(timeout=max(0.01, deadline - monotonic())))
            except queue.Empty:
                raise AssertionError(f"not within {timeout} s; last events: {self.events[-10:]}") from None
            self.events.append(event)
            if condition(event):
                return event

    def finish(self) -> dict[str, Any]:
        assert self.process.stdin
        self.process.stdin.close()
        return self.wait_for(lambda event: event["kind"] == "end", 20.0)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._reader.join()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe:
                with suppress(BrokenPipeError):
                    pipe.close()

    def _read(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            self._lines.put(line)


@pytest.fixture
def switch() -> Iterator[Switch]:
    switch = Switch()
    try:
        switch.create()
        yield switch
    finally:
        switch.remove()


@pytest.fixture
def nodes(switch: Switch, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Node, Node]]:
    directory = Path(f"/tmp/cv{os.getpid()}")  # A socket's path is limited to 107 bytes.
    first, second = Node(switch, directory, 1), Node(switch, directory, 2)
    try:
        for node in (first, second):
            node.wait_for(lambda event: event["kind"] == "succeeded", 30.0)
        yield first, second
    finally:
        first.kill()
        second.kill()
        shutil.rmtree(directory, ignore_errors=True)


def is_peer_event(state: str) -> Callable[[dict[str, Any]], bool]:
    return lambda event: event["kind"] == "peer" and event["state"] == state


def assert_exactly_once(first: dict[str, Any], second: dict[str, Any]) -> None:
    """Assert that no call was handled twice or out of order, and that every successful call was handled."""
    for caller, callee in ((first, second), (second, first)):
        assert callee["received"] == sorted(set(callee["received"]))
        assert set(caller["succeeded"]) <= set(callee["received"])
        assert len(caller["succeeded"]) > 50, caller


@pytest.mark.parametrize("failure", ["silent", "carrier"])
def test_link_loss_is_reported_on_both_sides_and_traffic_resumes(
    switch: Switch, nodes: tuple[Node, Node], failure: str
) -> None:
    switch.disconnect(failure)
    for node in nodes:
        node.wait_for(is_peer_event("down"), PEER_TIMEOUT_SECONDS + 20.0)
        assert node.wait_for(lambda event: event["kind"] == "failed", 30.0)["code"] == "bus.unreachable"
    switch.reconnect(failure)
    reconnected = monotonic()
    for node in nodes:
        resumed = node.wait_for(lambda event: event["kind"] == "succeeded" and event["at"] > reconnected, 15.0)
        target = resumed["count"] + 100
        node.wait_for(lambda event, target=target: event["kind"] == "succeeded" and event["count"] >= target, 15.0)
    assert_exactly_once(nodes[0].finish(), nodes[1].finish())


def test_short_interruption_is_not_reported_and_loses_no_call(switch: Switch, nodes: tuple[Node, Node]) -> None:
    # TCP retransmits after 0.2, 0.6, 1.4 and 3 s. If it misses the last of these, the session times out.
    switch.disconnect("silent")
    with pytest.raises(AssertionError, match="not within"):
        nodes[0].wait_for(is_peer_event("down"), 1.0)
    switch.reconnect("silent")
    with pytest.raises(AssertionError, match="not within"):
        nodes[0].wait_for(is_peer_event("down"), 4.0)
    end_time = monotonic()
    first, second = nodes[0].finish(), nodes[1].finish()
    assert_exactly_once(first, second)
    for node, caller, callee in ((nodes[0], first, second), (nodes[1], second, first)):
        first_count = caller["succeeded"][0]  # Earlier calls failed because the peer was not up yet.
        failed = [event for event in node.events if event["kind"] == "failed" and event["count"] > first_count]
        # The nodes exit one after the other, so later failures are expected.
        assert [event for event in failed if event["at"] < end_time] == []
        assert callee["received"] == list(range(first_count, callee["received"][-1] + 1))
