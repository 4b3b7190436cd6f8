"""The `Host` controller. CPU usage is measured between reads, so the first read has none."""

import os
import platform
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import psutil
from covey import Controller, Found, Resource, escape_name

MIN_CPU_SAMPLE_SECONDS = 0.5
"""The minimum time between CPU samples. Faster reads get the previous value."""


class Host(Controller):
    """The local host."""

    description = "host.yaml"

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_sample: tuple[float, float, float] | None = None
        self._cpu_percent: float | None = None

    def discover(self) -> Iterator[Found]:
        """Yield the one host that the node runs on."""
        name, version = _os_name_and_version()
        yield Found(
            "Host",
            key={"Name": escape_name(os.fsencode(os.uname().nodename))},
            OsName=name,
            OsVersion=version,
            Kernel=platform.release(),
            Architecture=platform.machine(),
            CpusLogical=psutil.cpu_count(logical=True),
            CpusPhysical=psutil.cpu_count(logical=False),
            MemoryTotal=psutil.virtual_memory().total,
            SwapTotal=psutil.swap_memory().total,
            BootTime=datetime.fromtimestamp(psutil.boot_time(), UTC),
        )

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return current memory usage, load and uptime."""
        memory = psutil.virtual_memory()
        load_1, load_5, load_15 = psutil.getloadavg()
        return {
            "MemoryAvailable": memory.available,
            "MemoryUsed": memory.total - memory.available,
            "SwapUsed": psutil.swap_memory().used,
            "Load1": load_1,
            "Load5": load_5,
            "Load15": load_15,
            "CpuPercent": self._measure_cpu_percent(),
            "Uptime": max(0.0, time.time() - psutil.boot_time()),
            "Processes": len(psutil.pids()),
        }

    def _measure_cpu_percent(self) -> float | None:
        with self._lock:
            now = time.monotonic()
            if self._last_sample is not None and now - self._last_sample[0] < MIN_CPU_SAMPLE_SECONDS:
                return self._cpu_percent
            times = psutil.cpu_times()
            # Guest time is already included in the user and nice times.
            total = sum(times) - getattr(times, "guest", 0.0) - getattr(times, "guest_nice", 0.0)
            idle = times.idle + getattr(times, "iowait", 0.0)
            previous, self._last_sample = self._last_sample, (now, total, idle)
            if previous is not None and total > previous[1]:
                busy_share = 1.0 - (idle - previous[2]) / (total - previous[1])
                self._cpu_percent = round(min(max(busy_share, 0.0), 1.0) * 100.0, 1)
            return self._cpu_percent


def _os_name_and_version() -> tuple[str, str]:
    """Return the distribution's name and version, such as `Debian GNU/Linux` and `12`."""
    try:
        release = platform.freedesktop_os_release()
    except OSError, UnicodeDecodeError:
        return platform.system(), platform.version()
    return release.get("NAME", platform.system()), release.get("VERSION_ID", "")
