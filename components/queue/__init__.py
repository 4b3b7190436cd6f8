"""Queues of jobs that survive a crash. An optional component of covey's own, started once a queue is used.

Read `machine.py` for the rules, `dispatcher.py` for how they become durable, and `service.py` for the RPC methods. This
module only declares the component, so that importing it is cheap.
"""

import covey
from covey.components.interfaces.queue import FORMAT_4_FEATURE, PREFIX, SERVICE

FORMAT_FEATURE = "covey-queue.3"
"""A node of 0.10.0 uses format 3 only if every node announces this."""

FINDINGS = {
    "doctor.events_not_durable": "In the last ten minutes, a queue may have missed plain events of a topic that it has "
    "subscribed to: they came too fast, were lost, found no room, or came while the registry's primary changed. "
    "Publish them with `durable=True`.",
    "doctor.jobs_failed": "A queue has jobs that will not be tried again. They are kept until you retry or remove "
    "them. See `covey queue ls QUEUE --failed`.",
    "doctor.jobs_failing": "A queue has jobs that are still being retried after three or more attempts, and whose last "
    "error was not `covey.Retry`. See `covey queue ls QUEUE --failing`.",
    "doctor.jobs_paused": "A paused queue has ready jobs. `covey queue resume QUEUE` hands them out again.",
    "doctor.jobs_stalled": "A queue has workers and ready jobs, but no job has started for two minutes. See "
    "`covey queue ls QUEUE --running`.",
    "doctor.jobs_waiting": "A queue has no worker, and a job that has been ready for over a minute. Start a worker, or "
    "remove the jobs. End an abandoned subscription with `covey queue unsubscribe QUEUE`. See `covey queue ls`.",
    "doctor.queues_full": "Jobs or their results have reached 80% of their share of the registry's quota, or there are "
    "nearly too many queues. As an error, it means that puts are refused or results dropped. See `covey queue ls`.",
}


@covey.hookimpl
def covey_component() -> covey.Component:
    """Declare the component."""
    needs = ("registry.writes",)
    return covey.Component(
        name=SERVICE,
        summary="Keeps jobs until a worker has finished them.",
        main=f"{__name__}.service:main",
        offers={SERVICE: needs, f"doctor.{SERVICE}": needs},
        data=("dcm", "registry"),
        on_demand=PREFIX,
        features=(FORMAT_FEATURE, FORMAT_4_FEATURE),
        findings=FINDINGS,
        in_use=(PREFIX,),
    )
