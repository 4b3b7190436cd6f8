"""Scheduled backups on real daemons, and the recovery from them that docs/operate/backups.md describes."""

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from covey.testing import Cluster, Node
from support.dcm.enrolling_nodes import configure, formed, generating_keys, wipe
from support.failover.flags import Flags
from support.waiting import block_until

pytestmark = pytest.mark.cluster


def backed_up(node: Node, generation: int | None = None, copies: int = 3) -> list[dict[str, Any]]:
    """Wait until this many nodes have a backup, of this generation if one is given. Return the newest of each."""

    def holds(schedules: Any) -> bool:
        if not schedules or schedules[0]["copies"] != copies:
            return False
        return all(generation in (None, each["files"][0]["incarnation"][0]) for each in schedules[0]["nodes"])

    return [each["files"][0] for each in node.wait("the backups", holds, 90, ask=("backups", "ls"))[0]["nodes"]]


def complete_listing(node: Node, *options: str) -> str:
    """Return the output of `covey registry backups`, or "" if a node took longer to respond than that waits."""
    listing = node.covey("registry", "backups", *options).out
    return "" if "unknown" in listing or '"responded": false' in listing else listing


def apply(node: Node, path: Path, **sections: Any) -> None:
    path.write_text(json.dumps({"covey": 1, **sections}))
    result = node.covey("cluster", "apply", str(path))
    assert result.code == 0, result.err


def test_a_cluster_is_recovered_after_every_state_directory_was_lost(nodes: Callable[..., Cluster]) -> None:
    """Only the node files, the cluster secret and the scheduled backups are left. The nodes' keys are lost too."""
    first, second = cluster = nodes(2)
    generating_keys(cluster)
    configure(cluster, servers=2)
    for node in cluster:
        node.start()
    original = formed(first, "n1 n2", "n1 n2")["id"]
    cluster.wait_ready()
    first.call("registry", "put", key="/app/kept", value=42)
    directory = str(cluster.folder / "backups")
    apply(first, cluster.folder / "cluster.yaml", backups={"nightly": {"directory": directory, "every": "24h"}})
    backed_up(first, copies=2)

    for node in cluster:
        wipe(node)
        (node.state / "plugin-data/inbox").mkdir(parents=True)  # The manual's recovery leaves this in place.
        (node.state / "plugin-data/inbox/letter").write_text("kept")
    restored = first.covey("registry", "restore", directory, "--node", str(first.file), "--yes")
    assert restored.code == 0, restored.err
    for node in cluster:
        node.start()
    assert formed(first, "n1 n2", "n1 n2")["id"] == original
    cluster.wait_ready()
    assert second.call("registry", "get", key="/app/kept")["value"] == 42
    assert [(node.state / "plugin-data/inbox/letter").read_text() for node in cluster] == ["kept", "kept"]
    cron_job = second.covey("lock", "cron", "--no-wait", "--conflict-exit-code", "0", "true")
    assert cron_job.code == 5 and "held after a restore" in cron_job.err
    resumed = first.covey("cluster", "resume", "--yes")
    assert resumed.code == 0, resumed.err
    backed_up(first, first.call("registry", "status")["incarnation"][0], copies=2)


