"""Scheduled backups of the registry. An optional component of covey's own, started once a schedule exists.

Each writer takes, verifies and rotates its own files, and they are its only state. Nothing is coordinated, so a restart
or a new primary needs no handling. This module only declares the component, so that importing it is cheap.
"""

import covey

SCHEDULES_PREFIX = "/backups/"

FINDINGS = {
    "doctor.backup_failing": "A node's last attempt at a scheduled backup failed. It keeps retrying, and still has "
    "its newest `keep` backups. Fix the cause that the message gives.",
    "doctor.backup_overdue": "No node that responds has a verified backup from the schedule's last interval. See "
    "`covey registry backups`.",
    "doctor.backup_single_copy": "Only one node is known to have a current backup, which would be lost with that host. "
    "See `covey registry backups`.",
}


@covey.hookimpl
def covey_component() -> covey.Component:
    """Declare the component."""
    needs = ("registry.writes",)
    return covey.Component(
        name="backups",
        summary="Backs up the registry on a schedule.",
        main="covey.components.management.backups.service:main",
        offers={"backups": needs, "section.backups": needs, "doctor.backups": needs},
        data=("dcm", "registry"),
        on_demand=SCHEDULES_PREFIX,
        findings=FINDINGS,
        in_use=(SCHEDULES_PREFIX,),
        sections=("covey.components.management.backups.section:BackupSection",),
        manual="../backups.md",
    )
