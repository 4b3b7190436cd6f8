"""Runs the actions of `on_change` and the checks of `rollout`."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress

from ....bus.messages import Role
from ....config.known_secrets import scrub
from ....controllers.api.base import Node
from ....controllers.commands.subprocesses import environment, run_command
from ....controllers.schema.key_notation import to_key_text
from ....errors import CoveyError, Failed, Refused, ResourceNotFound, ServiceDied
from ...resources.local.changes import was_unavailable
from ...resources.messages import SERVICE, ChangeRequest, DiscoverClass
from ...resources.rpc.change_router import audit
from ..model.declaration import Trigger, source_name
from .convergence import Job
from .reconciler import Surroundings

TARGET_WAIT_SECONDS = 10.0
"""How long an action waits for its resource to be discovered."""

TARGET_POLL_SECONDS = 0.1

UNLESS_STOPPED = "UnlessStopped"
"""An action that has this argument receives true, so that a change does not start what somebody has stopped."""

MAX_CHECK_OUTPUT_BYTES = 1024 * 1024

MAX_QUOTED_CHARACTERS = 300
"""The end of a failed check's output that its message has."""


class Postponed(Exception):
    """An action has no result, because its controller is starting or stopping."""


async def run_job(job: Job, surroundings: Surroundings, node: Node) -> str:
    """Carry out a job, and return why it has failed, or "". Raises Postponed."""
    try:
        if job.trigger is None:
            await _run_check(job, node)
        else:
            is_retry = any(record.error for record in job.current)
            await _run_action(job.trigger, [source_name(each.name) for each, _ in job.records], is_retry, surroundings)
    except CoveyError as error:
        # A second exit of the controller suggests that the action causes it.
        if isinstance(error, ServiceDied) and not any(attempts.was_interrupted for _, attempts in job.records):
            for _, attempts in job.records:
                attempts.was_interrupted = True
            raise Postponed from None
        if isinstance(error, ResourceNotFound) and all(record.removed for record, _ in job.records):
            return ""  # The action's own resource may have been removed too.
        return scrub(error.message)
    return ""


async def _run_check(job: Job, node: Node) -> None:
    abort = threading.Event()
    try:
        result = await asyncio.to_thread(
            run_command,
            job.command,
            timeout=job.timeout,
            env=environment(node),
            max_output=MAX_CHECK_OUTPUT_BYTES,
            abort=abort,
        )
    finally:
        abort.set()
    if result.code:
        output = " ".join(scrub(result.errors.strip() or result.output).split())[-MAX_QUOTED_CHARACTERS:]
        status = f"was terminated by signal {-result.code}" if result.code < 0 else f"exited with {result.code}"
        raise Failed(": ".join(filter(None, [f"{job.command[0]} {status}", output])))


async def _run_action(trigger: Trigger, names: list[str], is_retry: bool, surroundings: Surroundings) -> None:
    """Run an action of `on_change` for some declarations. Raises CoveyError or Postponed."""
    resource_id = await _find_target(trigger, surroundings)
    observation = surroundings.observe(trigger.cls)
    action = observation.description.action(trigger.action) if observation.description else None
    defaults = {UNLESS_STOPPED: True} if action and action.argument(UNLESS_STOPPED) else {}
    arguments, role = defaults | trigger.arguments, Role.OPERATOR if trigger.by_operator else None
    change = ChangeRequest("run", trigger.cls, resource_id, arguments, trigger.action, as_text=True, role=role)
    managed = [each for each in observation.managed if each.key == to_key_text(trigger.cls, trigger.key)]
    if paused := [each.service for each in managed if each.state.get("paused")]:
        raise Refused(f"the failover service {paused[0]} is paused")
    if observation.managed and surroundings.runner.check_change:
        await surroundings.runner.check_change(change)
    details = {"class": trigger.cls, "id": resource_id, "action": trigger.action, "declarations": names}
    try:
        await surroundings.runner.request(change)
    except CoveyError as error:
        if was_unavailable(error):
            raise Postponed from None
        if not is_retry:  # Endless retries must not flush the log.
            await audit(surroundings.bus, SERVICE, -1, "declared_on_change", error.code, details)
        raise
    await audit(surroundings.bus, SERVICE, -1, "declared_on_change", "done", details)


async def _find_target(trigger: Trigger, surroundings: Surroundings) -> str:
    """Return the id of an action's resource, which a change may just have created. Raises CoveyError or Postponed."""
    started_at = asyncio.get_running_loop().time()
    with suppress(TimeoutError):
        async with asyncio.timeout(TARGET_WAIT_SECONDS):
            while True:
                observation = surroundings.observe(trigger.cls)
                if observation.expects_controller:
                    raise Postponed
                found = observation.find(to_key_text(trigger.cls, trigger.key))
                owner = surroundings.machine.pending_requests.owner(trigger.cls)
                # Until a restarted controller has discovered, the resources are those of its previous settings.
                if found and owner and owner.has_discovered:
                    return found[0]
                if observation.listed_at >= started_at:
                    break
                surroundings.runner.feed(DiscoverClass(trigger.cls, started_at))
                await asyncio.sleep(TARGET_POLL_SECONDS)
    if observation.problem or observation.listed_at < started_at:
        raise Failed(observation.problem or "its class has not been discovered in time")
    raise ResourceNotFound("this node has no such resource")
