"""Run the releases and this checkout together. Long suite `upgrade` installs the releases and runs this file."""

from __future__ import annotations

import asyncio
import itertools
import json
import runpy
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from covey import connect_sync, errors
from covey.bus.wall_clock import current_timestamp
from covey.components.dcm.storage.store import write_document
from covey.testing import PATIENCE, Node
from support.failover.devices import Devices
from support.failover.flags import Flags, has_guard
from support.http_receiver import http_receiver
from support.nodes.backup_package import KEY, SECOND, put_backup
from support.nodes.bundles import OpenedBundle
from support.nodes.fake_packages import put_package
from support.registry.etcd import needs_etcd, running_etcd
from support.waiting import block_until
from upgrade.mixed_cluster import (
    CURRENT,
    PYTHONS,
    STATUS,
    bootstrap,
    form_with_three_servers,
    join,
    make_primary,
    nodes_of,
    promote,
    run_released,
    upgrade,
)
from upgrade.releases import RELEASES, V0_1, V0_2, V0_3, V0_4, V0_6, V0_7, before, since

pytestmark = [pytest.mark.long, pytest.mark.cluster]

PROGRAMS = Path(__file__).with_name("programs.py")

value_of: Callable[[str], str] = runpy.run_path(str(PROGRAMS))["value_of"]


