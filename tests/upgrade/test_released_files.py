"""Files written by earlier releases still open. make_fixtures.py writes one directory of them per release."""

import gzip
import hmac
import json
import os
import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from covey.cli.node.systemd_unit import render_packaged_unit
from covey.components.management.failover.guard.files import StartRecord
from covey.components.management.failover.model import messages
from covey.components.records import failover
from covey.testing import Cluster, Node, run_covey, running_cluster
from support.failover.flags import kill_guard, remove_cgroups
from support.nodes.backup_package import KEY, put_backup
from support.registry.etcd import needs_etcd, running_etcd
from support.waiting import block_until
from upgrade.releases import FIXTURES, GUARD_RELEASES, PREVIOUS, RELEASES, V0_1, V0_2, V0_3, V0_5, V0_7, V0_8, since

pytestmark = [pytest.mark.cluster, pytest.mark.system]

SITE = {
    "/app/site/text": "grüße, 世界",
    "/app/site/word": "no",
    "/app/site/nested": {"list": [1, 2.5, None, True]},
    "/app/site/last": 42,
}


def with_releases(*names: str) -> pytest.MarkDecorator:
    """Run a test with the directory of each of these releases."""
    return pytest.mark.parametrize("release", [FIXTURES / name for name in names], ids=names)


def releases_since(first: str) -> pytest.MarkDecorator:
    return with_releases(*since(first))


CI_RELEASES = (V0_1, V0_2, V0_3, V0_5, V0_7, PREVIOUS)
"""CI starts a daemon from the files of these releases, and the extended tests from those of the others."""

all_releases = releases_since(RELEASES[0])


@pytest.fixture
def node() -> Iterator[Node]:
    """A node that has never been started. It has the plugin with which the releases were recorded."""
    with closing(Cluster(1, isolation="inline")) as cluster:
        node = cluster[1]
        put_backup(cluster.folder / "site", (FIXTURES / V0_2 / "description.yaml").read_text())
        node.environment["PYTHONPATH"] = str(cluster.folder / "site")
        yield node
        cluster.show()
        if node.log.exists() and node.ended is None:
            node.kill()
        kill_guard(node.state)
        remove_cgroups(node.state)


def unpack(node: Node, archive: Path, node_file: Path, *, inline: bool = False) -> None:
    """Give the node a release's files. The port changes, so that several test runs can share a host.

    A node reads the same files with either isolation, and an inline node is cheaper.
    """
    subprocess.run(["tar", "-xpf", archive, "-C", node.state.parent], check=True)
    (node.state / "outbox").mkdir()  # The pending responses succeed once this exists.
    text = re.sub(r"(port: |\.\d+:)\d+", rf"\g<1>{node.port}", node_file.read_text())
    node.file.write_text(text.replace("isolation: process", "isolation: inline") if inline else text)


def values(node: Node, prefix: str = "/app/site/") -> dict[str, Any]:
    return {item["key"]: item["value"] for item in node.call("registry", "ls", prefix=prefix)["items"]}


def contains(current: Any, released: Any) -> bool:
    """Return whether two JSON values are equal, apart from keys that only `current` has."""
    if isinstance(current, dict) and isinstance(released, dict):
        return all(key in current and contains(current[key], value) for key, value in released.items())
    if isinstance(current, list) and isinstance(released, list):
        return len(current) == len(released) and all(map(contains, current, released, strict=True))
    return bool(current == released)


def start_and_check(node: Node, release: Path) -> None:
    """The node must come online in the original cluster, with all its data, and accept writes."""
    original = yaml.safe_load((release / "export.yaml").read_bytes())["exported"]
    node.start()
    status = node.wait_online()
    assert (status["name"], status["id"]) == ("lab", original["id"])
    assert values(node) == SITE
    assert values(node, "/app/large") == {"/app/large": "x" * 70_000}
    assert "fast" in [network["name"] for network in node.covey("network", "ls", "-o", "json").data]
    assert node.call("registry", "put", key="/app/new", value=1)["revision"] > original["revision"]
    if release.name in since(V0_2):
        check_lease(node, "/app/leased")  # granted before the snapshot
        check_lease(node, "/app/leased-later")
        check_cluster_file(node, release)
    if release.name in since(V0_3):
        check_history_quota_and_schedule(node, release)


def check_lease(node: Node, key: str) -> None:
    lease = node.call("registry", "lease_ttl", lease=node.call("registry", "get", key=key)["lease"])
    assert (lease["ttl"], lease["keys"]) == (3600, [key])


