"""Services and their RPC methods (verbs), each with a required role and typed arguments.

Only registered methods can be called. Arguments are validated against the handler's signature before it runs. Every
service also has `ping` and `describe`.
"""

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cached_property, lru_cache, partial
from types import FunctionType, MethodType, UnionType
from typing import Annotated, Any, Literal, NamedTuple, Protocol, Union, get_args, get_origin

import msgspec
from covey.bus.annotations import evaluate_annotation, explaining_unresolved, list_class_members, read_parameters
from covey.bus.codec import DECODE_ERRORS, check_body, split_items
from covey.bus.messages import MAX_CONCURRENT_REQUESTS, Envelope, Role, split_address
from covey.bus.routine import CHECKS, NEVER, PLAIN, ROUTINE, WAITING
from covey.bus.rpc.header_context import NO_HEADERS, FrozenHeaders, context_without_headers
from covey.bus.rpc.middleware import Middleware
from covey.bus.streams import START_SUFFIX
from covey.bus.values import models, unset_fields
from covey.bus.values.arrays.decoding import decode_typed, make_decoder
from covey.bus.values.arrays.packing import decode_plain
from covey.bus.values.pydantic_types import has_models, has_secrets, read_default
from covey.bus.values.result_types import find_limiter
from covey.errors import BadArguments, CoveyError, Denied, Malformed, NoVerb, UsageError, WrongCluster

from .execution import take_slot
from .method_schemas import describe_arguments, describe_result, read_result_type

MAX_CACHED_METHODS = 1024
"""Methods and classes whose analysis is cached. A program may define a new class for each job."""


Seconds = Annotated[float, msgspec.Meta(ge=0.0)]
"""A duration argument. Rejects negative numbers and NaN."""

Sharing = bool | Literal["cluster"]
"""Whether several clients may provide a service, and whether its requests are also balanced across nodes."""

current_cause: ContextVar[str] = ContextVar("current_cause", default="")
"""The trace id of the request being handled. Calls made by its handler inherit it."""


class Request(msgspec.Struct, frozen=True):
    """The context of a call: the caller's name (`service`), node and role, the trace id and the remaining timeout.

    `uid` is the caller's user, verified on its node (-1: unknown). `key` is the calling node's authenticated public key
    in hex; it is empty for local callers and with `mode: open`. A caller on the join port is named `join-N`, has node
    0, and is identified only by that key. `headers` are the caller's claim, which nothing has verified.
    """

    service: str
    node: int
    role: Role
    cause: str = ""
    request_id: str = ""
    cluster: str = ""
    budget: float = 0.0
    uid: int = -1
    key: str = ""
    headers: Mapping[str, str] = NO_HEADERS

    @property
    def source(self) -> str:
        """The caller as `service@node`."""
        return f"{self.service}@{self.node}"


