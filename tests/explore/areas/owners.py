"""Teams with files of their own, and the promise that no apply or rollback of one changes the entries of another."""

from functools import partial
from typing import Any

from explore.steps import step
from explore.world import Area

from .edits import Change, Edits, Meanwhile

TEAMS = ("red", "blue")

SHARED = "shared"
"""The name for which the teams compete. Their other entries begin with their own names."""


class Owners(Area):
    @step(
        "operators",
        weight=8,
        commands=["cluster apply"],
        team=TEAMS,
        count=(0, 1, 2),
        value=(1, 2, 3),
        shared=("omit", "omit", "list", "take-over"),
        at_once=(False, True),
    )
    async def apply_as_team(self, team: str, count: int, value: int, shared: str, at_once: bool) -> None:
        """With `at_once`, the other team applies its file while this one is asked to confirm."""
        names = [f"{team}-{index}" for index in range(count)]
        if shared != "omit":
            names.append(SHARED)
        document = {
            "covey": 1,
            "owner": team,
            "networks": {name: {} for name in names},
            "conditions": {name: {"class": "Sensor", "event": f"Level > {100 + value}"} for name in names},
            "resources": {name: {"class": "Setting", "values": {"Name": name, "Value": value}} for name in names},
        }
        line = f"cluster apply {self.world.area(Edits).write(document)} --prune --undefine"
        if shared == "take-over":
            line += " --take-over"
        meanwhile = partial(self.apply_as_team, _other(team), 2, value, "take-over", False) if at_once else None
        await self._run(team, line, meanwhile)

    @step("operators", weight=4, commands=["cluster rollback"], team=TEAMS, back=(None, 1, 2, 5))
    async def roll_back_as_team(self, team: str, back: int | None) -> None:
        if history := await self.world.query("dcm", "cluster_history"):
            version = max(history[-1]["version"] - back, history[0]["version"]) if back else ""
            await self._run(team, f"cluster rollback {version} --owner {team}", None)

    async def _run(self, team: str, line: str, meanwhile: Meanwhile | None) -> None:
        started_at = self.world.now()
        read = partial(self._read_foreign, team, "--take-over" in line)
        before = await read()

        async def interfere() -> None:
            nonlocal before
            await meanwhile()
            before = await read()

        await self.world.area(Edits).change(line, interfere if meanwhile else None)
        after = await read()
        # After a fault, an earlier command whose outcome was unknown may still take effect.
        if before is None or after is None or not self.world.is_calm_since(started_at - 60):
            return
        if changed := sorted(each for each in before | after if before.get(each) != after.get(each)):
            self.world.report("other-owner-changed", f"`covey {line}` changed {changed}")

    async def _read_foreign(self, team: str, takes_over: bool) -> dict[Change, Any] | None:
        """Return the entries that a team must leave alone, each with its owner, or None if they cannot be read."""
        stored = await self.world.query("registry", "ls", prefix="/owners")
        if stored is None or not await self.world.read_settings():
            return None
        owners = stored["items"][0]["value"] if stored["items"] else {}
        foreign = {}
        for section in self.world.settings.keys() - {"covey"}:
            for name, entry in self.world.settings[section].items():
                owner = owners.get(f"{section}/{name}")
                is_available = name == SHARED and (takes_over or owner != _other(team))
                if not is_available and not name.startswith(f"{team}-"):
                    foreign[section, name] = (entry, owner)
        return foreign


def _other(team: str) -> str:
    return next(each for each in TEAMS if each != team)
