"""The methods and results of the service `backups`, and the schedule that it stores."""

from typing import Protocol

import msgspec
from covey.bus.rpc.typed.interface import Interface
from covey.bus.rpc.typed.results import Result, Time


class Schedule(msgspec.Struct, frozen=True):
    """A schedule as it is stored in the registry. `every` is in seconds."""

    directory: str
    every: float
    keep: int


class BackupFile(Result, frozen=True):
    """A file as its name and header describe it. `sequence` counts one node's backups, whatever its clock does.

    A manual backup has an empty `schedule` and `node`, and the `sequence` 0.
    """

    file: str
    schedule: str
    node: str
    sequence: int
    cluster_id: str
    cluster_name: str
    taken_at: Time
    incarnation: tuple[int, int, int]
    revision: int
    keys: int
    bytes: int


class BackupDirectory(Result, frozen=True):
    """The backups in a directory, and the paths of those whose headers cannot be read."""

    files: list[BackupFile]
    unreadable: list[str]


class NodeReport(Result, frozen=True):
    """What one writer has for a schedule.

    `age_seconds` is that of its newest backup if that was verified, and otherwise None. `running_seconds` is how long
    it has followed the schedule. `error` is why its last attempt failed or, without `responded`, why nothing is known.
    `files` has the newest of its `count` files, newest first.
    """

    number: int
    name: str
    responded: bool = True
    age_seconds: float | None = None
    running_seconds: float = 0.0
    error: str = ""
    count: int = 0
    files: tuple[BackupFile, ...] = ()


class ScheduleReport(Result, frozen=True):
    """A schedule across the cluster. `copies` counts the nodes whose newest verified backup is not overdue."""

    name: str
    directory: str
    every_seconds: float
    keep: int
    age_seconds: float | None
    overdue: bool
    copies: int
    nodes: tuple[NodeReport, ...]


class BackupMethods(Protocol):
    """The handlers are in `service.py`."""

    async def ls(self) -> list[ScheduleReport]: ...
    async def report(self, *, name: str, directory: str) -> NodeReport: ...


call_backups = Interface("backups", BackupMethods)