def verb[Function: Callable[..., Any]](
    role: Role = Role.OPERATOR,
    *,
    anywhere: bool = False,
    together: type[msgspec.Struct] | None = None,
    long_poll: bool = False,
    routine: bool | Literal["checks", "never"] = False,
    read_only: bool = False,
) -> Callable[[Function], Function]:
    """Mark an RPC method for callers with at least `role`. `anywhere` also admits callers from other clusters.

    A user counts as an operator for the `calls` and `services` of that user's grant. `Role.LOOK` admits every local
    user of every node, so give it only to methods that change nothing and return no data of users.

    A `read_only` method changes nothing, whatever its arguments. A read-only connection calls it with its user's role,
    and any other method with `Role.LOOK`.

    Arguments are passed by name; a parameter named `request` receives the `Request`, unless it is annotated with
    another type. If it is keyword-only, it must have no default, and the method no `**kwargs`.

    With `together`, a struct type for the arguments, the method handles a whole batch: it takes `Requests` and returns
    a list with a result or `CoveyError` for each, or an awaitable of that list.

    A `long_poll` only waits. Such requests have limits of their own, beyond which an older one fails with Overloaded,
    and their callers can cancel them even in a component. They are routine, and latency reports leave them out.

    A `routine` method is called all the time, as a health check is. Unless they fail, its calls are hidden in
    `covey tap`, `covey top` and the console, and displace no others from the flight recorder. With "checks", that
    also holds for the calls that covey's own components cause. With "never", it does not even hold within `polling`.
    """
    if not isinstance(role, Role):
        raise UsageError(
            f"role must be a covey.Role, not {role!r}", "write `@covey.verb()` or `@covey.verb(Role.ADMIN)`"
        )
    if isinstance(routine, str) and routine not in (CHECKS, NEVER):
        raise UsageError(f'routine must be True, False, "checks" or "never", not {routine!r}')
    if not isinstance(read_only, bool):  # Any text would count as true, and give rights away.
        raise UsageError(f"read_only must be True or False, not {read_only!r}")

    def mark(function: Function) -> Function:
        # A second declaration would also change the rights of the method that the first has made. The function's id
        # tells its own declaration from one that `functools.wraps` has copied.
        declaration = (id(function), role, anywhere, together, long_poll, routine, read_only)
        earlier = getattr(function, "__covey_declaration__", declaration)
        if earlier[0] == id(function) and earlier != declaration:
            raise UsageError(f"{function!r} is already declared otherwise", "give each method a function of its own")
        function.__covey_declaration__ = declaration  # type: ignore[attr-defined]
        function.__covey_role__ = role  # type: ignore[attr-defined]
        function.__covey_anywhere__ = anywhere  # type: ignore[attr-defined]
        function.__covey_together__ = together  # type: ignore[attr-defined]
        function.__covey_long_poll__ = long_poll  # type: ignore[attr-defined]
        function.__covey_routine__ = routine  # type: ignore[attr-defined]
        function.__covey_read_only__ = read_only  # type: ignore[attr-defined]
        return function

    return mark


def checks_caller[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark a `@verb` method that admits callers below its role, because its handler decides what those may do."""
    function.__covey_checks_caller__ = True  # type: ignore[attr-defined]
    return function


class Requests[Arguments: msgspec.Struct]:
    """The requests passed to a batch handler."""

    __slots__ = ("_envelope", "_make_request", "_positions", "arguments", "role")

    def __init__(self, envelope: Envelope, positions: Sequence[int], arguments: list[Arguments]) -> None:
        self.arguments = arguments
        self.role = role_of(envelope)
        self._envelope = envelope
        self._positions = positions  # Indexes into the message, without those of invalid requests.
        self._make_request: Callable[[int, str], Request] | None = None

    @property
    def ids(self) -> Sequence[str]:
        """The request ids set by the caller, if any."""
        ids = self._envelope.request_ids
        return ids and [ids[position] for position in self._positions]

    def request(self, index: int) -> Request:
        """Return the context of one request."""
        if self._make_request is None:
            self._make_request = request_factory(self._envelope)
        position = self._positions[index]
        return self._make_request(position, self._envelope.cause(position))

    def replace_headers(self, headers: dict[str, str]) -> None:
        """Give all requests these headers."""
        self._make_request = request_factory(msgspec.structs.replace(self._envelope, headers=(headers,)))


_RequestPassing = Literal["by position", "by name"] | None


class Signature(NamedTuple):
    """A handler's argument struct, how it takes `request`, whether it takes `**kwargs`, and its decoders."""

    arguments: Any
    takes_request: _RequestPassing
    takes_any_keyword: bool
    item_decoder: msgspec.msgpack.Decoder[Any]
    batch_decoder: msgspec.msgpack.Decoder[list[Any]]


def annotated_function(function: Any) -> Any:
    """Return the function that carries the annotations and docstring of a partial or a callable object."""
    while isinstance(function, partial):
        function = function.func
    is_annotated = inspect.isroutine(function) or inspect.isclass(function) or hasattr(function, "__wrapped__")
    return function if is_annotated or not callable(function) else function.__call__


def _get_mark(function: Any, name: str, default: Any) -> Any:
    """Return a mark set by `verb`, looking through partials."""
    while isinstance(function, partial) and not hasattr(function, name):
        function = function.func
    return getattr(function, name, getattr(annotated_function(function), name, default))


def _bound_keywords(function: Callable[..., Any]) -> set[str]:
    """Return the keywords that a partial has bound. Remote callers must not override them."""
    return {*function.keywords, *_bound_keywords(function.func)} if isinstance(function, partial) else set()


def unbound_parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    """Return a function's parameters, except those that `functools.partial` has already bound."""
    bound = _bound_keywords(function)
    if isinstance(function, partial):
        # After `functools.update_wrapper`, a partial reports the whole signature of its function. A new partial
        # reports the signature without the bound positional arguments.
        function = partial(function.func, *function.args)
    parameters = read_parameters(function)
    return [parameter for name, parameter in parameters.items() if name not in bound]


def _analyze_signature(name: str, function: Callable[..., Any]) -> Signature:
    """Build the struct type and the decoders that validate a handler's arguments, from its annotations."""
    arguments_type = _get_mark(function, "__covey_together__", None)
    if arguments_type is not None:
        return Signature(arguments_type, None, False, *_make_decoders(models.adapt(arguments_type)))
    parameters = unbound_parameters(function)
    annotated = annotated_function(function)
    request = next((each for each in parameters if each.name == "request" and _accepts_request(annotated)), None)
    fields: list[Any] = []
    for parameter in parameters:
        if parameter is request or parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
            continue
        annotation, default = read_default(evaluate_annotation(annotated, parameter.name), parameter.default)
        fields.append((parameter.name, models.adapt(annotation), default))
    takes_any_keyword = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters)
    arguments_type = msgspec.defstruct(name, fields, kw_only=True, forbid_unknown_fields=not takes_any_keyword)
    takes_request = _choose_request_passing(request, parameters, takes_any_keyword)
    return Signature(arguments_type, takes_request, takes_any_keyword, *_make_decoders(arguments_type))


