"""The `Process` controller: count and resource usage of the processes listed in `options.watch`.

An entry that matches nothing has `Count` 0, so a condition can detect it. Zombies are not counted.
"""

import fnmatch
import os
import re
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Any, Self

import psutil
from covey.config.loading.error_messages import validation_error
from covey.config.loading.findings import quoted
from covey.config.node import Settings
from covey.controllers.api.base import Controller, Failed, Found, Resource, action
from covey.controllers.api.escaping import unescape_name
from covey.errors import BadAttribute, Gone
from pydantic import AfterValidator, Field, model_validator

from .table import ProcessEntry, list_processes

CACHE_SECONDS = 0.5
"""How long the process list is cached. CPU usage over shorter intervals is noise."""

DAEMON_NAME_PREFIX = "covey:"
"""Starts the name of each process that a node's supervisor creates."""

FAILOVER_MODULES = frozenset(f"covey.components.management.failover.{program}" for program in ("guard", "keeper"))
"""The programs that keep running without the daemon, to stop services in time."""

_ESCAPED_BYTE = re.compile(r"\\x[89a-f][0-9a-f]")


def _validate_pattern(pattern: str) -> str:
    if "\\" in _ESCAPED_BYTE.sub("", pattern) or pattern.startswith("^") or pattern.endswith("$"):
        text = f"{quoted(pattern)} looks like a regular expression; expected a shell pattern"
        raise validation_error(
            "bad_value", text, "match the whole command line, with * as a wildcard: 'python3 *web.py*'"
        )
    return pattern


class Watch(Settings):
    """Selects processes by name or by command line."""

    name: Annotated[str, Field(min_length=1)] | None = Field(
        default=None, description="Process name, as for `ps -C`.", examples=["nginx"]
    )
    command: Annotated[str, Field(min_length=1), AfterValidator(_validate_pattern)] | None = Field(
        default=None,
        description="Shell pattern (*, ?, [ab]) for the whole command line, with arguments joined by spaces. Only the "
        "first 4096 characters are matched.",
        examples=["python3 *web.py*"],
    )

    @model_validator(mode="after")
    def _require_one_selector(self) -> Self:
        if (self.name is None) == (self.command is None):
            raise validation_error("config.missing", "exactly one of 'name' and 'command' is required", "specify one")
        return self

    def matcher(self) -> Callable[[ProcessEntry], bool]:
        """Return the test for one process."""
        raw = unescape_name(self.name or self.command or "")
        if self.name is not None:
            return lambda process: process.has_name(raw)
        pattern = re.compile(fnmatch.translate(raw.decode(errors="surrogateescape")))
        return lambda process: pattern.match(process.command) is not None


class ProcessOptions(Settings):
    """Options of the `process` controller."""

    watch: dict[Annotated[str, Field(min_length=1, max_length=64)], Watch] = Field(
        default={}, description="{name: NAME} or {command: PATTERN}, by resource name. Default: none."
    )


