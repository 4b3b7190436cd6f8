"""Finds out what this host lacks to run a service safely."""

import asyncio
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace

import covey
import msgspec
from covey.components.interfaces.resources import call_resources
from covey.components.management.failover.host.watchdog import inspect_watchdog
from covey.components.management.failover.model.messages import Digests, Hazard, Status
from covey.components.management.failover.model.placement import Situation
from covey.components.management.failover.model.resources import (
    is_address,
    is_delegated,
    is_mount,
    narrow_source,
    observe_unit,
    observed_hazards,
)
from covey.components.management.failover.model.settings import digest_settings
from covey.components.policy.resource_states import is_unit
from covey.components.records.failover import Definition, ResourceRef
from covey.controllers.host.cgroups import cgroup_root, delegated_cgroup

SHOW_TIMEOUT_SECONDS = 3.0

_FREE_WATCHDOG = "stop that program; if it is systemd, set `RuntimeWatchdogSec=0`"
WATCHDOG_TAKEN = (
    Hazard("unsafe", "the watchdog is in use by another program", _FREE_WATCHDOG),
    Hazard("takeover", "each start fails while another program uses the watchdog", _FREE_WATCHDOG),
)
"""The first is always a finding. The second keeps the node from counting as a spare."""

LONG_LEASE_SECONDS = 30.0
"""A `lease` of this length or more is taken as an attempt to survive a stall of the node."""

INLINE_NODE = Hazard(
    "unsafe",
    "a long lease does not protect it from a stalled state disk, which can block a node with `isolation: inline`",
    "use `isolation: process` in that node's file",
)


@dataclass(frozen=True)
class HostFacts:
    """What protects a service on this host. `kill_obstacle` says why its processes cannot be killed.

    `mount` is its first resource that is a mount.
    """

    kill_obstacle: str = ""
    has_watchdog: bool = False
    has_fence_command: bool = False
    hazards: tuple[Hazard, ...] = ()
    mount: ResourceRef | None = None


def inspect_own_host(context: covey.ComponentContext, situation: Situation, definition: Definition) -> HostFacts:
    """Check this node for a service's present or planned definition."""
    settings = context.local.settings
    may_run_here = replace(situation, definition=definition).allows(context.local.node_name)
    runs_inline = may_run_here and settings.get("isolation") == "inline"
    return inspect_host(definition, context.options.watchdog, is_lab=settings.get("lab", False), is_inline=runs_inline)


def inspect_host(
    definition: Definition, watchdog: str | None, *, is_lab: bool = False, is_inline: bool = False
) -> HostFacts:
    """Check the host, without touching the service's resources."""
    hazards = list(_takeover_hazards(definition))
    if is_inline and (definition.lease or 0.0) >= LONG_LEASE_SECONDS:
        hazards.append(INLINE_NODE)
    watchdog_problem = inspect_watchdog(watchdog) if watchdog else ""
    if watchdog_problem:
        hazards.append(_watchdog_hazard(watchdog_problem))
    has_watchdog = bool(watchdog) and not watchdog_problem
    mount = next(filter(is_mount, definition.resources), None)
    return HostFacts(_kill_obstacle(definition, is_lab), has_watchdog, bool(definition.fence), tuple(hazards), mount)


async def inspect_units(context: covey.ComponentContext, definition: Definition) -> list[Hazard]:
    """Check the systemd units of a service that has no guard yet."""
    observations = {}
    for ref in filter(is_unit, definition.resources):
        with suppress(covey.CoveyError):  # The guard's probe reports a unit that is missing.
            if source := await covey.resource_source(context, ref.cls, ref.key):
                async with covey.StandaloneResources().open(narrow_source(ref, source, supervised=False)) as unit:
                    observations[ref] = observe_unit(ref, await unit.read())
    return list(observed_hazards(definition, observations))


