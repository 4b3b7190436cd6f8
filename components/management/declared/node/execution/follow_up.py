"""Runs the actions of `on_change` and the checks of `rollout`."""

import asyncio
import threading
from pathlib import Path

from covey.bus.messages import Role
from covey.components.management.declared.model.declaration import Trigger, source_name
from covey.components.management.declared.node.node_decisions.actions_and_checks import ActionOrCheck
from covey.components.management.declared.node.state.entries import Observation
from covey.components.records.guard_files import GUARD_DIRECTORY
from covey.components.resources.local.changes import was_unavailable
from covey.components.resources.messages import SERVICE, ChangeRequest
from covey.components.resources.rpc.change_router import audit
from covey.config.secrets.known_secrets import scrub
from covey.controllers.api.base import Node
from covey.controllers.commands.service_processes import service_tag
from covey.controllers.commands.subprocesses import CommandResult, environment, run_command
from covey.controllers.schema.key_notation import to_key_text
from covey.errors import CoveyError, Failed, Refused, ResourceNotFound, ServiceDied

from .surroundings import Surroundings, now

TARGET_WAIT_SECONDS = 10.0
"""How long an action waits for its resource to be discovered."""

TARGET_POLL_SECONDS = 0.1

UNLESS_STOPPED = "UnlessStopped"
"""An action that has this argument receives true, so that a change does not start what somebody has stopped."""

MAX_CHECK_OUTPUT_BYTES = 1024 * 1024

MAX_QUOTED_CHARACTERS = 300
"""The end of a failed check's output that its message has."""

_NO_UID = -1
"""The user id in the audit log for what covey does by itself."""


class Postponed(Exception):
    """An action has no result, because its controller is starting or stopping."""


async def run_job(job: ActionOrCheck, surroundings: Surroundings, node: Node) -> str:
    """Run the action or the check of a job. Return why it has failed, without secrets, or "". Raises Postponed."""
    try:
        if job.trigger is None:
            await _run_check(job, node)
        else:
            await _run_action(job, job.trigger, surroundings, node)
    except CoveyError as error:
        if isinstance(error, ServiceDied) and _excuse_interruption(job):
            raise Postponed from None
        follows_only_removals = all(record.removed for record, _ in job.records)
        if isinstance(error, ResourceNotFound) and follows_only_removals:
            return ""  # The action's own resource may have been removed too.
        return scrub(error.message)
    return ""


def _excuse_interruption(job: ActionOrCheck) -> bool:
    """Note that the controller has exited during a job, and return whether that was the first time.

    The first exit may have any cause, so the job is tried again. A second one counts as the job's failure.
    """
    if any(attempts.was_interrupted for _, attempts in job.records):
        return False
    for _, attempts in job.records:
        attempts.was_interrupted = True
    return True


async def _run_check(job: ActionOrCheck, node: Node) -> None:
    """Run the command of a check once, and kill it if this task is cancelled. Raises Failed."""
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
        raise Failed(_describe_exit(job.command[0], result))


def _describe_exit(program: str, result: CommandResult) -> str:
    """Say how a command has failed, with the end of its output on one line."""
    status = f"was terminated by signal {-result.code}" if result.code < 0 else f"exited with {result.code}"
    words = scrub(result.errors.strip() or result.output).split()
    output = " ".join(words)[-MAX_QUOTED_CHARACTERS:]
    return f"{program} {status}: {output}" if output else f"{program} {status}"


async def _run_action(job: ActionOrCheck, trigger: Trigger, surroundings: Surroundings, node: Node) -> None:
    """Run an action of `on_change`, and audit it. Raises CoveyError or Postponed."""
    is_retry = any(record.error for record in job.current)
    names = [source_name(record.name) for record, _ in job.records]
    resource_id = await _find_target(trigger, surroundings)
    observation = surroundings.observe(trigger.cls)
    request = _action_request(trigger, resource_id, observation, node)
    for resource in observation.managed:
        if resource.key == to_key_text(trigger.cls, trigger.key) and resource.state.paused:
            raise Refused(f"the failover service {resource.service} is paused")
    # If failover manages resources of this class, the action must obey its rules like a manual one. `check_change`
    # raises if it does not, and is None only until the Resource Manager has installed it.
    if observation.managed and surroundings.runner.check_change:
        await surroundings.runner.check_change(request)
    details = {"class": trigger.cls, "id": resource_id, "action": trigger.action, "declarations": names}
    try:
        await surroundings.runner.request(request)
    except CoveyError as error:
        if was_unavailable(error):  # The controller was stopping or not running, so the action has not begun.
            raise Postponed from None
        if not is_retry:  # Endless retries must not flush the log.
            await audit(surroundings.bus, SERVICE, _NO_UID, "declared_on_change", error.code, details)
        raise
    await audit(surroundings.bus, SERVICE, _NO_UID, "declared_on_change", "done", details)


def _action_request(trigger: Trigger, resource_id: str, observation: Observation, node: Node) -> ChangeRequest:
    """Return the request for an action.

    If an operator has declared the action, it runs with that role. Otherwise it has none, like all of the node's own
    changes, and nothing restricts it. The arguments are as written in the cluster file, so they are sent as text.
    """
    arguments = dict(trigger.arguments)
    action = observation.description.action(trigger.action) if observation.description else None
    if action and action.argument(UNLESS_STOPPED):
        arguments.setdefault(UNLESS_STOPPED, True)
    role = Role.OPERATOR if trigger.by_operator else None
    tag = _choose_process_tag(resource_id, observation, node)
    return ChangeRequest(
        "run", trigger.cls, resource_id, arguments, trigger.action, as_text=True, role=role, process_tag=tag
    )


def _choose_process_tag(resource_id: str, observation: Observation, node: Node) -> str:
    """Return the tag for the processes of an action on a resource, or "" if no failover service has the resource.

    When failover must kill the service, it finds the action's processes by this tag.
    """
    for resource in observation.managed:  # These are the resources of the failover services.
        # Compare ids (`found[0]`), because the service and the action may spell the same key differently.
        found = observation.find(resource.key)
        if found and found[0] == resource_id:
            return service_tag(Path(node.state, GUARD_DIRECTORY), resource.service)
    return ""


async def _find_target(trigger: Trigger, surroundings: Surroundings) -> str:
    """Return the id of an action's resource, and wait for a discovery if necessary. Raises CoveyError or Postponed.

    A change may just have created the resource. So it counts as missing only if a discovery that began after this call
    does not show it. The action is postponed while its controller is starting.
    """
    started_at = now()
    while True:
        observation = surroundings.observe(trigger.cls)
        if observation.expects_controller:
            raise Postponed
        found = observation.find(to_key_text(trigger.cls, trigger.key))
        supervisor = surroundings.supervisor_of(trigger.cls)
        # Until a restarted controller has discovered, the resources are those of its previous settings.
        if found and supervisor and supervisor.has_discovered:
            resource_id, _ = found
            return resource_id
        is_listing_current = observation.listed_at >= started_at
        if is_listing_current and not observation.problem:
            raise ResourceNotFound("this node has no such resource")
        if is_listing_current or now() >= started_at + TARGET_WAIT_SECONDS:
            raise Failed(observation.problem or "its class has not been discovered in time")
        surroundings.discover(trigger.cls, started_at)
        await asyncio.sleep(TARGET_POLL_SECONDS)