class Process(Controller):
    """Watched processes."""

    description = "process.yaml"
    options: ProcessOptions

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._scanned_at = -CACHE_SECONDS
        self._matches: dict[str, list[tuple[psutil.Process, ProcessEntry]]] = {}
        self._cpu_samples: dict[str, tuple[float, dict[tuple[int, float], float], float | None]] = {}

    def discover(self) -> Iterator[Found]:
        """Yield one resource per `watch` entry, running or not."""
        for name, watch in self.options.watch.items():
            yield Found("Process", key={"Name": name}, ProcessName=watch.name, Pattern=watch.command)

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the count, CPU usage and memory of the matching processes."""
        name = resource.key["Name"]
        cpu_seconds: dict[tuple[int, float], float] = {}
        memory = 0
        for process, entry in self._find_matches(name):
            with suppress(psutil.NoSuchProcess), process.oneshot():
                times = process.cpu_times()
                cpu_seconds[process.pid, process.create_time()] = times.user + times.system
                memory += entry.memory()
        started = min((start for _, start in cpu_seconds), default=None)
        return {
            "Count": len(cpu_seconds),
            "Pids": sorted(pid for pid, _ in cpu_seconds),
            "CpuPercent": self._cpu_percent(name, cpu_seconds),
            "Memory": memory,
            "StartTime": None if started is None else datetime.fromtimestamp(started, UTC),
        }

    @action("Process", "Signal")
    def signal(self, resource: Resource, *, Signal: str) -> dict[str, Any]:
        """Signal all matching processes, or none if one belongs to this node's daemon."""
        number = _parse_signal(Signal)
        self._scanned_at = -CACHE_SECONDS
        targets = [process for process, _ in self._find_matches(resource.key["Name"])]
        daemon_pids = [process.pid for process in targets if _belongs_to_daemon(process)]
        if daemon_pids:
            text = f"process {daemon_pids[0]} belongs to this node's daemon; nothing was sent"
            raise Failed(text, "to stop the node, send its daemon SIGTERM or stop its unit")
        sent = 0
        for process in targets:
            try:
                process.send_signal(number)  # psutil first checks that the pid has not been reused.
                sent += 1
            except psutil.NoSuchProcess:
                continue
            except psutil.AccessDenied:
                text = f"permission denied to signal process {process.pid}; {sent} already signalled"
                raise Failed(text, "run the node as a user with permission") from None
        self._scanned_at = -CACHE_SECONDS
        return {"Sent": sent}

    def _find_matches(self, name: str) -> list[tuple[psutil.Process, ProcessEntry]]:
        """Return the processes of one entry, as they were at most `CACHE_SECONDS` ago."""
        if name not in self.options.watch:
            raise Gone(f"{quoted(name)} is no longer watched")
        with self._lock:
            if time.monotonic() - self._scanned_at >= CACHE_SECONDS:
                self._matches = _scan_processes(self.options.watch)
                self._scanned_at = time.monotonic()
            return self._matches[name]

    def _cpu_percent(self, name: str, cpu_seconds: dict[tuple[int, float], float]) -> float | None:
        with self._lock:
            now = time.monotonic()
            sampled_at, previous, percent = self._cpu_samples.get(name, (None, {}, None))
            if sampled_at is None:
                self._cpu_samples[name] = (now, cpu_seconds, None)
            elif now - sampled_at >= CACHE_SECONDS:
                added_seconds = sum(
                    max(0.0, seconds - previous.get(process, 0.0)) for process, seconds in cpu_seconds.items()
                )
                percent = round(added_seconds / (now - sampled_at) * 100.0, 1)
                self._cpu_samples[name] = (now, cpu_seconds, percent)
            return percent


def _scan_processes(watches: dict[str, Watch]) -> dict[str, list[tuple[psutil.Process, ProcessEntry]]]:
    matchers = {name: watch.matcher() for name, watch in watches.items()}
    result: dict[str, list[tuple[psutil.Process, ProcessEntry]]] = {name: [] for name in watches}
    for entry in list_processes():
        with suppress(psutil.NoSuchProcess, PermissionError):
            for name, matches in matchers.items():
                if matches(entry):
                    result[name].append((psutil.Process(entry.pid), entry))
    return result


def _parse_signal(name: str) -> signal.Signals:
    try:
        return signal.Signals(int(name)) if name.isdecimal() else signal.Signals["SIG" + name.removeprefix("SIG")]
    except KeyError, ValueError:
        raise BadAttribute(f"there is no signal {name!r}; nothing was sent", "for example TERM, HUP, 9") from None


def _belongs_to_daemon(process: psutil.Process) -> bool:
    """Return whether a process is this one's supervisor or in its group, a part of a daemon, or a part of failover."""
    try:
        return (
            os.getpgid(process.pid) == os.getpgid(0)
            or (process.pid == os.getppid() and psutil.Process().name().startswith(DAEMON_NAME_PREFIX))
            or process.name().startswith(DAEMON_NAME_PREFIX)
            or not FAILOVER_MODULES.isdisjoint(process.cmdline())
        )
    except ProcessLookupError, psutil.Error:  # It has ended, or is hidden because it belongs to another user.
        return False