def _accepts_request(function: Callable[..., Any]) -> bool:
    """Return whether the annotation of a function's parameter `request` admits a `Request`."""
    try:
        annotation = evaluate_annotation(function, "request", include_extras=False)
    except Exception:  # Programs may import `Request` only for the type checker.
        return True
    members = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
    return any(each in (Request, Any, object) or Protocol in getattr(each, "__bases__", ()) for each in members)


def _choose_request_passing(
    request: inspect.Parameter | None, parameters: list[inspect.Parameter], takes_any_keyword: bool
) -> _RequestPassing:
    """Return how a handler's parameter `request` receives the `Request`, or None if it does not."""
    if request is None or request.kind is request.VAR_KEYWORD:
        return None
    if request.kind is not request.KEYWORD_ONLY:
        return "by position" if request is parameters[0] else "by name"
    # With a default, or if `**keywords` lets callers supply it, a keyword-only `request` is an ordinary parameter.
    if request.default is not request.empty or takes_any_keyword:
        return None
    return "by name"


def _make_decoders(arguments_type: Any) -> tuple[msgspec.msgpack.Decoder[Any], msgspec.msgpack.Decoder[list[Any]]]:
    decoder = partial(make_decoder, dec_hook=models.decode)
    with explaining_unresolved(f"an argument of '{arguments_type.__name__}'"):
        return decoder(arguments_type), decoder(list[arguments_type])


@lru_cache(MAX_CACHED_METHODS)
def _analyze_method(name: str, method: FunctionType) -> Signature:
    """Return the signature of a method, cached because it is the same for all instances of its class."""
    # Binding it to a dummy object removes `self` from the signature.
    return _analyze_signature(name, MethodType(method, object()))


_is_async = lru_cache(MAX_CACHED_METHODS)(inspect.iscoroutinefunction)
"""Used only for methods, which all instances of a class share."""


def _choose_traffic_class(routine: bool | str, is_long_poll: bool) -> str:
    if is_long_poll:
        return WAITING
    if isinstance(routine, str):
        return routine
    return ROUTINE if routine else PLAIN


