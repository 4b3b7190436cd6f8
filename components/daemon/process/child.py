"""Entry points of a node's forked processes.

A child dies with its parent, shuts down gracefully on SIGTERM and ignores SIGINT. On failure it sends its parent a
one-line reason. A third-party controller or component is imported only in its own process.
"""

import asyncio
import atexit
import contextlib
import logging
import os
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from covey.bus import loop
from covey.bus.rpc.client import Client, connect, opened
from covey.bus.rpc.component_context import ComponentContext, Local
from covey.bus.rpc.timing.retry_delay import RetryDelay
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport.credentials_check import check_peer_credentials
from covey.bus.transport.keys import load_keys
from covey.components.client.built_in import BUILT_IN
from covey.components.client.connection import Connection
from covey.components.daemon.hosting.middleware import attach_middleware
from covey.components.daemon.hosting.runner import run_plugin
from covey.components.dcm.join_token import TOKEN_PATTERN
from covey.components.dcm.lifecycle.component_runs import POLL_GRACE_SECONDS, POLL_SECONDS
from covey.components.dcm.lifecycle.crash_records import LOOP_RECOVERY_SECONDS, read_recent_crashes
from covey.components.dcm.node.config_file import roles_by_uid
from covey.components.dcm.settings import JOIN_TOPICS, STOP_TIMEOUT_SECONDS
from covey.components.dcm.storage.layout import ClusterLayout
from covey.components.dcm.storage.node_log import LogFile
from covey.components.interfaces.dcm import call_dcm
from covey.components.liveness.messages import PROBE_KEY_TOPIC
from covey.components.system.host_addresses import usable_addresses
from covey.components.system.prctl import die_with_parent, set_process_name
from covey.components.system.thread_reserve import PoolWithReserve
from covey.config.secrets.known_secrets import scrub
from covey.controllers.commands.orphans import kill_descendants_at_exit
from covey.errors import CoveyError
from covey.plugins import log_handlers
from covey.plugins.discovery import CORE, rescan
from covey.plugins.manager import PluginManager

from . import printed_output
from .console import ConsoleLog
from .queued_log import QueuedLog
from .signal_state import ignore_signal

log = logging.getLogger(__name__)

MAX_REASON_BYTES = 2000
"""Maximum bytes of a failure reason; it must fit in a socket buffer."""

TIME_CRITICAL = frozenset({"broker", "dcm", "liveness", "groups", "registry", "failover"})
"""The processes that heartbeats and renewals pass through. Only they keep the supervisor's priority."""

PLUGIN_LOG_WAIT_SECONDS = 0.05
"""Long enough to keep a plugin's last line before a crash in its code, and too short to cost it a lease."""

TERMINATION_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def run_child(name: str, parent: int, work: Callable[[], None], channel: int, log_file: Path) -> int:
    """Set up a forked process, run `work` and return the exit code.

    `channel` is a socket to the supervisor. It brings new log levels, and takes a failure reason even when the disk is
    full.
    """
    if not die_with_parent(parent):
        return 1
    # A signal to the parent's process group is meant for the node, and the parent then stops its children in order.
    os.setpgid(0, 0)
    set_process_name(f"covey:{name}")
    ignore_signal(signal.SIGINT)
    try:
        waits = is_plugin(name) and name not in TIME_CRITICAL
        set_up_logging(name, log_file, queued=True, wait_seconds=PLUGIN_LOG_WAIT_SECONDS if waits else 0.0)
        threading.Thread(target=_follow_log_level, args=(channel,), name="log level", daemon=True).start()
        with printed_output.redirect_to_log():
            work()
    except Exception as error:
        reason = summarize_failure(error)
        # A CoveyError explains itself, so a traceback is logged only for other exceptions.
        expected = all(isinstance(cause, CoveyError) for cause in flatten_exceptions(error))
        log.error("%s", reason, exc_info=None if expected else error)
        with contextlib.suppress(OSError):
            os.write(channel, reason.encode()[:MAX_REASON_BYTES])
        return 1
    return 0


def _follow_log_level(channel: int) -> None:
    """Apply the log levels that the supervisor writes to the descriptor `channel`, until the channel closes."""
    with contextlib.suppress(OSError):  # The supervisor has exited.
        while levels := os.read(channel, 65536).split():
            log_handlers.set_node_level(levels[-1].decode())


