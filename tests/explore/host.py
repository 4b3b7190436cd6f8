"""A simulated host. Its state is a directory, so that controllers in any process and the checks see the same facts."""

import fcntl
import json
import os
import shutil
import signal
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

UNITS = ("address", "db", "app", "cache", "spare", "kiosk", "broken")
"""The resources of the class Unit. `broken` starts nowhere."""

JOBS = ("relay",)
"""The resources of the `exec` class Job. They run like units."""

DATABASE_PREFIX = "database-"
"""A setting with such a name is a resource of the restorable class Database, and has rows that nothing declares."""

BROKEN = "broken"
"""A setting or a file with this word makes the server fail."""

WRONG_VALUE = 987654
"""What a host with the flag `writes-wrong.NAME` stores as the `Value` of that setting."""

GOT_WRONG_VALUE = "got-wrong-value"
"""The flag of a host whose controller was asked to give `WRONG_VALUE` to the setting `follower`."""

CHECK_SCRIPT = f"""\
cd "$COVEY_STATE.host" || exit
! test -e check-fails && test -e "loaded/$1" && ! grep -q {BROKEN} "loaded/$1"
"""
"""It judges what the server has loaded, so it depends on `on_change`."""

JOB_SCRIPT = """\
cd "$COVEY_STATE.host" || exit
job=$COVEY_KEY_Name
record() { echo "${COVEY_STATE##*/} $1 $job" >>../journal; }
case $1 in
read) test -e "units/$job" && echo Running=true || echo Running=false ;;
start)
    test -e power && ! test -e "cannot-start.$job" || exit 1
    test -e "units/$job" || { record start; : >"units/$job"; } ;;
stop)
    test -e "units/$job" || exit 0
    test -e "cannot-stop.$job" && { record failed-stop; exit 1; }
    rm "units/$job" && record stop ;;
esac
"""

FENCE_SCRIPT = """\
cd "$(dirname "$0")" || exit
echo "$1 fence $COVEY_SERVICE" >>journal
while test -e "$1.host/power"; do sleep 0.01; done
"""
"""The explorer turns the host off when it reads the line."""


class Host:
    """The directory beside a node's state directory. All hosts append their events to the same two journals."""

    def __init__(self, state: Path) -> None:
        self.name = state.name
        self.directory = state.with_suffix(".host")

    def create(self) -> None:
        for name in ("units", "settings", "files", "loaded", "rows", "copies", "processes"):
            (self.directory / name).mkdir(parents=True)

    def has(self, flag: str) -> bool:
        return (self.directory / flag).exists()

    def set_flag(self, flag: str, value: bool) -> None:
        if value:
            (self.directory / flag).touch()
        else:
            (self.directory / flag).unlink(missing_ok=True)

    def record(self, event: str, subject: str, journal: str = "journal") -> None:
        with (self.directory.parent / journal).open("a") as file:
            file.write(f"{self.name} {event} {subject}\n")

    def runs(self, unit: str) -> bool:
        return self.has(f"units/{unit}")

    def serves(self, unit: str) -> bool:
        return self.runs(unit) and not self.has(f"hung.{unit}")

    def start_unit(self, unit: str) -> None:
        if not self.runs(unit):
            self.record("start", unit)
            self.set_flag(f"units/{unit}", True)

    def end_unit(self, unit: str, event: str) -> None:
        """End a unit if it runs. `event` is `stop` if covey asked for that."""
        if self.runs(unit):
            self.set_flag(f"units/{unit}", False)
            self.set_flag(f"hung.{unit}", False)
            self.record(event, unit)

    def power_off(self) -> None:
        for unit in (*UNITS, *JOBS):
            self.end_unit(unit, "lost")
        self.set_flag("power", False)

    def register_process(self, name: str, version: int) -> None:
        """Show that this process runs a version of a package, by a lock that only its end releases."""
        descriptor = os.open(self.directory / "processes" / f"{name}.{version}.{os.getpid()}", os.O_CREAT | os.O_RDWR)
        fcntl.flock(descriptor, fcntl.LOCK_EX)

    def has_started(self, name: str, version: int) -> bool:
        return any((self.directory / "processes").glob(f"{name}.{version}.*"))

    def running_versions(self, name: str) -> list[int]:
        """Return the version of each process of a package."""
        return sorted(version for version, _ in self._list_processes(name))

    def kill_processes(self, name: str) -> None:
        for _, pid in self._list_processes(name):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _list_processes(self, name: str) -> list[tuple[int, int]]:
        parts = [path.name.split(".") for path in (self.directory / "processes").glob(f"{name}.*") if _is_locked(path)]
        return [(int(version), int(pid)) for _, version, pid in parts]

    def setting_names(self) -> list[str]:
        return sorted(path.stem for path in (self.directory / "settings").glob("*.json"))

    def read_setting(self, name: str) -> dict[str, Any] | None:
        try:
            return dict(json.loads((self.directory / "settings" / f"{name}.json").read_text()))
        except FileNotFoundError:
            return None

    def write_setting(self, name: str, values: dict[str, Any]) -> None:
        temporary = self.directory / "settings" / f"{name}.tmp"
        temporary.write_text(json.dumps(values, sort_keys=True))
        temporary.replace(temporary.with_suffix(".json"))

    def remove_setting(self, name: str) -> None:
        self.set_flag(f"settings/{name}.json", False)
        self.set_flag(f"not-loaded.{name}", False)
        self.set_flag(f"rows/{name}", False)

    def read_rows(self, name: str) -> set[str]:
        return set((_read(self.directory / "rows" / name) or "").split())

    def add_rows(self, name: str, rows: Iterable[str]) -> None:
        with (self.directory / "rows" / name).open("a") as file:
            file.writelines(f"{row}\n" for row in rows)

    def read_copy(self, name: str, point: str) -> dict[str, Any] | None:
        """Return the `values` and `rows` of a database's copy, or None if there was no database to save."""
        copy: dict[str, Any] | None = json.loads(_read(self.directory / "copies" / f"{name}.{point}") or "null")
        return copy

    def save_copy(self, name: str, point: str) -> None:
        values = self.read_setting(name)
        copy = values and {"values": values, "rows": sorted(self.read_rows(name))}
        (self.directory / "copies" / f"{name}.{point}").write_text(json.dumps(copy))

    def _path(self, key: str) -> Path:
        return Path(key) if key.startswith("/") else self.directory / "settings" / f"{key}.json"

    def read(self, key: str) -> str | None:
        """Return the text of a setting by its name, or of a file by its path."""
        return _read(self._path(key))

    def read_all(self) -> dict[str, str]:
        keys = [*self.setting_names(), *map(str, (self.directory / "files").glob("[!.]*"))]
        return {key: text for key in keys if (text := self.read(key)) is not None}

    def load(self) -> None:
        """Let the server read all settings and files."""
        for key in self.read_all():
            with suppress(FileNotFoundError):
                shutil.copyfile(self._path(key), self.directory / "loading")
                (self.directory / "loading").replace(self.directory / "loaded" / self._path(key).name)

    def has_loaded(self, key: str) -> bool:
        return self.read(key) == _read(self.directory / "loaded" / self._path(key).name)

    def has_broken(self, name: str) -> bool:
        """Whether a setting is broken, as it is stored or as the server has loaded it."""
        return BROKEN in f"{self.read(name)} {_read(self.directory / 'loaded' / self._path(name).name)}"


def _is_locked(path: Path) -> bool:
    with path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _read(path: Path) -> str | None:
    try:
        return path.read_text()
    except FileNotFoundError:
        return None