class Verb:
    """A registered method. Its signature is analysed on first use, to keep startup fast."""

    def __init__(self, name: str, function: Callable[..., Any], role: Role) -> None:
        self.name = name
        self.role = role
        self.anywhere = _get_mark(function, "__covey_anywhere__", False) or name in ("ping", "describe")
        self.handles_batches = _get_mark(function, "__covey_together__", None) is not None
        self.is_long_poll = _get_mark(function, "__covey_long_poll__", False) and not self.handles_batches
        self.is_read_only = _get_mark(function, "__covey_read_only__", False)
        self.checks_caller = _get_mark(function, "__covey_checks_caller__", False)
        self.traffic_class = _choose_traffic_class(_get_mark(function, "__covey_routine__", False), self.is_long_poll)
        self.runs_to_end = False  # Whether it runs on after its caller has given up, although it is async.
        self.function = function
        method = getattr(function, "__func__", None)
        # The dispatcher also sets this when a plain function returns an awaitable.
        self.is_async = inspect.iscoroutinefunction(function) if method is None else _is_async(method)
        # A decorator can turn a generator into a list, so this does not look through wrappers.
        is_async_stream = inspect.isasyncgenfunction(annotated_function(function))
        self.is_stream = is_async_stream or inspect.isgeneratorfunction(annotated_function(function))
        self.is_async |= is_async_stream

    @property
    def summary(self) -> str:
        """The first paragraph of the handler's docstring."""
        return (inspect.getdoc(annotated_function(self.function)) or "").partition("\n\n")[0].replace("\n", " ")

    @cached_property
    def signature(self) -> Signature:
        """The handler's signature. Raises if its annotations are unsupported."""
        method = getattr(self.function, "__func__", None)
        return _analyze_signature(self.name, self.function) if method is None else _analyze_method(self.name, method)

    @cached_property
    def _result_type(self) -> Any:
        return read_result_type(annotated_function(self.function), is_collection=self.is_stream or self.handles_batches)

    @cached_property
    def limit_result(self) -> Callable[[Any], Any] | None:
        """The function that limits a result, or an item of a stream, to its annotation, if that can change it."""
        return find_limiter(self._result_type)

    @cached_property
    def _has_models(self) -> bool:
        return has_models(self.signature.arguments)

    def decode_arguments(self, body: bytes | memoryview, count: int) -> list[Any]:
        """Return each item's arguments (a dict, or a struct for batch handlers) or its CoveyError; raises Malformed."""
        signature = self.signature
        if not (signature.takes_any_keyword or (self._has_models and unset_fields.may_have_marks(body))):
            try:
                decoded = [signature.item_decoder.decode(body)] if count == 1 else signature.batch_decoder.decode(body)
                if len(decoded) == count:
                    return decoded if self.handles_batches else list(map(msgspec.structs.asdict, decoded))
            except (*DECODE_ERRORS, CoveyError):
                pass
        # Decoding item by item is slower, but keeps unknown keywords and marks, and fails an invalid request alone.
        return [self._decode_item(item) for item in split_items(body, count)]

    def run(self, request: Request | None, arguments: Any) -> Any:
        """Call the handler. The result may be awaitable."""
        if self.handles_batches:
            return self.function(arguments)
        if not self.signature.takes_request:
            return self.function(**arguments)
        if self.signature.takes_request == "by name":
            return self.function(request=request, **arguments)
        if isinstance(self.function, partial) and self.function.keywords:  # Bound keywords may precede `request`.
            return self.function(request=request, **arguments)
        return self.function(request, **arguments)

    def _decode_item(self, item: Any) -> Any:
        """Return the arguments of one request, or the CoveyError with which to respond to it."""
        try:
            decoded = decode_typed(self.signature.item_decoder, item)
            if self._has_models:
                unset_fields.restore(decoded, item)
            if self.handles_batches:
                return decoded
            arguments = msgspec.structs.asdict(decoded)
            if self.signature.takes_any_keyword:
                # The struct has dropped the keywords that it does not declare, which `**kwargs` must receive.
                arguments = decode_plain(item) | arguments
                if bound := _bound_keywords(self.function).intersection(arguments):
                    raise msgspec.ValidationError(f"`{min(bound)}` is set by the service")
        except DECODE_ERRORS as error:
            try:
                check_body(item)
            except Malformed as malformed:
                return malformed
            hint = self.usage()
            if str(error).endswith("unknown field `headers`"):
                hint += "; to send headers, use `with covey.headers(...)` or --header"
            elif str(error).startswith("Expected `str"):
                hint += "; to pass a value such as 5 as text in `covey call`, quote it: NAME='\"5\"'"
            return BadArguments(f"invalid arguments for '{self.name}': {error}", hint)
        except CoveyError as error:  # from a model's validator
            return error
        return arguments

    def usage(self) -> str:
        """Return a usage string such as `get(key, consistency=…)`."""
        fields = msgspec.structs.fields(self.signature.arguments)
        return f"{self.name}({', '.join(field.name if field.required else f'{field.name}=…' for field in fields)})"

    def describe(self) -> dict[str, Any]:
        """Return name, summary, role and the JSON Schemas of the arguments and the result, or a stream's items."""
        description = {
            "verb": self.name,
            "summary": self.summary,
            "role": self.role.name.lower(),
            "arguments": describe_arguments(self.signature.arguments),
        }
        if self.is_stream:
            return description | {"result": describe_result(self._result_type), "stream": True}
        return description | {"result": {} if self.handles_batches else describe_result(self._result_type)}