async def inspect_settings(context: covey.ComponentContext, definition: Definition) -> dict[str, Digests]:
    """Digest this node's settings of a service that has no guard yet."""
    digests = {}
    bus = context.bus
    node = context.local.node

    async def inspect(ref: ResourceRef) -> None:
        with suppress(covey.CoveyError):  # The guard's probe reports a resource that is missing.
            description = await call_resources(bus).class_(cls=ref.cls, here=True)
            row = await call_resources(bus, timeout=SHOW_TIMEOUT_SECONDS).show(cls=ref.cls, key=ref.key, of_node=node)
            digests[str(ref)] = digest_settings(ref, msgspec.to_builtins(description), row.attributes)

    await asyncio.gather(*(inspect(ref) for ref in definition.resources if not is_unit(ref)))
    return digests


def collect_hazards(
    host: HostFacts,
    status: Status,
    watchdog_problem: str = "",
    *,
    has_fence_device: bool = False,
    watchdog_taken: bool = False,
) -> tuple[Hazard, ...]:
    """Combine the host's facts with what the guard reports. Any of kill, watchdog and fence protects a process."""
    hazards = [*host.hazards, *(hazard for hazard in status.hazards if hazard.kind != "unprotected")]
    if watchdog_problem:
        hazards.append(_watchdog_hazard(watchdog_problem))
    if watchdog_taken:
        hazards += WATCHDOG_TAKEN
    has_watchdog = host.has_watchdog and not watchdog_problem
    if not (host.has_fence_command or has_fence_device or has_watchdog):
        hazards += _unprotected_hazards(host, status)
    return tuple(dict.fromkeys(hazards))


def _unprotected_hazards(host: HostFacts, status: Status) -> Iterator[Hazard]:
    """Yield what a kill alone cannot enforce."""
    obstacles = [host.kill_obstacle, *(hazard.message for hazard in status.hazards if hazard.kind == "unprotected")]
    hint = "set up a fence device or a watchdog"
    if status.adopted:
        obstacles.append(f"{status.adopted[0]} was not started by this guard")
    if host.mount is not None:
        message = f"there is no watchdog and no fencing for the mount {host.mount}"
        yield Hazard("unprotected", f"{message}; if it cannot be unmounted in a partition, two hosts mount it", hint)
    if obstacle := next(filter(None, obstacles), ""):
        hint += "" if obstacle == host.kill_obstacle else ", or move or restart the service once"
        message = f"there is no watchdog, no fence command and no way to kill it, because {obstacle}"
        yield Hazard("unprotected", f"{message}; if a stop hangs in a partition, it runs twice", hint)


def _watchdog_hazard(problem: str) -> Hazard:
    return Hazard(
        "unsafe", f"the watchdog {problem}", "correct `components.failover.options.watchdog` in its node file"
    )


def _kill_obstacle(definition: Definition, is_lab: bool) -> str:
    if not definition.kill:
        return "`kill` is false"
    if delegated := next(filter(is_delegated, definition.resources), None):
        return f"{delegated} runs outside the service's cgroup"
    if is_lab:
        return ""  # The other obstacles concern how covey is installed, and a lab runs from a user's shell.
    if cgroup_root() is None:
        return "cgroup v2 is not mounted"
    if os.geteuid() and any(map(is_unit, definition.resources)):
        return "covey does not run as root"
    if not all(map(is_unit, definition.resources)) and delegated_cgroup() is None:
        return "covey cannot create cgroups (it needs root, or a unit with Delegate=yes)"
    return ""


def missing_check(ref: ResourceRef) -> Hazard:
    """Return the hazard of a host that lacks the program of a requirement's `check`."""
    return Hazard("takeover", f"the program of the check of {ref} is missing or not executable", "install it there")


def _takeover_hazards(definition: Definition) -> Iterator[Hazard]:
    program = definition.fence[0] if definition.fence else ""
    if program and "{" not in program and shutil.which(program) is None:
        yield Hazard("takeover", f"the fence program {program} is missing or not executable", "install it there")
    yield from (missing_check(ref) for ref in definition.requires if ref.check and shutil.which(ref.check[0]) is None)
    privileged = [ref for ref in definition.resources if is_unit(ref) or is_address(ref)]
    if privileged and os.geteuid():
        message = f"covey does not run as root, so it may not be allowed to start {privileged[0]}"
        yield Hazard("takeover", message, "run covey as root there, or leave the node out of `nodes`")
