"""The parent process of a node: forks, reaps and stops its children.

It imports covey once so that children share the memory. To keep forking safe, it must never start a thread or create a
ZeroMQ context. It restarts the broker and the DCM itself, and manages the rest as the DCM requests. A log could
block it, so it leaves the logging of crashes to the DCM.

SIGTERM or SIGINT shuts the node down gracefully; a second signal or the deadline kills it. SIGHUP reloads the node
file, except on a terminal.
"""

import gc
import logging
import os
import selectors
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

import msgspec
from covey.bus.rpc.component_context import Local
from covey.components.dcm.identity.node_key import ensure_key
from covey.components.dcm.node.config_file import reloadable_settings, with_reloaded_settings
from covey.components.dcm.node.scheduling import StarvationMonitor
from covey.components.dcm.storage.layout import Layout
from covey.components.groups.messages import GroupsMessage
from covey.components.liveness.messages import LivenessMessage
from covey.components.system.hangup import sighup_reloads
from covey.config.priority import drop_priority
from covey.controllers.commands.pidfd import pidfd_open
from covey.controllers.runtime.runner import preload
from covey.controllers.schema.classes import ClassDescription
from covey.errors import CoveyError
from covey.plugins import log_handlers, management
from covey.plugins.discovery import CORE
from covey.plugins.manager import PluginManager

from . import child, new_interpreter, systemd_notify
from .child import TERMINATION_SIGNALS
from .control_channel import read_lines, write_line
from .replacement import replace_daemon
from .signal_state import fork, ignore_signal, reset_inherited
from .spare_tasks import has_spare_tasks
from .state_directory import lock_state_directory, repair_modes

log = logging.getLogger(__name__)

PRELOADED_MODULES = (
    "covey.bus.loop",
    "covey.bus.server.broker_service",
    "covey.bus.rpc.component_context",
    "covey.bus.rpc.driver",
    "covey.components.registry.service",
    "covey.components.liveness.service",
    "covey.components.groups.service",
    "covey.components.resources.service",
    "covey.components.daemon.dcm_service",
    "concurrent.futures.thread",
    "encodings.idna",
    "zmq.utils.z85",
)
"""Modules imported before forking."""

PRELOADED_TYPES = (Local, ClassDescription, GroupsMessage, LivenessMessage)
"""Large types that children decode when they start. msgspec analyses a struct only for its first decoder."""

BROKER_READY_TIMEOUT_SECONDS = 10.0
"""Seconds the broker may take to bind its sockets, unless it is waiting for a CPU."""

SHUTDOWN_TIMEOUT_SECONDS = 20.0
"""Seconds allowed for a graceful shutdown."""

MAX_CRASHES = 5
CRASH_WINDOW_SECONDS = 60.0
"""The node exits after more than `MAX_CRASHES` crashes of the broker or the DCM within this many seconds."""

RESTART_DELAYS_SECONDS = (0.05, 0.2, 0.5, 1.0, 2.0)


