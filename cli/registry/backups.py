"""`covey registry backups`, and the choice of a backup from a directory."""

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from covey.bus.text.display_units import format_duration, format_quantity
from covey.cli.core.command_types import standalone_command
from covey.cli.core.output import Block, Table, print_note, print_warning
from covey.cli.core.session import Session, print_local_result, run_query
from covey.errors import Ambiguous, BackupDamaged, NoService, NotOnline, Refused

if TYPE_CHECKING:
    from covey.components.management.backups.interface import BackupDirectory, NodeReport, ScheduleReport


@standalone_command("backups", examples=["covey registry backups", "covey registry backups /var/backups/covey"])
@click.argument("directory", required=False, type=click.Path(path_type=Path))
def backups(directory: Path | None) -> int:
    """List the scheduled backups.

    Shows each schedule of the cluster file's `backups` section, and the newest verified backup on each node that writes
    it. With DIRECTORY, lists the backups there, manual ones too, cluster by cluster and newest first; that needs no
    running node.
    """
    if directory is None:
        return run_query(_list_schedules, _render_schedules)
    from covey.components.management.backups.files import list_directory
    from covey.components.management.backups.interface import BackupDirectory

    files, unreadable = list_directory(directory)
    return print_local_result(BackupDirectory(files, unreadable), _render_directory)


async def _list_schedules(session: Session) -> list[ScheduleReport]:
    from covey.components.management.backups import SCHEDULES_PREFIX
    from covey.components.management.backups.interface import call_backups

    if not (await session.registry().ls(prefix=SCHEDULES_PREFIX, limit=1)).items:
        return []
    try:
        await session.dcm().component_wake(name="backups", wait=session.remaining_seconds / 2)
        return await call_backups(session).ls()
    except NoService:
        raise NotOnline("the backup component is not running on this node", "see `covey plugin why backups`") from None


def _render_schedules(schedules: list[ScheduleReport]) -> list[Block]:
    blocks: list[Block] = []
    for schedule in schedules:
        every, overdue = format_duration(schedule.every_seconds), "; OVERDUE" if schedule.overdue else ""
        blocks += [
            *([""] if blocks else []),
            f"{schedule.name}: every {every}, keep {schedule.keep}, in {schedule.directory}{overdue}",
            Table(("node", "age", "files", "newest", "problem"), [_node_row(node) for node in schedule.nodes]),
        ]
    return blocks or ["no backups are scheduled; add a `backups` section to the cluster file"]


def _node_row(node: NodeReport) -> list[Any]:
    if not node.responded:
        return [node.name, "unknown", None, None, node.error]
    age = None if node.age_seconds is None else format_duration(round(node.age_seconds))
    newest = Path(node.files[0].file).name if node.files else None
    return [node.name, age, node.count, newest, node.error]


def _render_directory(data: BackupDirectory) -> list[Block]:
    rows = [
        [Path(file.file).name, file.cluster_name, file.revision, file.keys, format_quantity(file.bytes, "By")]
        for file in data.files
    ]
    table = Table(("file", "cluster", "revision", "keys", "size"), rows, "there are no backups")
    return [table, *(f"damaged or unreadable: {path}" for path in data.unreadable)]


def read_newest(directory: Path) -> tuple[str, Any]:
    """Return the path and content of the newest intact backup. Raises Ambiguous, BackupDamaged or Refused."""
    from covey.components.management.backups.files import list_directory
    from covey.components.registry.administration import read

    files, unreadable = list_directory(directory)
    newest = {file.cluster_id: file for file in reversed(files)}
    # The newest backup of all may be that of an empty cluster, which formed after the state was lost.
    if len(newest) > 1:
        choices = "".join(
            f"\n  {file.file}: {file.cluster_name}, {file.keys} keys at revision {file.revision}"
            for file in sorted(newest.values(), key=lambda file: file.taken_at)
        )
        message = f"{directory} has backups of {len(newest)} clusters; the newest of each is:{choices}"
        raise Ambiguous(message, "pass one of these files; a cluster that formed after the loss has the later one")
    for path in unreadable:
        if Path(path).exists() and not os.access(path, os.R_OK):
            hint = "let this user read it, or pass a file instead of the directory"
            raise Refused(f"{path} may be the newest backup, but you have no permission to read it", hint)
        print_warning(f"skipping {path}, which is damaged or unreadable")
    for file in files:
        try:
            backup = read(Path(file.file))
        except BackupDamaged as error:
            print_warning(f"{error.message}; skipping it")
        else:
            print_note(f"using {file.file}")
            return file.file, backup
    raise BackupDamaged(f"{directory} has no intact backup", "pass a file, or look on another node")
