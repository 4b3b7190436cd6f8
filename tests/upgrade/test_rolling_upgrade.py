"""Run the previous release and this checkout together. Long suite `upgrade` installs the release and runs this file."""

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
from covey import errors
from covey.bus.wall_clock import current_timestamp
from covey.components.dcm.storage.store import write_document
from covey.testing import PATIENCE, Node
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
from upgrade.releases import PREVIOUS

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

    def __init__(self, nodes: list[Node], stack: ExitStack) -> None:
        self._files = [node.file.with_suffix(".acknowledged") for node in nodes]
        self._processes = []
        for node, file in zip(nodes, self._files, strict=True):
            with file.open("w") as output:
                writer = program(PREVIOUS, node, "write", node.name, stdin=subprocess.PIPE, stdout=output)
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


def check_messaging(nodes: list[Node], group: str) -> None:
    """Run both libraries on every node; each program calls, and subscribes to, all of them."""
    pairs = itertools.product((PREVIOUS, CURRENT), nodes)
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


@pytest.mark.parametrize("joining", ["released", "current"])
def test_a_node_of_the_other_version_joins_and_receives_the_registry(joining: str) -> None:
    keys = [f"/app/seed/{number}" for number in range(60)]
    versions = (PREVIOUS, CURRENT) if joining == "current" else (CURRENT, PREVIOUS)
    with nodes_of(*versions, isolation="inline") as cluster:
        first, second = cluster
        bootstrap(first)
        for key in keys:
            first.call("registry", "put", key=key, value=value_of(key))
        join(first, second)
        check_messaging([first, second], "pair")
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


def test_actions_run_between_versions(tmp_path: Path) -> None:
    put_package(tmp_path, "covey-echo", ECHO, {"echo": "covey_echo:Echo"})
    with nodes_of(PREVIOUS, CURRENT, isolation="inline") as cluster:
        old, new = cluster
        for node in cluster:
            node.environment["PYTHONPATH"] = str(tmp_path)
        bootstrap(old)
        join(old, new)
        new.wait("both resources", lambda listing: len(listing["items"]) == 2, ask=("resources", "ls"), cls="Echo")
        for caller, owner in itertools.product(cluster, repeat=2):
            result = caller.covey("resource", "run", "Echo", owner.name, "Say", "Text=tea", "-o", "json")
            assert (result.data["result"], result.err) == ({"Text": "tea"}, "")
        assert sorted(run["node"] for run in new.call("resources", "actions")["items"]) == [1, 1, 2, 2]


def test_a_rolling_upgrade_loses_no_acknowledged_write() -> None:
    with nodes_of(*[PREVIOUS] * 3, *[PREVIOUS, CURRENT] * 2, isolation="process") as cluster, ExitStack() as stack:
        servers, spares = form_with_three_servers(cluster), list(cluster)[3:]
        writers = Writers(servers, stack)
        writers.wait_for_progress()

        # The lower node number dials, so starting in the middle covers both directions.
        for node in (cluster[2], cluster[1], cluster[3]):
            upgrade(node)
            cluster.wait_voting(1, 2, 3)
            for server in servers:
                check_leading(server, writers)
            check_messaging(servers, f"after-{node.name}")
            if node is not cluster[3]:
                for member in (cluster[2], cluster[3]):
                    spare = spares.pop(0)
                    assert spare.python != member.python
                    join(member, spare)
                    member.call("dcm", "node_undefine", number=spare.number, timeout=PATIENCE)
                    spare.wait("it to be undefined", lambda status: status["node_state"] == "undefined")
                    assert spare.stop() == 0

        keys = writers.stop()
        large = sum(len(value_of(key)) > 65_536 for key in keys)
        print(f"{len(keys)} acknowledged writes, {large} above 64 KiB")
        assert large
        for node in servers:
            check_replica(node, keys)


