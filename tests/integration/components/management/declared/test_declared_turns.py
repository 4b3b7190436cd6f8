"""A rollout reports only what it has seen work: real files on in-process nodes, judged by what is on disk."""

import importlib
import sys
from pathlib import Path

import pytest
import yaml
from covey.bus.rpc.client import connect
from covey.components.records.hold import HOLD_KEY, REMOVALS_KEY
from covey.errors import InvalidFile, Refused
from covey.testing import clock, cluster
from support.nodes.fake_packages import put_package

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("instant_threads")]

CODE = """\
from pathlib import Path

import covey

values, restarts, running, broken = {}, [], set(), set()


class Web(covey.Controller):
    description = "web.yaml"

    async def discover(self):
        yield covey.Found("Server", key={"Name": "web"}, Workers=values.get(self.node.name, 1))

    async def read(self, resource):
        return {"Up": self.node.name in running}

    async def set(self, resource, changes):
        values[self.node.name] = min(changes["Workers"], 8)
        return {"Workers": 8} if changes["Workers"] == 99 else None

    @covey.action("Server", "Start")
    @covey.action("Server", "Restart")
    async def start(self, resource):
        sites = [path.read_text() for path in Path(self.options_root, self.node.name).rglob("*") if path.is_file()]
        restarts.append((self.node.name, *sorted(sites)))
        running.discard(self.node.name)
        if "typo" in sites or self.node.name in broken:
            raise covey.Failed("it does not start")
        running.add(self.node.name)

    @covey.action("Server", "Stop")
    async def stop(self, resource):
        running.discard(self.node.name)
"""

DESCRIPTION = """\
covey: 2
controller: web
classes:
  Server:
    version: 1
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent}
      Workers: {type: int32, kind: persistent, writable: true}
      Up: {type: bool, kind: dynamic}
    actions: {Start: {}, Stop: {}, Restart: {}}
"""

RESTART = {"on_change": [{"class": "Server", "key": "web", "action": "Restart"}]}
GUARDED = RESTART | {"rollout": {"at_once": 1}}

on_one_node = pytest.mark.parametrize("size", [1])


class Sites:
    """A cluster whose nodes each have a directory of sites."""

    def __init__(self, cluster, root, web):
        self.cluster, self.root, self.web, self.node = cluster, root, web, cluster[1]
        self.names = [node.name for node in cluster]

    def file(self, name, text, keys=GUARDED):
        per_node = {node: {"Path": str(self.root / node / name)} for node in self.names}
        return {name: {"class": "File", "values": {"Content": text}, "per_node": per_node, **keys}}

    def removals(self, name):
        return [("File", str(self.root / node / name), node) for node in self.names]

    def apply(self, entries, seconds=4, owner=None, **options):
        text = yaml.safe_dump({"covey": 1, "resources": entries} | ({"owner": owner} if owner else {}))
        return self.run("dcm", "cluster_apply", seconds, text=text, file="c.yaml", **options)

    def run(self, service, method, seconds=4, **arguments):
        result = self.node.call(service, method, **arguments)
        self.node.clock.advance(f"{seconds}s")
        return result

    def wait_for(self, state):
        for _ in range(60):
            if self.status["state"] == state:
                return
            self.node.clock.advance("1s")
        raise AssertionError(self.status)

    @property
    def on_disk(self):
        return [
            {path.name: path.read_text() for path in (self.root / node).rglob("*") if path.is_file()}
            for node in self.names
        ]

    @property
    def status(self):
        return self.node.call("resources", "rollout_status")

    @property
    def errors(self):
        findings = self.node.call("resources", "findings")
        return [each["message"] for each in findings if (each["code"], each["severity"]) == ("doctor.rollout", "error")]


@pytest.fixture
def size():
    """One node goes first, and another waits for it."""
    return 2