def check_cluster_file(node: Node, release: Path) -> None:
    assert yaml.safe_load(node.covey("cluster", "dump").out) == yaml.safe_load((release / "cluster.yaml").read_bytes())


def check_dumped_file_changes_nothing(node: Node, release: Path) -> None:
    node.wait_discovered()
    applied = node.covey("cluster", "apply", str(release / "cluster.yaml"), "--prune", "--yes", "-o", "json").data
    assert not applied["changed"], applied


def check_resources_and_services(node: Node) -> None:
    """Set values and alerts are kept, the stopped service starts, and the paused one is adopted without a restart."""
    node.wait_discovered()
    job = node.covey("resource", "show", "Job", KEY, "-o", "json").data["attributes"]
    assert (job["Keep"], job["Labels"]) == (3 * 86_400, {"a": 1})
    (alert,) = node.call("resources", "condition_show", name="kept")["records"]
    assert (alert["state"], len(alert["last"])) == ("fired", 1)

    def wait_for_service(name: str, state: str) -> None:
        node.wait(f"{name} to be {state}", lambda row: row["state"] == state, ask=("failover", "why"), name=name)

    wait_for_service("web", "running")
    wait_for_service("db", "paused")
    assert node.covey("failover", "resume", "db").code == 0
    wait_for_service("db", "running")
    assert (node.state / "web.flag").exists()
    assert (node.state / "db.flag").stat().st_mtime == 0  # as in the archive


def check_output(node: Node, recorded: Path, *words: str) -> None:
    current = node.covey(*words, "-o", "json").data
    assert contains(current, json.loads(recorded.read_text())), current


def check_history_quota_and_schedule(node: Node, release: Path) -> None:
    history = node.covey("cluster", "history", "-o", "json").data
    kept = [version for version in history if not version["command"].startswith("registry restore")]
    assert contains(kept, json.loads((release / "history.json").read_text())), history
    check_output(node, release / "history-diff.json", "cluster", "diff", "1", "2")
    assert node.call("registry", "status")["quota_bytes"] == 2 * 2**30
    (schedule,) = node.wait("the schedule", bool, ask=("backups", "ls"))
    assert (schedule["name"], schedule["every_seconds"], schedule["keep"]) == ("nightly", 12 * 3600, 3)


def check_first_version(node: Node) -> None:
    """The settings of a release that kept no history become its first version."""
    first, *_ = node.wait("the first version", bool, ask=("dcm", "cluster_history"))
    assert (first["version"], first["by"]) == (1, "unknown")
    assert "fast" in [change["name"] for change in first["changes"]]


def check_declaration_and_stopped_service(node: Node) -> None:
    """The declared value is still enforced, and the service that an operator stopped has not been started."""
    assert node.covey("resource", "set", "Job", KEY, "Keep=1d").code == 0
    block_until(
        lambda: node.covey("resource", "show", "Job", KEY, "-o", "json").data["attributes"]["Keep"] == 3 * 86_400,
        "the correction",
    )
    node.wait("batch to be stopped", lambda row: row["state"] == "stopped", ask=("failover", "why"), name="batch")
    assert not (node.state / "batch.flag").exists()


def check_pending_responses(node: Node, recorded: Path) -> None:
    """The very transitions that the release could not deliver are delivered. That of `quorate` is in a local file."""
    for name, at in json.loads(recorded.read_text()).items():
        shown = node.wait(
            f"the response to {name}",
            lambda shown: shown["records"] and not shown["records"][0]["last"][0].get("due"),
            ask=("resources", "condition_show"),
            name=name,
        )
        (record,) = shown["records"]
        assert [transition["at"] for transition in record["last"]] == [at]
        assert len((node.state / "outbox" / name).read_text().splitlines()) == 1


def check_enrolment(node: Node, release: Path) -> None:
    """The released applicant's datagram gets a greeting that the release can verify."""
    recorded = {
        name: bytes.fromhex(data) for name, data in json.loads((release / "enrolment.json").read_text()).items()
    }
    host = yaml.safe_load(node.file.read_text())["node"]["adapters"][0].partition("/")[0]
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(60)
        udp.sendto(recorded["hello"], (host, node.port + 1))
        datagrams = [recorded["hello"], recorded["greeting"], udp.recv(4096)]
    hello, released, current = map(msgspec.msgpack.decode, datagrams)
    secret = node.file.with_name("cluster.secret").read_text().split()[-1]
    for greeting in (released, current):
        covered = ("covey enrol 1", "greeting", hello["key"], hello["nonce"], greeting["status"])
        assert greeting["proof"] == hmac.digest(secret.encode(), msgspec.msgpack.encode(covered), "sha256")
    assert current["type"] == released["type"]
    assert list(current["status"]) == list(released["status"])  # the release encodes them again to check the proof
    assert current["status"]["cluster_id"] == released["status"]["cluster_id"]