@contextmanager
def program(version: str, node: Node, *arguments: str, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([PYTHONS[version], PROGRAMS, *arguments], env=node.environment, **options) as process:
        try:
            yield process
        finally:
            process.kill()


class Writers:
    """One writer per node on the released library."""

    def __init__(self, release: str, nodes: list[Node], stack: ExitStack) -> None:
        self._files = [node.file.with_suffix(".acknowledged") for node in nodes]
        self._processes = []
        for node, file in zip(nodes, self._files, strict=True):
            with file.open("w") as output:
                writer = program(release, node, "write", node.name, stdin=subprocess.PIPE, stdout=output)
                self._processes.append(stack.enter_context(writer))

    def wait_for_progress(self) -> None:
        """Wait for six more acknowledged writes of each writer: one cycle of the value sizes."""
        wanted = {file: file.read_text().count("\n") + 6 for file in self._files}
        block_until(
            lambda: all(file.read_text().count("\n") >= count for file, count in wanted.items()),
            "writes through every node",
        )

    def stop(self) -> list[str]:
        """Stop writing and return all acknowledged keys."""
        for process in self._processes:
            process.communicate(timeout=PATIENCE)
            assert process.returncode == 0
        return [key for file in self._files for key in file.read_text().split()]


def check_messaging(release: str, nodes: list[Node], group: str) -> None:
    """Run both libraries on every node; each program calls, and subscribes to, all of them."""
    pairs = itertools.product((release, CURRENT), nodes)
    peers = {f"on-{version}-{node.number}": (version, node) for version, node in pairs}
    with ExitStack() as stack:
        running = {name: stack.enter_context(program(*peers[name], "exchange", group, name, *peers)) for name in peers}
        assert {name: process.wait(2 * PATIENCE) for name, process in running.items()} == dict.fromkeys(peers, 0)


def check_leading(node: Node, writers: Writers) -> None:
    """Make the node the Raft leader; large values must reach both followers over direct links that stay up."""

    def links(status: Any) -> dict[int, Any]:
        return {link["number"]: link for link in status["direct"] if link["up"]}

    make_primary(node)
    before = links(node.wait("both direct links", lambda status: len(links(status)) == 2, ask=STATUS))
    writers.wait_for_progress()
    after = links(node.call(*STATUS))
    assert after.keys() == before.keys()
    for number, link in after.items():
        assert (link["downs"], link["malformed"]) == (before[number]["downs"], 0), link
        assert link["bytes_out"] - before[number]["bytes_out"] > 65_536, link


def check_replica(node: Node, keys: list[str]) -> None:
    """The node's own replica must hold every key with the right value."""

    async def wrong_keys() -> list[str]:
        async with node.connect() as bus:
            return [
                key
                for key in keys
                if (await bus.call("registry", "get", key=key, consistency="stale"))["value"] != value_of(key)
            ]

    revision = node.call("registry", "get", key=keys[0])["revision"]
    node.wait("the replica to catch up", lambda item: item["revision"] >= revision, ask=("registry", "get"),
              key=keys[0], consistency="stale")  # fmt: skip
    assert asyncio.run(wrong_keys()) == []


@pytest.mark.parametrize("release", RELEASES)
def test_a_release_does_not_import_this_checkout(release: str) -> None:
    path = subprocess.check_output([PYTHONS[release], "-Pc", "import covey; print(covey.__file__)"], text=True)
    assert Path(path.strip()).is_relative_to(Path(PYTHONS[release]).parents[1])


@pytest.mark.parametrize("joining", ["released", "current"])
@pytest.mark.parametrize("release", RELEASES)
def test_a_node_of_the_other_version_joins_and_receives_the_registry(release: str, joining: str) -> None:
    keys = [f"/app/seed/{number}" for number in range(60)]
    versions = (release, CURRENT) if joining == "current" else (CURRENT, release)
    with nodes_of(*versions, isolation="inline") as cluster:
        first, second = cluster
        bootstrap(first)
        for key in keys:
            first.call("registry", "put", key=key, value=value_of(key))
        join(first, second)
        check_messaging(release, [first, second], "pair")
        promote(cluster, second)
        check_replica(second, keys)


ECHO = {
    "covey_echo/__init__.py": """\
        import covey

        class Echo(covey.Controller):
            description = "echo.yaml"

            def discover(self):
                yield covey.Found("Echo", key={"Name": self.node.name})

            @covey.action("Echo", "Say")
            def say(self, resource, *, Text):
                return {"Text": Text}
        """,
    "covey_echo/echo.yaml": """\
        covey: 1
        controller: echo
        classes:
          Echo:
            version: 1
            key: [Name]
            attributes: {Name: {type: string, kind: persistent}}
            actions: {Say: {arguments: {Text: {type: string}}, result: {Text: {type: string}}}}
        """,
}


@pytest.mark.parametrize("release", RELEASES)
def test_actions_run_between_versions(release: str, tmp_path: Path) -> None:
    put_package(tmp_path, "covey-echo", ECHO, {"echo": "covey_echo:Echo"})
    with nodes_of(release, CURRENT, isolation="inline") as cluster:
        old, new = cluster
        for node in cluster:
            node.environment["PYTHONPATH"] = str(tmp_path)
        bootstrap(old)
        join(old, new)
        new.wait("both resources", lambda listing: len(listing["items"]) == 2, ask=("resources", "ls"), cls="Echo")
        for caller, owner in itertools.product(cluster, repeat=2):
            result = caller.covey("resource", "run", "Echo", owner.name, "Say", "Text=tea", "-o", "json")
            assert (result.data["result"], result.err) == ({"Text": "tea"}, "")
        if release in since(V0_2):
            assert sorted(run["node"] for run in new.call("resources", "actions")["items"]) == [1, 1, 2, 2]
            return
        detached = new.covey("resource", "run", "Echo", old.name, "Say", "Text=tea", "--detach", "-o", "json")
        assert detached.error["code"] == "resource.unsupported"
        listed = new.call("resources", "actions")
        assert [run["node"] for run in listed["items"]] == [new.number] * 2
        assert listed["warnings"] == [f"node {old.name} runs an older release that does not list its actions"]


@pytest.mark.parametrize("release", RELEASES)
def test_a_rolling_upgrade_loses_no_acknowledged_write(release: str) -> None:
    with nodes_of(*[release] * 3, *[release, CURRENT] * 2, isolation="process") as cluster, ExitStack() as stack:
        servers, spares = form_with_three_servers(cluster), list(cluster)[3:]
        writers = Writers(release, servers, stack)
        writers.wait_for_progress()

        # The lower node number dials, so starting in the middle covers both directions.
        for node in (cluster[2], cluster[1], cluster[3]):
            upgrade(node)
            cluster.wait_voting(1, 2, 3)
            for server in servers:
                check_leading(server, writers)
            check_messaging(release, servers, f"after-{node.name}")
            if node is not cluster[3]:
                for member in (cluster[2], cluster[3]):
                    spare = spares.pop(0)
                    assert spare.python != member.python
                    join(member, spare)
                    member.call("dcm", "node_undefine", number=spare.number, timeout=PATIENCE)
                    # 0.1.0 logs a traceback if it is stopped before it has reconfigured its broker.
                    spare.wait("it to be undefined", lambda status: status["node_state"] == "undefined")
                    assert spare.stop() == 0

        keys = writers.stop()
        large = sum(len(value_of(key)) > 65_536 for key in keys)
        print(f"{len(keys)} acknowledged writes, {large} above 64 KiB")
        assert large
        for node in servers:
            check_replica(node, keys)


def test_an_old_node_uses_a_class_in_description_format_2(tmp_path: Path) -> None:
    put_backup(tmp_path, SECOND)
    with nodes_of(V0_1, CURRENT, isolation="inline") as cluster:
        old, new = cluster
        new.environment["PYTHONPATH"] = str(tmp_path)
        cluster.up()

        def covey(*words: str) -> str:
            result = run_released(V0_1, old, "resource", *words)
            assert result.returncode == 0, result
            return result.stdout

        old.wait(
            "the class",
            lambda listing: any(row["class"] == "Job" for row in listing["items"]),
            ask=("resources", "classes"),
        )
        assert "Labels" in covey("class", "Job")
        assert "Password=<redacted>" in covey("set", "Job", KEY, "Labels=a=1", "Target=Host=h,Password=hunter2")
        assert "a=1" in covey("ls", "Job", "-s", "Keep > 1d", "--columns", "Labels")
        assert "timedelta" in covey("run", "Job", KEY, "Show")
        old.call("resources", "condition_define", text="covey: 1\nconditions: {kept: {class: Job, event: 'Keep > 1d'}}")
        old.wait("the condition", lambda shown: shown["records"], ask=("resources", "condition_show"), name="kept")


def test_leases_wait_for_the_last_server_and_spare_old_nodes() -> None:
    with nodes_of(V0_1, CURRENT, V0_1, isolation="inline") as cluster:
        first, second, client = cluster
        bootstrap(first)
        join(first, second)
        join(first, client)
        promote(cluster, second)

        def check_refused(node: Node) -> None:
            for words in (("lock", "x", "--", "true"), ("registry", "put", "/app/k", "v", "--ttl", "1m")):
                refused = node.covey(*words)
                assert refused.code == 5 and "registry.leases_unavailable" in refused.err, refused

        for primary in (first, second):
            first.wait("a leadership transfer", lambda _: True, ask=("registry", "hand_over"), to=primary.number)
            second.wait(
                "writes", lambda status, n=primary.number: status["writable"] and status["primary"] == n, ask=STATUS
            )
            check_refused(second)
        first.call("registry", "put", key="/app/plain", value=1)

        upgrade(first)
        cluster.wait_online()
        assert second.covey("lock", "x", "--", "true").code == 0
        check_refused(client)
        written = first.call("registry", "put", key="/app/k", value="v", ttl=1)
        seen = client.call("registry", "watch", prefix="/app/k", from_revision=written["revision"] + 1, wait=9)
        assert [event["type"] for event in seen["events"]] == ["delete"]
        assert client.call("registry", "txn", then=[{"op": "put", "key": "/app/old", "value": 1}])["succeeded"]

        for node in cluster:
            with pytest.raises(errors.Refused, match="older release"):
                node.call("dcm", "registry_define_server", number=client.number)
        assert len(first.call(*STATUS)["servers"]) == 2

        backup = first.file.with_suffix(".backup")
        assert first.covey("registry", "backup", str(backup)).code == 0
        assert "has format 2" in run_released(V0_1, client, "registry", "backup", "--check", str(backup)).stderr


def test_failover_waits_for_the_last_server_and_passes_over_old_nodes() -> None:
    with (
        nodes_of(V0_1, CURRENT, V0_1, isolation="inline", hardware=True) as cluster,
        closing(Flags(cluster, without=(1, 3))) as flags,
    ):
        server, new, old = cluster
        bootstrap(server)
        join(server, new)
        join(server, old)
        file = flags.file(nodes=["n3", "n2"], lease="1m")
        for words in (("failover", "define", file), ("cluster", "apply", file, "--yes")):
            refused = new.covey(*words)
            assert refused.code == 5 and "registry.leases_unavailable" in refused.err, refused
        assert new.covey("failover", "ls", "-o", "json").data == []

        upgrade(server)
        cluster.wait_online()
        assert new.covey("failover", "define", file).code == 0
        flags.wait(new, "running", "n2")
        refused = new.covey("failover", "move", "web", "--to", "n3")
        assert refused.code == 5 and "not running the failover component" in refused.err, refused
        for words in (("ls",), ("define", file)):
            refused = old.covey("failover", *words)
            assert refused.code == 5 and "older release" in refused.err, refused
        assert flags.active == ["n2.a", "n2.b"]


@contextmanager
def holding_lock(release: str, node: Node, name: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the released `covey lock` until its standard input closes. Its lease outlasts a restart of the daemon."""
    command = [PYTHONS[release], "-Pm", "covey.cli", "lock", name, "--ttl", "3m", "--", "sh", "-c", "echo held; cat"]
    with subprocess.Popen(command, env=node.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout.readline() == b"held\n"
            yield holder
        finally:
            holder.kill()


def check_one_owner_at_a_time(journal: list[str]) -> None:
    active: set[str] = set()
    for operation, flag in map(str.split, journal):
        active = active | {flag} if operation == "start" else active - {flag}
        assert len({flag.partition(".")[0] for flag in active}) <= 1, journal


def move_service(flags: Flags, caller: Node, target: Node) -> None:
    flags.wait_for_row(caller, lambda row: row["state"] == "running")
    if flags.active != [f"{target.name}.a", f"{target.name}.b"]:
        block_until(lambda: caller.covey("failover", "move", "web", "--to", target.name).code == 0, "the move")
    flags.wait(caller, "running", target.name)
    assert flags.active == [f"{target.name}.a", f"{target.name}.b"]


@pytest.mark.parametrize("engine", ["embedded", pytest.param("etcd", marks=needs_etcd)])
@pytest.mark.parametrize("release", since(V0_2))
def test_a_service_and_a_lock_have_one_owner_throughout_a_rolling_upgrade(release: str, engine: str) -> None:
    with ExitStack() as stack:
        etcd = stack.enter_context(running_etcd(flags=())) if engine == "etcd" else None
        cluster = stack.enter_context(nodes_of(*[release] * 3, isolation="inline", hardware=True))
        flags = stack.enter_context(closing(Flags(cluster)))
        if etcd:
            etcd.configure(cluster)
        nodes = form_with_three_servers(cluster)
        assert cluster[1].call(*STATUS)["engine"] == engine
        writers = Writers(release, nodes, stack)
        assert run_released(release, cluster[1], "failover", "define", flags.file(lease="30s")).returncode == 0
        holder = stack.enter_context(holding_lock(release, cluster[1], "job"))
        (held,) = cluster[1].covey("registry", "locks", "job", "-o", "json").data

        for upgraded in (cluster[2], cluster[1], cluster[3]):
            move_service(flags, upgraded, upgraded)
            upgrade(upgraded)
            cluster.wait_voting(1, 2, 3)
            for node in nodes:  # each version leads, runs the service and moves it to the next node
                make_primary(node)
                writers.wait_for_progress()
                move_service(flags, node, cluster[node.number % 3 + 1])
                assert node.covey("lock", "job", "--no-wait", "--", "true").code == 5
                assert node.covey("registry", "locks", "job", "-o", "json").data == [held]

        check_one_owner_at_a_time(flags.journal())
        holder.communicate(timeout=PATIENCE)
        assert holder.returncode == 0
        successor = cluster[2].covey("lock", "job", "--no-wait", "--", "printenv", "COVEY_FENCING_TOKEN")
        assert int(successor.out) > held["token"]
        keys = writers.stop()
        for node in nodes:
            check_replica(node, keys)


@pytest.mark.parametrize("release", since(V0_3))
def test_declarations_pending_webhooks_history_and_schedules_survive_a_rolling_upgrade(
    release: str, tmp_path: Path
) -> None:
    put_backup(tmp_path / "site", SECOND)
    with http_receiver() as receiver, nodes_of(*[release] * 3, isolation="inline") as cluster:
        receiver.status = 500
        for node in cluster:
            node.environment["PYTHONPATH"] = str(tmp_path / "site")
        nodes = form_with_three_servers(cluster)
        backups = tmp_path / "backups"
        file = {
            "covey": 1,
            "resources": {"job": {"class": "Job", "values": {"Since": KEY, "Keep": "3d"}}},
            "backups": {"often": {"directory": str(backups), "every": "10s", "keep": 100}},
            "conditions": {"shortened": {"class": "Job", "event": "Keep < 7d", "responses": ["hook"]}},
            "responses": {"hook": {"webhook": {"url": receiver.url}}},
        }
        (tmp_path / "cluster.yaml").write_text(json.dumps(file))

        def released(*words: str) -> str:
            result = run_released(release, nodes[0], *words)
            assert result.returncode == 0, result
            return result.stdout

        def wait_for_declared_value(node: Node) -> None:
            def holds(listing: Any) -> bool:
                return [row["attributes"]["Keep"] for row in listing["items"]] == [3 * 86_400] * 3

            node.wait("the declared value on every node", holds, ask=("resources", "ls"), cls="Job")

        def backups_of(node: Node) -> set[Path]:
            return set(backups.glob(f"often@{node.name}.*.backup"))

        def notification_ids() -> set[str]:
            return {json.loads(request.body)["id"] for request in receiver.requests}

        nodes[0].wait("the class", lambda listing: len(listing["items"]) == 3, ask=("resources", "ls"), cls="Job")
        released("cluster", "apply", str(tmp_path / "cluster.yaml"), "--yes")
        released("network", "define", "spare")
        wait_for_declared_value(nodes[0])
        block_until(lambda: len(notification_ids()) == 3, "a failed notification from every node")
        block_until(lambda: all(map(backups_of, nodes)), "a backup from every node")
        pending = notification_ids()
        history = json.loads(released("cluster", "history", "-o", "json"))["data"]
        assert [row["version"] for row in history] == [1, 2]

        earlier_backups = {}
        for node in (cluster[2], cluster[1], cluster[3]):
            upgrade(node)
            earlier_backups[node] = backups_of(node)
            cluster.wait_voting(1, 2, 3)
            node.wait_discovered()
            node.call("resources", "set", cls="Job", key=KEY, values={"Keep": 86_400}, of_node=node.number)
            wait_for_declared_value(node)
            rows = node.covey("cluster", "history", "-o", "json").data
            if release in before(V0_7):  # The field `rollout` came with 0.7.0.
                for row in rows:
                    row.pop("rollout", None)
            assert rows == history

        receiver.status = 200
        block_until(lambda: {body["id"] for body in receiver.accepted()} == pending, "the pending notifications")
        assert notification_ids() == pending
        block_until(lambda: all(backups_of(node) > earlier_backups[node] for node in nodes), "more backups")
        assert nodes[0].covey("cluster", "rollback", "1", "--yes").code == 0
        assert "spare" not in nodes[0].covey("network", "ls").out
        assert [row["version"] for row in nodes[0].covey("cluster", "history", "-o", "json").data] == [1, 2, 3]


def test_a_cluster_is_upgraded_in_the_middle_of_a_halted_rollout(tmp_path: Path) -> None:
    with nodes_of(*[V0_4] * 3, isolation="inline", hardware=True) as cluster:
        nodes = form_with_three_servers(cluster)
        paths = {node.name: tmp_path / f"{node.name}.conf" for node in nodes}
        check = ["sh", "-c", f'! grep -q broken "{tmp_path}/$COVEY_NODE_NAME.conf"']

        def write(text: str) -> str:
            site = {"class": "File", "values": {"Content": text}, "rollout": {"check": check}}
            site["per_node"] = {name: {"Path": str(path)} for name, path in paths.items()}
            (tmp_path / "cluster.yaml").write_text(json.dumps({"covey": 1, "resources": {"site": site}}))
            return str(tmp_path / "cluster.yaml")

        def texts() -> set[str]:
            return {path.read_text() for path in paths.values()}

        for node in nodes:
            node.wait_discovered()
        assert run_released(V0_4, nodes[2], "cluster", "apply", write("good"), "--wait").returncode == 0
        assert run_released(V0_4, nodes[2], "cluster", "apply", write("broken"), "--wait").returncode == 1
        for node in nodes:
            upgrade(node)
            cluster.wait_voting(1, 2, 3)
            node.wait_discovered()
            assert {each.call("resources", "rollout_status")["state"] for each in nodes} == {"halted"}
            assert texts() == {"good"}
        assert nodes[2].covey("cluster", "apply", write("fixed"), "--wait", timeout=90).code == 0
        assert texts() == {"fixed"}


@contextmanager
def released_service(*versions: str) -> Iterator[Flags]:
    """Yield a cluster whose only registry server is n1, with the service `web` running on n2."""
    with nodes_of(*versions, isolation="inline", hardware=True) as cluster, closing(Flags(cluster)) as flags:
        cluster.up()
        file = flags.file(nodes=["n2", "n1"], lease="2m", monitor="500ms")
        assert run_released(versions[1], cluster[2], "failover", "define", file).returncode == 0
        flags.wait(cluster[2], "running", "n2")
        assert flags.journal()[-2:] == ["start n2.a", "start n2.b"]
        yield flags


@pytest.mark.parametrize("release", since(V0_2))
def test_a_new_daemon_takes_over_a_service_from_the_released_guard(release: str) -> None:
    with released_service(release, release) as flags:
        other, owner = flags.cluster
        (held,) = other.covey("registry", "locks", "failover.", "-o", "json").data
        owner.kill()
        assert has_guard(owner.state)
        owner.python = PYTHONS[CURRENT]
        owner.start()
        owner.wait_online()
        flags.wait(owner, "running", "n2")

        def remaining_seconds() -> float:
            return other.call("registry", "lease_ttl", lease=held["lease"])["remaining"]

        block_until(lambda: remaining_seconds() < 115, "the lease to age")
        block_until(lambda: remaining_seconds() > 115, "the new daemon to renew the lease")
        assert flags.journal() == []

        (flags.folder / "on" / "n2.b").unlink()
        block_until(lambda: flags.active == ["n2.a", "n2.b"], "the restart of the failed resource")
        flags.wait(owner, "running", "n2")
        flags.journal()
        move_service(flags, owner, other)
        move_service(flags, other, owner)
        assert owner.stop() == 0
        flags.wait(other, "running", "n1")
        check_one_owner_at_a_time(["start n2.a", "start n2.b", *flags.journal()])
        assert flags.active == ["n1.a", "n1.b"]


@pytest.mark.parametrize("release", since(V0_2))
def test_a_paused_service_is_not_interrupted_by_the_upgrade(release: str) -> None:
    with released_service(release, release) as flags:
        other, owner = flags.cluster
        assert run_released(release, owner, "failover", "pause").returncode == 0
        owner.wait("the pause", lambda item: item["value"].get("unguarded"), ask=("registry", "get"),
                   key="/failover/state/web")  # fmt: skip
        upgrade(owner)
        upgrade(other)
        flags.cluster.wait_online()
        assert owner.covey("failover", "resume").code == 0
        flags.wait(other, "running", "n2")
        assert flags.journal() == []


@pytest.mark.parametrize("first", ["released", "current"])
@pytest.mark.parametrize("release", since(V0_2))
def test_nodes_of_both_versions_bootstrap_and_enrol_with_a_released_secret(release: str, first: str) -> None:
    versions = (release, CURRENT, release) if first == "released" else (CURRENT, release, CURRENT)
    with nodes_of(*versions, isolation="inline") as cluster:
        secret = cluster.folder / "cluster.secret"
        assert run_released(release, cluster[1], "cluster", "secret", "new", str(secret)).returncode == 0
        section = {"name": "lab", "servers": [cluster[1].address, cluster[2].address], "secret": {"file": secret.name}}
        for node in cluster:
            node.file.write_text(f"{node.file.read_text()}cluster: {json.dumps(section)}\n")
            node.start()
        cluster.wait_online()

        def two_voters(status: Any) -> bool:
            return sorted(server["state"] for server in status["servers"]) == ["follower", "primary"]

        cluster[3].wait("both listed servers to vote", two_voters, ask=STATUS)


@pytest.mark.parametrize("release", since(V0_2))
def test_a_managed_resource_is_protected_if_either_node_is_upgraded(release: str) -> None:
    with released_service(CURRENT, release) as flags:
        new, old = flags.cluster
        for caller, target, action in ((old, new, "Start"), (new, old, "Stop")):
            with pytest.raises(errors.ResourceManaged, match="failover service web"):
                caller.call("resources", "run", cls="Flag", key="a", action=action, of_node=target.number)
        assert flags.journal() == []
        new.call("resources", "run", cls="Flag", key="a", action="Start", of_node=old.number, force=True)
        assert flags.journal() == ["start n2.a"]


@pytest.mark.parametrize("release", before(V0_3))
def test_the_history_has_the_settings_that_old_nodes_write(release: str) -> None:
    def define(node: Node, name: str) -> None:
        text = f"covey: 1\nconditions: {{{name}: {{class: Host, event: 'false', for: 90s}}}}\n"
        node.wait(f"{name} to be defined", lambda _: True, ask=("resources", "condition_define"), text=text)

    with nodes_of(release, release, isolation="inline", hardware=True) as cluster:
        server, old = cluster
        bootstrap(server)
        join(server, old)
        define(old, "before")
        old.call("dcm", "network_define", name="fast")
        upgrade(server)
        cluster.wait_online()
        server.wait("version 1", lambda _: True, ask=("registry", "get"), key="/history/versions/1")
        define(old, "during")
        server.wait("version 2", lambda _: True, ask=("registry", "get"), key="/history/versions/2")
        define(server, "after")
        history = server.covey("-o", "json", "cluster", "history").data
        assert [(row["by"] == "unknown", [each["name"] for each in row["changes"]]) for row in history] == [
            (True, ["fast", "before"]),
            (True, ["during"]),
            (False, ["after"]),
        ]
        assert server.covey("cluster", "rollback", "1", "--yes").code == 0
        assert [row["name"] for row in old.call("resources", "condition_ls")] == ["before"]
        drift = server.covey("cluster", "drift")
        assert drift.code == 3 and "unknown: n2: the node could not be compared: it runs an older release" in drift.out


@pytest.mark.parametrize("release", before(V0_3))
def test_new_sections_are_refused_until_the_last_node_is_upgraded(release: str) -> None:
    sections = ("controllers: {host: {poll: 1m}}", "resources: {lo: {class: Adapter, values: {Name: lo}}}")
    with nodes_of(CURRENT, release, isolation="inline", hardware=True) as cluster:
        new, old = cluster
        bootstrap(new)
        join(new, old)
        for section in sections:
            with pytest.raises(errors.CoveyError, match=r"n2 .*older release"):
                new.call("dcm", "cluster_apply", text=f"covey: 1\n{section}\n")
        upgrade(old)
        cluster.wait_online()
        assert new.call("dcm", "cluster_apply", text=f"covey: 1\n{sections[0]}\n", timeout=PATIENCE)["changed"]
        old.wait("the settings", lambda status: "host" in status["controllers"], ask=("dcm", "settings_status"))


def test_applications_and_fence_devices_are_refused_until_the_last_node_is_upgraded(tmp_path: Path) -> None:
    sections = {
        "applications": {"shop": {"users": ["nobody"], "keys": ["/app/shop/"]}},
        "fencing": {"bmc": Devices(tmp_path).entry("bmc", ["n2"])},
    }
    texts = [json.dumps({"covey": 1, name: entries}) for name, entries in sections.items()]
    with nodes_of(CURRENT, V0_3, isolation="inline") as cluster:
        new, old = cluster
        bootstrap(new)
        join(new, old)
        new.call("dcm", "component_wake", name="failover", wait=PATIENCE, timeout=PATIENCE)
        for text in texts:
            with pytest.raises(errors.CoveyError, match=r"n2 .*older release"):
                new.call("dcm", "cluster_apply", text=text, timeout=PATIENCE)
        upgrade(old)
        cluster.wait_online()
        for text in texts:
            assert new.call("dcm", "cluster_apply", text=text, timeout=PATIENCE)["changed"]


@pytest.mark.parametrize("versions", [(V0_6, CURRENT), (CURRENT, V0_6)], ids=["old primary", "new primary"])
def test_queues_and_their_grants_are_refused_until_the_last_node_is_upgraded(versions: tuple[str, str]) -> None:
    text = json.dumps({"covey": 1, "applications": {"shop": {"users": ["nobody"], "queues": ["shop.*"]}}})

    def put(node: Node) -> None:
        with connect_sync(node.state) as bus:
            bus.queue("shop.mail").put("hello")

    with nodes_of(*versions, isolation="inline") as cluster:
        bootstrap(cluster[1])
        join(cluster[1], cluster[2])
        old = cluster[versions.index(V0_6) + 1]
        new = cluster[versions.index(CURRENT) + 1]
        refusal = f"needs? all nodes upgraded, and {old.name} runs an older release"
        with pytest.raises(errors.InvalidFile, match=refusal):
            new.call("dcm", "cluster_apply", text=text, timeout=PATIENCE)
        for node in cluster:
            with pytest.raises(errors.Refused, match=refusal):
                put(node)
        assert not new.call("registry", "ls", prefix="/queues/")["items"]
        assert "covey-queue could not" not in new.covey("doctor").out
        upgrade(old)
        cluster.wait_online()
        assert new.call("dcm", "cluster_apply", text=text, timeout=PATIENCE)["changed"]
        for node in cluster:
            put(node)


def test_the_quota_can_be_raised_during_an_upgrade_and_lowered_after_it() -> None:
    with nodes_of(V0_2, CURRENT, isolation="inline") as cluster:
        old, new = cluster
        bootstrap(old)
        join(old, new)
        promote(cluster, new)
        make_primary(old)
        for number in range(3):
            old.call("registry", "put", key=f"/app/{number}", value="x" * 2**19)
        assert "n1 runs an older release" in new.covey("registry", "quota", "1MiB").err
        assert "applies once the primary" in new.covey("registry", "quota", "2GiB").err
        make_primary(new)
        assert "of a quota of 2 GiB" in new.covey("registry", "status").out
        block_until(lambda: old.call(*STATUS)["state_hash"] == new.call(*STATUS)["state_hash"], "equal replicas")

        upgrade(old)
        cluster.wait_online()
        assert "the registry is full" in old.covey("registry", "quota", "1MiB").err
        refused = old.covey("registry", "put", "/app/more", "x")
        assert refused.code == 6 and "registry.quota_exceeded" in refused.err
        assert "doctor.quota" in old.covey("doctor").out
        assert old.covey("lock", "job", "--", "true").code == 0
        for number in range(2):
            assert old.covey("registry", "delete", f"/app/{number}").code == 0
        assert old.covey("registry", "put", "/app/more", "x").code == 0


def test_new_failover_features_are_refused_until_the_last_node_is_upgraded() -> None:
    with released_service(CURRENT, V0_2) as flags:
        new, old = flags.cluster
        for flag in ("n1.link", "n2.link", "n1.query", "n2.query"):
            (flags.folder / "on" / flag).touch()
        resources = [{"class": "Flag", "key": key} for key in "ab"]
        new_settings: list[dict[str, Any]] = [
            {"requires": [{"class": "Flag", "key": "link", "when": "Running"}]},
            {"failures": 5},
            {"kill": False},
            {"resources": [*resources, {"class": "Flag", "key": "query", "check_only": True}]},
        ]

        def commands() -> Iterator[tuple[str, ...]]:
            for settings in new_settings:
                file = flags.file(nodes=["n2", "n1"], lease="2m", monitor="500ms", **settings)
                yield "failover", "define", file
                yield "cluster", "apply", file, "--yes"
            yield "failover", "standby", "n1"
            yield "failover", "stop", "web"

        prefixes = ("/failover/services/", "/failover/standby/")
        stored = new.call("registry", "ls", prefix=prefixes)["items"]
        for words in commands():
            refused = new.covey(*words)
            assert refused.code != 0 and "n2 runs an older release" in refused.err, (words, refused)
        assert new.call("registry", "ls", prefix=prefixes)["items"] == stored
        assert flags.journal() == []
        assert old.stop() == 0
        flags.wait(new, "running", "n1")
        for words in commands():  # It could return with its old release.
            assert new.covey(*words).code != 0, words

        old.python = PYTHONS[CURRENT]
        old.start()
        flags.cluster.wait_online()
        flags.wait_standby(new, "n2")
        for words in commands():
            accepted = new.covey(*words)
            assert accepted.code == 0, (words, accepted)
        block_until(lambda: not any(flag.endswith((".a", ".b")) for flag in flags.active), "the service to stop")
        check_one_owner_at_a_time(["start n2.a", "start n2.b", *flags.journal()])


@pytest.mark.parametrize("release", before(V0_3))
def test_the_registry_loses_a_network_only_once_most_servers_can_try_the_rest(release: str) -> None:
    with nodes_of(CURRENT, release, release, isolation="inline") as cluster:
        first, second, _ = form_with_three_servers(cluster)
        first.call("dcm", "network_define", name="spare", priorities={"registry": 0})
        change = {"subnet": first.call("dcm", "subnet_ls")[0]["prefix"], "network": "spare"}
        with pytest.raises(errors.Refused, match="2 registry servers must confirm the new routes, but only 1 can"):
            first.call("dcm", "subnet_modify", **change)
        upgrade(second)
        result = first.wait("the change", lambda _: True, ask=("dcm", "subnet_modify"), **change)
        assert result["warnings"] == ["it is unknown whether the new routes work for n3 (older release)"]


@pytest.mark.parametrize("release", RELEASES)
def test_an_upgraded_node_reports_the_health_of_old_nodes_and_their_primary(release: str, tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    notes.touch()
    command = ["/bin/sh", "-c", f'echo "$COVEY_KEY_Name $COVEY_WHAT" >> {notes}']
    condition = {"class": "ClusterNode", "event": 'State == "down"', "responses": ["note"]}
    file = {
        "covey": 1,
        "conditions": {"node-down": condition},
        "responses": {"note": {"command": command, "on": "both"}},
    }

    def has_state(name: str, state: str) -> Callable[[Any], bool]:
        return lambda listed: (
            {"Name": name, "State": state}.items()
            <= next(row["attributes"].items() for row in listed["items"] if row["key"]["Name"] == name)
        )

    with nodes_of(release, release, CURRENT, isolation="inline") as cluster:
        primary, old, new = form_with_three_servers(cluster)
        new.call("resources", "condition_define", text=json.dumps(file))
        old.call("dcm", "node_offline", wait=True, timeout=60)
        new.wait("n2 to be offline", has_state("n2", "offline"), ask=("resources", "ls"), cls="ClusterNode")
        old.call("dcm", "node_online", timeout=60)
        cluster.wait_online()
        cluster.wait_voting(1, 2, 3)
        primary.kill()
        block_until(notes.read_text, "the alert")
        primary.start()
        block_until(lambda: "rearmed" in notes.read_text(), "the recovery")
        assert notes.read_text().splitlines() == ["n1 fired", "n1 rearmed"]
        assert [row["name"] for row in old.call("resources", "condition_ls")] == ["node-down"]


@pytest.mark.parametrize("versions", [(CURRENT, V0_4), (V0_4, CURRENT)], ids="-evaluates-".join)
def test_the_findings_of_the_other_version_raise_built_in_alerts(versions: tuple[str, str], tmp_path: Path) -> None:
    def fired(rows: Any) -> set[str]:
        return {row["name"] for row in rows if row["fired"]}

    expected = {"component-crashing", "declaration-failing"}
    with nodes_of(*versions, isolation="inline", hardware=True) as cluster:
        evaluating, other = cluster
        bootstrap(evaluating)
        join(evaluating, other)
        cluster.wait_ready()
        core = Path(other.call("dcm", "local")["folder"]) / "core"
        for number in range(3):
            crash = {"name": "liveness", "at": current_timestamp(), "status": 1}
            write_document(core / f"{number}.json", "crash", crash)
        (tmp_path / "plain").touch()
        file = {"class": "File", "nodes": [other.name], "values": {"Path": f"{tmp_path}/plain/child", "Content": "x"}}
        evaluating.call("dcm", "cluster_apply", text=json.dumps({"covey": 1, "resources": {"impossible": file}}))
        evaluating.wait("the alerts", lambda rows: expected <= fired(rows), 150, ask=("resources", "condition_ls"))


def test_a_support_bundle_covers_the_nodes_of_each_release(tmp_path: Path) -> None:
    planted = "Zq7planted-value"
    with nodes_of(*RELEASES, CURRENT, isolation="inline") as cluster:
        nodes = list(cluster)
        numbers = {node.number for node in nodes}
        form_with_three_servers(cluster)
        for node in nodes[3:]:
            join(nodes[0], node)
        nodes[0].call("registry", "put", key="/app/planted", value=planted)
        for node in nodes:
            node.file.write_text(f"{node.file.read_text()}pin: Zq7quoted-value: x\n")
            assert "Zq7quoted-value" in node.covey("reload").err
        for node in nodes:
            assert node.covey("support-bundle", str(tmp_path / node.name)).code == 0
            bundle = OpenedBundle(tmp_path / node.name)
            assert bundle.find([planted, "Zq7quoted-value"]) == []
            assert {each.message.node for each in bundle.messages() if not each.is_metadata} == numbers
            for number, name in itertools.product(numbers, ("node-log", "audit-log", "boot-log", "bus-status")):
                assert bundle[f"nodes/{number}/{name}.json"]
            assert "older release" in bundle.missing["nodes/1/version.json"]