@pytest.fixture
def sites(cluster, size, tmp_path, monkeypatch):
    put_package(tmp_path, "covey-web", {"web/__init__.py": CODE, "web/web.yaml": DESCRIPTION}, {"web": "web:Web"})
    sys.modules.pop("web", None)  # A controller that restarted as the last test ended may have imported another.
    monkeypatch.syspath_prepend(tmp_path)
    web = importlib.import_module("web")
    web.Web.options_root = root = tmp_path / "hosts"
    for number in range(1, size + 1):
        (root / f"n{number}").mkdir(parents=True)
    nodes = cluster(size, controllers={"web": {}, "file": {}})
    nodes[1].clock.advance("2s")
    yield Sites(nodes, root, web)
    del sys.modules["web"]


@pytest.mark.parametrize(("keys", "size"), [(GUARDED, 3), (RESTART, 2)], ids=["rollout", "plain"])
def test_a_rename_with_a_typo_is_undone_and_parked_until_its_correction(sites, keys, size):
    sites.node = sites.cluster[size]  # It is neither the primary nor the first to take a turn.
    sites.apply(sites.file("shop", "good", keys))
    sites.apply(sites.file("store", "typo", keys), prune=True, undefine=sites.removals("shop"))
    assert (sites.status["state"], sites.on_disk) == ("halted", [{"shop": "good"}] * size)
    assert sites.web.restarts[size:] == [("n1", "typo"), ("n1", "good")]

    for _ in range(2):  # The second one changes nothing.
        assert not sites.apply(sites.file("motd", "hello", {}))["unfinished"]
        assert (sites.on_disk, len(sites.web.restarts)) == ([{"shop": "good", "motd": "hello"}] * size, size + 2)
        assert (sites.status["unfinished"], len(sites.errors)) == (["shop", "store"], 1)

    sites.apply(sites.file("store", "fixed"), undefine=sites.removals("shop"))
    assert (sites.status["state"], sites.on_disk, sites.errors) == (
        "complete",
        [{"store": "fixed", "motd": "hello"}] * size,
        [],
    )
    assert sites.node.call("resources", "declared")["items"] == []


def test_a_rollback_gives_back_what_covey_has_found(sites):
    for node in sites.names:
        (sites.root / node / "shop").write_text("packaged")
        (sites.root / node / "shop").chmod(0o640)
    version = sites.apply(sites.file("motd", "hello", {}))["current_version"]
    entries = sites.file("shop", "first") | sites.file("new", "mine")
    entries["shop"]["values"]["Mode"] = "0600"
    sites.apply(entries)
    sites.apply(sites.file("shop", "second"))
    next(Path(sites.cluster[2].state).glob("files/saved/shop-*/*.original")).unlink()
    plan = sites.node.call("dcm", "cluster_rollback", version=version, plan=True)
    assert {(row["name"], row.get("is_adopted", False)) for row in plan["node_changes"]} == {
        ("shop", True),
        ("new", False),
    }
    assert "with --undefine, covey gives back" in plan["warnings"][0]

    sites.run("dcm", "cluster_rollback", version=version, undefine=sites.removals("shop") + sites.removals("new"))
    assert sites.on_disk == [{"shop": text, "motd": "hello"} for text in ("packaged", "second")]
    assert (sites.root / "n1/shop").stat().st_mode & 0o777 == 0o640
    assert ["the copy of the original" in row["message"] for row in sites.status["nodes"]] == [False, True]


def test_the_rollback_of_a_halted_rollout_is_a_turn_of_the_node_that_failed(sites):
    version = sites.apply(sites.file("shop", "good", RESTART))["current_version"]
    sites.web.broken.add("n1")
    sites.apply(sites.file("shop", "other", RESTART), seconds=12)
    result = sites.run("dcm", "cluster_rollback", 12, version=version)
    assert (sites.status["state"], [each["node"] for each in result["effects"]]) == ("halted", ["n1"])
    sites.web.broken.clear()
    sites.run("resources", "rollout_retry")
    assert (sites.status["state"], sites.web.running) == ("complete", set(sites.names))


def workers(count, **keys):
    return {"web": {"class": "Server", "values": {"Name": "web", "Workers": count}, **RESTART, **keys}}


