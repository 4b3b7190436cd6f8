"""One episode: a new cluster, a list of steps with checks after each, and the wait for it to settle."""

import asyncio
import shutil
import traceback
from collections.abc import Sequence, Set
from contextlib import AsyncExitStack, closing
from pathlib import Path

from .areas import AREAS
from .areas.nodes import NODE_NOT_ONLINE
from .sites import NODES, SITES, Site
from .steps import KINDS, Step
from .world import Violation, World, cancel_all

POLL_SECONDS = 3.0
STEP_TIMEOUT_SECONDS = 1200.0


def run_episode(kind: str, steps: Sequence[Step], logs: Path, wanted: Set[str] = frozenset()) -> list[Violation]:
    """Return the broken promises. The logs are left in the directory `logs`.

    The episode ends early once it has a violation of each kind in `wanted`.
    """
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir(parents=True)
    with closing(SITES[kind]()) as site:
        try:
            return site.run(_run(site, steps, wanted))
        finally:
            for path in site.logs():
                shutil.copy(path, logs / "-".join(path.relative_to(site.folder).parts))


async def _run(site: Site, steps: Sequence[Step], wanted: Set[str]) -> list[Violation]:
    async with AsyncExitStack() as stack:
        world = World(site, stack)
        stack.push_async_callback(_turn_all_off, world)
        world.areas = [area(world) for area in AREAS]
        try:
            await _set_up(world)
            for step in steps:
                if not _has_found(world, wanted):
                    await _perform(world, step)
            await _settle(world, wanted)
        except Exception as error:
            world.log.error("%s", "".join(traceback.format_exception(error)))
            world.report(f"explorer-error/{type(error).__name__}", str(error))
        finally:
            await cancel_all(world.tasks)
    return list(world.violations.values())


def _has_found(world: World, wanted: Set[str]) -> bool:
    return bool(wanted) and wanted <= world.violations.keys()


async def _set_up(world: World) -> None:
    async with asyncio.timeout(STEP_TIMEOUT_SECONDS):
        for area in world.areas:
            await area.set_up()
        while [problem for area in world.areas async for problem in area.unsettled()]:
            await asyncio.sleep(1)
            await _check(world)
    await _check(world)
    world.started_at = world.now()


async def _perform(world: World, step: Step) -> None:
    world.log.info("STEP %s", step)
    world.steps_begun += 1
    method = KINDS[step.name].method
    (area,) = (area for area in world.areas if getattr(type(area), step.name, None) is method)
    async with asyncio.timeout(STEP_TIMEOUT_SECONDS):
        await method(area, **step.arguments)
    await _check(world)


async def _check(world: World) -> None:
    world.raise_crashes()
    await world.read_settings()
    for area in world.areas:
        await area.check()


async def _settle(world: World, wanted: Set[str]) -> None:
    """End the faults and wait until the active cluster is settled; then end the activity and wait again."""
    world.log.info("STEP the faults end")
    await _wait_until_settled(world, wanted)
    world.log.info("STEP the activity ends")
    for area in world.areas:
        await area.wind_down()
    await _wait_until_settled(world, wanted)


async def _wait_until_settled(world: World, wanted: Set[str]) -> None:
    if _has_found(world, wanted):
        return
    await world.repair()
    started_at = nodes_ready_at = world.now()
    while True:
        await _check(world)
        problems = [problem for area in world.areas async for problem in area.unsettled()]
        symptoms = {kind for problem in problems for kind in problem.symptoms}
        problems = [problem for problem in problems if problem.kind not in {*world.violations, *symptoms}]
        if any(problem.kind == NODE_NOT_ONLINE for problem in problems):
            nodes_ready_at = world.now()
        for problem in problems:
            since = started_at if problem.kind == NODE_NOT_ONLINE else nodes_ready_at
            if world.now() >= since + problem.patience:
                world.report(problem.kind, problem.detail)
        if _has_found(world, wanted) or all(problem.kind in world.violations for problem in problems):
            return
        await asyncio.sleep(max(POLL_SECONDS, (world.now() - started_at) / 8))
        await world.repair()


async def _turn_all_off(world: World) -> None:
    world.log.info("STEP the episode ends")
    for host in world.hosts.values():
        host.power_off()
    await asyncio.gather(*map(world.site.kill_all, filter(world.site.was_started, NODES)))
