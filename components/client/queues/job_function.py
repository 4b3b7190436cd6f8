"""How a program's function is called for a job, in a worker or in an isolated attempt's process."""

import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import msgspec
from covey.bus.rpc.header_context import NO_HEADERS
from covey.components.client.handler_signature import BodyDecoder, HandlerSignature
from covey.components.interfaces.queue import job_trace_id
from covey.errors import UsageError


class RunningJob(msgspec.Struct, frozen=True):
    """What a handler's parameter `job` receives. `attempt` counts from 1 up to `attempts`.

    `topic` is that of a durable event, or None for a job from `put`. `redelivered` says that the job has failed an
    attempt or lost a worker, so that some of its work may be done. `report_stage` explains `is_unrepeatable`.
    """

    queue: str
    id: str
    attempt: int = 1
    attempts: int = 1
    headers: Mapping[str, str] = NO_HEADERS
    topic: str | None = None
    redelivered: bool = False
    is_unrepeatable: bool = False

    @property
    def cause(self) -> str:
        """The trace id of what the handler sends. Code that works for it in another process passes that as `cause`."""
        return job_trace_id(self.queue, self.id)


class JobFunction:
    """A program's function, and how to call it for a job; raises UsageError if it cannot take one."""

    def __init__(self, function: Callable[..., object]) -> None:
        try:
            signature = HandlerSignature(function)
            parameters = list(signature.parameters.values())
            self._takes_job = any(parameter.name == "job" for parameter in parameters[1:])  # The first gets the body.
            # This raises TypeError if the function cannot be called with only these arguments.
            inspect.Signature(parameters).bind(None, **({"job": None} if self._takes_job else {}))
            if isinstance(function, partial):  # The body must not fall on a parameter that is bound by name.
                unbound = inspect.Signature(list(HandlerSignature(function.func).parameters.values()))
                unbound.bind_partial(*function.args, None, **function.keywords)
        except (TypeError, ValueError) as error:
            hint = "write it as `def handler(body)` or `def handler(body, job)`"
            raise UsageError(f"{function!r} cannot handle a job: {error}", hint) from None
        if signature.is_generator:
            raise UsageError(f"{function!r} cannot handle a job: it is a generator", "return the result")
        self._decoder = BodyDecoder(signature.annotation(parameters[0].name))
        self._function = function
        self.limit_result = signature.result_limiter()
        """Reduces a result to the fields that the return annotation declares. None if there is nothing to leave out."""
        self.is_async = signature.is_async

    def bind(self, job: RunningJob, encoded_body: bytes) -> Callable[[], Any]:
        """Validate the body as a request's argument would be, and return the function with its arguments bound."""
        call = partial(self._function, self._decoder.decode(encoded_body, f"the queue '{job.queue}'"))
        return partial(call, job=job) if self._takes_job else call
