"""Who writes backups, which files expire, and when a schedule needs attention. Pure: no I/O."""

from collections.abc import Collection, Iterator, Sequence

from covey.components.interfaces.health import Finding
from covey.config.fields.quantities import format_seconds

from .interface import BackupFile, NodeReport, Schedule, ScheduleReport

MIN_WRITERS = 3

GRACE_LIMITS_SECONDS = (10.0, 3600.0)
"""A backup may be late by one interval, within these bounds, before it is overdue."""


def choose_writers(nodes: Collection[int], servers: Collection[int]) -> list[int]:
    """Return the registry servers and, if they are too few, the other nodes with the lowest numbers."""
    ranked = sorted(nodes, key=lambda number: (number not in servers, number))
    return sorted(ranked[: max(MIN_WRITERS, len(servers))])


def backup_age(by_wall_clock: float, by_monotonic_clock: float | None) -> float | None:
    """Return a backup's age, or None if it seems to come from the future.

    The wall clock can be set back, and the monotonic one stops during a suspend, so the greater age counts.
    """
    age = by_wall_clock if by_monotonic_clock is None else max(by_wall_clock, by_monotonic_clock)
    return age if age >= 0 else None


def expired_files(files: Sequence[BackupFile], keep: int) -> Sequence[BackupFile]:
    """Return those of a node's files, given newest first, that may be deleted once the newest is verified.

    The first backup after a restore expires nothing, since the operator may yet find that it was the wrong file.
    """
    if len(files) > 1 and files[0].incarnation[0] != files[1].incarnation[0]:
        return ()
    return files[keep:]


def summarize(name: str, schedule: Schedule, nodes: Sequence[NodeReport]) -> ScheduleReport:
    """Combine the reports of the writers."""
    ages = [node.age_seconds for node in nodes if node.age_seconds is not None]
    copies = sum(age <= schedule.every + _grace_seconds(schedule.every) for age in ages)
    overdue = not copies and not any(_is_starting(node, schedule.every) for node in nodes)
    age = min(ages, default=None)
    return ScheduleReport(name, schedule.directory, schedule.every, schedule.keep, age, overdue, copies, tuple(nodes))


def check_schedule(report: ScheduleReport) -> Iterator[Finding]:
    """Yield the findings of `covey doctor`."""
    subject, hint = f"the backup schedule {report.name}", "see `covey registry backups`"
    if report.overdue:
        evidence = "no node that responds has a verified backup"
        if report.age_seconds is not None:
            evidence = f"its newest verified backup is {format_seconds(round(report.age_seconds))} old"
        yield Finding("doctor.backup_overdue", "error", None, f"{subject} is overdue: {evidence}", hint)
    for node in report.nodes:
        if node.responded and node.error:
            message = f"{subject} fails on {node.name}: {node.error}"
            yield Finding("doctor.backup_failing", "warning", node.number, message, hint)
    if report.copies == 1 and not any(_is_starting(node, report.every_seconds) for node in report.nodes):
        if len(report.nodes) == 1:
            hint = f"add a node, or copy {report.directory} to another host"
        message = f"{subject} is known to have a current backup on only one node"
        yield Finding("doctor.backup_single_copy", "warning", None, message, hint)


def _grace_seconds(every: float) -> float:
    return min(max(every, GRACE_LIMITS_SECONDS[0]), GRACE_LIMITS_SECONDS[1])


def _is_starting(node: NodeReport, every: float) -> bool:
    """Whether a node has not had the time to verify or take its first backup."""
    return (
        node.responded and node.age_seconds is None and not node.error and node.running_seconds < _grace_seconds(every)
    )
