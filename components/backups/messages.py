"""A stored schedule, and the reports about its files."""

from __future__ import annotations

import msgspec


class Schedule(msgspec.Struct, frozen=True):
    """A schedule as it is stored in the registry. `every` is in seconds."""

    directory: str
    every: float
    keep: int


class BackupFile(msgspec.Struct, frozen=True):
    """A file as its name and header describe it. `sequence` counts one node's backups, whatever its clock does."""

    file: str
    schedule: str
    node: str
    sequence: int
    cluster_id: str
    cluster_name: str
    taken_at: str
    incarnation: tuple[int, int, int]
    revision: int
    keys: int
    bytes: int


class NodeReport(msgspec.Struct, frozen=True):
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


class ScheduleReport(msgspec.Struct, frozen=True):
    """A schedule across the cluster. `copies` counts the nodes whose newest verified backup is not overdue."""

    name: str
    directory: str
    every_seconds: float
    keep: int
    age_seconds: float | None
    overdue: bool
    copies: int
    nodes: tuple[NodeReport, ...]
