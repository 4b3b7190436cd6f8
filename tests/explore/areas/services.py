"""Failover: faults of units, and the promises about owners, fencing, interruptions and outages."""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from explore.host import JOBS, UNITS
from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, TARGETS, Area, Timeline, Unsettled, World

from .faults import DURATIONS, Faults

FAULTY_UNITS = ("address", "db", "db", "app", "app", "relay")

ALERT_WITHIN_SECONDS = 60.0
ALERT_POLL_SECONDS = 10.0
"""Conditions get new values at this interval."""

FAILURE_WINDOW_SECONDS = 600.0
RESTARTS_BEFORE_MOVE = 3
MAX_BACKOFF_SECONDS = 300.0

OUTAGE_SYMPTOMS = (
    "alert-without-cause/service-down",
    "alert-without-cause/service-blocked",
    "unsettled/doctor.failover_blocked",
)


class Entry(NamedTuple):
    """A line of the hosts' journal."""

    at: float
    host: str
    event: str
    subject: str


def units_of(service: Mapping[str, Any] | None) -> list[str]:
    return [resource["key"] for resource in (service or {}).get("resources", ())]


class Services(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.announced = Timeline(world.now)
        """The units that a command has said it may stop."""
        self.cluster_renamed = False  # Controllers are given the name, so a running service has the old one.
        self.edited: dict[str, Timeline] = defaultdict(partial(Timeline, world.now))
        """The units whose settings were changed, by the kind of edit."""
        self._faulty = Timeline(world.now)
        self._unstartable = Timeline(world.now)
        self._failures: list[tuple[float, str]] = []
        self._journal = world.stack.enter_context((world.site.folder / "journal").open())
        self._entries: list[Entry] = []
        self._unjudged: list[Entry] = []
        self._owners: dict[str, set[str]] = defaultdict(set)
        self._failed_stops = Timeline(world.now)
        self._fencings = Counter[str]()
        self._rows: dict[str, dict[str, Any]] = {}
        self._down_since: dict[str, float] = {}

    async def set_up(self) -> None:
        self.world.spawn(self._follow_journal())
        self.world.spawn(self._follow_outages())

    @property
    def definitions(self) -> dict[str, Any]:
        return dict(self.world.settings.get("failover", {}))

    def units_beside(self, unit: str) -> list[str]:
        """Return the units of a unit's service, in the order in which they start."""
        return next((units for units in map(units_of, self.definitions.values()) if unit in units), [])

    def units_on(self, node: str) -> set[str]:
        """Return the units of the services that run on a node, at least in part."""
        return {
            each for unit in (*UNITS, *JOBS) if self.world.hosts[node].runs(unit) for each in self.units_beside(unit)
        }

    def entries(self) -> list[Entry]:
        """Return the hosts' journal so far."""
        self._read_journal()
        return self._entries

    def hosts_running(self, unit: str) -> set[str]:
        self._read_journal()
        return set(self._owners[unit])

    def has_mistakes_since(self, time: float) -> bool:
        return any(self.edited[kind].since(time) for kind in ("misspelt-program", "unstartable-resource"))

    def may_have_failed_to_start_since(self, time: float) -> bool:
        return bool(self._unstartable.since(time)) or self.has_mistakes_since(time)

    def is_healthy_since(self, time: float) -> bool:
        """Whether no fault and no mistake has given a service a reason to stop, or not to start."""
        since = time - GRACE_SECONDS
        return self.world.is_calm_since(since) and not self._faulty.since(since) and not self.has_mistakes_since(since)

    # --- faults of units ---

    @step("units", weight=3, unit=FAULTY_UNITS)
    async def crash_unit(self, unit: str) -> None:
        self._failures.append((self.world.now(), unit))
        units = self.units_beside(unit) or [unit]
        self._faulty.mark(units[units.index(unit) :])
        recent = [name for at, name in self._failures if at > self.world.now() - FAILURE_WINDOW_SECONDS]
        if sum(name in units for name in recent) >= RESTARTS_BEFORE_MOVE:
            self._faulty.mark(units)
        for host in self.world.hosts.values():
            host.end_unit(unit, "crash")

    @step("units", unit=("db", "app"), seconds=(5, 30, None, None))
    async def hang_unit(self, unit: str, seconds: float | None) -> None:
        for name, host in self.world.hosts.items():
            if host.runs(unit):
                self._set_flag(name, "hung", unit, seconds)

    @step("units", weight=2, node=TARGETS, fault=("cannot-start", "cannot-stop"), unit=FAULTY_UNITS, seconds=DURATIONS)
    async def break_unit(self, node: str, fault: str, unit: str, seconds: float | None) -> None:
        self._set_flag(await self.world.resolve(node), fault, unit, seconds)

    @step("units", unit=("db", "app"), seconds=(5, 30, 90))
    async def hang_restart(self, unit: str, seconds: float) -> None:
        """Crash a unit, and let its next start on that host hang."""
        for name, host in self.world.hosts.items():
            if host.runs(unit):
                self._set_flag(name, "start-hangs", unit, seconds)
                host.end_unit(unit, "crash")

    @step("units", weight=0, unit=FAULTY_UNITS)
    async def start_everywhere(self, unit: str) -> None:
        """Break a promise behind covey's back, to test the checks. This is never drawn."""
        for host in self.world.hosts.values():
            host.start_unit(unit)

    def _set_flag(self, name: str, fault: str, unit: str, seconds: float | None) -> None:
        async def end() -> None:
            self.world.hosts[name].set_flag(f"{fault}.{unit}", False)
            self._unstartable.end((name, fault, unit))

        if fault in ("cannot-start", "start-hangs"):
            self._unstartable.begin((name, fault, unit), [unit])
        self._failures += [(self.world.now(), unit)] * RESTARTS_BEFORE_MOVE
        self.world.hosts[name].set_flag(f"{fault}.{unit}", True)
        self.world.area(Faults).hold(self.units_beside(unit) or [unit], seconds, end, self._faulty)

    # --- owners and fencing, which are judged at once ---

    async def _follow_journal(self) -> None:
        while True:
            self._read_journal()
            await asyncio.sleep(0.1)

    def _read_journal(self) -> None:
        for line in self._journal.readlines():
            entry = Entry(self.world.now(), *line.split())
            self._entries.append(entry)
            self.world.log.info("%s %s %s", entry.host, entry.event, entry.subject)
            if entry.event == "start":
                self._on_start(entry)
            elif entry.event == "fence":
                self._on_fence(entry.host)
            elif entry.event == "failed-stop":
                self._failed_stops.begin((entry.host, entry.subject), [entry.host])
            else:
                self._owners[entry.subject].discard(entry.host)
                self._failed_stops.end((entry.host, entry.subject))
                if entry.event == "stop":
                    self._unjudged.append(entry)

    def _on_start(self, entry: Entry) -> None:
        owners = self._owners[entry.subject]
        owners.add(entry.host)
        if len(owners) > 1:
            self.world.report("two-owners", f"{entry.subject} runs on {' and '.join(sorted(owners))}")

    def _on_fence(self, name: str) -> None:
        world, faults = self.world, self.world.area(Faults)
        was_lost = name in world.disturbed.within() | world.slowed.within()
        was_lost |= not world.has_quorum_since(world.now() - GRACE_SECONDS)
        if not (was_lost or name in self._failed_stops.within()):
            world.report(f"healthy-host-fenced{self._edit_suffix(JOBS, world.now())}", f"{name} was fenced")
        self._fencings[name] += 1
        if self._fencings[name] > 1:
            world.report("fenced-twice", f"{name} was fenced again before it had returned")

        async def turn_on() -> None:
            self._fencings[name] = 0
            await faults.boot(name)

        faults.hold([name], 60, turn_on)
        world.spawn(faults.turn_off(name))

    # --- interruptions, which are judged when the step has said what it would do ---

    async def check(self) -> None:
        self._read_journal()
        await self._read_rows()
        for entry in self._unjudged:
            if not self._is_excused(entry):
                kind = f"interrupted{self._explain(entry)}"
                self.world.report(kind, f"{entry.subject} was stopped on {entry.host}, but no command said so")
        self._unjudged.clear()
        for name, row in self._rows.items():
            has_new_settings = self.cluster_renamed or self.edited["controller"].since(0) & set(units_of(row))
            if row.get("pending_restart") and not has_new_settings:
                self.world.report("needless-restart-pending", f"the settings of {name} have never changed")

    async def _read_rows(self) -> None:
        if (rows := await self.world.query("failover", "ls")) is not None:
            self._rows = {row["name"]: row for row in rows}
        for name, row in self._rows.items():
            if row["paused"] or row["state"] == "blocked":  # What was asked of it takes effect later.
                self.announced.begin(("deferred", name), units_of(row))
            else:
                self.announced.end(("deferred", name))

    def _is_excused(self, stop: Entry) -> bool:
        world, since = self.world, stop.at - GRACE_SECONDS
        if stop.host in world.disturbed.since(since) | world.slowed.since(since) or not world.has_quorum_since(since):
            return True
        if stop.subject in self.announced.since(since) | self._faulty.since(since):
            return True
        returns_to_preferred_node = any(
            service.get("failback") and stop.subject in units_of(service) for service in self.definitions.values()
        )
        return returns_to_preferred_node and not self._edit_suffix([stop.subject], stop.at)

    def _explain(self, stop: Entry) -> str:
        if suffix := self._edit_suffix([stop.subject], stop.at):
            return suffix
        if self._faulty.since(stop.at - GRACE_SECONDS).intersection(self.units_beside(stop.subject)):
            return "/later-resource-failed"
        return ""

    def _edit_suffix(self, units: Iterable[str], at: float) -> str:
        """Name the kind of edit that has recently concerned one of these units."""
        for kind in ("misspelt-program", "unstartable-resource", "resource-removed", "definition"):
            if self.edited[kind].since(at - GRACE_SECONDS).intersection(units):
                return f"/{kind}"
        return ""

    # --- outages ---

    def _should_serve(self, name: str) -> bool:
        row = self._rows.get(name)
        return row is not None and row["enabled"] and not row["paused"]

    def serves(self, name: str) -> bool:
        units = units_of(self.definitions.get(name))
        return any(all(map(host.serves, units)) for host in self.world.hosts.values())

    async def _follow_outages(self) -> None:
        world = self.world
        while True:
            await asyncio.sleep(1)
            down = [name for name in self.definitions if self._should_serve(name) and not self.serves(name)]
            self._down_since = {name: self._down_since.get(name, world.now()) for name in down}
            for name, since in list(self._down_since.items()):
                if world.now() > since + ALERT_WITHIN_SECONDS + ALERT_POLL_SECONDS:
                    self._down_since[name] = math.inf
                    await self._check_alert(name, since)

    async def _check_alert(self, name: str, since: float) -> None:
        world = self.world
        conditions = await world.query("resources", "condition_ls")
        await self._read_rows()
        if conditions is None or not world.has_quorum_since(since - GRACE_SECONDS) or world.slowed.since(since):
            return
        if not self._should_serve(name) or self.serves(name):
            return
        unrelated = ("service-moved", "service-recovered", "service-unprotected")
        conditions = [each for each in conditions if each["name"] not in unrelated]
        if not any(alert["key"] == {"Name": name} for condition in conditions for alert in condition["fired"]):
            row = self._rows[name]
            hung = any(host.has(f"hung.{unit}") for host in world.hosts.values() for unit in units_of(row))
            suffix = "/hung" if hung else self._edit_suffix(units_of(row), world.now())
            world.report(f"outage-without-alert{suffix}", f"{name} is {row['state']}: {row['reason']}")

    async def repair(self) -> None:
        """Lift the blocks that follow from a stop that really failed."""
        await self._read_rows()
        for name, row in self._rows.items():
            if row["state"] == "blocked" and self._failed_stops.since(0):
                self.announced.mark(units_of(row))
                await self.world.insist(f"failover clear {name}")

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        await self._read_rows()
        for name, service in self.definitions.items():
            row = self._rows.get(name, {})
            if not self.serves(name) or row.get("state") != "running":
                suffix = self._edit_suffix(units_of(service), 0)
                detail = f"{name} is {row.get('state')}: {row.get('reason')}"
                yield Unsettled(f"service-stays-down{suffix}", detail, MAX_BACKOFF_SECONDS + 100, OUTAGE_SYMPTOMS)
        managed = {unit for service in self.definitions.values() for unit in units_of(service)}
        for unit in {*UNITS, *JOBS} - managed:
            if owners := [name for name in NODES if self.world.hosts[name].runs(unit)]:
                yield Unsettled("unit-left-running", f"{unit} runs on {owners}, but belongs to no service")
