"""The promises about an apply or a rollback that exits with 0: it has lost no data, and has left no change failed."""

import asyncio
import itertools
from typing import Any, NamedTuple

from explore.host import DATABASE_PREFIX
from explore.sites import NODES
from explore.steps import step
from explore.terminal import PROMPT, Outcome
from explore.wanted import Settings, Wanted, wanted_by
from explore.world import GRACE_SECONDS, Area, Judge, World

from .declared import RETRY_SECONDS, Declared
from .edits import Edits
from .holds import Holds
from .rollouts import RETURN_WITHIN_SECONDS
from .services import Services, units_of


class Before(NamedTuple):
    """The cluster when a command began. `data` has the node and the name of each piece of data."""

    at: float
    settings: Settings
    data: set[tuple[str, str]]
    serving: set[str]


class Successes(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._names = (f"served-{number}" for number in itertools.count())

    def begin_command(self, line: str) -> Judge | None:
        if not line.startswith(("cluster apply", "cluster rollback")) or "--plan" in line:
            return None
        world, services = self.world, self.world.area(Services)
        before = Before(
            world.now(), world.settings, self._list_data(), set(filter(services.serves, services.definitions))
        )

        async def judge(outcome: Outcome) -> None:
            if outcome.code != 0 or (settings := await world.fetch_settings()) is None:
                return
            world.log.info("the success of `covey %s` is judged", line)
            if "--allow-irreversible" not in line and PROMPT not in outcome.stderr:
                self._check_data(line, before, settings)
            if "--no-wait" not in line and not world.area(Holds).may_be_held:
                self._check_declarations(line, before, settings, _changed_in("resources", outcome))
                await self._check_services(line, before, settings, _changed_in("failover", outcome))

        return judge

    def _list_data(self) -> set[tuple[str, str]]:
        """Return what exists or can be restored. A setting has no copy, and a database has that of its removal."""
        data = set()
        for node, host in self.world.hosts.items():
            names = set(host.setting_names()) | {path.stem for path in (host.directory / "copies").iterdir()}
            for name in names:
                if name.startswith(DATABASE_PREFIX):
                    rows = host.read_rows(name).union((host.read_copy(name, "removal") or {}).get("rows", ()))
                    data |= {(node, f"{name}, row {row}") for row in rows}
                else:
                    data.add((node, name))
        return data

    def _check_data(self, line: str, before: Before, settings: Settings) -> None:
        """Only what the command has undeclared counts, since an earlier one may have allowed another removal."""
        undeclared = _place(before.settings) - _place(settings)
        lost = before.data - self._list_data()
        lost = {(node, name) for node, name in lost if (node, name.partition(",")[0]) in undeclared}
        if lost and not self.world.area(Declared).touched.since(before.at):
            self.world.report("success-loses-data", f"`covey {line}` has deleted {sorted(lost)}")

    def _check_declarations(self, line: str, before: Before, settings: Settings, changed: set[str]) -> None:
        """A controller that fails is no excuse. A host that is away is, since it catches up when it returns."""
        world, since = self.world, before.at - GRACE_SECONDS
        excused = world.disturbed.since(since) | world.area(Declared).touched.since(before.at - RETRY_SECONDS)
        for each in wanted_by(settings):
            if each.name not in changed or each.node in excused or each.declaration.get("drift") == "report":
                continue
            if "Template" in each.values and excused:  # It lists the nodes that are online.
                continue
            if failure := self._find_failure(each):
                world.report("success-leaves-failure/declaration", f"after `covey {line}`, {failure}")

    def _find_failure(self, wanted: Wanted) -> str:
        host = self.world.hosts[wanted.node]
        if difference := wanted.difference(host):
            return difference
        if host.has(f"not-loaded.{wanted.key}"):
            return f"the change of {wanted.name} on {wanted.node} has failed"
        if wanted.declaration.get("on_change") and not host.has_loaded(wanted.key):
            return f"no reload has followed {wanted.name} on {wanted.node}"
        return ""

    async def _check_services(self, line: str, before: Before, settings: Settings, changed: set[str]) -> None:
        """A service that ran must run with its new definition. A paused one takes that only when it is resumed."""
        world = self.world
        for name in changed & before.serving:
            units = units_of(settings["failover"].get(name))
            if any(all(map(host.serves, units)) for host in world.hosts.values()):
                continue
            service = await world.query("failover", "why", name=name)
            if service and not service.get("paused") and world.is_calm_since(before.at - GRACE_SECONDS):
                world.report("success-leaves-failure/service", f"after `covey {line}`, {name} does not run")

    @step("declared", weight=3, commands=["cluster apply"], failing=(["n1"], ["n4"], list(NODES)))
    async def fail_reload(self, failing: list[str]) -> None:
        """A declaration without `rollout:` changes, and its `on_change` fails. The hosts must undo the change."""
        world, name, started_at = self.world, next(self._names), self.world.now()
        declared = world.area(Declared)
        if not declared.is_undisturbed_since(started_at) or await self._apply(name, 1) != 0:
            return
        with declared.faulty.during(failing):
            for node in failing:
                world.hosts[node].set_flag("action-fails", True)
            await self._apply(name, 2)
            await asyncio.sleep(RETURN_WITHIN_SECONDS)
            changed = [node for node in failing if (world.hosts[node].read_setting(name) or {}).get("Value") != 1]
            if changed and world.is_calm_since(started_at):
                world.report("failed-change-stays", f"the reload has failed, but {changed} keep the new {name}")
            for node in failing:
                world.hosts[node].set_flag("action-fails", False)
            await self._apply(name, 3)

    async def _apply(self, name: str, value: int) -> int | None:
        """Apply a file that has only this setting, and return the exit code."""
        edits = self.world.area(Edits)
        reload = {"class": "Server", "key": "web", "action": "Reload"}
        setting = {"class": "Setting", "values": {"Name": name, "Value": value}, "on_change": [reload]}
        outcome = await edits.change(f"cluster apply {edits.write({'covey': 1, 'resources': {name: setting}})}")
        return None if outcome is None else outcome.code

    @step("any", weight=0, command=(), option=())
    async def turn_default_around(self, command: str, option: str) -> None:
        """Give a command an override of which the checks know nothing, to show that they can fail."""
        self.world.planted_options[command] = option


def _place(settings: Settings) -> set[tuple[str, str]]:
    return {(each.node, each.key) for each in wanted_by(settings)}


def _changed_in(section: str, outcome: Outcome) -> set[str]:
    changes: list[dict[str, Any]] = outcome.data["changes"]
    return {change["name"] for change in changes if change["section"] == section}