@pytest.mark.parametrize(
    "release",
    [
        pytest.param(FIXTURES / name, id=name, marks=() if name in CI_RELEASES else pytest.mark.extended)
        for name in RELEASES
    ],
)
def test_a_node_starts_from_its_node_file_key_and_state_directory(release: Path, node: Node) -> None:
    unpack(node, release / "state.tar.gz", release / "n1.yaml", inline=release.name != PREVIOUS)
    assert any(node.state.rglob("snapshot-*"))
    start_and_check(node, release)
    status = node.call("registry", "status")
    assert status["damaged"] == status["repaired"] == []
    audit = node.covey("log", "audit")
    assert (audit.code, audit.err) == (0, "")
    assert "cluster_define" in audit.out
    if release.name in since(V0_2):
        check_dumped_file_changes_nothing(node, release)
        check_resources_and_services(node)
        check_output(node, release / "class.json", "resource", "class", "Job")
    if release.name in since(V0_3):
        check_output(node, release / "class-3.json", "resource", "class", "Flag")
        check_pending_responses(node, release / "pending.json")
        check_declaration_and_stopped_service(node)
    else:
        check_first_version(node)
    if release.name == PREVIOUS:
        check_enrolment(node, release)


@needs_etcd
@with_releases(V0_2, PREVIOUS)
def test_a_node_starts_from_its_keys_in_etcd(release: Path, node: Node) -> None:
    """All releases have one layout in etcd. The values of each release are also in its state directory."""
    unpack(node, release / "etcd-state.tar.gz", release / "etcd-n1.yaml", inline=True)
    snapshot = node.file.with_name("etcd.snapshot")
    snapshot.write_bytes(gzip.decompress((release / "etcd.snapshot.gz").read_bytes()))
    with running_etcd(start=False) as etcd:
        (member,) = etcd.members
        etcd.ctl("snapshot", "restore", str(snapshot), f"--data-dir={member.state}", f"--name={member.name}",
                 f"--initial-cluster={member.name}={member.peer_url}",
                 f"--initial-advertise-peer-urls={member.peer_url}")  # fmt: skip
        etcd.start()
        etcd.wait()
        node.file.write_text(f"{node.file.read_text()}registry: {json.dumps(etcd.section())}\n")
        node.start()
        assert node.wait_online()["name"] == "lab"
        assert node.call("registry", "status")["engine"] == "etcd"
        assert values(node) == SITE
        check_lease(node, "/app/leased")
        check_cluster_file(node, release)
        check_resources_and_services(node)
        if release.name in since(V0_3):
            assert [row["version"] for row in node.covey("cluster", "history", "-o", "json").data] == [1, 2]
            check_pending_responses(node, release / "etcd-pending.json")
            check_declaration_and_stopped_service(node)


@all_releases
def test_each_backup_is_intact_and_has_a_format_that_is_restored_below(release: Path) -> None:
    for file in [release / "registry.backup", *release.glob("stale-*.backup")]:
        assert int(file.read_bytes().split(maxsplit=2)[1]) in (1, 2, 101, 102)
        result = run_covey(["registry", "backup", "--check", str(file)], os.environ)
        assert result.code == 0, result.err


@with_releases(V0_1, V0_2, PREVIOUS)
def test_a_backup_is_restored(release: Path, node: Node) -> None:
    """The first release wrote format 1, and the second introduced format 2."""
    result = node.covey("registry", "restore", str(release / "registry.backup"), "--node", str(node.file), "--yes")
    assert result.code == 0, result.err
    start_and_check(node, release)


@with_releases(V0_3)
@pytest.mark.parametrize("file_format", [101, 102])
def test_a_stale_backup_is_restored_with_a_warning(release: Path, file_format: int, node: Node) -> None:
    file = release / f"stale-{file_format}.backup"
    assert file.read_bytes().startswith(b"covey-backup %d " % file_format)
    result = node.covey("registry", "restore", str(file), "--node", str(node.file), "--yes")
    assert result.code == 0 and "stale" in result.err.replace(str(file), ""), result.err
    node.start()
    node.wait_online()
    assert values(node) == SITE