def test_a_value_that_never_appears_fails_and_one_that_is_adjusted_is_named(sites):
    sites.apply(workers(20), seconds=40)
    assert (sites.status["state"], sites.web.restarts) == ("halted", [("n1",)] * 2)  # The undo restarts it again.
    assert "Workers is 8, not 20; if that is another form of the same value" in sites.status["message"]
    sites.apply(workers(99))
    assert sites.status["state"] == "complete"
    assert all("Workers is 8, not the declared 99" in row["message"] for row in sites.status["nodes"])


@on_one_node
def test_three_corrections_in_five_minutes_are_a_failure(sites):
    sites.apply(workers(4))
    for _ in range(3):
        assert not sites.errors
        sites.web.values["n1"] = 2
        sites.run("resources", "declared", 10, fresh=True)
    assert sites.web.values["n1"] == 4
    assert "keeps failing on n1: it was corrected three times" in sites.errors[0]


def test_an_offline_node_removes_a_file_whose_absence_is_no_longer_declared(sites):
    version = sites.apply(sites.file("motd", "hello", {}))["current_version"]
    sites.apply(entries := sites.file("shop", "good"), prune=True, undefine=sites.removals("motd"))
    sites.cluster[2].call("dcm", "node_offline")
    sites.node.clock.advance("5s")
    sites.apply({"shop": entries["shop"] | {"values": {"Type": "absent"}}})
    assert "n2 is offline, and removes File" in sites.apply({}, prune=True)["warnings"][0]
    assert "is still on n2" in sites.node.call("resources", "declared")["items"][0]["message"]
    rollback = sites.node.call("dcm", "cluster_rollback", version=version, plan=True)
    assert [row["nodes"] for row in rollback["node_changes"] if row["action"] == "release"] == [["n2"]]
    sites.cluster[2].call("dcm", "node_online")
    sites.node.clock.advance("10s")
    assert (sites.on_disk, sites.node.call("resources", "declared")["items"]) == ([{}] * 2, [])


@pytest.mark.parametrize(("common", "own", "left"), [("absent", "file", {"shop": "good"}), ("file", "absent", {})])
def test_an_offline_node_goes_by_its_own_type_when_an_absence_is_dropped(sites, common, own, left):
    sites.apply(entries := sites.file("shop", "good"))
    sites.cluster[2].call("dcm", "node_offline")
    sites.node.clock.advance("5s")
    entries["shop"]["values"] = {"Type": common}
    entries["shop"]["per_node"]["n2"]["Type"] = own
    sites.apply(entries)
    sites.apply({}, prune=True)
    sites.cluster[2].call("dcm", "node_online")
    sites.node.clock.advance("10s")
    assert sites.on_disk[1] == left


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_a_removal_keeps_the_foreign_file_of_a_node_that_is_exempt_from_an_absence(sites, node):
    foreign = sites.root / node / "shop"
    foreign.write_text("packaged")
    entries = sites.file("shop", "")
    entries["shop"]["values"] = {"Type": "absent"}
    entries["shop"]["per_node"][node] |= {"Type": "file", "Mode": "0600"}
    sites.apply(entries, 10)
    assert foreign.stat().st_mode & 0o777 == 0o600
    sites.apply({}, 10, prune=True, undefine=sites.removals("shop"))
    assert foreign.read_text() == "packaged"


def define_stopped_service(sites):
    sites.apply(sites.file("shop", "good"))
    sites.web.running.clear()
    service = {
        "resources": [{"class": "Server", "key": "web", "running": "Up == true"}],
        "fence": "none",
        "restarts": 0,
    }
    sites.run("dcm", "cluster_apply", 8, text=yaml.safe_dump({"covey": 1, "failover": {"web": service}}), file="f")
    sites.run("failover", "stop", name="web")


