"""The promise that every unplanned interruption of a service, as the hosts' journal shows it, has an alert."""

import asyncio
import json
import math
from datetime import datetime

from covey.bus import wall_clock

from explore.steps import step
from explore.world import GRACE_SECONDS, Area, World

from .services import Entry, Services, units_of

INCIDENT_CONDITIONS = ("service-moved", "service-recovered")

ALERT_WITHIN_SECONDS = 40.0
ALERT_LASTS_SECONDS = 600.0

JOURNAL_LAG_SECONDS = 0.5
"""How much later than its event an entry may be dated."""


class Interruptions(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._judged = 0
        self._last_hosts: dict[str, str] = {}
        self._moved_at = -math.inf

    @step("units", weight=0, name=INCIDENT_CONDITIONS)
    async def turn_off_condition(self, name: str) -> None:
        """Take an alert away, to test the check. This is never drawn."""
        text = json.dumps({"covey": 1, "conditions": {name: {"event": "false"}}})
        await self.world.buses[self.world.best_node()].call("resources", "condition_define", text=text)

    async def check(self) -> None:
        entries = self.world.area(Services).entries()
        for entry in entries[self._judged :]:
            if entry.event == "start":
                if self._last_hosts.get(entry.subject, entry.host) != entry.host:
                    self._moved_at = entry.at
                self._last_hosts[entry.subject] = entry.host
            elif entry.event in ("crash", "lost", "stop"):
                self.world.spawn(self._expect_alert(entry))
        self._judged = len(entries)
        self.world.recent_incidents = self._conditions_with_cause(entries)

    def _conditions_with_cause(self, entries: list[Entry]) -> set[str]:
        world, services = self.world, self.world.area(Services)
        if any("replicated" in each for each in services.definitions.values()):
            return set(INCIDENT_CONDITIONS)  # The journal has no entries for a replicated resource.
        since, conditions = world.now() - ALERT_LASTS_SECONDS - GRACE_SECONDS, set()
        # A failed start has no entry, so a service can move to such a host and back without a trace in the journal.
        if self._moved_at > since or services.may_have_failed_to_start_since(since):
            conditions.add("service-moved")
        if entries and entries[-1].at > since and not services.is_healthy_since(world.started_at + GRACE_SECONDS):
            conditions.add("service-recovered")
        return conditions

    async def _expect_alert(self, end: Entry) -> None:
        """Once the service is back, an alert must have fired since its unit ended. `Services` judges longer outages."""
        world, services = self.world, self.world.area(Services)
        name = next((name for name, each in services.definitions.items() if end.subject in units_of(each)), "")
        while name in services.definitions and not services.serves(name):  # noqa: ASYNC110
            await asyncio.sleep(1)
        if name not in services.definitions or self._may_be_planned(name, end):
            return
        back_at = world.now()
        has_stayed = world.hosts[end.host].runs(end.subject)
        conditions = INCIDENT_CONDITIONS if has_stayed else ("service-moved",)  # It may also have moved and returned.
        while not await self._has_fired(conditions, name, end.at - JOURNAL_LAG_SECONDS):
            if name not in services.definitions or world.recovered.since(end.at):
                return
            if world.now() > back_at + ALERT_LASTS_SECONDS / 2:  # The faults have lasted too long to tell.
                return
            if world.now() > back_at + ALERT_WITHIN_SECONDS and world.is_calm():
                kind = f"interruption-without-alert{world.circumstances('wrong-clock')}"
                world.report(kind, f"{name} is back after `{' '.join(end[1:])}`")
                return
            await asyncio.sleep(3)
        world.log.info("the interruption of %s by `%s` has an alert", name, " ".join(end[1:]))

    def _may_be_planned(self, name: str, end: Entry) -> bool:
        """Whether a command may have ended the unit, or may have decided about the service before it was back."""
        world, services, since = self.world, self.world.area(Services), end.at - GRACE_SECONDS
        is_edited = any(end.subject in timeline.since(since) for timeline in services.edited.values())
        if is_edited or end.subject in services.announced.since(since) or world.recovered.since(since):
            return True
        may_be_failback = end.event == "stop" and services.definitions[name].get("failback")
        return bool(may_be_failback) or end.host in world.dismissed.since(since)

    async def _has_fired(self, conditions: tuple[str, ...], name: str, since: float) -> bool:
        """An alert that was open before does not count, unless it has fired again."""
        for condition in conditions:
            shown = await self.world.query("resources", "condition_show", name=condition) or {"records": []}
            transitions = [
                each for record in shown["records"] if record["key"] == {"Name": name} for each in record["last"]
            ]
            ages = [
                wall_clock.now() - datetime.fromisoformat(each["at"]) for each in transitions if each["what"] == "fired"
            ]
            if any(self.world.now() - age.total_seconds() >= since for age in ages):
                return True
        return False
