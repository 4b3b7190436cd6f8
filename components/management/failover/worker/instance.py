"""Performs the guard's steps on a replicated resource, through the methods of `covey.Replicable`."""

import asyncio
from contextlib import suppress

import covey
from covey.components.management.failover.model.messages import Assignment
from covey.components.management.failover.model.worker_messages import Perform, Result


async def perform_on_instance(resource: covey.StandaloneResource, request: Perform, cancel: asyncio.Event) -> Result:
    """To the runner, the resource is running only while it is a primary."""
    number = request.number
    assignment = request.assignment or Assignment()
    primary = covey.Primary(assignment.primary, assignment.address, assignment.term)
    match request.operation:
        case "start":
            await _promote(resource, assignment, cancel)
        case "stop" | "halt":
            await resource.replicate("stop_instance", cancel=cancel)
            return Result(number, "stopped")
        case "launch":
            await resource.replicate("start_instance", cancel=cancel)
        case "follow" | "rejoin":
            try:
                await resource.replicate(request.operation, primary, cancel=cancel)
            except covey.Diverged as error:
                is_follow = request.operation == "follow"
                fork = error.details.get("fork")
                return Result(number, "failed", error.message, diverged=is_follow, fork=fork)
        case "configure":
            await resource.replicate("configure_primary", _settings(assignment), cancel=cancel)
        case _:
            return await _read(resource, request)
    return Result(number, "running")


async def _read(resource: covey.StandaloneResource, request: Perform) -> Result:
    number = request.number
    status = await resource.instance_status()
    synchronous = resource.description.get("replication") == "synchronous"
    if status.role == "primary" and status.recovering and request.operation == "monitor":
        return Result(number, "failed", status.recovering)
    if status.role == "primary":
        return Result(number, "running", instance=status, synchronous=synchronous)
    reason = "it is not running" if status.role == "stopped" else "it is a replica"
    return Result(number, "stopped", reason, instance=status, synchronous=synchronous)


async def _promote(resource: covey.StandaloneResource, assignment: Assignment, cancel: asyncio.Event) -> None:
    """Promote a complete copy. It is read again after a start, since crash recovery may have lost writes."""
    status = await _read_member(resource, assignment)
    if assignment.shutdown is not None and status.shutdown == assignment.shutdown:
        with suppress(covey.Unsupported):
            await resource.replicate("restart_primary", _settings(assignment), cancel=cancel)
            return
    if status.role == "stopped":
        await resource.replicate("start_instance", cancel=cancel)
        status = await _read_member(resource, assignment)
    if cancel.is_set():
        raise covey.Cancelled("it was cancelled")
    if status.position is not None and status.position[1] < assignment.confirmed:
        raise covey.Failed("its data has been reverted to an earlier state, so it is not promoted")
    method = "configure_primary" if status.role == "primary" else "promote"
    await resource.replicate(method, _settings(assignment), cancel=cancel)


async def _read_member(resource: covey.StandaloneResource, assignment: Assignment) -> covey.InstanceStatus:
    status = await resource.instance_status()
    if not assignment.leads or status.data_id != assignment.data_id or status.term > assignment.term:
        raise covey.Failed("its copy is not known to have all acknowledged writes, so it is not promoted")
    return status


def _settings(assignment: Assignment) -> covey.PrimarySettings:
    return covey.PrimarySettings(assignment.term, assignment.wait_for, assignment.peers)