def begin_exit() -> None:
    """Give the interpreter `STOP_TIMEOUT_SECONDS` to run atexit hooks and flush files, undisturbed by further signals.

    The limit is needed because it also waits for threads, and a crashed process is restarted only once it is gone.
    """
    for number in (*TERMINATION_SIGNALS, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    _limit_exit_time()


def _limit_exit_time() -> None:
    """Have the kernel end this process after `STOP_TIMEOUT_SECONDS`. An earlier alarm, such as an actor's, stays."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    remaining, _ = signal.getitimer(signal.ITIMER_REAL)
    has_earlier_alarm = 0 < remaining < STOP_TIMEOUT_SECONDS
    if not has_earlier_alarm:
        signal.setitimer(signal.ITIMER_REAL, STOP_TIMEOUT_SECONDS)


def flatten_exceptions(error: BaseException) -> list[BaseException]:
    """Flatten nested exception groups."""
    if isinstance(error, BaseExceptionGroup):
        return [cause for nested in error.exceptions for cause in flatten_exceptions(nested)]
    return [error]


def summarize_failure(error: BaseException) -> str:
    """Summarize a failure in one line, with the source location of unexpected exceptions."""
    parts = []
    for cause in flatten_exceptions(error):
        if isinstance(cause, CoveyError):
            parts.append(f"error[{cause.code}]: {cause}")
            continue
        frames = traceback.extract_tb(cause.__traceback__)
        location = f" (at {frames[-1].filename}:{frames[-1].lineno})" if frames else ""
        parts.append(f"{type(cause).__name__}: {cause}{location}")
    summary = "; ".join(" ".join(scrub(part).split()) for part in dict.fromkeys(parts))
    # The text of an exception may contain lone surrogates, which could not be encoded later.
    return summary.encode(errors="replace").decode()


def set_up_logging(name: str, file: Path, *, queued: bool = False, wait_seconds: float = 0.0) -> None:
    """Log to standard error, with the process's name, and into the file that all processes of the node share.

    If `queued`, each of the two has a thread that writes to it. See `QueuedLog` for `wait_seconds`.
    """
    console = ConsoleLog(name)
    log_file = LogFile(file, name)
    if queued:
        handlers = (
            QueuedLog(console.encode, console.write, wait_seconds),
            QueuedLog(log_file.encode, log_file.append, wait_seconds),
        )
        for handler in handlers:
            atexit.register(handler.drain)
        log_handlers.install(*handlers)
    else:
        log_handlers.install(console, log_file)


def run_until_terminated(main: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine until it returns or SIGTERM cancels it."""

    async def guarded() -> None:
        asyncio.get_running_loop().set_default_executor(PoolWithReserve())
        task = asyncio.ensure_future(main)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        try:
            await task
        except asyncio.CancelledError:
            pass
        except Exception:
            _limit_exit_time()  # Closing the loop waits for its remaining tasks and threads, which may be stuck.
            raise

    loop.run(guarded())


def broker_main(config: Any, plugins: PluginManager, ready_socket: socket.socket) -> None:
    """Run the broker, reporting readiness or the startup error on `ready_socket`."""

    async def main() -> None:
        try:
            async with run_broker(await asyncio.to_thread(broker_settings, config, plugins)):
                ready_socket.sendall(b"ready")
                ready_socket.close()
                await asyncio.Event().wait()
        except CoveyError as error:
            ready_socket.sendall(str(error).encode())
            raise

    run_until_terminated(main())


def dcm_main(config: Any, plugins: PluginManager, link: socket.socket, running: list[str], restarted: bool) -> None:
    """Run the DCM, which requests processes from the supervisor over `link`."""
    from covey.components.daemon import dcm_service

    from .control_channel import ForkSpawner

    async def main() -> None:
        asyncio.get_running_loop().set_default_executor(PoolWithReserve())
        spawner = ForkSpawner(link, running)
        async with connect(endpoint=bus_endpoint_of(config), name="dcm", component=True) as bus:
            await dcm_service.main(config, bus, plugins, spawner, spawner.shutdown, spawner.report_serving)

    if restarted:  # The supervisor's list dates from its start, and there may have been a reload since.
        plugins.update(rescan())
    # The shutdown request comes over the link instead.
    ignore_signal(signal.SIGTERM)
    loop.run(main())


def component_main(bus_endpoint: str, plugins: PluginManager, name: str) -> None:
    """Run a component, all built-in controllers, or one third-party controller."""
    if is_plugin(name):
        # Cached bytecode would hide an edit made within the same second.
        sys.dont_write_bytecode = True
        rescan()
    if is_third_party(name, plugins):
        kill_descendants_at_exit(owns_group=True)
    run_until_terminated(run_connected(bus_endpoint, plugins, name, own_loop=True))


def is_plugin(name: str) -> bool:
    """Return whether a process runs one plugin component or one third-party controller."""
    return name not in (*CORE, "broker", "controllers")


def is_third_party(name: str, plugins: PluginManager) -> bool:
    """Return whether a process runs a controller or a component that does not come with covey."""
    built_in = (plugin.name for plugin in plugins.loadable("covey.components") if plugin.is_built_in)
    return is_plugin(name) and name not in built_in


async def run_connected(bus_endpoint: str, plugins: PluginManager, name: str, *, own_loop: bool = False) -> None:
    """Connect to the bus and run a component. A plugin is looked up again, since it may be new or changed."""
    async with opened(Connection(bus_endpoint, name, component=True)) as bus:
        await run_component(name, bus, PluginManager() if is_plugin(name) else plugins, own_loop=own_loop)


async def run_component(name: str, bus: Client, plugins: PluginManager, *, own_loop: bool = False) -> None:
    """Run a component, restarting it with fresh configuration for each new run (see `ComponentRuns`).

    `own_loop` means that nothing else runs on this event loop. A controller then also has its own process.
    """
    bus.relays_errors = not is_plugin(name)
    bus.inherits_headers = is_plugin(name)
    main = _entry_point(name, plugins, own_loop)
    retained: dict[str, Any] = {}
    while True:
        context = ComponentContext(name, bus, await _fetch_local_config(bus), retained)
        boot_id = context.local.boot_id
        work = asyncio.ensure_future(main(context))
        run_ended = asyncio.ensure_future(_wait_for_other_run(bus, name, boot_id))
        try:
            await asyncio.wait((work, run_ended), return_when=asyncio.FIRST_COMPLETED)
            if work.done():
                return work.result()
        finally:
            for task in (work, run_ended):
                task.cancel()
            await asyncio.gather(work, run_ended, return_exceptions=True)
        # Polling with an empty boot id tells the DCM that the run has ended, and waits for the next one.
        await _wait_for_other_run(bus, name, "")


def _entry_point(
    name: str, plugins: PluginManager, own_loop: bool
) -> Callable[[ComponentContext], Coroutine[Any, Any, None]]:
    if name == "controllers" or name.startswith("controller:"):
        return partial(_run_controllers, plugins=plugins, name=name.partition(":")[2], alone=own_loop)
    if is_plugin(name):
        return partial(run_plugin, own_loop=own_loop)
    # No plugin can replace or change a core component, so its declaration is read directly.
    module, _, function = import_module(f"covey.components.{name}").covey_component().main.partition(":")
    main: Callable[[ComponentContext], Coroutine[Any, Any, None]] = getattr(import_module(module), function)
    return main


async def _run_controllers(context: ComponentContext, plugins: PluginManager, name: str, alone: bool) -> None:
    """Run the third-party controller `name` with the node's middleware.

    If `name` is "", run the built-in controllers, which get no middleware.
    `alone` means that this process runs nothing else.
    """
    from covey.controllers.runtime.rpc import is_controller_work
    from covey.controllers.runtime.runner import run_controllers

    recent_crashes = 0
    if name:
        records = ClusterLayout(Path(context.local.folder)).core
        crashes = await asyncio.to_thread(read_recent_crashes, records, LOOP_RECOVERY_SECONDS)
        recent_crashes = len(crashes.get(f"controller:{name}", ()))
        try:
            await attach_middleware(context, is_controller_work)
        except CoveyError as error:
            # Mark the controller as failed. `run_controllers` then only serves the error, as after a failed import.
            log.error("controller %s: %s", name, error, exc_info=error.__cause__)
            plugins.fail("covey.controllers", name, str(error))
            context.kept.clear()  # Drop the controller if an earlier run in this process has loaded it.
    await run_controllers(context, plugins, name, alone=alone, recent_crashes=recent_crashes)


async def _fetch_local_config(bus: Client) -> Local:
    """Fetch the local configuration from the DCM, retrying until it responds."""
    return await RetryDelay(0.04, 0.04).until_success(call_dcm(bus).local)


async def _wait_for_other_run(bus: Client, name: str, boot_id: str) -> None:
    """Wait until the DCM wants this process to run under a boot id other than `boot_id`."""
    dcm = call_dcm(bus, timeout=POLL_SECONDS + POLL_GRACE_SECONDS / 2)
    wanted, retry = boot_id, RetryDelay(0.2, 0.2)  # A call fails while the DCM is being restarted.
    while wanted == boot_id:
        wanted = await retry.until_success(partial(dcm.life, component=name, boot_id=boot_id))


def bus_endpoint_of(config: Any) -> str:
    """Return the endpoint at which the node's broker listens for its own processes."""
    return f"ipc://{Path(config.node.state_dir).absolute()}/run/bus.sock"


def broker_settings(config: Any, plugins: PluginManager) -> BrokerSettings:
    """Return the broker settings from the node file, if a broker can run here. Raises CoveyError otherwise. Blocks."""
    directory = Path(config.node.state_dir).absolute() / "run"
    check_peer_credentials(directory)
    reserved = [plugin.name for plugin in plugins.candidates("covey.components")]
    curve = config.security.mode == "curve"
    adapters: tuple[str, ...] = ()
    if not config.needs_no_address:
        adapters = usable_addresses(config.node.adapters, loopback_only=not curve or config.lab).present
    return BrokerSettings(
        folder=str(directory),
        adapters=adapters,
        port=config.node.port,
        roles=roles_by_uid(config),
        grants=None,
        reserved=(*reserved, "bus", "controllers"),
        keys=load_keys(config.security.key.file) if curve else None,
        join_topics=JOIN_TOPICS if curve else (),
        lab=config.lab,
        secret=TOKEN_PATTERN,
        hidden=(PROBE_KEY_TOPIC,),
        built_in=BUILT_IN,
    )
