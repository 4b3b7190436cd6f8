"""Entry points of a node's forked processes.

A child dies with its parent, shuts down gracefully on SIGTERM and ignores SIGINT. On failure it sends its parent a
one-line reason. A third-party controller or component is imported only in its own process.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Coroutine
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

from ....bus import loop
from ....bus.rpc.client import Client, connect, opened
from ....bus.rpc.component_context import ComponentContext, Local
from ....bus.server.broker import BrokerSettings
from ....bus.server.broker_service import run_broker
from ....bus.transport.keys import load_keys
from ....config.host.host_addresses import usable_addresses
from ....config.known_secrets import scrub
from ....errors import CoveyError
from ....plugins.discovery import CORE, rescan
from ....plugins.manager import PluginManager
from ...connection import Connection
from ...liveness.messages import PROBE_KEY_TOPIC
from ..hosting.runner import run_plugin
from ..lifecycle.component_runs import PATIENCE, POLL
from ..model.join_token import TOKEN_PATTERN
from ..node.config_file import roles
from ..settings import JOIN_TOPICS, STOP_TIME
from ..storage.node_log import LogFile, ScrubbingFormatter
from . import printed_output
from .signal_state import disregard

log = logging.getLogger(__name__)

_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15

LAST_WORDS = 2000
"""Maximum bytes of a failure reason; it must fit in a pipe buffer."""


ENDING = (signal.SIGTERM, signal.SIGINT)


def reloads() -> bool:
    """Return whether SIGHUP means reload. On a terminal it means hangup."""
    try:
        return not os.isatty(0)
    except OSError:
        return True


def die_with(parent: int) -> bool:
    """Have the kernel kill this process when its parent exits. Return whether the parent is still alive."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    return os.getppid() == parent


def run(name: str, parent: int, work: Callable[[], None], told: int, log_file: Path) -> int:
    """Set up a forked process, run `work` and return the exit code.

    A failure reason goes to the pipe `told`, which works even when the disk is full.
    """
    if not die_with(parent):
        return 1
    os.setpgid(0, 0)  # who signals the parent's group means the node, and the parent ends it in order
    ctypes.CDLL(None).prctl(_PR_SET_NAME, f"covey:{name}".encode()[:15], 0, 0, 0)
    disregard(signal.SIGINT)
    set_up_logging(name, log_file)
    try:
        with printed_output.logged():
            work()
    except Exception as problem:
        words = last_words(problem)
        known = all(isinstance(cause, CoveyError) for cause in causes(problem))
        log.error("%s", words, exc_info=None if known else problem)
        with contextlib.suppress(OSError):
            os.write(told, words.encode()[:LAST_WORDS])
        return 1
    return 0


def begin_exit() -> None:
    """Give the interpreter `STOP_TIME` to run atexit hooks and flush files, undisturbed by further signals.

    The limit is needed because it also waits for threads, and a crashed process is restarted only once it is gone.
    """
    for number in (*ENDING, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, STOP_TIME)


def causes(problem: BaseException) -> list[BaseException]:
    """Flatten nested exception groups."""
    if isinstance(problem, BaseExceptionGroup):
        return [cause for one in problem.exceptions for cause in causes(one)]
    return [problem]


def last_words(problem: BaseException) -> str:
    """Summarize a failure in one line, with the source location of unexpected exceptions."""
    found = []
    for cause in causes(problem):
        if isinstance(cause, CoveyError):
            found.append(f"error[{cause.code}]: {cause}")
            continue
        frames = traceback.extract_tb(cause.__traceback__)
        where = f" (at {frames[-1].filename}:{frames[-1].lineno})" if frames else ""
        found.append(f"{type(cause).__name__}: {cause}{where}")
    words = "; ".join(" ".join(scrub(one).split()) for one in dict.fromkeys(found))
    return words.encode(errors="replace").decode()


def set_up_logging(name: str, file: Path) -> None:
    """Log to standard error, with the process's name, and into the file that all processes of the node share."""
    form = f"%(asctime)s {name} %(levelname)s %(name)s: %(message)s"
    console = logging.StreamHandler()
    console.setFormatter(ScrubbingFormatter(form))
    logging.basicConfig(level=logging.INFO, handlers=(console, LogFile(file, name)), force=True)