@releases_since(V0_3)
def test_a_scheduled_backup_is_found_by_its_name_and_is_intact(release: Path) -> None:
    (file,) = (release / "scheduled").iterdir()
    (listed,) = run_covey(["registry", "backups", str(file.parent), "-o", "json"], os.environ).data["files"]
    assert (listed["schedule"], listed["node"], listed["sequence"]) == ("nightly", "n1", 1)
    assert run_covey(["registry", "backup", "--check", str(file)], os.environ).code == 0


def test_the_export_of_each_release_is_imported() -> None:
    with running_cluster() as (node,):
        for release in RELEASES:
            assert values(node) == {}
            result = node.covey("registry", "import", str(FIXTURES / release / "export.yaml"))
            assert result.code == 0, result.err
            assert values(node) == SITE, release
            for key in SITE:
                node.call("registry", "delete", key=key)


@all_releases
def test_a_recording_is_read(release: Path) -> None:
    result = run_covey(["tap", "read", str(release / "recording.pcapng"), "--payload", "-o", "json"], os.environ)
    request, reply, event, end = map(json.loads, result.out.splitlines())
    assert (request["topic"], request["body"]) == ("registry.delete", {"key": "/app/site/deleted"})
    assert (reply["kind"], reply["id"], reply["body"]["succeeded"]) == ("reply", request["id"], True)
    assert (event["topic"], event["body"]) == ("app.deployed", {"version": 7})
    assert end["summary"]["undecodable"] == 0
    if release.name in since(V0_7):
        assert request["headers"] == event["headers"] == {"tenant": "acme"}


@with_releases(*GUARD_RELEASES)
@pytest.mark.parametrize(
    ("file", "kind"), [("guard-commands.jsonl", messages.Command), ("guard-reports.jsonl", messages.GuardReport)]
)
def test_lines_of_the_guard_protocol_keep_their_meaning(release: Path, file: str, kind: type) -> None:
    lines = (release / file).read_bytes().splitlines()
    assert len(lines) > 10
    for line in lines:
        assert contains(json.loads(msgspec.json.encode(msgspec.json.decode(line, type=kind))), json.loads(line)), line


@releases_since(V0_3)
def test_the_record_of_a_guard_keeps_its_meaning(release: Path) -> None:
    data = (release / "guard-record.json").read_bytes()
    current = json.loads(msgspec.json.encode(msgspec.json.decode(data, type=StartRecord)))
    assert contains(current, json.loads(data))


@releases_since(V0_3)
def test_the_debian_package_keeps_the_paths_that_an_installed_release_uses(release: Path) -> None:
    """An upgrade must find the unit, the node file, the state, the plugins and the runtimes where they are."""
    prefixes = ("Exec", "AssertPathExists=", "StateDirectory=", "KillMode=")
    released = {line for line in (release / "covey.service").read_text().splitlines() if line.startswith(prefixes)}
    assert len(released) >= 4
    assert released <= set(render_packaged_unit().splitlines())
    functions = (Path(__file__).parents[2] / "examples" / "debian" / "functions.sh").read_text()
    assert {"UNIT=covey.service", "PREFIX=/usr/lib/covey", "PLUGINS=/var/lib/covey-plugins"} <= set(functions.split())
    assert '"$PREFIX"/runtimes/' in functions and "$PREFIX/current" in functions


@releases_since(V0_2)
def test_failover_values_keep_their_meaning_and_fingerprints(release: Path) -> None:
    """A service whose fingerprint changed would be restarted by the upgrade."""
    kinds = {"services": failover.Definition, "state": failover.State, "members": messages.Member}
    stored = json.loads((release / "failover.json").read_text())
    decoded = {key: msgspec.convert(value, kinds[key.split("/")[2]]) for key, value in stored.items()}
    assert contains(json.loads(msgspec.json.encode(decoded)), stored)
    for name in ("web", "db"):
        assert decoded[f"/failover/services/{name}"].fingerprint == stored[f"/failover/state/{name}"]["fingerprint"]


@releases_since(V0_8)
def test_a_failed_stop_and_a_restore_keep_their_marks(release: Path) -> None:
    """The node was defined again after the restore, so only the ids tell it from the host on which the stop failed."""
    stored = json.loads((release / "blocked.json").read_text())
    state = msgspec.convert(stored["/failover/state/web"], failover.State)
    member = msgspec.convert(stored["/failover/members/n1"], messages.Member)
    assert contains(json.loads(msgspec.json.encode(state)), stored["/failover/state/web"])
    assert state.blocked_ids == {"n1": state.owner_id}
    assert member.definition_id not in ("", state.owner_id)
    assert failover.RESTORED_KEY in stored
