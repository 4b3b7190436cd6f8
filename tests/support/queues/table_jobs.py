"""Adds a job to a machine's table directly, for tests that need no registry."""

import msgspec
from covey.components.client.queues.bodies import compress
from covey.components.interfaces.queue import NewJob
from covey.components.queue.records import OVERHEAD_BYTES, decode_job
from covey.components.queue.stored_job import StoredJob


def put(machine, job_id="a", queue="q", **options):
    """Add the job as a change of the table, and count its bytes. Only the registry would refuse it."""
    job = NewJob(queue, job_id, **options)
    table = machine.table
    stored = StoredJob(compress(msgspec.msgpack.encode(job.body)), {}, table.now, 0.0, job.attempts, job.timeout)
    record = decode_job(msgspec.to_builtins(stored), 0, table.now)
    record = msgspec.structs.replace(record, number=table.last_number + 1, is_new=False)
    key = queue, job_id
    table.usage.share_of(job_id).add(queue, record.count_bytes(key))
    table.schedule(key, record, job.delay)


def fill(machine, queue):
    """Add jobs to a queue for as long as the registry would admit them."""
    number = 0
    while machine.table.usage.jobs.admits(queue, OVERHEAD_BYTES):
        put(machine, str(number), queue)
        number += 1
