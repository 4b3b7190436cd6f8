"""The log's settings: every process of a node obeys the level and the format. Inline nodes would share one logger."""

import asyncio
import json

from explore.sites import NODES
from explore.steps import step
from explore.world import Area

from .faults import Faults
from .nodes import Nodes

LEVELS = ("debug", "info", "warning", "error")
OBSERVE_SECONDS = 10.0


class Logs(Area):
    @step("maintenance", site="daemons", commands=["reload"], node=NODES, level=LEVELS)
    async def reload_log_level(self, node: str, level: str) -> None:
        self._edit_settings(node, level=level)
        outcome = await self.world.covey("reload", node)
        if "log.level" in str(outcome.error):
            self.world.report("log-level-not-reloaded", str(outcome.error))

    @step("maintenance", site="daemons", node=NODES, level=LEVELS)
    async def log_as_json(self, node: str, level: str) -> None:
        """Run a daemon with a JSON log for a while. It returns to text, in which `Nodes` finds tracebacks."""
        world = self.world
        faults = world.area(Faults)
        await world.repair()
        if not await world.area(Nodes).wait_until_ready(60):
            return
        with world.disturbed.during([node]), world.dismissed.during([node]):
            await self._stop(node)
            self._edit_settings(node, level=level, format="json")
            log = world.site.nodes[node].log
            offset = log.stat().st_size
            await faults.boot(node)
            await asyncio.sleep(OBSERVE_SECONDS)
            await self._stop(node)
            for line in log.read_bytes()[offset:].splitlines():
                self._check_line(line, level)
            self._edit_settings(node, format="text")
            await faults.boot(node)

    async def _stop(self, node: str) -> None:
        faults = self.world.area(Faults)
        await faults.shut_down(node)
        if self.world.site.is_running(node):
            await faults.turn_off(node)

    def _check_line(self, line: bytes, level: str) -> None:
        try:
            entry = json.loads(line)
        except ValueError:
            self.world.report("log-line-not-json", repr(line))
            return
        if entry["level"] in LEVELS[: LEVELS.index(level)]:
            self.world.report("log-level-ignored", f"with the level {level}: {entry}")

    def _edit_settings(self, node: str, **settings: str) -> None:
        file = self.world.site.nodes[node].file
        content = json.loads(file.read_text())
        content.setdefault("log", {}).update(settings)
        file.write_text(json.dumps(content))
