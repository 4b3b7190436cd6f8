"""Checks the fixed limits of Group Services."""

from contextlib import suppress

from covey.bus.rpc.client import Client
from covey.components.dcm.settings import HEALTH_TIMEOUT_SECONDS
from covey.components.groups.settings import Settings
from covey.components.interfaces.groups import call_groups
from covey.components.interfaces.health import Finding
from covey.components.policy.limits import check_limit
from covey.errors import CoveyError

LIMITS = Settings()


async def check_group_limits(bus: Client) -> list[Finding]:
    """Warn if the number of groups, or of a group's members, is near its limit."""
    findings: list[Finding] = []
    with suppress(CoveyError):  # Other checks report a component that does not respond.
        groups = await call_groups(bus, timeout=HEALTH_TIMEOUT_SECONDS).ls()
        for group in groups:
            subject = f"the members of group {group.name}"
            findings += check_limit(subject, group.members, LIMITS.max_members, "use several groups")
        hint = "leave the groups that are no longer needed; `covey group ls` lists them"
        # `ls` omits empty groups, which are deleted to make room for new ones.
        findings += check_limit("groups", len(groups), LIMITS.max_groups, hint)
    return findings
