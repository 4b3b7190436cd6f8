"""The manual's procedures that take several commands."""

import asyncio
import json
import shutil
from collections.abc import Sequence

from explore.sites import CLUSTER_NAME, NODES, SERVERS, SPARE_NODE
from explore.steps import step
from explore.terminal import Outcome
from explore.world import Area, World

from .commands import Commands
from .edits import Edits
from .faults import Faults
from .holds import Holds
from .nodes import Nodes
from .services import Entry, Services

STAMP_KEY = "/app/stamp"
HOLD_SECONDS = 40


class Procedures(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._backups: list[str] = []

    async def prepare(self) -> bool:
        """Repair everything, as an operator would before a long procedure, and return whether the cluster is ready."""
        await self.world.repair()
        return await self.world.area(Nodes).wait_until_ready(60)

    async def follow(self, *lines: str, on: str | None = None) -> bool:
        """Run commands that must succeed in a healthy cluster."""
        for line in lines:
            if (outcome := await self.world.insist(line, on)).code != 0:
                self.world.report(f"procedure-fails/{'-'.join(line.split()[:2])}", f"`covey {line}`: {outcome.error}")
                return False
        return True

    def erase_state(self, node: str, keep: Sequence[str] = ()) -> None:
        """A node forgets the actions that it owes, but a new host's server starts with the present settings."""
        for path in self.world.site.nodes[node].state.iterdir():
            if path.name not in keep:
                shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.world.hosts[node].load()

    # --- nodes and clusters ---

    @step("membership", commands=["node undefine", "node readmit"], seconds=(1, 30))
    async def undefine_and_readmit(self, seconds: float) -> None:
        if await self.prepare():
            self.world.tags.add("node-undefined")
            self.world.dismissed.mark([SPARE_NODE])
            with self.world.disturbed.during([SPARE_NODE]), self.world.moved.during([SPARE_NODE]):
                if (await self.world.covey(f"node undefine {SPARE_NODE} --yes", "n1")).is_refused:
                    return
                await asyncio.sleep(seconds)
                await self._plan_with_former_name()
                await self.follow(f"node readmit {SPARE_NODE}", f"cluster wait-for members={len(NODES)}", on="n1")

    @step("membership", seconds=(20, 90))
    async def reuse_undefined_name(self, seconds: float) -> None:
        """A new host has the name of the undefined spare node. It must wait for `readmit`, and doctor must say so."""
        world = self.world
        faults = world.area(Faults)
        if not await self.prepare():
            return
        world.tags.add("node-undefined")
        world.dismissed.mark([SPARE_NODE])
        readmit = f"node readmit {SPARE_NODE}"
        with world.disturbed.during([SPARE_NODE]), world.moved.during([SPARE_NODE]):
            if (await world.covey(f"node undefine {SPARE_NODE} --yes", "n1")).is_refused:
                return
            await faults.turn_off(SPARE_NODE)
            self.erase_state(SPARE_NODE)
            self._edit_node_file(identity={"value": f"machine-{world.now():.3f}"})
            await faults.boot(SPARE_NODE)
            await asyncio.sleep(seconds)
            if (await world.covey(f"node show {SPARE_NODE}", "n1")).code == 0:
                world.report("enrolled-without-readmit", f"a new host has become {SPARE_NODE}")
            if readmit not in (await world.covey("doctor", "n2")).stdout:
                world.report("waiting-host-unnamed", f"doctor does not suggest `covey {readmit}`")
            await self.follow(readmit, f"cluster wait-for members={len(NODES)}", on="n1")
            if readmit in (await world.covey("doctor", "n2")).stdout:
                world.report("readmitted-host-named", f"doctor still suggests `covey {readmit}`")

    async def _plan_with_former_name(self) -> None:
        """The spare node is undefined. Neither a new entry that names it nor a rollback may be refused for that."""
        entry = {"class": "Setting", "nodes": [SPARE_NODE], "values": {"Name": "spare", "Value": 1}}
        (self.world.site.folder / "spare.yaml").write_text(json.dumps({"covey": 1, "resources": {"spare": entry}}))
        for line in ("cluster apply spare.yaml --plan", "cluster rollback 1 --plan"):
            if "no node named" in str((await self.world.covey(line, "n1")).error):
                self.world.report("former-name-blocks", f"`covey {line}` was refused")

    @step("membership", commands=["node replace"], seconds=(1, 30))
    async def replace_host(self, seconds: float) -> None:
        """A host with another name and id gets the spare node's address, and waits until it is given the place."""
        world, faults = self.world, self.world.area(Faults)
        if not await self.prepare():
            return
        world.tags.add("node-undefined")
        with world.disturbed.during([SPARE_NODE]), world.moved.during([SPARE_NODE]):
            await faults.turn_off(SPARE_NODE)
            self.erase_state(SPARE_NODE)
            self._edit_node_file(name="fresh", identity={"value": f"machine-{world.now():.3f}"})
            await asyncio.sleep(seconds)
            await faults.boot(SPARE_NODE)
            for _ in range(30):  # It is refused until the old host has left the view, and its services have moved.
                if (await world.covey(f"node replace {SPARE_NODE} --yes --wait", "n1")).code == 0:
                    break
                await asyncio.sleep(5)
            else:
                world.report("procedure-fails/node-replace", "the new host has not got the place")
            self._edit_node_file(name=SPARE_NODE)
            await faults.turn_off(SPARE_NODE)
            await faults.boot(SPARE_NODE)
            await self.follow(f"cluster wait-for members={len(NODES)}", on="n1")

    @step("membership", seconds=(1, 30))
    async def change_address(self, seconds: float) -> None:
        """The spare node restarts with other addresses, and later with its own again."""
        world, faults = self.world, self.world.area(Faults)
        if not await self.prepare():
            return
        own = list(world.site.nodes[SPARE_NODE].adapters)
        with world.disturbed.during([SPARE_NODE]):
            for adapters in ([adapter.replace(".4/", ".104/") for adapter in own], own):
                await world.site.stop(SPARE_NODE)
                self._edit_node_file(adapters=adapters)
                await faults.boot(SPARE_NODE)
                await self.follow(f"cluster wait-for members={len(NODES)}", on=SPARE_NODE)
                if (shown := await world.insist(f"node show {SPARE_NODE}", "n1")).data["addresses"] != adapters:
                    world.report("address-not-followed", f"{SPARE_NODE} has {adapters}, and n1 shows {shown.data}")
                await asyncio.sleep(seconds)

    def _edit_node_file(self, **settings: object) -> None:
        file = self.world.site.nodes[SPARE_NODE].file
        content = json.loads(file.read_text())
        file.write_text(json.dumps(content | {"node": content["node"] | settings}))

    @step("maintenance", weight=2, commands=["cluster offline", "cluster online"], on=NODES, late=NODES)
    async def cut_power_as_planned(self, on: str, late: str) -> None:
        """The cluster is taken offline and turned off. One host boots a minute after the others."""
        world, faults, services = self.world, self.world.area(Faults), self.world.area(Services)
        if not await self.prepare():
            return
        first_entry = len(services.entries())
        with world.disturbed.during(NODES):
            with world.dismissed.during(NODES):  # These stops are planned, so they need no alert.
                outcome = await world.covey("cluster offline --wait", on)
            is_clean = outcome.code == 0 and not any(row.get("warnings") for row in outcome.data)
            if is_clean:
                self._check_shutdown(services.entries()[first_entry:])
            await asyncio.gather(*map(faults.turn_off, NODES))
            first_entry, early = len(services.entries()), [name for name in NODES if name != late]
            await asyncio.gather(*map(faults.boot, early))
            await world.covey("cluster online --no-wait", early[0])
            await asyncio.sleep(60)
            fenced = {entry.host for entry in services.entries()[first_entry:] if entry.event == "fence"}
            if is_clean and late in fenced:
                world.report("fenced-after-shutdown", f"{late} was fenced for being late")
            await faults.boot(late)
            await self.follow("cluster online --wait", on=late)

    def _check_shutdown(self, entries: list[Entry]) -> None:
        world, stopped_on = self.world, {}
        for entry in entries:
            if entry.event == "stop":
                stopped_on[entry.subject] = entry.host
            elif entry.event == "start" and stopped_on.get(entry.subject, entry.host) != entry.host:
                world.report("moved-in-shutdown", f"{entry.subject} was started on {entry.host}")
        for name in NODES:
            if units := world.area(Services).units_on(name):
                world.report("running-after-shutdown", f"{', '.join(sorted(units))} still run on {name}")

    @step("membership", node=NODES)
    async def replace_disk(self, node: str) -> None:
        """A host comes back with an empty state directory, and enrols again."""
        if await self.prepare():
            faults = self.world.area(Faults)
            self.world.tags.add("node-undefined")
            with self.world.disturbed.during([node]), self.world.moved.during([node]):
                await faults.turn_off(node)
                self.erase_state(node)
                await asyncio.sleep(20)
                await faults.boot(node)
                await self.follow(f"cluster wait-for members={len(NODES)}", f"cluster wait-for servers={len(SERVERS)}")

    @step("membership", node=("n3", SPARE_NODE), seconds=(10, 60))
    async def run_standalone(self, node: str, seconds: float) -> None:
        """A wiped host runs alone under the cluster's name, at its old address. Neither cluster may take the other."""
        world, faults = self.world, self.world.area(Faults)
        if not await self.prepare():
            return
        world.tags.add("node-undefined")
        file = world.site.nodes[node].file
        original = file.read_text()
        standalone = json.loads(original) | {"cluster": {"name": CLUSTER_NAME, "servers": ["localhost"]}}
        standalone["controllers"]["directory"] = {"enabled": False}  # A second cluster would have a second actor.
        with world.disturbed.during([node]), world.moved.during([node]):
            await faults.turn_off(node)
            self.erase_state(node)
            file.write_text(json.dumps(standalone))
            await faults.boot(node)
            await self.follow("cluster wait-for ready", on=node)
            await asyncio.sleep(seconds)
            for asked, expected in (node, [node]), ("n1", list(NODES)):
                names = sorted(row["name"] for row in (await world.insist("node ls", asked)).data)
                if names != expected:
                    world.report("standalone-mixed", f"while {node} is standalone, {asked} lists {names}")
            await faults.turn_off(node)
            self.erase_state(node)
            file.write_text(original)
            await faults.boot(node)
            await self.follow(f"cluster wait-for members={len(NODES)}", f"cluster wait-for servers={len(SERVERS)}")

    @step(
        "membership",
        commands=["cluster define", "cluster undefine", "cluster balance", "node define", "node move"],
        seconds=(1, 30),
    )
    async def visit_other_cluster(self, seconds: float) -> None:
        """The spare node founds a second cluster, to which a server moves for a while."""
        world, visitor = self.world, "n3"
        if not await self.prepare():
            return
        pools = {"covey": 1, "pools": {"batch": {"nodes": [visitor], "clusters": {CLUSTER_NAME: 0, "night": 1}}}}
        (world.site.folder / "pools.yaml").write_text(json.dumps(pools))
        both = [SPARE_NODE, visitor]
        with world.disturbed.during(both), world.moved.during(both), world.dismissed.during(both):
            await self.follow("node offline", "cluster define night --wait", on=SPARE_NODE)
            token = (await world.covey("node prepare", visitor)).data["token"]
            await self.follow(f"node define {world.site.nodes[visitor].address} --token {token}", on=SPARE_NODE)
            await world.covey("cluster balance pools.yaml --apply", "n1")
            await asyncio.sleep(seconds)
            await world.insist(f"node move --to {CLUSTER_NAME}", visitor)
            await self.follow("cluster undefine night --yes --force", f"node move --to {CLUSTER_NAME}", on=SPARE_NODE)

    @step("membership", commands=["node modify"], node=NODES, seconds=(1, 30))
    async def rename_node(self, node: str, seconds: float) -> None:
        """Rename a node, and then take that back. Services may move, since definitions name their nodes."""
        if await self.prepare():
            with self.world.disturbed.during([node]), self.world.dismissed.during([node]):
                if (await self.world.covey(f"node modify {node} --name renamed --force")).code == 0:
                    await asyncio.sleep(seconds)
                    await self.follow(f"node modify renamed --name {node} --force")

    @step("membership", commands=["cluster modify"], seconds=(1, 30))
    async def rename_cluster(self, seconds: float) -> None:
        if await self.prepare() and await self.follow("cluster modify --name renamed"):
            self.world.area(Services).cluster_renamed = True
            await asyncio.sleep(seconds)
            await self.follow(f"cluster modify --name {CLUSTER_NAME}")

    # --- recovery ---

    @step("recovery", weight=2, commands=["registry backup"])
    async def back_up(self) -> None:
        name = f"manual-{self.world.now():.3f}.backup"
        if (await self.world.covey(f"registry backup {name}")).code == 0:
            self._backups.append(name)

    @step("recovery", weight=2, commands=["registry restore"], node=SERVERS, hold=(0, 40, None))
    async def restore_backup(self, node: str, hold: float | None) -> None:
        """The cluster is resumed after `hold` seconds, or if that is null by a later step."""
        if await self._restore_last_backup(node, hold=True) and hold is not None:
            await asyncio.sleep(hold)
            await self.world.area(Holds).resume(is_comparable=True)

    @step("recovery", commands=["registry restore"], node=SERVERS)
    async def revert_to_backup(self, node: str) -> None:
        """The purpose is that the hosts lose every change since the backup, so the cluster is not held."""
        await self._restore_last_backup(node, hold=False)

    @step("recovery", commands=["registry backup", "registry restore"], node=SERVERS)
    async def restore_directory(self, node: str) -> None:
        """A manual backup joins the scheduled ones, a setting changes, and the directory is restored."""
        world, stamp = self.world, f"at-{self.world.now():.3f}"
        if not await self.prepare():
            return
        (world.site.folder / "backups").mkdir(exist_ok=True)
        for line in (f"registry put {STAMP_KEY} {stamp}", f"registry backup backups/{stamp}.backup"):
            if (await world.covey(line)).code != 0:
                return
        await world.area(Edits).edit_declarations("raise-value-owner", undefine=False)
        with world.disturbed.during(NODES):
            await self.restore("backups", node, True, NODES)
        if stamp not in (await world.insist(f"registry get {STAMP_KEY}", node)).stdout:
            world.report("older-backup-restored", f"{STAMP_KEY} is not as in backups/{stamp}.backup")
        await asyncio.sleep(HOLD_SECONDS)
        await world.area(Holds).resume(is_comparable=True)

    async def _restore_last_backup(self, node: str, hold: bool) -> bool:
        """Move every node's state away as the manual says, and restore the last manual or scheduled backup."""
        world = self.world
        source = self._backups[-1] if self._backups else "backups"
        if (
            not await self.prepare()
            or not await world.read_settings()
            or not any(world.site.folder.glob("**/*.backup"))
        ):
            return False
        with self.world.disturbed.during(NODES):
            await self.restore(source, node, hold, NODES)
        return True

    async def restore(self, source: str, node: str, hold: bool, hosts: Sequence[str]) -> Outcome:
        """Erase the state of these hosts, restore a backup on one of them, and let the others enrol."""
        world = self.world
        await asyncio.gather(*map(world.area(Faults).turn_off, hosts))
        for each in hosts:
            self.erase_state(each, keep=("plugin-data", "sent-alerts"))
        options = "--yes" if hold else "--yes --no-hold"
        outcome = await world.covey(f"registry restore {source} --node {node}.yaml {options}", node)
        assert outcome.code == 0, outcome
        if hold or outcome.data.get("hold"):  # The backup may be that of a held cluster.
            world.area(Holds).begin()
        await self._resume_after_recovery(node, hosts)
        await world.read_settings()
        world.area(Edits).note_mistakes()
        return outcome

    @step("recovery", commands=["registry force"], node=SERVERS)
    async def force_recovery(self, node: str) -> None:
        """The other servers are given up, but come back later."""
        faults, holds = self.world.area(Faults), self.world.area(Holds)
        if await self.prepare():
            with self.world.disturbed.during(NODES):
                await asyncio.gather(*map(faults.turn_off, NODES))
                await self.follow(f"registry force {node} --yes", on=node)
                holds.begin()
                await self._resume_after_recovery(node, NODES)
            await holds.resume(is_comparable=False)

    async def _resume_after_recovery(self, first: str, hosts: Sequence[str]) -> None:
        world, faults = self.world, self.world.area(Faults)
        world.recovered.mark(NODES)
        await faults.boot(first)
        await asyncio.gather(*map(faults.boot, hosts))
        for _ in range(40):  # Once the node is online, this fails unless the backup has the spare node undefined.
            if "dcm.not_online" not in str((await world.insist(f"node readmit {SPARE_NODE}", first)).error):
                break
            await asyncio.sleep(3)
        await self.follow(f"cluster wait-for members={len(hosts)}", on=first)
        await world.insist(f"registry define-server --wait {' '.join(set(SERVERS) - {first})}", first)
        world.area(Commands).forget_undos()
        world.recovered.mark(NODES)

    # --- keys, leases and actions ---

    @step("keys", commands=["registry export", "registry import", "registry txn"])
    async def export_and_import(self) -> None:
        transaction = {
            "then": [{"op": "put", "key": "/app/data/a", "value": 7}, {"op": "delete", "key": "/app/data/b"}]
        }
        (self.world.site.folder / "txn.yaml").write_text(json.dumps(transaction))
        (self.world.site.folder / "keys.yaml").unlink(missing_ok=True)
        for line in (
            "registry export keys.yaml --prefix /app/data/",
            "registry txn txn.yaml",
            "registry import keys.yaml --yes",
        ):
            await self.world.covey(line)

    @step("keys", commands=["lease grant", "lease renew", "lease revoke"], revoke=(False, True))
    async def use_lease(self, revoke: bool) -> None:
        if (granted := await self.world.covey("lease grant 20s")).code == 0:
            lease = granted.data["lease"]
            await self.world.covey(f"registry put /app/data/leased 1 --lease {lease}")
            await self.world.covey(f"lease {'revoke' if revoke else 'renew'} {lease}")

    @step("declared", weight=0.5, commands=["resource cancel"], node=NODES)
    async def cancel_action(self, node: str) -> None:
        if (started := await self.world.covey(f"resource run Sensor {node} Calibrate --detach", node)).code == 0:
            await self.world.covey(f"resource cancel {started.data['run']}", node)

    @step("failover", node=NODES, action=("Start", "Stop"))
    async def run_action_of_service(self, node: str, action: str) -> None:
        """An operator forgets that failover manages a unit."""
        services = self.world.area(Services)
        if await self.world.read_settings() and (units := services.units_beside("db")):
            outcome = await self.world.covey(f"resource run Unit db {action} --node {node}")
            if not outcome.is_refused:
                services.announced.mark(units)
