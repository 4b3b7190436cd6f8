"""Typed calls. An interface is a class that declares a service's methods, so that a type checker verifies each call."""

import asyncio
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cache, partial
from typing import Any, NamedTuple, Protocol, TypedDict, Unpack, cast, get_args, get_origin

from covey.bus.annotations import evaluate_annotation, read_parameters
from covey.bus.rpc.calls.kept_replies import convert_result
from covey.bus.rpc.calls.large_results import fetch_complete
from covey.bus.rpc.streams.reader import BaseStream
from covey.config.fields.quantity_text import DurationLike


class CallOptions(TypedDict, total=False):
    """The options of `Client.call`."""

    node: int | str | None
    timeout: DurationLike | None
    request_id: str
    cause: str
    cluster: str


_OPTION_NAMES = frozenset(CallOptions.__annotations__)


class Caller(Protocol):
    """Anything that has the `call` of a `Client`."""

    async def call(self, service: str, verb: str, /, *arguments: Any, **keywords: Any) -> Any:
        """Call a method and return its result as plain data."""


class BlockingCaller(ABC):
    """The blocking form of a connection, or of a part of it that makes calls."""

    @abstractmethod
    def _run_calls[Result](self, operation: Callable[[Any], Coroutine[Any, Any, Result]], /) -> Result:
        """Run a coroutine function that awaits only calls with the asyncio form, and return its result."""


class _Sender(Protocol):
    async def send(self, service: str, verb: str, /, *arguments: Any, **keywords: Any) -> None: ...


class OneWay:
    """A caller that sends one-way requests, as `Client.send` does. It suits methods that return None."""

    def __init__(self, sender: _Sender) -> None:
        self._sender = sender

    async def call(self, service: str, verb: str, /, *arguments: Any, **keywords: Any) -> None:
        """Send the request without waiting for a response."""
        await self._sender.send(service, verb, *arguments, **keywords)


class Interface[Methods]:
    """Makes typed calls to a service: `await Interface("shop", Shop)(bus, node="n2").order(item="tea")`.

    `methods` is a class, usually a `Protocol`, with an annotated `async def` for each method. A trailing underscore is
    dropped from a method's name, so `class_` stands for `class`. Only the arguments that a call passes are sent.
    On a blocking connection a call returns its result, which a plain `def` declares.

    The result is converted to the return annotation, as with `Client.call_as`. If it does not fit, the call raises
    Malformed, and the method has run.

    A generator method is declared as a plain `def` that returns `Stream[ITEM]`, or `SyncStream[ITEM]` for blocking use.
    """

    def __init__(self, service: str, methods: Callable[..., Methods]) -> None:
        self.service = service
        self.methods = cast(type, methods)  # mypy does not accept a protocol as `type[Methods]`.

    def __call__(self, caller: Caller, /, *, service: str = "", **options: Unpack[CallOptions]) -> Methods:
        """Return the methods, bound to a connection and to call options. `service` replaces the service's name."""
        return cast(Methods, _Stub(self.methods, caller, service or self.service, options))


class _Method(NamedTuple):
    verb: str
    parameters: tuple[str, ...]
    result: Any
    item_type: Any | None


def stream_item_type(result: Any) -> Any | None:
    """Return the type of the items if a declared result is a stream."""
    cls = get_origin(result) or result
    if not (inspect.isclass(cls) and issubclass(cls, BaseStream)):
        return None
    return next(iter(get_args(result)), Any)


@cache
def _read_declaration(methods: type, name: str) -> _Method:
    function = getattr(methods, name)
    _self, *parameters = read_parameters(function)
    result = evaluate_annotation(function, "return")
    return _Method(name.removesuffix("_"), tuple(parameters), result, stream_item_type(result))


class _Stub:
    """Has the methods of an interface. Its own attributes are private, so that they hide none of them."""

    def __init__(self, methods: type, caller: Caller, service: str, options: CallOptions) -> None:
        self._methods = methods
        self._caller = caller
        self._service = service
        self._options = options

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = _read_declaration(self._methods, name)
        if method.item_type is not None:
            return partial(self._stream, method)
        if not isinstance(self._caller, BlockingCaller):
            return partial(self._call, method)
        blocking = partial(self._call_blocking, self._caller, method)
        if inspect.iscoroutinefunction(getattr(self._methods, name)):
            with suppress(RuntimeError):
                asyncio.get_running_loop()
                return partial(asyncio.to_thread, blocking)  # It is declared as a coroutine, and can be awaited here.
        return blocking

    def _stream(self, method: _Method, /, *positional: Any, **arguments: Any) -> Any:
        arguments = dict(zip(method.parameters[: len(positional)], positional, strict=True), **arguments)
        stream = cast(Any, self._caller).stream(self._service, method.verb, arguments, **self._options)
        stream.item_type = method.item_type
        return stream

    def _call_blocking(self, caller: BlockingCaller, method: _Method, /, *positional: Any, **arguments: Any) -> Any:
        stub = partial(_Stub, self._methods, service=self._service, options=self._options)
        return caller._run_calls(lambda bus: stub(bus)._call(method, *positional, **arguments))

    async def _call(self, method: _Method, /, *positional: Any, **arguments: Any) -> Any:
        if positional:
            arguments = dict(zip(method.parameters[: len(positional)], positional, strict=True), **arguments)
        call = partial(self._caller.call, self._service, **self._options)
        if _OPTION_NAMES.isdisjoint(arguments):
            response = call(method.verb, **arguments)
        else:
            response = call(method.verb, arguments)
        complete = fetch_complete(response, call)
        if method.result is type(None):
            await complete
            return None  # Another release may return a result, which must not count as malformed.
        return await convert_result(complete, method.result, f"the result of '{self._service}.{method.verb}'")


class _Pingable(Protocol):
    async def ping(self) -> dict[str, Any]: ...


async def ping(caller: Caller, service: str, **options: Unpack[CallOptions]) -> None:
    """Call the method `ping`, which every service has."""
    await Interface(service, _Pingable)(caller, **options).ping()
