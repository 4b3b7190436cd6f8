"""Record a snapshot of retained events and its journal, as a crash would leave them. See make_fixtures.py."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import covey
from covey.bus.server.events.retained_files import MAX_SAVED_BYTES
from covey.testing import Cluster
from support.waiting import block_until
from upgrade.recording import check_anonymous, write_node_file


def record_retained_events(target: Path) -> None:
    """The journal replaces one event of the snapshot, removes one, and adds one."""
    target.mkdir()
    with closing(Cluster(1)) as cluster:
        node = cluster[1]
        write_node_file(node)
        node.start()
        node.wait_ready()
        files = snapshot, journal = node.state / "run/last", node.state / "run/last.journal"
        with covey.connect_sync(node.state, name="shop") as bus:

            def publish(topic: str, body: object) -> None:
                with covey.headers({"tenant": "acme", "topic": topic}):
                    bus.publish(topic, body)

            for topic in ("app.kept", "app.replaced", "app.removed"):
                publish(topic, "first")
            block_until(lambda: snapshot.exists() and b"app.removed" in snapshot.read_bytes(), "the snapshot")
            publish("app.removed", os.urandom(MAX_SAVED_BYTES + 1))  # This is too large to be saved.
            publish("app.replaced", "second")
            publish("app.added", "second")
            block_until(lambda: journal.exists() and b"app.added" in journal.read_bytes(), "the journal")
            for file in files:
                shutil.copy(file, target)
        assert node.stop() == 0
        check_anonymous(node, *target.iterdir())