class Offloaded(NamedTuple):
    """Handlers that may block. Each plain one is called through `await run(function, *arguments)`.

    If `run` has only `one_thread`, a service with only plain handlers takes one request at a time by default.
    Without `cancels_async`, an async method runs on after its caller has given up, as a plain one does.
    """

    verbs: object
    run: Callable[..., Awaitable[Any]]
    one_thread: bool = True
    cancels_async: bool = True


class _WrappedVerb(Verb):
    """A method that is called through `await wrapper(function, *arguments)`."""

    def __init__(self, inner: Verb, wrapper: Callable[..., Awaitable[Any]]) -> None:
        super().__init__(inner.name, inner.function, inner.role)
        self.is_async = True
        self.runs_to_end = inner.runs_to_end
        self._inner, self._wrapper = inner, wrapper

    def run(self, request: Request | None, arguments: Any) -> Any:
        return self._wrapper(self._inner.run, request, arguments)


async def _run_limited(slots: asyncio.Semaphore, function: Callable[..., Any], *arguments: Any) -> Any:
    await take_slot(slots)
    try:
        result = function(*arguments)
        return await result if inspect.isawaitable(result) else result
    finally:
        slots.release()


def check_concurrency(concurrency: int | None) -> None:
    """Raise UsageError unless this is a valid number of handlers to run at once."""
    if not (concurrency is None or (type(concurrency) is int and 1 <= concurrency <= MAX_CONCURRENT_REQUESTS)):
        raise UsageError(f"concurrency must be an integer from 1 to {MAX_CONCURRENT_REQUESTS}, not {concurrency!r}")


@lru_cache(MAX_CACHED_METHODS)
def _marked_methods(cls: type) -> tuple[tuple[str, Role], ...]:
    """Return the name and the required role of each `@verb` method of a class."""
    roles = ((key, getattr(member, "__covey_role__", None)) for key, member in list_class_members(cls))
    return tuple((key, role) for key, role in roles if role is not None)


def rpc_methods(*groups: object) -> dict[str, Callable[..., Any]]:
    """Return the `@verb` methods of the handler groups by name. Raises ValueError for a duplicate name."""
    methods: dict[str, Callable[..., Any]] = {}
    for group in groups:
        for name, _ in inspect.getmembers(type(group), lambda member: hasattr(member, "__covey_role__")):
            if name in methods:
                raise ValueError(f"duplicate RPC method {name!r}")
            methods[name] = getattr(group, name)
    return methods


def _collect_handlers(source: object) -> dict[str, tuple[Callable[..., Any], Role]]:
    """Return each handler and its required role by name, from a dict of functions or an object's `@verb` methods."""
    if isinstance(source, Mapping):
        return {
            name: (function, _get_mark(function, "__covey_role__", Role.OPERATOR)) for name, function in source.items()
        }
    cls: type = type(source)
    return {name: (getattr(source, name), role) for name, role in _marked_methods(cls)}