@on_one_node
def test_an_unchecked_removal_stays_when_a_restore_forgets_it(sites):
    define_stopped_service(sites)
    sites.apply(sites.file("store", "better"), prune=True, undefine=sites.removals("shop"))
    assert (sites.status["state"], sites.on_disk) == ("waiting", [{"store": "better"}])

    async def forget():
        async with connect(sites.node.state, component=True) as bus:
            await bus.call("registry", "delete", key=REMOVALS_KEY)

    sites.node.run(forget())
    sites.node.clock.advance("10s")
    assert sites.on_disk == [{"store": "better"}]


@on_one_node
def test_the_plan_of_a_resume_lists_the_failed_change_of_an_owner(sites):
    sites.apply(sites.file("motd", "hello", {"rollout": {"check": ["false"]}}), seconds=6, owner="web")
    assert sites.status["state"] == "halted"

    async def hold():
        async with connect(sites.node.state, component=True) as bus:
            await bus.call("registry", "put", key=HOLD_KEY, value={"since": "2026-01-01T00:00:00.000Z"})

    sites.node.run(hold())
    plan = sites.node.call("dcm", "cluster_resume", plan=True)
    assert {change["name"] for change in plan["node_changes"]} == {"motd"}


@on_one_node
def test_a_plan_warns_of_an_action_that_only_failover_may_run(sites):
    service = {"resources": [{"class": "Server", "key": "web", "running": "Up == true"}], "fence": "none"}
    for services, is_refused in (({"web": service}, True), ({}, False)):
        text = yaml.safe_dump({"covey": 1, "failover": services, "resources": sites.file("shop", "good")})
        warnings = sites.node.call("dcm", "cluster_apply", text=text, plan=True)["warnings"]
        assert any("will be refused" in warning for warning in warnings) == is_refused


@pytest.mark.extended
def test_a_change_to_a_stopped_service_is_checked_by_its_next_start(sites):
    define_stopped_service(sites)
    sites.apply(sites.file("shop", "typo"))
    assert (sites.status["state"], sites.status["unchecked"]) == ("waiting", ["shop"])
    assert sites.on_disk == [{"shop": "typo"}] * 2
    sites.apply(sites.file("motd", "hello", {"rollout": {"check": ["false"]}}), seconds=6)
    assert (sites.status["unfinished"], sites.on_disk) == (["motd"], [{"shop": "typo"}] * 2), "that is another halt"
    sites.apply(sites.file("shop", "typo"), prune=True)
    sites.run("failover", "start", 15, name="web", wait=False)
    assert (sites.status["state"], sites.on_disk) == ("halted", [{"shop": "good"}] * 2)

    sites.apply(sites.file("store", "better"), prune=True, undefine=sites.removals("shop"))
    sites.wait_for("complete")
    assert (sites.on_disk, len(sites.web.running)) == ([{"store": "better"}] * 2, 1)


@on_one_node
def test_a_unit_of_another_type_is_not_taken_for_a_service(sites):
    with pytest.raises(InvalidFile, match=r"backup\.path is not a service"):
        sites.apply(
            sites.file("shop", "good", {"on_change": [{"class": "Service", "key": "backup.path", "action": "Stop"}]})
        )


def test_a_failed_rename_of_a_directory_is_undone_in_order_and_a_rollback_cancels_its_removals(sites):
    def tree(name, text):
        directory, inner = sites.file(name, "")[name], sites.file(f"{name}/inner", text)[f"{name}/inner"]
        return {"directory": directory | {"values": {"Type": "directory"}}, "inner": inner | {"after": ["directory"]}}

    version = sites.apply(sites.file("motd", "hello", {}))["current_version"]
    sites.apply(tree("old", "good"))
    removals = sites.removals("old") + sites.removals("old/inner")
    sites.apply(tree("new", "typo"), undefine=removals)
    assert sites.web.restarts[2:] == [("n1", "hello", "typo"), ("n1", "good", "hello")]
    assert "unknown" not in {row["action"] for row in sites.apply(tree("new", "fixed"), 0, plan=True)["node_changes"]}
    assert "cancels the unfinished removal" in sites.run("dcm", "cluster_rollback", version=version)["warnings"][0]
    assert (sites.status["state"], sites.on_disk) == ("complete", [{"motd": "hello", "inner": "good"}] * 2)


