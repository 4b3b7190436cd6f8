"""Adds a job to a machine's table directly, for tests that need no registry."""

import msgspec
from covey.components.client.queues.bodies import compress
from covey.components.interfaces.queue import NewJob
from covey.components.queue.jobs import OVERHEAD_BYTES
from covey.components.queue.records import decode_job
from covey.components.queue.stored_job import StoredJob
from msgspec.structs import replace


def put(machine, job_id="a", queue="q", **options):
    """Add the job as a change of the table, and count its bytes. Only the registry would refuse it."""
    job = NewJob(queue, job_id, **options)
    table = machine.table
    stored = StoredJob(compress(msgspec.msgpack.encode(job.body)), {}, table.now, job.delay, job.attempts, job.timeout)
    stored = replace(stored, priority=job.priority or 0, key=job.key or None, replace=bool(job.replace))
    added = decode_job(msgspec.to_builtins(stored), 0, table.now)
    added = replace(added, spec=replace(added.spec, number=table.last_number + 1))
    key = queue, job_id
    table.usage.share_of(job_id).add(queue, added.count_bytes(key))
    table.move(key, added)


def fill(machine, queue):
    """Add jobs to a queue for as long as the registry would admit them."""
    number = 0
    while machine.table.usage.jobs.admits(queue, OVERHEAD_BYTES):
        put(machine, str(number), queue)
        number += 1
