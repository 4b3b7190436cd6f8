"""A condition on a real file system that is filled and emptied, while the processes that monitor it are killed."""

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Cluster
from support.http_receiver import Receiver, http_receiver
from support.waiting import block_until

pytestmark = pytest.mark.cluster

CONDITIONS = """\
covey: 1
conditions:
  full:
    class: FileSystem
    select: 'MountPoint == "{mount}"'
    event: 'PercentUsed > 90'
    rearm: 'PercentUsed < 80'
    severity: critical
    responses: [note, chat]
responses:
  note: {{command: [/bin/sh, -c, 'cat >> {notes}; echo " $COVEY_WHAT $COVEY_VALUE_PercentUsed" >> {notes}'], on: both}}
  chat: {{webhook: '{url}', on: both}}
"""


@pytest.fixture
def mount(tmp_path: Path) -> Iterator[Path]:
    """A file system of 8 MiB in memory."""
    directory = tmp_path / "disk"
    directory.mkdir()
    words = ["mount", "-t", "tmpfs", "-o", "size=8m", "covey", str(directory)]
    if subprocess.run(words, capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a tmpfs")
    yield directory
    subprocess.run(["umount", "--lazy", str(directory)], check=True)


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    """A receiver that is down at first."""
    with http_receiver() as server:
        server.status = 503
        yield server


def test_an_alert_fires_and_rearms_once_although_its_processes_are_killed(
    nodes: Callable[..., Cluster], mount: Path, tmp_path: Path, receiver: Receiver
) -> None:
    cluster = nodes(1, "process", hardware=True)
    with cluster[1].file.open("a") as file:
        file.write("controllers: {filesystem: {poll: 1s}}\n")
    cluster.up()
    node, notes = cluster[1], tmp_path / "notes"
    (tmp_path / "conditions.yaml").write_text(CONDITIONS.format(mount=mount, notes=notes, url=receiver.url))
    assert node.covey("condition", "define", str(tmp_path / "conditions.yaml")).code == 0

    def wait_for(state: str, transition_count: int) -> None:
        def has_state(value: Any) -> bool:
            last = [transition for record in value["records"] for transition in record["last"]]
            finished = len(last) == transition_count and "note" not in last[-1].get("due", ())
            return finished and last[-1]["what"] == state

        node.wait(f"the condition to have {state}", has_state, ask=("resources", "condition_show"), name="full")

    (mount / "fill").write_bytes(bytes(7_900_000))
    wait_for("fired", 1)
    status = "response chat is failing on node n1: HTTP 503"
    block_until(lambda: status in node.covey("condition", "ls").out, "the failure to be listed")
    for name in ("covey:controlle", "covey:resources"):  # Process names are truncated to 15 characters.
        (pid,) = [pid for pid, value in node.processes().items() if value == name]
        os.kill(pid, signal.SIGKILL)
    block_until(lambda: "covey:resources" in node.processes().values(), "the restart")
    (mount / "fill").unlink()
    wait_for("rearmed", 2)
    receiver.status = 200
    block_until(lambda: len(receiver.accepted()) == 2, "the webhook's retry", 60)
    assert [body["state"] for body in receiver.accepted()] == ["fired", "rearmed"]

    lines = [line.rpartition("} ") for line in notes.read_text().splitlines()]
    assert [words.split() for _, _, words in lines] == [["fired", "95"], ["rearmed", "0"]]
    payload = json.loads(lines[0][0] + "}")
    assert (payload["condition"], payload["severity"], payload["key"]) == (
        "full",
        "critical",
        {"MountPoint": str(mount)},
    )
