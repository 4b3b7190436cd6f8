"""Carries out the decisions of one app's state machine."""

import asyncio
import logging
from functools import partial

from covey.bus.rpc.component_context import Local
from covey.bus.rpc.timing.wakeups import Signal, Timer
from covey.controllers.builtin.app.interface import AppStatus
from covey.errors import Failed, Retry
from covey.plugins.log_handlers import SOURCE

from .machine import AppMachine, Crashed, Deployed, DeploymentFailed, Effect, Kill, Release, Spawn, Terminate
from .process import CopyProcess, kill_leftovers, prepare_launch


class Supervisor:
    """The copies of one app. Their tasks belong to `tasks`."""

    def __init__(self, name: str, current: Release | None, local: Local, tasks: asyncio.TaskGroup) -> None:
        self.machine = AppMachine(current)
        self.log = logging.LoggerAdapter(logging.getLogger(__name__), {SOURCE: name})
        self._name = name
        self._local = local
        self._tasks = tasks
        self._processes: dict[int, CopyProcess] = {}
        self._sweeping = asyncio.Lock()  # No copy may start during a search for leftovers, which would find it.
        self._outcome: Deployed | DeploymentFailed | None = None
        self._changed = Signal()
        self._timer = Timer(self._advance)
        self._advance()

    async def deploy(self, release: Release, *, is_restart: bool = False) -> None:
        """Make a release the current one. Raises Failed if it does not become ready. Calls must not overlap."""
        await asyncio.to_thread(prepare_launch, release, self._local)  # No copy is stopped for one that cannot start.
        if not self.machine.is_stopped:
            self._outcome = None
            self.machine.deploy(release, is_restart=is_restart)
            self._advance()
            await self._changed.until(lambda: self._outcome)
            if isinstance(self._outcome, Deployed):
                return
        if self.machine.is_stopped:
            raise Retry("the node is stopping its apps")
        assert isinstance(self._outcome, DeploymentFailed)
        text = f"the app '{self._name}' did not become ready: {self._outcome.reason}"
        if self._outcome.output:
            text = "\n".join([text, "its output ended with:", *self._outcome.output])
        if release.spec.overlap and self.machine.state == "running":  # A rollout would not show this as a hint.
            text += "\nif the new copy needs a port that the old one holds, set `Overlap: false`"
        raise Failed(text, f"see `covey log show -s 'component == \"{self._name}\"'`")

    async def stop(self) -> None:
        """Let all copies finish their work, and start none again."""
        self.machine.stop(_now())
        self._advance()
        await self._changed.until(lambda: not self.machine.copies)

    def status(self) -> AppStatus:
        """Return the dynamic attributes."""
        machine, copy = self.machine, self.machine.main_copy
        pid = self._processes[copy.number].pid if copy else None
        return AppStatus(machine.state, pid, machine.restarts, machine.error, machine.is_crashing)

    def _advance(self) -> None:
        for effect in self.machine.advance(_now()):
            self._perform(effect)
        self._timer.set(self.machine.deadline)
        self._changed.notify()

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Spawn(number, release):
                self._processes[number] = CopyProcess(self._name)
                self._tasks.create_task(self._run_copy(number, release))
            case Terminate(number):
                self._processes[number].terminate()
            case Kill(number):
                self.log.warning("killing process %s, which has not stopped in time", self._processes[number].pid)
                self._processes[number].kill()
            case Crashed(reason):
                self.log.error("the app has crashed: %s", reason)
            case DeploymentFailed():
                self.log.error("%s", self.machine.error)
                self._outcome = effect
            case Deployed():
                self._outcome = effect

    async def _run_copy(self, number: int, release: Release) -> None:
        process = self._processes[number]
        await self._sweep()
        try:
            launch = await asyncio.to_thread(prepare_launch, release, self._local)
            self.log.info("starting version %s", release.spec.version)
            reason = await process.run(launch, partial(self._on_ready, number))
        except Failed as error:
            reason = error.message
        except OSError as error:
            reason = f"it could not be started: {error}"
        await self._sweep()
        del self._processes[number]
        self.machine.exited(_now(), number, reason, tuple(process.output.tail))
        self._advance()

    async def _sweep(self) -> None:
        """Kill the app's leftovers, if the calling task has the only copy and that has no process."""
        async with self._sweeping:
            if len(self._processes) == 1:
                await asyncio.to_thread(kill_leftovers, self._name, self._local)

    def _on_ready(self, number: int) -> None:
        self.machine.ready(_now(), number)
        self._advance()


def _now() -> float:
    return asyncio.get_running_loop().time()
