"""The boot steps, their ordering, and the log of the most recent boot.

Records are written but not synced, so they survive a process crash. Each join starts a new log.
"""

import itertools
import logging
import os
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Literal, NamedTuple, cast, get_args

import msgspec
from covey.bus.text.timestamps import format_time
from covey.components.interfaces.nodes import BootStep

log = logging.getLogger(__name__)

Outcome = Literal["done", "remote", "waiting", "failed"]
_OUTCOMES = get_args(Outcome)


class Step(NamedTuple):
    """A boot step and the component that performs it."""

    number: int
    component: str
    text: str


STEPS: tuple[Step, ...] = (
    Step(0, "os", "the DCM daemon is started"),
    Step(1, "dcm", "start the System Registry"),
    Step(2, "dcm", "start Liveness"),
    Step(3, "dcm", "start Group Services"),
    Step(4, "dcm", "start the Resource Manager"),
    Step(5, "registry", "phase 1: the newest replicas are chosen, reads are open"),
    Step(6, "dcm", "read the global configuration"),
    Step(7, "dcm", "check the node's identity against it"),
    Step(8, "liveness", "get the local configuration"),
    Step(9, "groups", "get the local configuration"),
    Step(10, "liveness", "read the global configuration"),
    Step(11, "liveness", "ready"),
    Step(12, "groups", "read the global configuration"),
    Step(13, "groups", "use Liveness"),
    Step(14, "groups", "ready"),
    Step(15, "registry", "phase 2: lagging replicas catch up"),
    Step(16, "registry", "writes are open"),
    Step(17, "resources", "read the local configuration"),
    Step(18, "resources", "read and update the global configuration"),
    Step(19, "resources", "agree on the version of the class definitions"),
    Step(20, "resources", "ready"),
    Step(21, "resources", "start the resource controllers"),
    Step(22, "controllers", "read local and global configuration"),
    Step(23, "controllers", "write their changes"),
    Step(24, "controllers", "ready"),
)

# In each chain of step numbers, a step needs the one before it. Steps that no chain connects may run concurrently.
_CHAINS = (
    (0, 1, 2, 3, 4),
    (1, 5, 6, 7),
    (7, 8, 10, 11),
    (7, 9, 12, 13, 14),
    (11, 13),
    (14, 15, 16, 18),
    (17, 18, 19, 20, 21, 22, 23, 24),
)
STEP_ORDER: frozenset[tuple[int, int]] = frozenset(pair for chain in _CHAINS for pair in itertools.pairwise(chain))
"""The pairs (earlier, later) of steps that directly follow each other."""


class Record(msgspec.Struct, frozen=True):
    """A boot event. `ms` is monotonic time since the boot began."""

    step: int
    component: str
    event: str
    at: str
    ms: float
    how: Outcome


def prerequisites(step: int) -> tuple[int, ...]:
    """Return the steps that come directly before this one."""
    return tuple(sorted(before for before, after in STEP_ORDER if after == step))


class BootLog:
    """The log of the last boot of this node."""

    def __init__(
        self,
        path: Path,
        *,
        monotonic: Callable[[], float] = time.monotonic,
        wall: Callable[[], str] = lambda: format_time(time.time()),
    ) -> None:
        self._path = path
        self._monotonic = monotonic
        self._wall = wall
        self._started_at = monotonic()
        self._records = _read_records(path)

    def begin(self, boot_id: str, started: str = "") -> None:
        """Start the log of a new boot. `started` is the daemon's start time."""
        self._path.write_bytes(b"")
        self._records = []
        self._started_at = self._monotonic()
        event = f"boot {boot_id}" + (f", daemon running since {started}" if started else "")
        self.record(0, "os", event)

    def has_completed(self, step: int, component: str) -> bool:
        return any((record.step, record.component, record.how) == (step, component, "done") for record in self._records)

    def record(self, step: int, component: str = "", event: str = "", how: str = "done") -> Record:
        """Add an event. Raises ValueError for an unknown step or `how`."""
        if not 0 <= step < len(STEPS) or how not in _OUTCOMES:
            raise ValueError(f"invalid boot step {step} or status {how!r}")
        ms = round((self._monotonic() - self._started_at) * 1000, 3)
        defaults = STEPS[step]
        text = component or defaults.component, event or defaults.text
        record = Record(step, *text, self._wall(), ms, cast(Outcome, how))
        self._records.append(record)
        try:
            self._append(msgspec.json.encode(record) + b"\n")
        except OSError as error:
            # A full disk must not stop the boot.
            log.error("the boot log cannot be written: %s", error)
        return record

    def _append(self, line: bytes) -> None:
        handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o644)
        try:
            os.write(handle, line)
        finally:
            os.close(handle)

    def reached(self, step: int) -> bool:
        return any(record.step == step and record.how in ("done", "remote") for record in self._records)

    def timeline(self, waits: Mapping[str, Iterable[str]] | None = None) -> list[BootStep]:
        """Return the events in order, then the steps not reached. `waits` lists what each component waits for."""
        rows = [
            BootStep(record.step, record.component, record.event, record.at, record.ms, record.how, None)
            for record in sorted(self._records, key=lambda record: (record.ms, record.step))
        ]
        seen = {record.step for record in self._records}
        open_waits = {name: sorted(functions) for name, functions in (waits or {}).items()}
        for step in STEPS:
            if step.number in seen:
                continue
            missing = [before for before in prerequisites(step.number) if not self.reached(before)]
            reason = ", ".join(f"step {before} ({STEPS[before].text})" for before in missing)
            waiting_for = reason or ", ".join(open_waits.get(step.component, [])) or step.component
            rows.append(BootStep(step.number, step.component, step.text, None, None, "waiting", waiting_for))
        return rows


def _read_records(path: Path) -> list[Record]:
    """Return the records of the previous boot, skipping lines that a crash truncated."""
    if not path.exists():
        return []
    records = []
    for line in path.read_bytes().splitlines():
        try:
            records.append(msgspec.json.decode(line, type=Record))
        except msgspec.DecodeError, UnicodeDecodeError:
            continue
    return records
