"""The parent process of a node: forks, reaps and stops its children.

It imports covey once so that children share the memory. To keep forking safe, it must never start a thread or create a
ZeroMQ context. It restarts the broker and the DCM itself, and manages the rest as the DCM requests.

SIGTERM or SIGINT shuts the node down gracefully; a second signal or the deadline kills it. SIGHUP reloads the node
file, except on a terminal.
"""

from __future__ import annotations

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
from importlib import import_module
from pathlib import Path
from typing import Any, NoReturn

from ....controllers.commands.pidfd import pidfd_open
from ....controllers.runtime.runner import preload
from ....errors import AlreadyRunning, CoveyError
from ....plugins.manager import PluginManager
from ..health import probes
from ..node.config_file import changeable, with_changes
from ..node.scheduling import Starvation
from ..storage.layout import Layout
from ..storage.lock import FolderLock
from . import child, new_interpreter, systemd_notify
from .child import ENDING, reloads
from .control_channel import read_lines, write_line
from .node_key import ensure_key
from .signal_state import disregard, fork, reset_inherited

log = logging.getLogger(__name__)

PRELOAD = (
    "covey.bus.loop",
    "covey.bus.server.broker_service",
    "covey.bus.rpc.component_context",
    "covey.bus.rpc.driver",
    "covey.components.registry.service",
    "covey.components.liveness.service",
    "covey.components.groups.service",
    "covey.components.resources.service",
    "covey.components.dcm.service",
    "concurrent.futures.thread",
    "encodings.idna",
)
"""Modules imported before forking."""

READY_LIMIT = 10.0
"""Seconds the broker may take to bind its sockets, unless it is waiting for a CPU."""

SHUTDOWN_LIMIT = 20.0
"""Seconds allowed for a graceful shutdown."""

CRASHES = 5
CRASH_WINDOW = 60.0
"""The node exits after more than `CRASHES` crashes of the broker or the DCM within this many seconds."""

BACKOFF = (0.05, 0.2, 0.5, 1.0, 2.0)


