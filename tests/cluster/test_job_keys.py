"""Keys on the command line, and their order through a restore that gives every registry key a new revision."""

from collections.abc import Callable

import covey
import pytest
from covey.testing import PATIENCE, Cluster
from support.registry.etcd import needs_etcd, running_etcd


@needs_etcd
@pytest.mark.extended
def test_the_jobs_of_a_key_keep_their_order_through_a_restore_to_etcd(nodes: Callable[..., Cluster]) -> None:
    lab = nodes(1)
    lab.up()
    (node,) = lab

    def run(*words: str) -> str:
        process = node.covey(*words)
        assert process.code == 0, process
        return " ".join(process.out.split())

    def handle(body: str) -> None:
        handled.append(body)

    handled: list[str] = []
    key = ("--key", "doc \x1b[2J")
    run("queue", "subscribe", "q", "topic")
    run("queue", "put", "q", "0", "--id", "old", *key)
    run("queue", "put", "q", "1", "--id", "first", *key, "--replace")
    run("queue", "put", "q", "2", "--id", "delayed", "--delay", "1s", *key)  # The dispatcher stores its state.
    run("publish", "topic", "3", "--durable", *key)
    assert "waits for first, which has the same key" in run("queue", "show", "q", "delayed").lower().replace(":", "")
    assert "HELD UP" in run("queue", "ls")
    listing = run("queue", "ls", "q")
    assert "KEY WAITS FOR" in listing and "\x1b" not in listing
    assert node.covey("queue", "put", "q", "--replace").code == node.covey("publish", "topic", *key).code == 2

    backup = str(lab.folder / "backup")
    run("registry", "backup", backup)
    node.stop()
    with running_etcd() as etcd:
        etcd.configure(lab)
        node.state.rename(lab.folder / "embedded")
        run("registry", "restore", backup, "--node", str(node.file), "--yes")
        node.start()
        node.wait_online()
        run("cluster", "resume", "--yes")
        with covey.connect_sync(node.state) as bus:
            last = bus.queue("q").put("4", key=key[1])
            with bus.queue("q").work(handle, concurrency=4):
                last.result(PATIENCE)
        node.stop()
    assert handled == list("1234")