def until_told(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine until it returns or SIGTERM cancels it."""

    async def guarded() -> None:
        task = asyncio.ensure_future(main)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        try:
            await task
        except asyncio.CancelledError:
            pass

    loop.run(guarded())


def broker(config: Any, plugins: PluginManager, told: socket.socket) -> None:
    """Run the broker, reporting readiness or the startup error on `told`."""

    async def main() -> None:
        try:
            async with run_broker(await asyncio.to_thread(broker_settings, config, plugins)):
                told.sendall(b"ready")
                told.close()
                await asyncio.Event().wait()
        except CoveyError as problem:
            told.sendall(str(problem).encode())
            raise

    until_told(main())


def dcm(config: Any, plugins: PluginManager, link: socket.socket, running: list[str]) -> None:
    """Run the DCM, which requests processes from the supervisor over `link`."""
    from .control_channel import ForkSpawner

    async def main() -> None:
        spawner = ForkSpawner(link, running)
        async with connect(endpoint=endpoint(config), name="dcm", component=True) as bus:
            await run_dcm(config, bus, plugins, spawner, spawner.shutdown)

    plugins.update(rescan())  # the supervisor's list is from its start, and this may be a restart after a reload
    disregard(signal.SIGTERM)  # its orders come over the link
    loop.run(main())


async def run_dcm(config: Any, bus: Client, plugins: PluginManager, spawner: Any, shutdown: asyncio.Event) -> None:
    """Run the DCM until `shutdown` is set and the node has left its cluster."""
    from ..service import DcmContext, main

    await main(DcmContext(config, Path(config.node.state_dir), spawner, bus, plugins, shutdown))


def component(bus_endpoint: str, plugins: PluginManager, name: str) -> None:
    """Run a component, all built-in controllers, or one third-party controller."""
    if is_plugin(name):
        sys.dont_write_bytecode = True  # cached bytecode would hide an edit made within the same second
        rescan()
    until_told(run_connected(bus_endpoint, plugins, name, alone=True))


def is_plugin(name: str) -> bool:
    """Return whether a process runs one plugin component or one third-party controller."""
    return name not in (*CORE, "broker", "controllers")


async def run_connected(bus_endpoint: str, plugins: PluginManager, name: str, *, alone: bool = False) -> None:
    """Connect to the bus and run a component. A plugin is looked up again, since it may be new or changed."""
    async with opened(Connection(bus_endpoint, name, component=True)) as bus:
        await run_component(name, bus, PluginManager() if is_plugin(name) else plugins, alone=alone)


async def run_component(name: str, bus: Client, plugins: PluginManager, *, alone: bool = False) -> None:
    """Run a component, restarting it with fresh configuration for each new run (see `ComponentRuns`).

    `alone` means that nothing else runs in this process.
    """
    main = _main_of(name, plugins, alone)
    kept: dict[str, Any] = {}
    while True:
        context = ComponentContext(name, bus, await _local(bus), kept)
        life = context.local.boot_id
        work = asyncio.ensure_future(main(context))
        over = asyncio.ensure_future(_another_life(bus, name, life))
        try:
            await asyncio.wait((work, over), return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                return work.result()
        finally:
            for task in (work, over):
                task.cancel()
            await asyncio.gather(work, over, return_exceptions=True)
        await _another_life(bus, name, "")


def _main_of(name: str, plugins: PluginManager, alone: bool) -> Callable[[ComponentContext], Coroutine[Any, Any, None]]:
    if name == "controllers" or name.startswith("controller:"):
        from ....controllers.runtime.runner import run_controllers

        return partial(run_controllers, plugins=plugins, name=name.partition(":")[2], alone=alone)
    if is_plugin(name):
        return run_plugin
    module, _, function = dict(plugins.call("covey_component"))[name].main.partition(":")
    found: Callable[[ComponentContext], Coroutine[Any, Any, None]] = getattr(import_module(module), function)
    return found


async def _local(bus: Client) -> Local:
    """Ask the DCM for the local configuration until it answers."""
    while True:
        try:
            return msgspec.convert(await bus.call("dcm", "local"), Local)
        except CoveyError:
            await asyncio.sleep(0.02)  # the DCM is being restarted


async def _another_life(bus: Client, name: str, life: str) -> None:
    """Wait until this process is to be in another life than this one."""
    while True:
        try:
            if await bus.call("dcm", "life", component=name, boot_id=life, timeout=POLL + PATIENCE / 2) != life:
                return
        except CoveyError:
            await asyncio.sleep(0.1)  # the DCM is being restarted


def endpoint(config: Any) -> str:
    """Where the node's broker listens for its own processes."""
    return f"ipc://{Path(config.node.state_dir).absolute()}/run/bus.sock"


def load_own(plugins: PluginManager) -> None:
    """Load the core components: once, for all processes of a node."""
    plugins.load("covey.components", CORE)


def broker_settings(config: Any, plugins: PluginManager) -> BrokerSettings:
    """Return the broker settings from the node file. Raises KeyFileError or CoveyError. Blocks."""
    reserved = [one.name for one in plugins.candidates("covey.components")]
    curve = config.security.mode == "curve"
    return BrokerSettings(
        folder=str(Path(config.node.state_dir).absolute() / "run"),
        adapters=usable_addresses(config.node.adapters, loopback_only=not curve or config.lab).present,
        port=config.node.port,
        roles=roles(config),
        reserved=(*reserved, "bus", "controllers"),
        keys=load_keys(config.security.key.file) if curve else None,
        join_topics=JOIN_TOPICS if curve else (),
        lab=config.lab,
        secret=TOKEN_PATTERN,
        hidden=(PROBE_KEY_TOPIC,),
    )