def test_a_returning_node_renames_in_order_and_goes_back_if_that_fails(sites):
    sites.apply(sites.file("shop", "good"))
    sites.cluster[2].call("dcm", "node_offline")
    sites.node.clock.advance("5s")
    version = sites.apply(sites.file("store", "better"), prune=True, undefine=sites.removals("shop"))["current_version"]
    sites.apply(sites.file("store", "typo"))
    assert not any("cancels" in each for each in sites.run("dcm", "cluster_rollback", version=version)["warnings"])
    sites.web.restarts.clear()
    sites.web.broken.add("n2")
    sites.cluster[2].call("dcm", "node_online")
    sites.node.clock.advance("10s")
    assert (sites.web.restarts[:2], sites.on_disk[1]) == ([("n2", "better"), ("n2", "good")], {"shop": "good"})
    sites.web.broken.clear()
    sites.run("resources", "rollout_retry", 10)
    assert (sites.status["state"], sites.on_disk) == ("complete", [{"store": "better"}] * 2)


def test_a_rollback_to_equal_settings_cancels_the_removals_in_between(sites):
    version = sites.apply(sites.file("motd", "hello", {}))["current_version"]
    sites.apply(sites.file("shop", "good"))
    sites.web.broken.add("n1")
    sites.apply(sites.file("motd", "hello", {}), prune=True, undefine=sites.removals("shop"))
    sites.web.broken.clear()
    assert "cancels the unfinished removal" in sites.run("dcm", "cluster_rollback", 10, version=version)["warnings"][0]
    assert (sites.status["state"], sites.on_disk) == ("complete", [{"motd": "hello", "shop": "good"}] * 2)


@on_one_node
@pytest.mark.parametrize("failure", ["change", "removal"])
def test_a_halted_rollout_is_neither_retried_nor_cancelled_by_another_owner(sites, failure):
    version = sites.apply(sites.file("motd", "hello", {}), owner="db")["current_version"]
    sites.apply(sites.file("shop", "good"), owner="web")
    sites.web.broken.add("n1")
    wanted = sites.file("shop", "new") if failure == "change" else {}
    sites.apply(wanted, owner="web", prune=True, undefine=[] if wanted else sites.removals("shop"))
    sites.web.broken.clear()
    sites.node.clock.advance("10s")  # n1 completes its return to the previous values by itself.
    sites.web.restarts.clear()
    for _ in ("with changes", "without changes"):
        sites.apply(sites.file("motd", "hi", {}) | wanted, owner="db", prune=True)
    assert sites.on_disk == [{"motd": "hi", "shop": "good"}]
    for _ in ("with changes", "without changes"):
        sites.run("dcm", "cluster_rollback", version=version, owner="db")
    sites.apply(wanted, prune=True)
    if failure == "removal":
        with pytest.raises(Refused, match="web is removing File"):
            sites.apply(sites.file("shop", "mine"), owner="db")
    assert (sites.status["state"], sites.web.restarts) == ("halted", [])
    sites.apply(wanted, 10, owner="web", prune=True)
    assert sites.status["state"] == "complete"
    assert [files.get("shop") for files in sites.on_disk] == ["new" if wanted else None]


def test_another_owner_does_not_continue_the_rest_of_a_halted_apply(sites):
    entries = {}
    for node, text in (("n1", "typo"), ("n2", "good")):
        values = {"Path": str(sites.root / node / "shop"), "Content": text}
        entries[node] = {"class": "File", "values": values, "nodes": [node], **GUARDED}
    sites.apply(entries, owner="web")
    sites.apply(sites.file("motd", "hello", {}), owner="db")
    assert sites.on_disk == [{"motd": "hello"}] * 2
    entries["n1"]["values"]["Content"] = "good"
    sites.apply(entries, owner="web")
    assert [files.get("shop") for files in sites.on_disk] == ["good", "good"]


