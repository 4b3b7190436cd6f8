"""Alerts, as a webhook's receiver sees them."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from typing import Any

from explore.sites import NODES, InProcess
from explore.steps import step
from explore.world import Area, Timeline, Unsettled, World

from .faults import DURATIONS, Faults
from .interruptions import INCIDENT_CONDITIONS

Alert = tuple[str, str]
"""The condition and the resource's name."""

ALERT_CLASSES = ("Sensor", "ClusterNode", "FailoverService", "ClusterRegistry", "NodeHealth", "Finding")
SENSOR_CONDITIONS = ("hot", "overheated", "warm")
BACKUP_ALERT_WITHIN_SECONDS = 90.0
SILENCE_SCOPES = {
    "condition": "hot",
    "service": "--resource shop",
    "condition-on-node": "hot --node n1",
    **{node: f"--node {node}" for node in NODES},
}


class Alerts(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.url = ""
        self.edited = Timeline(world.now)
        """The conditions whose definitions were changed."""
        self._outages = Timeline(world.now)
        self._open: dict[Alert, float] = {}
        self._seen: set[str] = set()
        self._rejects_next = False
        self._rejected: dict[str, Alert] = {}
        self._definitions: dict[str, Any] = {}
        self._backups_fail_since: float | None = None

    async def set_up(self) -> None:
        server = await self.world.stack.enter_async_context(await asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        self.world.hosts["n2"].set_flag("hot", True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            length = re.search(rb"(?i)content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
            assert length is not None
            status = self._receive(json.loads(await reader.readexactly(int(length[1]))))
            writer.write(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % status)

    def _receive(self, body: dict[str, Any]) -> int:
        """Return the HTTP status for a notification."""
        if self._outages.within(0):
            return 503
        if body["class"] not in ALERT_CLASSES:
            return 200  # It comes from `covey response test`.
        alert = body["condition"], body["key"]["Name"]
        if self._rejects_next and body["state"] == "fired":
            self._rejects_next = False
            self._rejected[body["id"]] = alert
        if body["id"] in self._rejected:
            return 400
        if body["id"] not in self._seen:
            self._seen.add(body["id"])
            self.world.log.info("the receiver gets %s %s", body["state"], alert)
            if body["state"] == "fired":
                self._open.setdefault(alert, self.world.now())
            else:
                self._open.pop(alert, None)
        return 200

    @step("alerts", weight=5, node=NODES, hot=(True, True, False))
    async def set_temperature(self, node: str, hot: bool) -> None:
        self.world.hosts[node].set_flag("hot", hot)

    @step("alerts", weight=2, seconds=DURATIONS)
    async def stop_receiver(self, seconds: float | None) -> None:
        self.world.area(Faults).hold(["receiver"], seconds, lambda: asyncio.sleep(0), self._outages)

    @step("alerts", weight=3, commands=["condition silence"], scope=tuple(SILENCE_SCOPES), seconds=(10, 60, 86_400))
    async def silence(self, scope: str, seconds: float) -> None:
        await self.world.covey(f"condition silence {SILENCE_SCOPES[scope]} --for {seconds}s --reason maintenance")

    @step("alerts", weight=2, commands=["condition unsilence"])
    async def end_silences(self) -> None:
        listed = await self.world.covey("condition silences")
        for silence in listed.data if listed.code == 0 else ():
            options = [f"--{part} {silence[part]}" for part in ("node", "resource") if silence[part]]
            await self.world.covey(f"condition unsilence {silence['condition'] or ''} {' '.join(options)}")

    @step("alerts", weight=0.5)
    async def reject_next_alert(self) -> None:
        """The receiver finds one notification invalid, however often it is sent."""
        self._rejects_next = True

    @step("alerts", weight=0.5, site="inline")
    async def fill_backup_disk(self) -> None:
        site = self.world.site
        assert isinstance(site, InProcess)

        async def end() -> None:
            site.disks.full.discard(site.folder / "backups")
            self._backups_fail_since = None

        site.disks.full.add(site.folder / "backups")
        self._backups_fail_since = self._backups_fail_since or self.world.now()
        self.world.area(Faults).hold([], None, end)

    async def check(self) -> None:
        world = self.world
        conditions = world.settings.get("conditions", {})
        names = {*conditions, *self._definitions}
        self.edited.mark(name for name in names if conditions.get(name) != self._definitions.get(name))
        self._definitions = conditions
        since = self._backups_fail_since
        if since is not None and world.now() > since + BACKUP_ALERT_WITHIN_SECONDS and world.is_calm_since(since):
            schedules = await world.query("backups", "ls") or ()
            if any(schedule["overdue"] for schedule in schedules) and await self.reports_nothing():
                world.report(
                    "failure-without-alert/backup", "no backup has succeeded for longer than the schedule allows"
                )

    async def reports_nothing(self) -> bool:
        """Return whether no alert fires, apart from those of the sensors and of past incidents."""
        firing = await self.firing(routed_only=False)
        return firing is not None and all(
            condition in (*SENSOR_CONDITIONS, *INCIDENT_CONDITIONS) for condition, _ in firing
        )

    async def wind_down(self) -> None:
        for host in self.world.hosts.values():
            host.set_flag("hot", False)

    async def firing(self, routed_only: bool) -> set[Alert] | None:
        conditions = await self.world.query("resources", "condition_ls")
        if conditions is None:
            return None
        routed = [condition for condition in conditions if condition.get("responses") or not routed_only]
        return {
            (condition["name"], alert["key"]["Name"])
            for condition in routed
            for alert in condition["fired"]
            if not (routed_only and alert.get("silenced"))
        }

    async def unsettled(self) -> AsyncIterator[Unsettled]:
        firing, routed = await self.firing(routed_only=False), await self.firing(routed_only=True)
        if firing is None or routed is None:
            yield Unsettled("unsettled/alerts", "the alerts cannot be listed")
            return
        for alert in self._open.keys() - firing:
            yield Unsettled(f"alert-never-ends{self._explain(alert, self._open[alert])}", f"{alert} is still open", 45)
        for condition in await self.world.query("resources", "condition_ls") or ():
            if condition.get("pending"):
                suffix = "/request-rejected" if self._rejected else ""
                yield Unsettled(f"alert-held-up{suffix}", f"{condition['name']}: {condition.get('failing')}", 45)
        for alert in routed - self._open.keys() - {*self._rejected.values()}:
            yield Unsettled(f"alert-not-sent{self._explain(alert, 0)}", f"{alert} has not arrived", 45)
        hot = {name for name, host in self.world.hosts.items() if host.has("hot")}
        for condition, name in firing:
            if condition in self.world.recent_incidents:
                continue
            if name not in hot or condition not in SENSOR_CONDITIONS:
                yield Unsettled(f"alert-without-cause/{condition}", f"{condition} still fires for {name}", 420)

    def _explain(self, alert: Alert, since: float) -> str:
        if alert[0] in self.edited.since(max(since - 5, self.world.started_at)):
            return "/condition-edited"
        if self.world.recovered.since(since):
            return "/registry-recovered"
        if alert[0] in ("state-disk-full", "quorum-lost"):
            return "/local-alert"
        return self.world.circumstances("node-undefined")