class Supervisor:
    """Supervises one node's processes. A forked child calls `exit_child` with its exit code."""

    def __init__(self, config: Any, exit_child: Callable[[int], NoReturn] = sys.exit) -> None:
        self._config = config
        self._exit_child = exit_child
        self._reloads = reloads()  # asked now: of a terminal that is gone nobody could tell that it was one
        self._log_file = Layout(config.node.state_dir).node_log
        self._plugins = PluginManager()  # found and, where they are our own, loaded for all processes at once
        self._selector = selectors.DefaultSelector()
        self._pids: dict[str, int] = {}
        self._told: dict[int, int] = {}  # by pid: the pipe for a process's last words
        self._stopping: dict[str, float] = {}  # asked to end, and when they are killed
        self._crashes: dict[str, deque[float]] = {}
        self._due: list[tuple[float, Callable[[], None]]] = []
        self._dcm: socket.socket | None = None
        self._untold: list[dict[str, Any]] = []  # crashes of which the DCM does not know yet
        self._ended = False
        self._exit_code = 0

    def run(self) -> int:
        """Start the broker and the DCM, supervise until shutdown and return the exit code."""
        child.set_up_logging("node", self._log_file)
        share(self._plugins, changeable(self._config)["controllers"])
        wakeup, signalled = socket.socketpair()
        for each in (wakeup, signalled):
            each.setblocking(False)
        signal.set_wakeup_fd(signalled.fileno())
        for number in (*ENDING, signal.SIGHUP):
            disregard(number)
        self._selector.register(wakeup, selectors.EVENT_READ, self._signalled)
        try:
            self._start_broker()
            self._start_dcm()
            systemd_notify.tell("READY=1")
            self._alive()
            while self._pids and not self._ended:
                self._turn()
        finally:
            signal.set_wakeup_fd(-1)  # what else comes finds nobody
            self._kill_all()
        return self._exit_code

    # --- the loop -------------------------------------------------------------------------------------------

    def _turn(self) -> None:
        soonest = min([when for when, _ in self._due] + list(self._stopping.values()), default=None)
        wait = None if soonest is None else max(0.0, soonest - time.monotonic())
        for key, _ in self._selector.select(wait):
            if key in self._selector.get_map().values():  # else one before it in this turn has closed it
                key.data(key.fileobj)
        now = time.monotonic()
        due = [action for when, action in self._due if when <= now]
        self._due = [(when, action) for when, action in self._due if when > now]
        for action in due:
            action()
        for name, when in list(self._stopping.items()):
            if when <= now and name in self._pids:
                os.kill(self._pids[name], signal.SIGKILL)
                self._stopping[name] = now + SHUTDOWN_LIMIT

    def _alive(self) -> None:
        every = systemd_notify.interval()
        if every is not None:
            systemd_notify.tell("WATCHDOG=1")
            self._due.append((time.monotonic() + every, self._alive))

    def _signalled(self, wakeup: socket.socket) -> None:
        numbers = set(wakeup.recv(64)) & {*ENDING, signal.SIGHUP}
        if signal.SIGHUP in numbers and self._reloads:
            self._tell({"reload": int(signal.SIGHUP)})
            numbers.remove(signal.SIGHUP)
        if not numbers:
            return
        if "dcm" in self._stopping or self._dcm is None:
            self._ended = True
            return
        systemd_notify.tell("STOPPING=1")
        self._stopping["dcm"] = time.monotonic() + SHUTDOWN_LIMIT
        self._tell({"shutdown": int(next(iter(numbers)))})

    # --- processes ------------------------------------------------------------------------------------------

    def _fork(self, name: str, work: Callable[[], None]) -> None:
        parent = os.getpid()
        sys.stdout.flush()
        sys.stderr.flush()
        told, words = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        pid = fork()
        if pid == 0:
            code = 70
            try:
                pipes = (told, *self._told.values())
                self._pids, self._told = {}, {}  # the exit unwinds through run(), which must not kill the siblings
                for pipe in pipes:
                    os.close(pipe)
                for key in list(self._selector.get_map().values()):
                    if isinstance(key.fileobj, socket.socket):
                        key.fileobj.close()
                self._selector.close()
                if new_interpreter.is_needed(name, self._plugins):
                    new_interpreter.replace_process(name, parent, child.endpoint(self._config), words, self._log_file)
                code = child.run(name, parent, work, words, self._log_file)
            finally:
                child.begin_exit()
                self._exit_child(code)
        os.close(words)
        self._pids[name], self._told[pid] = pid, told
        pidfd = pidfd_open(pid)
        self._selector.register(pidfd, selectors.EVENT_READ, lambda _: self._reap(name, pid, pidfd))

    def _reap(self, name: str, pid: int, pidfd: int) -> None:
        self._selector.unregister(pidfd)
        os.close(pidfd)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        reason = _words(status) + self._last_words(pid)
        self._pids.pop(name, None)
        asked = self._stopping.pop(name, None) is not None
        if name == "dcm":
            self._dcm_ended(status, reason, asked)
        elif asked:
            self._tell({"stopped": name})
        else:
            if name == "broker":
                log.error("the broker exited (%s); restarting it", reason)
                self._again(name, self._start_broker)
            self._tell_crash(name, status, reason)

    def _last_words(self, pid: int) -> str:
        """Return what a process that ended said last, as the end of a sentence; empty when it said nothing."""
        told = self._told.pop(pid)
        try:
            words = os.read(told, child.LAST_WORDS).decode(errors="replace")
        except BlockingIOError:  # it said nothing, and has left a process behind
            words = ""
        finally:
            os.close(told)
        return f": {words}" if words else ""

    def _dcm_ended(self, status: int, reason: str, asked: bool) -> None:
        if self._dcm:
            self._selector.unregister(self._dcm)
            self._dcm.close()
            self._dcm = None
        if asked or status == 0:
            self._exit_code = 0 if status == 0 else 1
            self._ended = True
            return
        log.error("the DCM exited (%s); restarting it", reason)
        self._tell_crash("dcm", status, reason)
        self._again("dcm", self._start_dcm)

    def _again(self, name: str, start: Callable[[], None]) -> None:
        now = time.monotonic()
        crashes = self._crashes.setdefault(name, deque(maxlen=CRASHES + 1))
        crashes.append(now)
        if len(crashes) > CRASHES and crashes[0] > now - CRASH_WINDOW:
            log.error("%s crashed %d times in %g s; stopping the node", name, len(crashes), CRASH_WINDOW)
            self._exit_code, self._ended = 1, True
            return
        self._due.append((now + BACKOFF[min(len(crashes), len(BACKOFF)) - 1], start))

    def _start_broker(self) -> None:
        ready, told = socket.socketpair()
        with ready, told:
            self._fork("broker", lambda: child.broker(self._config, self._plugins, told))
            told.close()
            ready.settimeout(READY_LIMIT)
            starvation, answer = Starvation(self._pids["broker"]), None
            while answer is None:
                try:
                    answer = ready.recv(4096).decode()
                except TimeoutError:
                    answer = None if starvation.check() else f"it was not ready within {READY_LIMIT:g} s"
        if answer != "ready":
            os.kill(self._pids["broker"], signal.SIGKILL)  # a gentler signal could meet its loop half closed
            raise CoveyError(f"the broker cannot run: {answer or 'it exited immediately'}")

    def _start_dcm(self) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            running = sorted(set(self._pids) - {"broker", "dcm"})
            self._fork("dcm", lambda: child.dcm(self._config, self._plugins, theirs, running))
        self._dcm = ours
        lines = read_lines(ours)
        self._selector.register(ours, selectors.EVENT_READ, lambda _: self._orders(next(lines)))
        untold, self._untold = self._untold, []
        for each in untold:
            self._tell(each)

    # --- the DCM's word -------------------------------------------------------------------------------------

    def _orders(self, orders: list[dict[str, Any]]) -> None:
        for order in orders:
            if "settings" in order:
                self._config = with_changes(self._config, order["settings"])
            elif "extend" in order:
                self._extend_stop(str(order["extend"]), float(order["seconds"]))
            elif "start" in order:
                self._order_start(str(order["start"]))
            else:
                self._order_stop(str(order["stop"]), float(order["deadline"]))

    def _order_start(self, name: str) -> None:
        if name not in self._pids:
            self._fork(name, lambda: child.component(child.endpoint(self._config), self._plugins, name))
        self._tell({"started": name})

    def _order_stop(self, name: str, deadline: float) -> None:
        if name in self._pids:
            self._stopping[name] = time.monotonic() + deadline
            os.kill(self._pids[name], signal.SIGTERM)
        else:
            self._tell({"stopped": name})

    def _extend_stop(self, name: str, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        if name in self._stopping:
            self._stopping[name] = max(self._stopping[name], deadline)
        if "dcm" in self._stopping:
            self._stopping["dcm"] = max(self._stopping["dcm"], deadline + SHUTDOWN_LIMIT)
            systemd_notify.extend_timeout(seconds)

    def _tell_crash(self, name: str, status: int, reason: str) -> None:
        """Tell the DCM how a process ended, or the next one if there is none."""
        line = {"exited": name, "status": status, "reason": reason}
        if self._dcm:
            self._tell(line)
        else:
            self._untold.append(line)

    def _tell(self, line: dict[str, Any]) -> None:
        if self._dcm:
            try:
                write_line(self._dcm, line)
            except OSError:
                pass  # it is ending; its own end is seen next

    def _kill_all(self) -> None:
        """End what is left: the broker in order, all others by force."""
        for name, pid in self._pids.items():
            os.kill(pid, signal.SIGTERM if name == "broker" else signal.SIGKILL)
        deadline = time.monotonic() + 2.0
        for pid in self._pids.values():
            while os.waitpid(pid, os.WNOHANG) == (0, 0):
                if time.monotonic() > deadline:
                    os.kill(pid, signal.SIGKILL)
                time.sleep(0.005)
        self._pids.clear()
        for told in self._told.values():
            os.close(told)
        self._told.clear()


def share(plugins: PluginManager, controllers: Mapping[str, Any]) -> None:
    """Import what forked children need, then freeze it so that garbage collection leaves those pages shared."""
    for name in PRELOAD:
        import_module(name)
    child.load_own(plugins)
    preload(plugins, controllers)
    probes.version()
    gc.freeze()


def _words(status: int) -> str:
    if status >= 0:
        return f"exit code {status}"
    try:
        return f"killed by {signal.Signals(-status).name}"
    except ValueError:
        return f"killed by signal {-status}"


def run(config: Any) -> int:
    """Run a node in the foreground; the caller must then exit with the returned code. Raises AlreadyRunning."""
    folder = Path(config.node.state_dir)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as why:
        raise CoveyError(
            f"cannot create the state folder {folder}: {why.strerror or why}", "see state_dir in the node's file"
        ) from None
    with FolderLock(Layout(folder).lock) as lock:
        if lock.holder is not None:
            raise AlreadyRunning(
                f"process {lock.holder} is already running on {folder}", f"stop it first: kill {lock.holder}"
            )
        ensure_key(config)
        reset_inherited()
        if config.isolation == "inline":
            from .inline import run_inline

            code = run_inline(config)
        else:
            code = Supervisor(config).run()
        child.begin_exit()
        return code
