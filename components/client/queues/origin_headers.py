"""The headers in which a put or a durable event says what its sender was handling.

They are headers of the request, and not of the job, because a node of 0.10.0 refuses unknown arguments.
"""

from covey.bus.messages import MAX_NAME_LENGTH
from covey.bus.rpc.header_context import NO_HEADERS, HeaderBlock
from covey.bus.rpc.services.current_work import current_work
from covey.bus.rpc.services.service import current_cause
from covey.components.interfaces.queue import CALLER_HEADER, JOB_HEADER, METHOD_HEADER


def reporting_origin() -> HeaderBlock:
    """Return a `with` block like `housekeeping`, in which requests name the call or the job that is being handled."""
    work = current_work.get()
    if work is None or work.cause != current_cause.get():
        return HeaderBlock(NO_HEADERS)
    if work.job:
        return HeaderBlock({JOB_HEADER: work.job})
    return HeaderBlock({METHOD_HEADER: work.method[:MAX_NAME_LENGTH], CALLER_HEADER: work.caller})
