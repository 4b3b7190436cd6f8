"""Where a job came from, as it is stored with the job's body. Pure: no I/O.

A node of 0.10.0 ignores the field that has it, so it is stored in format 3 too.
"""

import covey
import msgspec
from covey.bus.messages import MAX_NAME_LENGTH
from covey.components.interfaces.queue import CALLER_HEADER, JOB_HEADER, METHOD_HEADER, SERVICE, JobOrigin

SENDER_HEADER = "covey-sender"
"""Names the client whose put the queue component passes on to the registry. It counts only from that component."""


class Origin(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The fields of a `JobOrigin`, without their names."""

    sender: str
    cause: str
    method: str = ""
    caller: str = ""
    job: str = ""

    @classmethod
    def from_request(cls, request: covey.Request) -> Origin:
        """Return the origin of the job or event that a request adds."""
        cause, headers = request.cause[:MAX_NAME_LENGTH], request.headers
        if not headers:
            return cls(request.source, cause)
        is_passed_on = request.service == SERVICE and request.role >= covey.Role.COMPONENT
        sender = headers.get(SENDER_HEADER, request.source) if is_passed_on else request.source
        claims = [headers.get(name, "")[:MAX_NAME_LENGTH] for name in (METHOD_HEADER, CALLER_HEADER, JOB_HEADER)]
        return cls(sender, cause, *claims)

    def to_headers(self) -> dict[str, str]:
        """Return the headers with which the queue component passes a put on."""
        fields = {
            SENDER_HEADER: self.sender,
            METHOD_HEADER: self.method,
            CALLER_HEADER: self.caller,
            JOB_HEADER: self.job,
        }
        return {name: value for name, value in fields.items() if value}

    def describe(self) -> JobOrigin:
        """Return the origin as users see it."""
        return JobOrigin(self.sender, self.cause or None, self.method or None, self.caller or None, self.job or None)