@pytest.mark.extended
def test_services_and_alerts_are_recovered_although_an_empty_cluster_has_formed(start_flags) -> None:
    flags: Flags = start_flags(3, up=False)
    cluster, directory, file = flags.cluster, flags.folder / "backups", flags.folder / "cluster.yaml"
    generating_keys(cluster)
    configure(cluster, servers=3)
    first, second, third = cluster
    for node in cluster:
        node.start()
    original = formed(first, "n1 n2 n3", "n1 n2 n3")["id"]
    cluster.wait_ready()
    first.call("registry", "put", key="/app/kept", value=42)
    service = {
        "resources": [{"class": "Flag", "key": "a"}],
        "nodes": ["n2", "n3"],
        "lease": "8s",
        "fence": "none",
        "stop_timeout": "1s",
    }
    settings = {
        "failover": {"web": service},
        "conditions": {"raised": {"class": "Flag", "event": 'Name == "b" && Running', "responses": ["mark"]}},
        "responses": {"mark": {"command": ["touch", str(flags.folder / "alerted")]}},
    }
    apply(first, file, **settings)
    flags.wait(first, "running", "n2")  # The backup then has the service's lease.
    schedule = {"nightly": {"directory": str(directory), "every": "24h", "keep": 1}}
    apply(first, file, **settings, backups=schedule)
    good = backed_up(first)
    listing = block_until(lambda: complete_listing(first), "all nodes to respond")
    assert all(Path(each["file"]).name in listing for each in good)
    listing = block_until(lambda: complete_listing(first, "-o", "json"), "all nodes to respond")
    assert json.loads(listing)["data"][0]["copies"] == 3
    assert len(first.covey("registry", "backups", str(directory), "-o", "json").data["files"]) == 3
    dumped = first.covey("cluster", "dump").out

    # A spare host cannot start a second copy of the running cluster.
    spare = flags.folder / "spare.yaml"
    address = first.adapters[0].replace(".1/", ".9/")
    spare.write_text(first.file.read_text().replace(", ".join(first.adapters), address).replace("n1\n", "spare\n"))
    words = ("--state", str(flags.folder / "spare"), "registry", "restore", good[0]["file"], "--node", str(spare))
    refused = first.covey(*words, "--yes")
    assert refused.code == 5 and "prod is still running on n1, n2, n3" in refused.err, refused.err

    # The keys are lost too. The daemons restart and form an empty cluster, which somebody gives the same schedule.
    for node in cluster:
        flags.power_off(node)
        shutil.rmtree(node.state)
    for node in cluster:
        node.start()
    assert formed(first, "n1 n2 n3", "n1 n2 n3")["id"] != original
    apply(first, file, backups=schedule)
    empty = backed_up(first)
    assert {str(path) for path in directory.iterdir()} == {each["file"] for each in good + empty}

    # Each refusal names the next step.
    first.stop()
    options = ("--node", str(first.file), "--yes")
    choices = re.findall(r"(/\S+\.backup):", first.covey("registry", "restore", str(directory), *options).err)
    assert len(choices) == 2 and choices[0] in [each["file"] for each in good]
    assert "move this directory's contents away" in first.covey("registry", "restore", choices[0], *options).err
    shutil.rmtree(first.state)
    restored = first.covey("registry", "restore", choices[0], *options)
    assert restored.code == 0 and "warning" not in restored.err, restored.err  # The others are in another cluster.
    first.start()

    # One of the others is emptied, as the manual says. The last stays in the empty cluster, and follows the hint.
    third.stop()
    shutil.rmtree(third.state)
    third.start()
    commands = re.findall(r"`covey (node .*?)`", restored.err)
    assert commands == ["node offline --wait", "node forget prod"]
    second.wait("the loss of the quorum", lambda status: not status["quorate"])
    for command in commands:
        result = second.covey(*command.split(), *(["--yes"] if "forget" in command else []))
        assert result.code == 0, result.err
    assert formed(first, "n1 n2 n3", "n1 n2 n3")["id"] == original

    assert third.call("registry", "get", key="/app/kept")["value"] == 42
    assert first.covey("cluster", "dump").out == dumped
    assert not flags.active and first.covey("cluster", "resume").code == 0
    flags.wait_for_row(first, lambda row: row["state"] == "running" and len(flags.active) == 1)
    cluster.wait_ready()
    (flags.folder / "on" / "n3.b").touch()
    assert first.covey("resource", "ls", "Flag", "--fresh").code == 0
    first.wait("the alert's response", lambda _: (flags.folder / "alerted").exists())
    backed_up(first, first.call("registry", "status")["incarnation"][0])
    assert all(Path(each["file"]).exists() for each in good)
    assert not [finding for finding in first.call("dcm", "doctor", timeout=60) if "backup" in finding["code"]]

    # Without a quorum, only a stale backup is possible.
    flags.power_off(second)
    flags.power_off(third)
    rescue = str(flags.folder / "rescue.backup")
    assert first.covey("registry", "backup", rescue, "--consistency", "stale").code == 0
    assert first.covey("registry", "backup", "--check", rescue, "-o", "json").data["consistency"] == "stale"
    assert "warning: this is a stale backup" in first.covey("registry", "restore", rescue, "--check", *options).err
