"""The cluster file on three real daemons, judged by what a real nginx responds."""

import os
import shutil
import signal
import socket
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from covey.testing import Cluster, running_cluster

EXAMPLE = Path(__file__).parents[1]

pytestmark = pytest.mark.skipif(not shutil.which("nginx"), reason="nginx is not installed")


@dataclass
class Shop:
    cluster: Cluster
    directory: Path
    listen: str

    def apply(self, greeting: str, *options: str) -> str:
        text = (EXAMPLE / "cluster.yaml").read_text().replace("/etc/nginx", str(self.directory))
        path = self.directory / "cluster.yaml"
        path.write_text(text.replace("127.0.0.1:8000", self.listen).replace("hello", greeting))
        return self.run("apply", str(path), *options)

    def roll_back(self, *options: str) -> None:
        versions = [each["version"] for each in self.cluster[2].call("dcm", "cluster_history")]
        self.run("rollback", str(max(versions) - 1), "--yes", *options)

    def run(self, *words: str) -> str:
        answer = self.cluster[2].covey("cluster", *words)
        assert answer.code == 0, answer
        return answer.out

    def serves(self, greeting: str) -> bool:
        """Return whether nginx reaches the backend of each node."""
        responses = set()
        for _ in range(6):
            with suppress(OSError), urllib.request.urlopen(f"http://{self.listen}/", timeout=5) as response:
                responses.add(response.read().decode())
        return responses == {f"{greeting} from {node.name}\n" for node in self.cluster}

    def read_config(self) -> str:
        path = self.directory / "shop.conf"
        return path.read_text() if path.exists() else ""

    def settles(self, greeting: str) -> bool:
        """Return whether nginx serves a greeting and nothing is left to do. A lost turn waits for a retry."""
        if self.cluster[2].call("resources", "rollout_status")["state"] == "halted":
            self.cluster[2].call("resources", "rollout_retry")
        return self.serves(greeting) and self.cluster[2].covey("cluster", "drift").code == 0


def wait_until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 90
    while not holds():
        assert time.monotonic() < deadline, "the condition did not come to hold"
        time.sleep(0.02)


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    shutil.copy(EXAMPLE / "shop.conf.j2", tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        listen = f"127.0.0.1:{probe.getsockname()[1]}"
    with running_cluster(3, servers=3) as cluster:
        try:
            yield Shop(cluster, tmp_path, listen)
        finally:
            for path in cluster[1].state.glob("plugin-data/backends/*.pid"):
                os.kill(int(path.read_text()), signal.SIGTERM)


def test_nginx_follows_the_ports_through_an_apply_a_change_and_a_rollback(shop: Shop) -> None:
    assert "web.Port on all nodes: known after apply" in shop.apply("hello", "--plan")
    shop.apply("hello")
    assert shop.serves("hello")
    first = shop.read_config()
    shop.apply("hi")
    assert shop.read_config() != first
    wait_until(lambda: shop.serves("hi"))  # nginx reloads in the background.
    shop.roll_back()
    wait_until(lambda: shop.settles("hello"))


def test_a_node_that_is_down_keeps_its_entry_and_returns_with_a_new_port(shop: Shop) -> None:
    shop.apply("hello")
    config = shop.read_config()
    shop.cluster[3].kill()
    shop.cluster[1].wait("n3 to be offline", lambda status: sum(n["state"] == "online" for n in status["nodes"]) == 2)
    shop.cluster[1].call("resources", "declared", fresh=True)
    assert shop.read_config() == config
    shop.cluster[3].start()
    wait_until(lambda: shop.settles("hello"))


STEPS: dict[str, Callable[[Shop], object]] = {
    "the apply is stored": lambda shop: True,
    "a backend runs": lambda shop: "web" in shop.cluster[2].covey("resource", "ls", "Backend").out,
    "the upstreams are written": Shop.read_config,
    "nginx runs": lambda shop: list(shop.cluster[1].state.glob("plugin-data/backends/*.pid")),
}


@pytest.mark.parametrize("step", STEPS)
def test_the_first_apply_survives_a_crash(shop: Shop, step: str) -> None:
    shop.apply("hello", "--no-wait")
    wait_until(lambda: STEPS[step](shop))
    shop.cluster[1].kill()
    shop.cluster[1].start()
    wait_until(lambda: shop.settles("hello"))


def test_a_change_and_its_rollback_survive_crashes(shop: Shop) -> None:
    shop.apply("hello")
    for number in (1, 3):
        for greeting in ("hi", "hello"):
            before = shop.read_config()
            if greeting == "hi":
                shop.apply(greeting, "--no-wait")
            else:
                shop.roll_back("--no-wait")
            wait_until(lambda before=before: shop.read_config() != before)
            shop.cluster[number].kill()
            shop.cluster[number].start()
            wait_until(lambda greeting=greeting: shop.settles(greeting))