class Supervisor:
    """Supervises one node's processes. A forked child calls `exit_child` with its exit code."""

    def __init__(self, config: Any, exit_child: Callable[[int], NoReturn] = sys.exit) -> None:
        self._config = config
        self._exit_child = exit_child
        # Check now: once a terminal has hung up, it no longer looks like one.
        self._sighup_reloads = sighup_reloads()
        self._log_file = Layout(config.node.state_dir).node_log
        # Plugins are discovered, and built-in ones loaded, once for all processes.
        self._plugins = PluginManager()
        self._selector = selectors.DefaultSelector()
        self._pids: dict[str, int] = {}
        self._channels: dict[int, int] = {}  # by pid: the socket for log levels and a failure reason
        self._kill_deadlines: dict[str, float] = {}  # by process that was asked to stop: when it is killed
        self._crashes: dict[str, deque[float]] = {}
        self._scheduled: list[tuple[float, Callable[[], None]]] = []
        self._dcm_link: socket.socket | None = None
        self._unreported_crashes: list[dict[str, Any]] = []  # crashes that happened while no DCM was running
        self._reported_ready = False
        self._is_restarting = False  # A new daemon follows the shutdown that is in progress.
        self._ended = False
        self._exit_code = 0

    def run(self) -> int:
        """Start the broker and the DCM, supervise until shutdown and return the exit code."""
        preload_shared(self._plugins, reloadable_settings(self._config)["controllers"])
        wakeup, signalled = socket.socketpair()
        for sock in (wakeup, signalled):
            sock.setblocking(False)
        signal.set_wakeup_fd(signalled.fileno())
        # The handlers do nothing: Python writes each signal's number to the socket, and `_on_signal` acts on it.
        for number in (*TERMINATION_SIGNALS, signal.SIGHUP):
            ignore_signal(number)
        self._selector.register(wakeup, selectors.EVENT_READ, self._on_signal)
        try:
            self._start_broker()
            self._start_dcm()
            while not self._ended:
                self._run_once()
            if self._is_restarting:
                for number in TERMINATION_SIGNALS:  # A signal that nothing reads would be lost on the new daemon.
                    signal.signal(number, signal.SIG_DFL)
                with suppress(BlockingIOError):  # One may have arrived since the loop's last round.
                    self._on_signal(wakeup)
        finally:
            # Ignore further signals.
            signal.set_wakeup_fd(-1)
            self._kill_all()
        if self._is_restarting:
            replace_daemon(self._config.file)  # This also closes the lock on the state directory.
        return self._exit_code

    # --- the loop -------------------------------------------------------------------------------------------

    def _run_once(self) -> None:
        soonest = min([when for when, _ in self._scheduled] + list(self._kill_deadlines.values()), default=None)
        wait = None if soonest is None else max(0.0, soonest - time.monotonic())
        for key, _ in self._selector.select(wait):
            # An earlier callback of this round may have closed it.
            if key in self._selector.get_map().values():
                key.data(key.fileobj)
        now = time.monotonic()
        due = [action for when, action in self._scheduled if when <= now]
        self._scheduled = [(when, action) for when, action in self._scheduled if when > now]
        for action in due:
            action()
        for name, when in list(self._kill_deadlines.items()):
            if when <= now and name in self._pids:
                os.kill(self._pids[name], signal.SIGKILL)
                # The entry must stay, since it tells `_reap` that the stop was requested. Postponing it keeps the loop
                # from spinning until the process is gone.
                self._kill_deadlines[name] = now + SHUTDOWN_TIMEOUT_SECONDS

    def _report_ready(self) -> None:
        """Tell systemd that the start has succeeded, unless the DCM was only restarted or is being stopped."""
        if not self._reported_ready and "dcm" not in self._kill_deadlines:
            self._reported_ready = True
            systemd_notify.notify_systemd("READY=1")
            self._ping_watchdog()

    def _ping_watchdog(self) -> None:
        interval = systemd_notify.watchdog_interval()
        if interval is not None:
            systemd_notify.notify_systemd("WATCHDOG=1")
            self._scheduled.append((time.monotonic() + interval, self._ping_watchdog))

    def _on_signal(self, wakeup: socket.socket) -> None:
        numbers = set(wakeup.recv(64)) & {*TERMINATION_SIGNALS, signal.SIGHUP}
        if signal.SIGHUP in numbers and self._sighup_reloads:
            self._send_to_dcm({"reload": int(signal.SIGHUP)})
            numbers.remove(signal.SIGHUP)
        if not numbers:
            return
        if self._is_restarting:  # The graceful shutdown has begun already, and is now final.
            self._is_restarting = False
            return
        # This is a second signal, or there is no DCM to leave the cluster, so the node ends at once.
        if "dcm" in self._kill_deadlines or self._dcm_link is None:
            self._ended = True
            return
        systemd_notify.notify_systemd("STOPPING=1")
        self._begin_shutdown(next(iter(numbers)))

    def _begin_shutdown(self, signal_number: int) -> None:
        self._kill_deadlines["dcm"] = time.monotonic() + SHUTDOWN_TIMEOUT_SECONDS
        self._send_to_dcm({"shutdown": int(signal_number)})

    def _begin_restart(self) -> None:
        """Shut the node down in order to restart it, unless a shutdown is in progress already."""
        if "dcm" not in self._kill_deadlines:  # `_begin_shutdown` sets this deadline.
            self._is_restarting = True
            self._begin_shutdown(signal.SIGTERM)

    # --- processes ------------------------------------------------------------------------------------------

    def _fork(self, name: str, work: Callable[[], None], directory: str = "") -> None:
        """Run `work` in a child process and watch for its exit. `directory` is that of a shipped plugin."""
        parent = os.getpid()
        sys.stdout.flush()
        sys.stderr.flush()
        parent_end, child_end = (end.detach() for end in socket.socketpair())
        os.set_blocking(parent_end, False)
        try:
            pid = fork()
        except OSError:
            os.close(parent_end)
            os.close(child_end)
            raise
        if pid == 0:
            code = os.EX_SOFTWARE
            try:
                channels = (parent_end, *self._channels.values())
                # The exit unwinds through run(), which must not kill the siblings.
                self._pids = {}
                self._channels = {}
                for channel in channels:
                    os.close(channel)
                for key in list(self._selector.get_map().values()):
                    if isinstance(key.fileobj, socket.socket):
                        key.fileobj.close()
                self._selector.close()
                if name not in child.TIME_CRITICAL:
                    drop_priority()
                has_middleware = bool(getattr(self._config, "middleware", ()))
                if directory or new_interpreter.is_needed(name, self._plugins, has_middleware):
                    new_interpreter.replace_process(
                        name, parent, child.bus_endpoint_of(self._config), child_end, self._log_file, directory
                    )
                code = child.run_child(name, parent, work, child_end, self._log_file)
            finally:
                child.begin_exit()
                self._exit_child(code)
        os.close(child_end)
        self._pids[name], self._channels[pid] = pid, parent_end
        pidfd = pidfd_open(pid)
        self._selector.register(pidfd, selectors.EVENT_READ, lambda _: self._reap(name, pid, pidfd))

    def _reap(self, name: str, pid: int, pidfd: int) -> None:
        self._selector.unregister(pidfd)
        os.close(pidfd)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        reason = _describe_exit(status) + self._read_failure_reason(pid)
        self._pids.pop(name, None)
        stop_requested = self._kill_deadlines.pop(name, None) is not None
        if name == "dcm":
            self._on_dcm_exit(status, reason, stop_requested)
        elif stop_requested:
            self._send_to_dcm({"stopped": name})
        else:
            if name == "broker":
                self._schedule_restart(name, reason, self._start_broker)
            self._report_crash(name, status, reason)

    def _read_failure_reason(self, pid: int) -> str:
        """Return the failure reason that an exited process sent, as ": REASON", or "" if it sent none."""
        channel = self._channels.pop(pid)
        try:
            reason = os.read(channel, child.MAX_REASON_BYTES).decode(errors="replace")
        except BlockingIOError, ConnectionResetError:
            # It sent nothing, and has left a log level unread or a child that holds the channel open.
            reason = ""
        finally:
            os.close(channel)
        return f": {reason}" if reason else ""

    def _on_dcm_exit(self, status: int, reason: str, stop_requested: bool) -> None:
        if self._dcm_link:
            self._selector.unregister(self._dcm_link)
            self._dcm_link.close()
            self._dcm_link = None
        if stop_requested or status == 0:
            self._exit_code = 0 if status == 0 else 1
            self._ended = True
            return
        self._report_crash("dcm", status, reason)
        self._schedule_restart("dcm", reason, self._start_dcm)

    def _schedule_restart(self, name: str, reason: str, start: Callable[[], None]) -> None:
        now = time.monotonic()
        crashes = self._crashes.setdefault(name, deque(maxlen=MAX_CRASHES + 1))
        if not has_spare_tasks():  # A crash at a limit of tasks does not count, since the guard may soon make room.
            self._restart_later(start)
            return
        crashes.append(now)
        if len(crashes) > MAX_CRASHES and crashes[0] > now - CRASH_WINDOW_SECONDS:
            message = "%s crashed %d times in %g s (%s); stopping the node"
            log.error(message, name, len(crashes), CRASH_WINDOW_SECONDS, reason)
            self._exit_code, self._ended = 1, True
            return
        delay = RESTART_DELAYS_SECONDS[min(len(crashes), len(RESTART_DELAYS_SECONDS)) - 1]
        self._restart_later(start, delay)

    def _restart_later(self, start: Callable[[], None], delay: float = RESTART_DELAYS_SECONDS[-1]) -> None:
        self._scheduled.append((time.monotonic() + delay, lambda: self._restart(start)))

    def _restart(self, start: Callable[[], None]) -> None:
        """Start the broker or the DCM again. A refused fork is no crash."""
        try:
            start()
        except OSError:
            self._restart_later(start)

    def _start_broker(self) -> None:
        ready, child_end = socket.socketpair()
        with ready, child_end:
            self._fork("broker", lambda: child.broker_main(self._config, self._plugins, child_end))
            child_end.close()
            ready.settimeout(BROKER_READY_TIMEOUT_SECONDS)
            starvation, response = StarvationMonitor(self._pids["broker"]), None
            while response is None:
                try:
                    response = ready.recv(4096).decode()
                except TimeoutError:
                    response = (
                        None if starvation.check() else f"it was not ready within {BROKER_READY_TIMEOUT_SECONDS:g} s"
                    )
        if not response and "broker" in self._crashes:
            return  # The restarted broker has crashed too, which `_reap` handles.
        if response != "ready":
            # A gentler signal could arrive while its event loop is half closed.
            os.kill(self._pids["broker"], signal.SIGKILL)
            raise CoveyError(f"the broker cannot run: {response or 'it exited immediately'}")

    def _start_dcm(self) -> None:
        parent_end, child_end = socket.socketpair()
        with child_end:
            running = sorted(set(self._pids) - {"broker", "dcm"})
            restarted = "dcm" in self._crashes
            self._fork("dcm", lambda: child.dcm_main(self._config, self._plugins, child_end, running, restarted))
        self._dcm_link = parent_end
        lines = read_lines(parent_end)
        self._selector.register(parent_end, selectors.EVENT_READ, lambda _: self._handle_requests(next(lines)))
        unreported, self._unreported_crashes = self._unreported_crashes, []
        for crash in unreported:
            self._send_to_dcm(crash)

    # --- messages from and to the DCM -----------------------------------------------------------------------

    def _handle_requests(self, requests: list[dict[str, Any]]) -> None:
        for request in requests:
            if "settings" in request:
                self._config = with_reloaded_settings(self._config, request["settings"])
                self._set_log_level(self._config.log.level)
            elif "serving" in request:
                self._report_ready()
            elif "restart" in request:
                self._begin_restart()
            elif "extend" in request:
                self._extend_stop(str(request["extend"]), float(request["seconds"]))
            elif "start" in request:
                self._start_process(str(request["start"]), request.get("directory", ""))
            else:
                self._stop_process(str(request["stop"]), float(request["deadline"]))

    def _set_log_level(self, level: str) -> None:
        """Send a changed level to the running processes. Later ones inherit it."""
        if level == log_handlers.node_level():
            return
        log_handlers.set_node_level(level)
        for channel in self._channels.values():
            with suppress(OSError):  # The process is exiting.
                os.write(channel, f"{level}\n".encode())

    def _start_process(self, name: str, directory: str = "") -> None:
        """Fork a process. If the kernel refuses, the DCM sees a crash, and so tries again later."""
        refusal = None
        if name not in self._pids:
            endpoint = child.bus_endpoint_of(self._config)
            try:
                self._fork(name, lambda: child.component_main(endpoint, self._plugins, name), directory)
            except OSError as error:
                refusal = f"its process cannot be started: {error.strerror}"
        self._send_to_dcm({"started": name})
        if refusal:
            self._report_crash(name, os.EX_OSERR, refusal)

    def _stop_process(self, name: str, deadline: float) -> None:
        if name in self._pids:
            self._kill_deadlines[name] = time.monotonic() + deadline
            os.kill(self._pids[name], signal.SIGTERM)
        else:
            self._send_to_dcm({"stopped": name})

    def _extend_stop(self, name: str, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        if name in self._kill_deadlines:
            self._kill_deadlines[name] = max(self._kill_deadlines[name], deadline)
        # The node is shutting down, and the DCM must outlast the component in order to leave the cluster after it.
        if "dcm" in self._kill_deadlines:
            self._kill_deadlines["dcm"] = max(self._kill_deadlines["dcm"], deadline + SHUTDOWN_TIMEOUT_SECONDS)
            systemd_notify.extend_timeout(seconds)

    def _report_crash(self, name: str, status: int, reason: str) -> None:
        """Report a crash to the DCM, or keep it for the next DCM if none is running."""
        line = {"exited": name, "status": status, "reason": reason}
        if self._dcm_link:
            self._send_to_dcm(line)
        else:
            self._unreported_crashes.append(line)

    def _send_to_dcm(self, line: dict[str, Any]) -> None:
        if self._dcm_link:
            with suppress(OSError):  # The DCM is exiting, and will be reaped next.
                write_line(self._dcm_link, line)

    def _kill_all(self) -> None:
        """Stop the remaining processes: the broker gracefully, and all others with SIGKILL."""
        for name, pid in self._pids.items():
            os.kill(pid, signal.SIGTERM if name == "broker" else signal.SIGKILL)
        deadline = time.monotonic() + 2.0
        for pid in self._pids.values():
            while os.waitpid(pid, os.WNOHANG) == (0, 0):
                if time.monotonic() > deadline:
                    os.kill(pid, signal.SIGKILL)
                time.sleep(0.005)
        self._pids.clear()
        for channel in self._channels.values():
            os.close(channel)
        self._channels.clear()


def import_components() -> None:
    """Import the modules that every node runs. This runs no plugin's code. Raises CoveyError."""
    for name in PRELOADED_MODULES:
        import_module(name)
    management.load_hooks()


def preload_shared(plugins: PluginManager, controllers: Mapping[str, Any]) -> None:
    """Import what forked children need, then freeze it so that garbage collection leaves those pages shared."""
    for message_type in PRELOADED_TYPES:
        msgspec.msgpack.Decoder(message_type)
    import_components()
    plugins.load("covey.components", CORE)
    preload(plugins, controllers)
    gc.freeze()


def _describe_exit(status: int) -> str:
    if status >= 0:
        return f"exit code {status}"
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"


def run(config: Any) -> int:
    """Run a node in the foreground; the caller must then exit with the returned code. Raises AlreadyRunning."""
    with lock_state_directory(Path(config.node.state_dir)):
        child.set_up_logging("node", Layout(config.node.state_dir).node_log)
        repair_modes(config)
        ensure_key(config)
        reset_inherited()
        if config.isolation == "inline":
            from .inline import run_inline

            code = run_inline(config)
        else:
            code = Supervisor(config).run()
        child.begin_exit()
        return code