class Service:
    """A named set of RPC methods.

    `verbs` is an object with `@verb` methods or a dict of functions. Either may be wrapped in `Offloaded`, so that its
    blocking handlers do not run in the event loop. `Client.serve` describes `shared` and `concurrency`.
    A generator method is called through `await run_stream(offload, function, *arguments)`.
    """

    def __init__(
        self,
        name: str,
        verbs: Mapping[str, Callable[..., Any]] | object,
        shared: Sharing = False,
        concurrency: int | None = None,
        run_stream: Callable[..., Awaitable[Any]] | None = None,
    ) -> None:
        if isinstance(shared, str) and shared != "cluster":
            raise UsageError(f'shared must be True, False or "cluster", not {shared!r}')
        check_concurrency(concurrency)
        self.name = name
        self.shared = shared
        self.context = context_without_headers()
        """The context variables of the code that serves it. Each request runs in a copy of them."""
        self.drain_deadline: float | None = None
        """The loop time at which its drain ends, once that has begun."""
        self.is_drained = False
        self.received_messages = 0
        self.error: CoveyError | None = None
        """Why the broker does not accept this service after a reconnection. The client keeps trying."""
        self.cluster_id = ""
        """The cluster that the service belongs to, if it can differ from the node's."""
        self.on_denied: Callable[[Envelope, str], None] | None = None
        """Called with the envelope and method name of each denied request."""
        self.middleware: tuple[Middleware, ...] = ()
        self.max_concurrent = MAX_CONCURRENT_REQUESTS
        self.limits_request_size = False
        """Whether the read-only role's limit of 1 MiB applies to all users. It is checked before any decoding."""
        source, offload = (verbs.verbs, verbs.run) if isinstance(verbs, Offloaded) else (verbs, None)
        handlers = _collect_handlers(source)
        # Every service has these two, and the read-only role may call them.
        handlers.setdefault("ping", (self.ping, Role.LOOK))
        handlers.setdefault("describe", (self.describe, Role.LOOK))
        self.verbs = {key: Verb(key, function, role) for key, (function, role) in sorted(handlers.items())}
        own = {key: method for key, method in self.verbs.items() if method.function not in (self.ping, self.describe)}
        self.built_in_verbs = self.verbs.keys() - own.keys()
        """The methods that covey provides. Others poll them, so middleware does not wrap them."""
        if "describe" in self.built_in_verbs:
            self.verbs["describe"].is_read_only = True
        is_serial = isinstance(verbs, Offloaded) and verbs.one_thread
        has_one_thread = is_serial and not any(method.is_async for method in own.values())
        self.concurrency = concurrency or (1 if has_one_thread else None)
        """How many handlers can run at once, if that is limited."""
        cancels_async = not isinstance(verbs, Offloaded) or verbs.cancels_async
        for key, method in own.items():
            if method.is_stream and run_stream:
                self.verbs[key] = _WrappedVerb(method, partial(run_stream, offload))
            elif offload and not method.is_async:
                self.verbs[key] = _WrappedVerb(method, offload)
            else:
                method.runs_to_end = not (cancels_async or method.is_long_poll)
        if concurrency:
            limited = partial(_run_limited, asyncio.Semaphore(concurrency))
            self.verbs |= {key: _WrappedVerb(self.verbs[key], limited) for key in own}
        if isinstance(source, Mapping):
            # Report unsupported annotations now. `@verb` methods are analysed on first use.
            for method in self.verbs.values():
                if not (inspect.ismethod(method.function) and hasattr(method.function, "__covey_role__")):
                    _ = method.signature
        self._descriptions: dict[str, dict[str, Any]] = {}
        self._verbs_by_topic = {
            f"{name}.{key}{START_SUFFIX if method.is_stream else ''}": method for key, method in self.verbs.items()
        }

    @property
    def is_draining(self) -> bool:
        """Whether it takes no new requests."""
        return self.drain_deadline is not None

    @property
    def traffic_classes(self) -> dict[str, str]:
        """The traffic classes that are not plain, by method."""
        return {name: method.traffic_class for name, method in self.verbs.items() if method.traffic_class != PLAIN}

    @cached_property
    def secret_arguments(self) -> dict[str, tuple[str, ...]]:
        """The arguments that are annotated with a secret type of pydantic's, by the topic of their method."""
        by_topic = {}
        for topic, method in self._verbs_by_topic.items() if "pydantic" in sys.modules else ():
            with suppress(Exception):  # An unsupported annotation is reported when the method is called.
                fields = msgspec.structs.fields(method.signature.arguments)
                if names := tuple(field.encode_name for field in fields if has_secrets(field.type)):
                    by_topic[topic] = names
        return by_topic

    def ping(self) -> dict[str, Any]:
        """Check that the service is responsive."""
        return {"service": self.name}

    def describe(self, request: Request | None = None) -> list[dict[str, Any]]:
        """List the methods and their roles, with the summary, arguments and result of those the caller may call."""
        return [self._describe_method(method, request) for method in self.verbs.values()]

    def _describe_method(self, method: Verb, request: Request | None) -> dict[str, Any]:
        # A default value, for example, may be a password.
        if request and request.role < method.role and not method.checks_caller:
            return {"verb": method.name, "summary": "", "role": method.role.name.lower(), "arguments": {}, "result": {}}
        if method.name not in self._descriptions:  # It takes 2 ms for each method, and any user may call it.
            self._descriptions[method.name] = method.describe()
        return self._descriptions[method.name]


