"""A handler with a bug, and the promise that operators learn of it, and can run its job again once it is fixed."""

import asyncio
import json
from contextlib import suppress

import covey

from explore.sites import NODES
from explore.steps import step
from explore.world import GRACE_SECONDS, Area

from .alerts import Alerts

QUEUE = "buggy"
CONDITION = "jobs-failing"

ALERT_SECONDS = 90.0
RETRY_SECONDS = 5.0
"""Less than what remains of the job's delay."""
ALERT_END_SECONDS = 40.0


class FailingJobs(Area):
    @step("locks", commands=["queue retry"], node=NODES, on=NODES, asks_for_retry=(False, False, True))
    async def fail_job(self, node: str, on: str, asks_for_retry: bool) -> None:
        """Let a job fail on `node` for a while, then fix its handler, and retry it with a command on `on`."""
        world = self.world
        started_at = world.now()
        is_fixed = False

        async def handle(_body: None) -> None:
            if not is_fixed:  # Another exception would log a traceback, which `Nodes` takes for a crash.
                raise covey.Retry("not yet") if asks_for_retry else covey.NotFound("no address")

        problems = {}
        queue = world.buses[node].queue(QUEUE)
        with suppress(covey.CoveyError):  # A node is down.
            async with queue.work(handle, attempts=100):
                job = await queue.put()
                await asyncio.sleep(ALERT_SECONDS)
                findings = await world.buses[on].call("dcm", "doctor", timeout=30)
                is_named = any(finding.get("subject") == QUEUE for finding in findings)
                if (is_named, await self._has_alert()) != (not asks_for_retry, not asks_for_retry):
                    problems["failing-job-misreported"] = f"{asks_for_retry=}, and doctor's findings are {findings}"
                is_fixed = True
                await world.covey(f"queue retry {QUEUE} {job.id}", on)
                await asyncio.sleep(RETRY_SECONDS)
                if (state := await job.state()) != "done":
                    problems["retried-job-waits"] = f"the job is {state} after `queue retry`"
                await asyncio.sleep(ALERT_END_SECONDS)
                if await self._has_alert():
                    problems["failing-job-alert-stays"] = "the job is done, but its alert still fires"
        if world.is_calm_since(started_at - GRACE_SECONDS):
            for kind, detail in problems.items():
                world.report(kind, detail)

    @step("locks", node=NODES, worker=NODES, on=NODES)
    async def trace_job(self, node: str, worker: str, on: str) -> None:
        """Add a job on `node` that fails on `worker`. The trace of its put must have the attempt's call and error."""
        world = self.world
        started_at = world.now()
        trace = f"order-{started_at}"

        async def handle(_body: None) -> None:
            await world.buses[worker].call("bus", "ping")
            raise covey.NotFound(trace)

        with suppress(covey.CoveyError):  # A node is down.
            async with world.buses[worker].queue(QUEUE).work(handle):
                await world.buses[node].call(
                    "covey-queue", "put", {"queue": QUEUE, "id": trace, "attempts": 1}, cause=trace
                )
                await asyncio.sleep(RETRY_SECONDS)
                outcome = await world.covey(f"tap --trace {trace} --brief", on)
                entries = [json.loads(line) for line in outcome.stdout.splitlines()]
                found = {(entry.get("what"), entry.get("error", {}).get("message")) for entry in entries}
                is_complete = found >= {("ping", None), (f"job {trace}", trace)} or "may be missing" in outcome.stderr
                if not is_complete and world.is_calm_since(started_at - GRACE_SECONDS):
                    world.report("trace-ends-early", f"the trace of a failed job has only {found}")
                await world.buses[node].call("covey-queue", "remove", queue=QUEUE, id=trace)

    async def _has_alert(self) -> bool:
        firing = await self.world.area(Alerts).firing(routed_only=False)
        return (CONDITION, f"doctor.jobs_failing/{QUEUE}") in (firing or ())

    async def repair(self) -> None:
        """Remove the jobs of a step that a fault has cut short."""
        listing = await self.world.query("covey-queue", "jobs", queue=QUEUE)
        if listing and listing["total"]:
            await self.world.query("covey-queue", "remove", queue=QUEUE)
