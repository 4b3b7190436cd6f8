"""What `covey doctor` can see of the changelog's upgrade steps on a node of 0.9.0. The next release deletes this."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
from covey.bus.server.grants import Grant, Grants
from covey.cli.core.session import Session
from covey.cli.node.systemd_unit import UNITS
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces import failover
from covey.components.interfaces.declarations import list_places
from covey.components.interfaces.health import Finding
from covey.components.interfaces.registry import call_registry
from covey.components.management.declared.apply.file_modes import find_private_keys
from covey.components.management.declared.model.references import find_references
from covey.components.management.declared.rollouts.services import values_under
from covey.components.management.failover.component.explanations.explain import UNFENCED
from covey.components.management.failover.component.sections.protection import fenceable_nodes
from covey.components.management.failover.model.resources import needs_fencing
from covey.config.host.local_users import uids_of
from covey.config.labels import matches
from covey.controllers.schema.content import is_content_reference
from covey.errors import CoveyError, Denied
from covey.plugins.discovery import RESERVED

TIMEOUT_SECONDS = 10.0
NEW_CONDITIONS = {"cluster-held", "plugin-failed", "queues-full", "queues-nearly-full", "service-paused"}
_OLD_PYTHON = re.compile(r"^ExecStart=(\S+/python3\.1[123])\b", re.MULTILINE)
_RULES = Grants(is_reserved=lambda topic: topic.partition(".")[0] in RESERVED)

type Steps = AsyncIterator[Finding]


async def find_upgrade_steps(session: Session) -> list[Finding]:
    """Return a warning for each step, and a last one about what no check can see."""
    checks = {
        "failover services": _check_fencing,
        "settings": _check_settings,
        "programs": _check_programs,
        "systemd units": _check_units,
    }
    found = await asyncio.gather(*(_run(session, subject, check) for subject, check in checks.items()))
    limits = _warn(
        "this node runs 0.9.0; doctor cannot see programs' code, scripts, or the programs of other nodes",
        "run it on each node, and read the upgrade steps in the changelog",
    )
    return [*(finding for findings in found for finding in findings), limits]


async def _run(session: Session, subject: str, check: Callable[[Session], Steps]) -> list[Finding]:
    failure = f"the {subject} could not be checked for the upgrade"
    try:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return [finding async for finding in check(session)]
    except Denied as error:
        return [_warn(f"{failure}: {error.message}", "run `covey doctor` as root, or with the role operator")]
    except (CoveyError, OSError) as error:
        return [_warn(f"{failure}: {str(error) or 'timed out'}", "repeat this once the node is online and quorate")]


def _warn(message: str, hint: str) -> Finding:
    return Finding("doctor.upgrade", "warning", None, message, hint)


async def _check_fencing(session: Session) -> Steps:
    stored = {entry.key: entry.value for entry in await read_prefix(session, failover.PREFIX)}
    definitions = msgspec.convert(values_under(failover.SERVICES, stored), dict[str, failover.Definition])
    states = msgspec.convert(values_under(failover.STATES, stored), dict[str, failover.State])
    members = values_under(failover.MEMBERS, stored)
    protected = {node for node, member in members.items() if member.get("has_watchdog")}
    protected |= fenceable_nodes(values_under(failover.DEVICES, stored))
    labels = {node.name: node.labels or {} for node in (await session.dcm().cluster_status()).resident_nodes()}
    for name, definition in definitions.items():
        roster = states.get(name, failover.State()).roster
        if definition.fence or not needs_fencing(definition, is_synchronous=roster is None or roster.synchronous):
            continue
        nodes = definition.nodes or list(labels)
        if definition.selector:
            nodes = [node for node in labels if matches(definition.selector, labels[node])]
        if exposed := sorted(set(nodes) - protected):
            yield _warn(
                f"the failover service {name} on {', '.join(exposed)}: {UNFENCED.message}",
                "set up one of them, or write `fence: none` once all nodes are upgraded; the service keeps running",
            )


async def _check_settings(session: Session) -> Steps:
    settings = await session.dcm().cluster_dump()
    for name, application in settings.get("applications", {}).items():
        for prefix in application.get("keys", ()):
            if prefix.endswith("/"):
                continue
            listing = await call_registry(session).ls(prefix=prefix, limit=2)
            if [entry.key for entry in listing.items] != [prefix]:  # Otherwise it names a single key.
                yield _warn(
                    f"{prefix} of the application {name} will no longer cover keys such as {prefix}2",
                    f"before the upgrade, list each key or directory that it uses in `keys`, such as {prefix}2/",
                )
    for name in sorted(NEW_CONDITIONS.intersection(settings.get("conditions", ()))):
        yield _warn(f"the condition {name} will replace a new built-in one", "rename it before the upgrade")
    entries: dict[str, Any] = settings.get("resources", {})
    if names := [name for name, entry in entries.items() if entry.get("on_change") and "rollout" not in entry]:
        yield _warn(
            f"a change of {', '.join(names)} will be undone if its `on_change` fails, or takes more than 1 min",
            "write `rollout: {timeout: 10m}` for a slow one, and `rollout: {}` for the others",
        )
    for place in list_places(entries):
        if any(find_references({place.attribute: place.value})):
            yield _warn(
                f"{place.attribute} of {place.name} has a mapping that will be a reference once the entry changes",
                "rename its key `resource` or `attribute`, or add a key",
            )
        if place.cls == "File" and "Mode" not in place.holder and is_content_reference(place.value):
            content = await session.resources().content(reference=place.value)
            place.holder[place.attribute] = content.decode(errors="replace")
    for name in sorted({place.name for place in find_private_keys(entries, {})}):
        yield _warn(
            f"the file {name} has a private key and no Mode, so it may stay readable by all",
            "before the upgrade, write `Mode: '0600'`, and `Owner` if a service's own user reads it",
        )


async def _check_programs(session: Session) -> Steps:
    """Check the programs that are connected without a role. Root and the caller lack one only if they ask for that."""
    applications = (await session.dcm().cluster_dump()).get("applications", {})
    status = await session.broker().status()
    subscriptions = (await session.broker().subscriptions()).subscriptions
    for client in status.parties:
        if client.role != "look" or client.uid in (0, os.getuid()):
            continue
        program = f"process {client.pid} of user {client.uid}"
        own = {name: entry for name, entry in applications.items() if _lists_user(entry, client.uid)}
        if not own:
            yield _warn(
                f"{program} has no role and no application, so it will see only status",
                "if it reads more, list its user in `applications` or `security.roles.operator` before the upgrade",
            )
        grant = Grant(tuple(own), topics=tuple(topic for entry in own.values() for topic in entry.get("topics", ())))
        for pattern in (each.pattern for each in subscriptions if each.client == client.name):
            if refusal := _RULES.reading_refusal(grant, pattern):
                yield _warn(f"{program} will lose its subscription to '{pattern}'", refusal.hint)
    if status.plain_subscribers:
        yield _warn("a program reads events.sock, which will need a role", "list its user in `security.roles.operator`")


async def _check_units(session: Session) -> Steps:
    for unit in sorted(UNITS.glob("covey*.service")):
        if python := _OLD_PYTHON.search(unit.read_text(errors="replace")):
            yield _warn(
                f"{unit} starts {python[1]}, which an environment with Python 3.14 will lack",
                "once you have installed the release, write the unit again as the changelog says",
            )


def _lists_user(application: dict[str, Any], uid: int) -> bool:
    return any(uid in (uids_of(user) or ()) for user in application["users"])
