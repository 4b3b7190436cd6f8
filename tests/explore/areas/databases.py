"""The promise that covey deletes or overwrites data only as its plan said, and otherwise stops and says so."""

import asyncio
import itertools
from contextlib import suppress
from typing import Any

import covey

from explore.host import DATABASE_PREFIX
from explore.sites import NODES
from explore.steps import step
from explore.terminal import Outcome
from explore.world import Area, World

from .declared import RETRY_SECONDS, Declared
from .edits import Edits

OWNER = "databases"
REFUSED = 5
"""The exit code of a plan with an irreversible step."""

ALLOW = "--yes --allow-irreversible"
"""For another attempt at a halted step, whose purpose is to lose the rows that were written since."""

WRITE_INTERVAL_SECONDS = 5.0


class Databases(Area):
    """Each step has a database of its own. A step ends early unless the cluster is calm."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._names = (f"{DATABASE_PREFIX}{number}" for number in itertools.count())
        self._rows = map(str, itertools.count())
        self._unfinished: set[str] = set()
        """The databases of which a step may have left a halted deletion or restoration."""
        self._started_at = 0.0

    @step(
        "declared",
        weight=2,
        commands=["cluster apply", "cluster rollback", "resource keep"],
        node=NODES,
        guarded=(False, True),
        decision=("confirm", "keep", "rollback"),
    )
    async def refuse_deletion(self, node: str, guarded: bool, decision: str) -> None:
        """A client keeps one host's database from being deleted, and goes on writing to it."""
        world, host = self.world, self.world.hosts[node]
        if not (name := await self._create(guarded)) or not (history := await world.query("dcm", "cluster_history")):
            return
        rows = host.read_rows(name)
        with world.area(Declared).failing(node, "removal-fails"):
            await self._apply({}, "--undefine --yes")
        if self._count_attempts(node, "deletion", name):
            rows |= await self._keep_writing(node, name)
            await self._check_halt(node, "deletion", name, rows, {})
            if decision == "keep":
                await world.covey(f"resource keep Database {name}")
            elif decision == "rollback":
                await world.covey(f"cluster rollback {history[-1]['version']} --owner {OWNER} --yes")
            else:
                await self._apply({}, f"--undefine {ALLOW}")
                await self._check_gone(name)
                await self._apply(_database(name, guarded), "--yes")
            self._check_rows(node, name, rows)
        await self._clean_up()

    @step(
        "declared",
        weight=2,
        commands=["cluster apply", "cluster rollback"],
        node=NODES,
        guarded=(False, True),
        rolls_back=(False, True),
    )
    async def fail_restoration(self, node: str, guarded: bool, rolls_back: bool) -> None:
        """One host's database returns without its rows, and a client writes to it."""
        world, host = self.world, self.world.hosts[node]
        if not (name := await self._create(guarded)):
            return
        saved_rows, declared = host.read_rows(name), _database(name, guarded)
        await self._apply({}, "--undefine --yes")
        history = await world.query("dcm", "cluster_history")
        with world.area(Declared).failing(node, "restore-fails"):
            await self._apply(declared, "--yes")
        if history and self._count_attempts(node, "restoration", name):
            if rolls_back:
                await world.covey(f"cluster rollback {history[-1]['version']} --owner {OWNER} --yes")
            await self._check_halt(node, "restoration", name, await self._keep_writing(node, name), declared)
            await self._apply(declared, ALLOW)
            self._check_rows(node, name, saved_rows)
        await self._clean_up()

    @step("declared", commands=["cluster apply", "cluster rollback"], command=("apply", "rollback"))
    async def remove_if_reversible(self, command: str) -> None:
        """An unattended job may delete a database once. The second deletion would replace the copy of the first."""
        world = self.world
        history = await world.query("dcm", "cluster_history")
        if not history or not (name := await self._create(guarded=False)):
            return
        line = f"cluster rollback {history[-1]['version']} --owner {OWNER}"
        line = f"{self._apply_line({}) if command == 'apply' else line} --undefine --yes"
        first = await world.covey(line)
        if first.code != 0 and self._is_calm():
            world.report("reversible-refused", f"`covey {line}` exited with {first.code}")
        if first.code == 0 and (await self._apply(_database(name, guarded=False), "--yes")).code == 0:
            second = await world.covey(line)
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)
            if self._is_calm() and (second.code != REFUSED or self._find_holders(name) != set(NODES)):
                world.report("irreversible-not-refused", f"`covey {line}` exited with {second.code}")
        await self._clean_up()

    @step(
        "declared",
        weight=3,
        commands=["resource set", "resource undefine"],
        node=NODES,
        on=NODES,
        client=("command", "python"),
        protected=(False, True),
        consents=(False, True),
    )
    async def change_by_hand(self, node: str, on: str, client: str, protected: bool, consents: bool) -> None:
        """Somebody sets a value of a declared database, and then deletes it. covey saves no copy for that."""
        world, host = self.world, self.world.hosts[node]
        if not (name := await self._create(guarded=False, protect=protected)):
            return
        rows = host.read_rows(name)
        with world.area(Declared).touched.during([node]):
            if client == "command":
                await world.covey(f"resource set Database {name} Value=2 --node {node}", on)
                line = f"resource undefine Database {name} --node {node} {ALLOW if consents else '--yes'}"
                code = (await world.covey(line, on)).code
            else:
                code = await self._change_in_python(name, node, on, consents)
            await asyncio.sleep(RETRY_SECONDS)
        world.log.info("the deletion of %s by hand is judged", name)
        must_refuse = protected or not consents
        if must_refuse and not rows <= host.read_rows(name):
            world.report("deleted-by-hand", f"{name} on {node} has lost its rows")
        if self._is_calm() and code != (REFUSED if must_refuse else 0):
            world.report("deletion-by-hand-misjudged", f"the deletion of {name} has ended with the code {code}")
        if self._is_calm() and (host.read_setting(name) or {}).get("Value") != 1:
            world.report("change-by-hand-stays", f"{name} on {node} is not as declared")
        await self._clean_up()

    async def _change_in_python(self, name: str, node: str, on: str, consents: bool) -> int:
        """Return the exit code that the deletion would have as a command."""
        resources = self.world.buses[on].resources
        consent = {"if_reversible": False} if consents else {}
        with suppress(covey.CoveyError):
            await resources.set("Database", name, {"Value": 2}, node=node)
        try:
            await resources.undefine("Database", name, node=node, **consent)
        except covey.CoveyError as error:
            return error.exit_code
        return 0

    @step("declared", weight=2, commands=["cluster apply", "cluster rollback"], node=NODES, at_once=(False, True))
    async def change_options(self, node: str, at_once: bool) -> None:
        """One host's database is adopted. Its controller gets another timeout, before an edit or with it."""
        world, host = self.world, self.world.hosts[node]
        history = await world.query("dcm", "cluster_history")
        if not history or not self._begin():
            return
        name = next(self._names)
        host.write_setting(name, {"Value": 7, "Groups": [], "ReadOnly": False})
        host.add_rows(name, [next(self._rows)])
        self._unfinished.add(name)
        declared, edited = _database(name, guarded=False), _database(name, guarded=False, value=2)
        adoption = await self._apply(declared, "--yes")
        if adoption.code == 0 and (original := host.read_copy(name, "original")):
            options = {"databases": {"options": {"timeout": 20}}}
            if not at_once:
                await self._apply(declared, "--yes", options)
            await self._apply(edited, "--yes", options)
            undo = await world.covey(f"cluster rollback {history[-1]['version']} --owner {OWNER} --undefine --yes")
            world.log.info("the original of %s is judged", name)
            if host.read_copy(name, "original") != original and not world.recovered.since(self._started_at):
                world.report("original-replaced", f"the original of {name} on {node} was replaced without consent")
            is_back = host.read_setting(name) == original["values"]
            is_told = any(f"{name} cannot be restored" in warning for warning in undo.warnings)
            if undo.code == 0 and self._is_calm() and not (is_back or is_told):
                world.report("original-not-restored", f"{name} on {node} keeps covey's values, and nothing said so")
        await self._clean_up()

    async def _check_halt(self, node: str, step: str, name: str, rows: set[str], file: dict[str, Any]) -> None:
        """Nothing but a confirmed plan repeats the step. Applying `file` would confirm it."""
        world = self.world
        await world.covey("cluster rollout retry")
        unattended = await self._apply(file, "--undefine --yes")
        rows = rows | await self._keep_writing(node, name)
        drift = await world.query("dcm", "cluster_drift", timeout=60)
        doctor = await world.covey("doctor")
        plan = await self._apply(file, "--undefine --plan")
        if not self._is_calm():
            return
        world.log.info("the halted %s of %s is judged", step, name)
        if (attempts := self._count_attempts(node, step, name)) > 1:
            world.report("attempt-repeated", f"one plan has led to {attempts} attempts at the {step} of {name}")
        self._check_rows(node, name, rows)
        if unattended.code != REFUSED:
            world.report("irreversible-not-refused", f"the repeated {step} of {name} exited with {unattended.code}")
        marked = [row for row in plan.data["node_changes"] if row.get("is_irreversible") and node in row["nodes"]]
        for place, shown in (("drift", drift), ("doctor", doctor.stdout), ("plan", marked)):
            if name not in str(shown):
                world.report(f"halt-not-shown/{place}", f"the {step} of {name} on {node} has failed")

    async def _check_gone(self, name: str) -> None:
        await asyncio.sleep(WRITE_INTERVAL_SECONDS)
        if (holders := self._find_holders(name)) and self._is_calm():
            self.world.report("confirmed-step-missing", f"{name} is still on {sorted(holders)}")

    def _check_rows(self, node: str, name: str, rows: set[str]) -> None:
        if (lost := rows - self.world.hosts[node].read_rows(name)) and self._is_calm():
            self.world.report("rows-lost", f"{name} on {node} lacks {len(lost)} of {len(rows)} rows")

    def _begin(self) -> bool:
        """Note that a step begins, and return whether it can be judged."""
        self._started_at = self.world.now()
        return self._is_calm() and not self.world.area(Declared).faulty.within(0)

    async def _create(self, guarded: bool, **keys: Any) -> str | None:
        """Declare a new database and give it a row. Return its name, or None if the step cannot be judged."""
        if not self._begin():
            return None
        name = next(self._names)
        self._unfinished.add(name)
        if (await self._apply(_database(name, guarded, **keys), "--yes")).code != 0:
            await self._clean_up()
            return None
        for host in self.world.hosts.values():
            host.add_rows(name, [next(self._rows)])
        return name

    async def _keep_writing(self, node: str, name: str) -> set[str]:
        """Write for longer than any back-off, and return the rows."""
        host, rows = self.world.hosts[node], set()
        for _ in range(int(RETRY_SECONDS / WRITE_INTERVAL_SECONDS)):
            if host.read(name) is not None:
                rows.add(row := next(self._rows))
                host.add_rows(name, [row])
            await asyncio.sleep(WRITE_INTERVAL_SECONDS)
        return rows

    async def _clean_up(self) -> None:
        """Release the databases, and give up what has halted."""
        outcome = await self._apply({}, "--yes")
        for name in sorted(self._unfinished):
            kept = await self.world.covey(f"resource keep Database {name}")
            if outcome.code == 0 and not kept.is_uncertain:
                self._unfinished.discard(name)

    async def repair(self) -> None:
        if self._unfinished:
            await self._clean_up()

    async def _apply(
        self, resources: dict[str, Any], options: str, controllers: dict[str, Any] | None = None
    ) -> Outcome:
        outcome = await self.world.covey(f"{self._apply_line(resources, controllers)} {options}")
        await self.world.read_settings()
        return outcome

    def _apply_line(self, resources: dict[str, Any], controllers: dict[str, Any] | None = None) -> str:
        document = {"covey": 1, "owner": OWNER, "controllers": controllers or {}, "resources": resources}
        path = self.world.area(Edits).write(document)
        return f"cluster apply {path} --prune"

    def _count_attempts(self, node: str, step: str, name: str) -> int:
        path = self.world.hosts[node].directory.parent / "attempts"
        return path.read_text().splitlines().count(f"{node} {step} {name}") if path.exists() else 0

    def _find_holders(self, name: str) -> set[str]:
        return {node for node, host in self.world.hosts.items() if host.read(name) is not None}

    def _is_calm(self) -> bool:
        return self.world.is_calm_since(self._started_at - RETRY_SECONDS)


def _database(name: str, guarded: bool, value: int = 1, **keys: Any) -> dict[str, Any]:
    policy = {"rollout": {"at_once": 1}} if guarded else {}
    return {name: {"class": "Database", "values": {"Name": name, "Value": value}, **policy, **keys}}