def find_verb(service: Service, topic: str) -> Verb:
    """Return the method of a topic; raises NoVerb, or UsageError for the wrong kind of request."""
    return service._verbs_by_topic.get(topic) or _find_verb_by_name(service, topic)


def with_role_for(method: Verb, request: Envelope) -> Envelope:
    """Return a read-only connection's request with the role that it has for a method."""
    return msgspec.structs.replace(request, role=request.reading_role if method.is_read_only else Role.LOOK)


def check_caller(service: Service, method: Verb, envelope: Envelope, cluster_id: str, is_component: bool) -> None:
    """Raise Denied or WrongCluster unless a request may reach a method. `cluster_id` is the local node's."""
    if envelope.role < method.role and not method.checks_caller:
        if service.on_denied:
            service.on_denied(envelope, method.name)
        required, actual = method.role.name.lower(), role_of(envelope).name.lower()
        hint = "" if method.role is Role.COMPONENT else f"list the user in `security.roles.{required}` of the node file"
        if method.role is Role.OPERATOR and not is_component:
            hint = f"add '{service.name}' to `calls` in the caller's grant, under `applications` in the cluster file"
        if envelope.reading_role >= method.role:
            hint = "this connection is read-only, and the method is not declared with `@covey.verb(read_only=True)`"
        raise Denied(f"'{service.name}.{method.name}' needs the role {required}, you have {actual}", hint)
    own_cluster = service.cluster_id or cluster_id
    if own_cluster and envelope.cluster not in ("", own_cluster) and not method.anywhere:
        raise WrongCluster(f"this node is in cluster {own_cluster}, the request is for {envelope.cluster}")


def _find_verb_by_name(service: Service, topic: str) -> Verb:
    """Return the method of a topic that has a label; raises NoVerb, or UsageError for the wrong kind of request."""
    name = topic.removeprefix(f"{service.name}.").partition(".")[0].removesuffix(START_SUFFIX)
    method = service.verbs.get(name)
    if method is None:
        raise NoVerb(f"'{service.name}' has no verb '{name}'", f"available verbs: {', '.join(service.verbs)}")
    if method.is_stream:
        raise UsageError(f"'{service.name}.{name}' returns a stream", "read it with bus.stream", stream=True)
    if topic.endswith(START_SUFFIX):
        raise UsageError(f"'{service.name}.{name}' does not return a stream", "use bus.call, or make it a generator")
    return method


def arguments_named(service: Service, names: Container[str]) -> Iterator[tuple[str, str]]:
    """Yield the method and the argument for each argument that has one of these names."""
    for name, method in service.verbs.items():
        yield from (
            (name, parameter.name) for parameter in unbound_parameters(method.function) if parameter.name in names
        )


_ROLES = tuple(Role)


def role_of(envelope: Envelope) -> Role:
    """Return the sender's role, clamped to the valid range."""
    role = envelope.role
    return _ROLES[0 if role < 0 else role if role < len(_ROLES) else -1]


def request_factory(envelope: Envelope) -> Callable[[int, str], Request]:
    """Return a function that builds an item's `Request` from its index and trace id."""
    service, node = split_address(envelope.source)
    number, role = node if isinstance(node, int) else 0, role_of(envelope)
    ids, cluster, timeout, uid, key = (
        envelope.request_ids,
        envelope.cluster,
        envelope.budget,
        envelope.uid,
        envelope.key,
    )

    def make_request(index: int, cause: str) -> Request:
        headers = FrozenHeaders(envelope.item_headers(index)) if envelope.headers else NO_HEADERS
        return Request(service, number, role, cause, ids[index] if ids else "", cluster, timeout, uid, key, headers)

    return make_request