@on_one_node
def test_a_rollback_of_one_owner_names_the_declarations_that_its_own_may_have_replaced(sites):
    entries = sites.file("motd", "hello", {})
    version = sites.apply(entries)["current_version"]
    sites.apply({}, prune=True)
    sites.apply({"web-motd": entries["motd"]}, owner="web")
    plan = sites.node.call("dcm", "cluster_rollback", version=version, owner="web", plan=True)
    assert "does not restore resources/motd" in plan["warnings"][0]


@on_one_node
def test_a_rollback_of_one_owner_restores_a_service_that_it_has_adopted_and_renamed(sites):
    service = {"resources": [{"class": "Server", "key": "web", "running": "Up"}], "fence": "none"}
    for name, owner in (("db", {}), ("db", {"owner": "db"}), ("pg", {"owner": "db"})):
        text = yaml.safe_dump({"covey": 1, "failover": {name: service}} | owner)
        version = sites.run("dcm", "cluster_apply", text=text, prune=True)["current_version"]
    sites.run("dcm", "cluster_rollback", version=version - 2, owner="db")
    assert list(sites.node.call("dcm", "cluster_dump")["failover"]) == ["db"]
    assert len(sites.web.running) == 1


@on_one_node
def test_what_the_entry_of_another_owner_needs_can_be_renamed_but_not_pruned(sites):
    server = {"class": "Server", "values": {"Name": "web", "Workers": 2}}
    base = sites.file("motd", "hello", {}) | {"server": server}
    text = yaml.safe_dump({"covey": 1, "owner": "base", "controllers": {"file": {"enabled": True}}, "resources": base})
    sites.run("dcm", "cluster_apply", text=text)
    sites.apply(sites.file("shop", "good", RESTART | {"after": ["motd"]}), owner="web")
    service = {"resources": [{"class": "Server", "key": "web", "running": "Up"}], "fence": "none"}
    sites.run("dcm", "cluster_apply", text=yaml.safe_dump({"covey": 1, "owner": "db", "failover": {"db": service}}))
    with pytest.raises(InvalidFile, match="shop comes after 'motd'"):
        sites.apply({"server": server}, owner="base", prune=True)
    with pytest.raises(InvalidFile, match="needed by failover/db of db, resources/shop of web"):
        sites.apply({"motd": base["motd"]}, owner="base", prune=True)
    with pytest.raises(InvalidFile, match="controllers/file, which is needed by resources/shop of web"):
        sites.run("dcm", "cluster_apply", text="{covey: 1, owner: base, controllers: {}}", prune=True)
    assert sites.apply({"motd": base["motd"], "renamed": server}, owner="base", prune=True)["changed"]


def test_a_removal_reaches_one_node_first_although_each_has_its_own_path(sites):
    sites.apply(sites.file("shop", "good", RESTART | {"rollout": {}}))
    sites.web.broken.update(sites.names)
    sites.apply({}, prune=True, undefine=sites.removals("shop"))
    assert ({each[0] for each in sites.web.restarts[2:]}, sites.on_disk) == ({"n1"}, [{"shop": "good"}] * 2)


@on_one_node
def test_an_original_that_was_removed_since_returns_in_two_steps(sites):
    for node in sites.names:
        (sites.root / node / "shop").write_text("packaged")
    version = sites.apply(sites.file("motd", "hello", {}))["current_version"]
    sites.apply(sites.file("shop", "first"))
    sites.apply(sites.file("motd", "hello", {}), prune=True, undefine=sites.removals("shop"))
    (warning,) = sites.node.call("dcm", "cluster_rollback", version=version, plan=True)["warnings"]
    assert f"roll back to version {version + 1} first" in warning
    sites.run("dcm", "cluster_rollback", version=version + 1)
    sites.run("dcm", "cluster_rollback", version=version, undefine=sites.removals("shop"))
    assert sites.on_disk == [{"shop": "packaged", "motd": "hello"}]
