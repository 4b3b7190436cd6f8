"""The promises that a command announces the outages that it causes, and that an unplanned move raises an alert."""

from __future__ import annotations

import asyncio
import math
import random
import re

from ..sites import NODES, SERVERS
from ..steps import step
from ..world import GRACE_SECONDS, Area, World
from .commands import Commands
from .nodes import Nodes
from .services import Entry, Services, units_of

LINES = (
    *(f"failover standby {node}" for node in NODES),
    *(f"node offline --wait {node}" for node in NODES),
    *(f"registry offline --force {node}" for node in SERVERS),
    "plugin block --reason test failover",
)

TAKES_EFFECT_SECONDS = 30.0
ALERT_WITHIN_SECONDS = 40.0
ALERT_LASTS_SECONDS = 600.0


def _draw_lines(rng: random.Random) -> list[list[str]]:
    """Return commands, each after the node to run it on."""
    return [[rng.choice(NODES), line] for line in rng.sample(LINES, rng.randint(2, 4))]


class Hazards(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._judged = 0
        self._last_entries: dict[str, Entry] = {}
        self._moved_at = -math.inf

    # --- predictions ---

    def _serving(self) -> set[str]:
        services = self.world.area(Services)
        return {name for name, each in services.definitions.items() if units_of(each) and services.serves(name)}

    async def _waiting(self) -> set[str]:
        rows = await self.world.query("failover", "ls") or ()
        return {row["name"] for row in rows if row.get("replication", {}).get("commits_wait")}

    @step("maintenance", weight=4, commands=["node offline", "failover standby"], lines=_draw_lines)
    async def maintain(self, lines: list[list[str]]) -> None:
        """Take more and more from a healthy cluster. Each command is tried with --if-safe first."""
        world = self.world
        await world.repair()
        if not await world.area(Nodes).wait_until_ready(60):
            return
        await asyncio.sleep(GRACE_SECONDS)
        if not world.area(Services).is_healthy_since(world.now() + GRACE_SECONDS - 1):
            return
        for on, line in lines:
            if (await world.buses[on].call("dcm", "cluster_status"))["quorate"]:
                await self._compare(on, line)

    async def _compare(self, on: str, line: str) -> None:
        world, commands = self.world, self.world.area(Commands)
        serving, waiting, hazards = self._serving(), await self._waiting(), ""
        name, _, target = line.rpartition(" ")
        outcome = await commands.run(on, f"{name} --if-safe {target}")
        if outcome.error.get("message", "").startswith("this is not safe"):
            await asyncio.sleep(3)
            if stopped := serving - self._serving():
                world.report("refused-command-acts", f"`{line}` was refused, but {stopped} stopped")
            outcome = await commands.run(on, line)
            hazards = "; ".join(outcome.warnings)
            if outcome.code == 0 and not hazards:
                world.report("hazard-not-announced", f"`{line}` is not safe, but gave no warning")
        await asyncio.sleep(TAKES_EFFECT_SECONDS)
        if outcome.code or "unknown" in hazards:
            return
        predicted, stopped = serving & set(re.findall(r"(\w+) on \w+ will stop", hazards)), serving - self._serving()
        world.log.info("`%s` was to stop %s, and has stopped %s", line, predicted, stopped)
        if predicted != stopped:
            world.report("outage-mispredicted", f"`{line}` was to stop {predicted}, but has stopped {stopped}")
        announced = set(re.findall(r"(\w+) on \w+ \w+ (?:make commits wait|stop)", hazards))
        if unannounced := await self._waiting() - waiting - announced:
            world.report("commits-wait-unannounced", f"after `{line}`, the commits of {unannounced} wait")

    # --- moves ---

    async def check(self) -> None:
        entries = self.world.area(Services).entries()
        for entry in entries[self._judged :]:
            before, self._last_entries[entry.subject] = self._last_entries.get(entry.subject), entry
            if entry.event == "start" and before and before.host != entry.host:
                self._moved_at = entry.at
                if name := self._unplanned_move(before):
                    self.world.spawn(self._expect_alert(name, entry.at))
        self._judged = len(entries)
        # The journal has no entries for a replicated resource.
        is_replicated = any("replicated" in each for each in self.world.area(Services).definitions.values())
        is_recent = self.world.now() < self._moved_at + ALERT_LASTS_SECONDS + GRACE_SECONDS
        self.world.has_recent_move = is_replicated or is_recent

    def _unplanned_move(self, end: Entry) -> str:
        """Return the service whose first unit has ended so on its former host, unless that may have been planned."""
        world, services, since = self.world, self.world.area(Services), end.at - GRACE_SECONDS
        name = next((name for name, each in services.definitions.items() if units_of(each)[:1] == [end.subject]), "")
        is_edited = any(end.subject in timeline.since(since) for timeline in services.edited.values())
        if not name or is_edited or end.subject in services.announced.since(since) or world.recovered.since(since):
            return ""
        may_have_left = end.host in world.dismissed.since(since)
        return "" if may_have_left or services.definitions[name].get("failback") else name

    async def _expect_alert(self, name: str, since: float) -> None:
        world = self.world
        while world.now() < since + ALERT_WITHIN_SECONDS or not world.is_calm():
            alert = await world.query("resources", "condition_show", name="service-moved") or {"records": []}
            if any(each["key"] == {"Name": name} and each["state"] == "fired" for each in alert["records"]):
                world.log.info("the move of %s has an alert", name)
                return
            is_obsolete = name not in world.area(Services).definitions or world.recovered.since(since)
            if is_obsolete or world.now() > since + ALERT_LASTS_SECONDS / 2:
                return
            await asyncio.sleep(3)
        world.report("move-without-alert", f"{name} has moved after a failure")
