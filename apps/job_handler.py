"""The `put` that `@app.job` adds to a function, and the types that let a type checker see the body and the result."""

import inspect
from collections.abc import Callable, Coroutine
from contextlib import suppress
from datetime import datetime, timedelta
from functools import cached_property, partial, update_wrapper
from typing import Any, Concatenate, Protocol, TypedDict, Unpack, cast, overload

import covey

from .handler import BodyHandler, bind_bus
from .listing import QUEUE_SERVICE
from .secret_bodies import wrap_secrets

type _TakesBusFirst[Body] = (
    Callable[Concatenate[covey.Connection, Body, ...], object]
    | Callable[Concatenate[covey.SyncConnection, Body, ...], object]
)
type _Adding[Result] = Coroutine[Any, Any, covey.Job[Result]]


class _PutOptions(TypedDict, total=False):
    id: str | None
    delay: float | timedelta | str | datetime
    attempts: int
    timeout: float | timedelta | str | None
    priority: int
    key: str | None
    replace: bool
    give_up_after: float | timedelta | str | None


class _Queue[Added](Protocol):
    """`Added` is a `SyncJob`, or a coroutine that returns a `Job`."""

    def put(self, body: object) -> Added: ...


class _Bus[Added](Protocol):
    def queue(self, name: str) -> _Queue[Added]: ...


class JobHandler[Function, Result = Any](Protocol):
    """A function that `@app.job` has decorated. Its body is its first parameter other than `bus`, if it has one.

    `put(bus, body, **options)` checks the body and adds a job, with the options of `Queue.put`. That job's `result` has
    the function's return type.
    """

    __name__: str

    @property
    def __call__(self) -> Function:
        """Run the function."""

    @overload
    def put(self, bus: _Bus[covey.SyncJob], /, **options: Unpack[_PutOptions]) -> covey.SyncJob[Result]: ...

    @overload
    def put[Body](
        self: JobHandler[Callable[Concatenate[Body, ...], object], Result],
        bus: _Bus[covey.SyncJob],
        body: Body,
        **options: Unpack[_PutOptions],
    ) -> covey.SyncJob[Result]: ...

    @overload
    def put[Body](
        self: JobHandler[_TakesBusFirst[Body], Result],
        bus: _Bus[covey.SyncJob],
        body: Body,
        **options: Unpack[_PutOptions],
    ) -> covey.SyncJob[Result]: ...

    @overload
    def put(self, bus: _Bus[_Adding[Any]], /, **options: Unpack[_PutOptions]) -> _Adding[Result]: ...

    @overload
    def put[Body](
        self: JobHandler[Callable[Concatenate[Body, ...], object], Result],
        bus: _Bus[_Adding[Any]],
        body: Body,
        **options: Unpack[_PutOptions],
    ) -> _Adding[Result]: ...

    @overload
    def put[Body](
        self: JobHandler[_TakesBusFirst[Body], Result],
        bus: _Bus[_Adding[Any]],
        body: Body,
        **options: Unpack[_PutOptions],
    ) -> _Adding[Result]: ...


class JobDecorator(Protocol):
    """What `App.job` returns. It tells a type checker the result's type, whether or not the function is async."""

    @overload
    def __call__[**Parameters, Result](
        self, function: Callable[Parameters, Coroutine[Any, Any, Result]], /
    ) -> JobHandler[Callable[Parameters, Coroutine[Any, Any, Result]], Result]: ...

    @overload
    def __call__[**Parameters, Result](
        self, function: Callable[Parameters, Result], /
    ) -> JobHandler[Callable[Parameters, Result], Result]: ...


class _Put:
    """Adds a job for a function. That may handle several `queues`, and then it is unclear which one is meant."""

    def __init__(self, function: Callable[..., Any], is_scheduled: bool) -> None:
        self.function = function
        self.queues: set[str] = set()
        self._is_scheduled = is_scheduled

    @cached_property
    def _handler(self) -> BodyHandler:
        """This is made late, because an annotation may name a class that is defined after the function."""
        return BodyHandler(bind_bus(self.function, None), "job", is_empty=self._is_scheduled)

    @cached_property
    def _result_type(self) -> Any:
        return covey.HandlerSignature(self.function).result_type()

    def __call__(self, bus: _Bus[Any], body: object = None, **options: Any) -> Any:
        """Check the body against the handler's annotation, and pass it with the options to `Queue.put`."""
        if not hasattr(bus, "queue"):
            raise covey.UsageError(f"expected a connection, not {type(bus).__name__}", "write HANDLER.put(bus, body)")
        queue, *others = self.queues
        if others:
            raise covey.UsageError(f"{self._handler.name} handles several queues", "use bus.queue(NAME).put")
        try:
            with suppress(TypeError):  # `Queue.put` explains a body that cannot be encoded.
                body = wrap_secrets(body, self._handler.check_body(body))
        except covey.BadArguments as error:
            error.failed_call = f"{QUEUE_SERVICE}.put"  # A method's caller must not take it for its own mistake.
            error.may_have_run = False
            raise
        added = bus.queue(queue).put(body, **options)
        return self._type_when_added(added) if inspect.iscoroutine(added) else self._set_result_type(added)

    def _set_result_type[Job: (covey.Job, covey.SyncJob)](self, job: Job) -> Job:
        job.result_type = self._result_type
        return job

    async def _type_when_added(self, adding: _Adding[Any]) -> covey.Job:
        return self._set_result_type(await adding)


def add_put[Function: Callable[..., Any]](function: Function, queue: str, is_scheduled: bool) -> JobHandler[Function]:
    """Return the function with the attribute `put`. It stays the same object, which an isolated job imports by name."""
    handler: Any = function
    put = getattr(function, "put", None)
    if not (isinstance(put, _Put) and put.function is function):  # `functools.wraps` copies another function's.
        takes_attribute = hasattr(function, "__dict__") and not inspect.ismethod(function)
        has_own_put = put is not None and not isinstance(put, _Put)
        if has_own_put or not takes_attribute:
            handler = update_wrapper(partial(function), function)
        put = handler.put = _Put(function, is_scheduled)
    put.queues.add(queue)
    return cast(JobHandler[Function], handler)