@contextmanager
def holding_lock(node: Node, name: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run the released `covey lock` until its standard input closes. Its lease outlasts a restart of the daemon."""
    command = [PYTHONS[PREVIOUS], "-Pm", "covey.cli", "lock", name, "--ttl", "3m", "--", "sh", "-c", "echo held; cat"]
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
def test_a_service_and_a_lock_have_one_owner_throughout_a_rolling_upgrade(engine: str) -> None:
    with ExitStack() as stack:
        etcd = stack.enter_context(running_etcd(flags=())) if engine == "etcd" else None
        cluster = stack.enter_context(nodes_of(*[PREVIOUS] * 3, isolation="inline", hardware=True))
        flags = stack.enter_context(closing(Flags(cluster)))
        if etcd:
            etcd.configure(cluster)
        nodes = form_with_three_servers(cluster)
        assert cluster[1].call(*STATUS)["engine"] == engine
        writers = Writers(nodes, stack)
        assert run_released(PREVIOUS, cluster[1], "failover", "define", flags.file(lease="30s")).returncode == 0
        holder = stack.enter_context(holding_lock(cluster[1], "job"))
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


def test_declarations_pending_webhooks_history_and_schedules_survive_a_rolling_upgrade(tmp_path: Path) -> None:
    put_backup(tmp_path / "site", SECOND)
    with http_receiver() as receiver, nodes_of(*[PREVIOUS] * 3, isolation="inline") as cluster:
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
            result = run_released(PREVIOUS, nodes[0], *words)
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
            assert node.covey("cluster", "history", "-o", "json").data == history

        receiver.status = 200
        block_until(lambda: {body["id"] for body in receiver.accepted()} == pending, "the pending notifications")
        assert notification_ids() == pending
        block_until(lambda: all(backups_of(node) > earlier_backups[node] for node in nodes), "more backups")
        assert nodes[0].covey("cluster", "rollback", "1", "--yes").code == 0
        assert "spare" not in nodes[0].covey("network", "ls").out
        assert [row["version"] for row in nodes[0].covey("cluster", "history", "-o", "json").data] == [1, 2, 3]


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


def test_a_new_daemon_takes_over_a_service_from_the_released_guard() -> None:
    with released_service(PREVIOUS, PREVIOUS) as flags:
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


def test_a_paused_service_is_not_interrupted_by_the_upgrade() -> None:
    with released_service(PREVIOUS, PREVIOUS) as flags:
        other, owner = flags.cluster
        assert run_released(PREVIOUS, owner, "failover", "pause").returncode == 0
        owner.wait("the pause", lambda item: item["value"].get("unguarded"), ask=("registry", "get"),
                   key="/failover/state/web")  # fmt: skip
        upgrade(owner)
        upgrade(other)
        flags.cluster.wait_online()
        assert owner.covey("failover", "resume").code == 0
        flags.wait(other, "running", "n2")
        assert flags.journal() == []


@pytest.mark.parametrize("first", ["released", "current"])
def test_nodes_of_both_versions_bootstrap_and_enrol_with_a_released_secret(first: str) -> None:
    versions = (PREVIOUS, CURRENT, PREVIOUS) if first == "released" else (CURRENT, PREVIOUS, CURRENT)
    with nodes_of(*versions, isolation="inline") as cluster:
        secret = cluster.folder / "cluster.secret"
        assert run_released(PREVIOUS, cluster[1], "cluster", "secret", "new", str(secret)).returncode == 0
        section = {"name": "lab", "servers": [cluster[1].address, cluster[2].address], "secret": {"file": secret.name}}
        for node in cluster:
            node.file.write_text(f"{node.file.read_text()}cluster: {json.dumps(section)}\n")
            node.start()
        cluster.wait_online()

        def two_voters(status: Any) -> bool:
            return sorted(server["state"] for server in status["servers"]) == ["follower", "primary"]

        cluster[3].wait("both listed servers to vote", two_voters, ask=STATUS)


def test_a_managed_resource_is_protected_if_either_node_is_upgraded() -> None:
    with released_service(CURRENT, PREVIOUS) as flags:
        new, old = flags.cluster
        for caller, target, action in ((old, new, "Start"), (new, old, "Stop")):
            with pytest.raises(errors.ResourceManaged, match="failover service web"):
                caller.call("resources", "run", cls="Flag", key="a", action=action, of_node=target.number)
        assert flags.journal() == []
        new.call("resources", "run", cls="Flag", key="a", action="Start", of_node=old.number, force=True)
        assert flags.journal() == ["start n2.a"]


def test_an_upgraded_node_reports_the_health_of_old_nodes_and_their_primary(tmp_path: Path) -> None:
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

    with nodes_of(PREVIOUS, PREVIOUS, CURRENT, isolation="inline") as cluster:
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


@pytest.mark.parametrize("versions", [(CURRENT, PREVIOUS), (PREVIOUS, CURRENT)], ids="-evaluates-".join)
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


def test_a_support_bundle_covers_the_nodes_of_both_versions(tmp_path: Path) -> None:
    planted = "Zq7planted-value"
    with nodes_of(PREVIOUS, PREVIOUS, CURRENT, isolation="inline") as cluster:
        nodes = form_with_three_servers(cluster)
        numbers = {node.number for node in nodes}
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
