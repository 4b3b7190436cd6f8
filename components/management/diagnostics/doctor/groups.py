"""Checks Group Services: their fixed limits, and registry servers that are too old to coordinate them.

From 0.7.0 on, empty groups are *forgotten*, that is, deleted. See `components/groups/forgetting.py`.
"""

from __future__ import annotations

from contextlib import suppress

from .....bus.rpc.calls.fan_out import call_each
from .....bus.rpc.client import Client
from .....config.capabilities import GroupsCapability
from .....errors import CoveyError, NoVerb
from ....dcm.settings import HEALTH_TIMEOUT_SECONDS
from ....groups.messages import FORGETTING_KEY
from ....groups.settings import Settings
from ....interfaces.dcm import call_dcm
from ....interfaces.groups import call_groups
from ....interfaces.health import Finding
from ....interfaces.limits import check_limit
from ....interfaces.registry import call_registry
from .checks import Survey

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
        # `ls` omits empty groups, so check again with those included if there is no warning yet.
        findings += check_limit("groups", len(groups), LIMITS.max_groups, hint) or await _check_with_empty_groups(bus)
    return findings


async def _check_with_empty_groups(bus: Client) -> list[Finding]:
    """Warn if the number of groups, including empty ones, is near the limit.

    There is no warning if all nodes can forget empty groups, since these then make room for new groups.
    """
    count = await call_groups(bus, timeout=HEALTH_TIMEOUT_SECONDS).count()
    hint = "empty groups count until all nodes run 0.7.0; upgrade or undefine the others"
    findings = check_limit("groups", count, LIMITS.max_groups, hint)
    if findings and await call_dcm(bus).has_feature(feature=GroupsCapability.FORGETTING.name):
        return []
    return findings


async def check_server_releases(bus: Client, survey: Survey) -> list[Finding]:
    """Warn of each registry server that runs a release up to 0.6.0, but only if the cluster forgets groups.

    `FORGETTING_KEY` is created before the first group is forgotten.
    """
    try:
        await call_registry(bus, timeout=HEALTH_TIMEOUT_SECONDS).get(key=FORGETTING_KEY)
    except CoveyError:
        return []  # No group has been forgotten, or other checks report the registry.

    async def is_outdated(node: int) -> bool:
        try:
            features = await call_dcm(bus, node=node, timeout=HEALTH_TIMEOUT_SECONDS).features()
            return GroupsCapability.FORGETTING.name not in features
        except NoVerb:  # Releases before 0.3.0 list no features.
            return True

    servers = [server.number for server in survey.status.registry.servers if server.number not in survey.silent]
    outcomes = await call_each(servers, is_outdated)
    return [_describe_outdated(node, survey.name_of(node)) for node, outcome in outcomes.items() if outcome is True]


def _describe_outdated(node: int, name: str) -> Finding:
    message = (
        f"the registry server {name} runs a release before 0.7.0: while it is the primary, "
        "a reused group name may start again at view and sequence 1"
    )
    hint = "upgrade it, or make another node a server in its place"
    return Finding("doctor.server_outdated", "warning", node, message, hint)
