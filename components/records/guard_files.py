"""The files of failover's guard, which the core reads while that component has no process."""

from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote

import msgspec
from covey.controllers.host.procfs import read_host_boot_id

GUARD_DIRECTORY = "failover"
"""In the state directory. Only the daemon's user can enter it."""

GUARD_SOCKET = "sock"
"""The name of the guard's socket in its directory."""

START_SUFFIX = ".started"
"""After a service's percent-encoded name: the file that has a `StartSummary` while the service is active."""


class StartSummary(msgspec.Struct, frozen=True):
    """The boot of the host in which a service became active. Failover's `StartRecord` has the other fields."""

    boot_id: str


def has_guard(state_dir: str) -> bool:
    """Return whether a guard may be left from an earlier run."""
    return Path(state_dir, GUARD_DIRECTORY, GUARD_SOCKET).exists()


def read_start_records[Start: StartSummary](directory: Path, kind: type[Start]) -> dict[Path, Start]:
    """Return the readable records in the guard's directory, of any boot. Blocks."""
    records = {}
    for path in directory.glob(f"*{START_SUFFIX}"):
        with suppress(OSError, msgspec.DecodeError):  # A record is not synced, since no reboot needs it.
            records[path] = msgspec.json.decode(path.read_bytes(), type=kind)
    return records


def started_services(directory: Path) -> list[str]:
    """Return the services that a guard has started or adopted since the host booted, and has not stopped. Blocks."""
    boot_id = read_host_boot_id()
    records = read_start_records(directory, StartSummary)
    return sorted(unquote(path.stem) for path, record in records.items() if record.boot_id == boot_id)
