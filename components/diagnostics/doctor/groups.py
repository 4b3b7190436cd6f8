"""Checks the fixed limits of Group Services."""

from __future__ import annotations

from ....bus.rpc.interface import Caller
from ....errors import CoveyError
from ...dcm.settings import HEALTH_TIMEOUT_SECONDS
from ...groups.settings import Settings
from ...interfaces.groups import call_groups
from ...interfaces.health import Finding
from ...interfaces.limits import check_limit

LIMITS = Settings()


async def check_group_limits(caller: Caller) -> list[Finding]:
    """Warn of too many groups or members. Empty groups make room by themselves, so they do not count."""
    try:
        groups = await call_groups(caller, timeout=HEALTH_TIMEOUT_SECONDS).ls()
    except CoveyError:
        return []  # Other checks report a component that does not respond.
    hint = "leave the groups that are no longer needed; `covey group ls` lists them"
    findings = check_limit("groups", len(groups), LIMITS.max_groups, hint)
    for group in groups:
        subject = f"the members of group {group.name}"
        findings += check_limit(subject, group.members, LIMITS.max_members, "use several groups")
    return findings
