"""Services and their RPC methods (verbs), each with a required role and typed arguments.

Only registered methods can be called. Arguments are validated against the handler's signature before it runs. Every
service also has `ping` and `describe`.
"""

from __future__ import annotations

import inspect
import typing
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence
from contextvars import ContextVar
from functools import cache, cached_property, partial
from types import FunctionType, MethodType
from typing import Annotated, Any, Generic, NamedTuple, TypeVar

import msgspec

from ...errors import BadArguments, CoveyError, Denied, Malformed, NoVerb, WrongCluster
from .. import models
from ..codec import check_body, split_items
from ..messages import Header, Role, split_address

Function = TypeVar("Function", bound=Callable[..., Any])
Arguments = TypeVar("Arguments", bound=msgspec.Struct)

Seconds = Annotated[float, msgspec.Meta(ge=0.0)]
"""A duration argument. Rejects negative numbers and NaN."""

current_cause: ContextVar[str] = ContextVar("current_cause", default="")
"""The trace id of the request being handled. Calls made by its handler inherit it."""


class Request(msgspec.Struct, frozen=True):
    """The context of a call: the caller's name (`service`), node and role, the trace id and the remaining timeout.

    `uid` is the caller's user, verified on its node (-1: unknown). `key` is the calling node's authenticated public key
    in hex; it is empty for local callers and with `mode: open`. A caller on the join port is named `join-N`, has node
    0, and is identified only by that key.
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

    @property
    def source(self) -> str:
        """The caller as `service@node`."""
        return f"{self.service}@{self.node}"


MAX_SERVED = 1000
"""Default limit of concurrent requests per client. More are rejected with `bus.overloaded`."""


def verb(
    role: Role = Role.LOOK, *, anywhere: bool = False, together: type[msgspec.Struct] | None = None
) -> Callable[[Function], Function]:
    """Mark an RPC method for callers with at least `role`. `anywhere` also admits callers from other clusters.

    Arguments are passed by name; a positional parameter named `request` receives the `Request`. With `together`, a
    struct type for the arguments, the method handles a whole batch: it takes `Requests` and returns a list with a
    result or `CoveyError` for each, or an awaitable of that list.
    """

    def mark(function: Function) -> Function:
        function.__covey_role__ = role  # type: ignore[attr-defined]  # the marks of a verb
        function.__covey_anywhere__ = anywhere  # type: ignore[attr-defined]
        function.__covey_together__ = together  # type: ignore[attr-defined]
        return function

    return mark


class Requests(Generic[Arguments]):
    """The requests passed to a batch handler."""

    __slots__ = ("_header", "_make", "_places", "arguments", "role")

    def __init__(self, header: Header, places: Sequence[int], arguments: list[Arguments]) -> None:
        self.arguments = arguments
        self.role = role_of(header)
        self._header = header
        self._places = places  # in the message; what could not be read is not among them
        self._make: Callable[[int, str], Request] | None = None

    @property
    def ids(self) -> Sequence[str]:
        """The request ids set by the caller, if any."""
        ids = self._header.request_ids
        return ids and [ids[place] for place in self._places]

    def request(self, index: int) -> Request:
        """Return the context of one request."""
        if self._make is None:
            self._make = requests_of(self._header)
        place = self._places[index]
        return self._make(place, self._header.cause(place))


class Signature(NamedTuple):
    """A handler's argument struct, whether it takes `request` and `**kwargs`, and its decoders."""

    arguments: Any
    request: bool
    open: bool
    one: msgspec.msgpack.Decoder[Any]
    many: msgspec.msgpack.Decoder[list[Any]]


def _underlying(function: Any) -> Any:
    """Return the function that carries the annotations and docstring of a partial or a callable object."""
    while isinstance(function, partial):
        function = function.func
    described = inspect.isroutine(function) or inspect.isclass(function) or hasattr(function, "__wrapped__")
    return function if described or not callable(function) else function.__call__


def _mark(function: Any, name: str, default: Any) -> Any:
    """Return a mark set by `verb`, looking through partials."""
    while isinstance(function, partial) and not hasattr(function, name):
        function = function.func
    return getattr(function, name, getattr(_underlying(function), name, default))


def _bound(function: Callable[..., Any]) -> set[str]:
    """Return the keywords that a partial has bound. Remote callers must not override them."""
    return {*function.keywords, *_bound(function.func)} if isinstance(function, partial) else set()


def _parameters(function: Callable[..., Any]) -> list[inspect.Parameter]:
    bound = _bound(function)
    if isinstance(function, partial):  # update_wrapper would hide the bound positional arguments
        function = partial(function.func, *function.args)
    parameters = inspect.signature(function).parameters
    return [parameter for name, parameter in parameters.items() if name not in bound]


def _taken(name: str, function: Callable[..., Any]) -> Signature:
    made = _mark(function, "__covey_together__", None)
    if made is not None:
        return Signature(made, False, False, *_decoders(made))
    parameters = _parameters(function)
    request = any(p.name == "request" and p.kind is not p.KEYWORD_ONLY for p in parameters)
    hints = typing.get_type_hints(_underlying(function), include_extras=True)
    fields: list[Any] = []
    for parameter in parameters:
        if parameter.name == "request" or parameter.kind in (
            parameter.VAR_KEYWORD,
            parameter.VAR_POSITIONAL,
        ):
            continue
        annotation = hints.get(parameter.name, Any)
        if parameter.default is parameter.empty:
            fields.append((parameter.name, annotation))
        else:
            fields.append((parameter.name, annotation, parameter.default))
    is_open = any(p.kind is p.VAR_KEYWORD for p in parameters)
    made = msgspec.defstruct(name, fields, kw_only=True, forbid_unknown_fields=not is_open)
    return Signature(made, request, is_open, *_decoders(made))


def _decoders(kind: Any) -> tuple[msgspec.msgpack.Decoder[Any], msgspec.msgpack.Decoder[list[Any]]]:
    decoder = partial(msgspec.msgpack.Decoder, dec_hook=models.decode)
    return decoder(kind), decoder(list[kind])


@cache
def _taken_by(name: str, method: FunctionType) -> Signature:
    """The same of a method: all objects of its class take the same."""
    return _taken(name, MethodType(method, object()))


_is_async = cache(inspect.iscoroutinefunction)
"""For methods, which are as many as there are classes."""


class Verb:
    """A registered method. Its signature is analysed on first use, to keep startup fast."""

    def __init__(self, name: str, function: Callable[..., Any], role: Role) -> None:
        self.name = name
        self.role = role
        self.anywhere = _mark(function, "__covey_anywhere__", False) or name in ("ping", "describe")
        self.together = _mark(function, "__covey_together__", None) is not None
        self.function = function
        method = getattr(function, "__func__", None)
        # or it is seen to return futures (`request_dispatch.py`)
        self.waits = inspect.iscoroutinefunction(function) if method is None else _is_async(method)

    @property
    def summary(self) -> str:
        """The first paragraph of the handler's docstring."""
        return (inspect.getdoc(_underlying(self.function)) or "").partition("\n\n")[0].replace("\n", " ")

    @cached_property
    def takes(self) -> Signature:
        """The handler's signature. Raises if its annotations are unsupported."""
        method = getattr(self.function, "__func__", None)
        return _taken(self.name, self.function) if method is None else _taken_by(self.name, method)

    def read(self, body: bytes | memoryview, count: int) -> list[Any]:
        """Return each item's arguments (a dict, or a struct for batch handlers) or its CoveyError; raises Malformed."""
        takes = self.takes
        if not takes.open:
            try:
                decoded = [takes.one.decode(body)] if count == 1 else takes.many.decode(body)
                if len(decoded) == count:
                    return decoded if self.together else [msgspec.structs.asdict(each) for each in decoded]
            except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, CoveyError):
                pass
        return [self._read_one(item) for item in split_items(body, count)]

    def run(self, request: Request | None, arguments: Any) -> Any:
        """Call the handler. The result may be awaitable."""
        if self.together:
            return self.function(arguments)
        if not self.takes.request:
            return self.function(**arguments)
        if isinstance(self.function, partial) and self.function.keywords:  # they may precede `request`
            return self.function(request=request, **arguments)
        return self.function(request, **arguments)

    def _read_one(self, item: Any) -> Any:
        try:
            decoded = self.takes.one.decode(item)
            if self.together:
                return decoded
            arguments = msgspec.structs.asdict(decoded)
            if self.takes.open:
                arguments = msgspec.msgpack.decode(item) | arguments
                if bound := _bound(self.function).intersection(arguments):
                    raise msgspec.ValidationError(f"`{min(bound)}` is set by the service")
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as problem:
            try:
                check_body(item)
            except Malformed as nothing:
                return nothing
            return BadArguments(f"invalid arguments for '{self.name}': {problem}", self.usage())
        except CoveyError as problem:  # from a model's validator
            return problem
        return arguments

    def usage(self) -> str:
        """Return a usage string such as `get(key, consistency=…)`."""
        fields = msgspec.structs.fields(self.takes.arguments)
        return f"{self.name}({', '.join(field.name if field.required else f'{field.name}=…' for field in fields)})"

    def describe(self) -> dict[str, Any]:
        """Return name, summary, role and the JSON Schema of the arguments."""
        schema = msgspec.json.schema(self.takes.arguments, schema_hook=models.schema)
        definition = schema.get("$defs", {}).get(self.name, schema)
        arguments = {key: definition[key] for key in ("properties", "required") if key in definition}
        return {
            "verb": self.name,
            "summary": self.summary,
            "role": self.role.name.lower(),
            "arguments": arguments,
        }


class Offloaded(NamedTuple):
    """Handlers that may block. Each plain one is called through `await run(function, *arguments)`."""

    verbs: object
    run: Callable[..., Awaitable[Any]]


class _OffloadedVerb(Verb):
    def __init__(self, plain: Verb, run: Callable[..., Awaitable[Any]]) -> None:
        super().__init__(plain.name, plain.function, plain.role)
        self.waits = True
        self._offload = run

    def run(self, request: Request | None, arguments: Any) -> Any:
        return self._offload(super().run, request, arguments)


@cache
def _roles_of(kind: type) -> tuple[tuple[str, Role], ...]:
    """Return the verbs of a class, each with the role that it takes."""
    roles = ((key, getattr(getattr(kind, key, None), "__covey_role__", None)) for key in dir(kind))
    return tuple((key, role) for key, role in roles if role is not None)


class Service:
    """A named set of verbs, made from an object with `@verb` methods or from a dict of functions."""

    def __init__(self, name: str, verbs: Mapping[str, Callable[..., Any]] | object, shared: bool = False) -> None:
        self.name = name
        self.shared = shared
        self.cluster_id = ""
        """The cluster that the service belongs to, if it can differ from the node's."""
        self.on_denied: Callable[[Header, str], None] | None = None
        """Called with the header and method name of each denied request."""
        self.max_concurrent = MAX_SERVED
        verbs, offload = verbs if isinstance(verbs, Offloaded) else (verbs, None)
        found: dict[str, tuple[Callable[..., Any], Role]] = {}
        if isinstance(verbs, Mapping):
            for key, function in verbs.items():
                found[key] = (function, _mark(function, "__covey_role__", Role.OPERATOR))
        else:
            kind: type = type(verbs)
            for key, role in _roles_of(kind):
                found[key] = (getattr(verbs, key), role)
        found.setdefault("ping", (self.ping, Role.LOOK))
        found.setdefault("describe", (self.describe, Role.LOOK))
        self.verbs = {key: Verb(key, function, role) for key, (function, role) in sorted(found.items())}
        for key, each in self.verbs.items():
            if offload and not each.waits and each.function not in (self.ping, self.describe):
                self.verbs[key] = _OffloadedVerb(each, offload)
        if isinstance(verbs, Mapping):  # report unsupported annotations now; `@verb` methods are read on first use
            for each in self.verbs.values():
                if not (inspect.ismethod(each.function) and hasattr(each.function, "__covey_role__")):
                    _ = each.takes
        self._described: list[dict[str, Any]] | None = None
        self._topics = {f"{name}.{key}": each for key, each in self.verbs.items()}

    def arguments_named(self, names: Container[str]) -> Iterator[tuple[str, str]]:
        """Yield the method and the argument for each argument that has one of these names."""
        for name, each in self.verbs.items():
            yield from ((name, parameter.name) for parameter in _parameters(each.function) if parameter.name in names)

    def ping(self) -> dict[str, Any]:
        """Check that the service is responsive."""
        return {"service": self.name}

    def describe(self) -> list[dict[str, Any]]:
        """List the methods with their arguments and required roles."""
        if self._described is None:  # it takes ten milliseconds, and anybody may ask
            self._described = [each.describe() for each in self.verbs.values()]
        return self._described

    def find(self, header: Header, cluster_id: str = "") -> Verb:
        """Return the requested method; raises NoVerb, Denied, WrongCluster. `cluster_id` is the local node's."""
        found = self._topics.get(header.topic)
        if found is None:
            name = header.topic.removeprefix(f"{self.name}.").partition(".")[0]
            found = self.verbs.get(name)
            if found is None:
                raise NoVerb(f"'{self.name}' has no verb '{name}'", f"available verbs: {', '.join(self.verbs)}")
        if header.role < found.role:
            if self.on_denied:
                self.on_denied(header, found.name)
            needed, has = found.role.name.lower(), role_of(header).name.lower()
            raise Denied(f"'{self.name}.{found.name}' needs the role {needed}, you have {has}")
        own = self.cluster_id or cluster_id
        if own and header.cluster not in ("", own) and not found.anywhere:
            raise WrongCluster(f"this node is in cluster {own}, the request is for {header.cluster}")
        return found


_ROLES = tuple(Role)


def role_of(header: Header) -> Role:
    """Return the sender's role, clamped to the valid range."""
    return _ROLES[min(max(header.role, 0), len(_ROLES) - 1)]


def requests_of(header: Header) -> Callable[[int, str], Request]:
    """Return a function that builds an item's `Request` from its index and trace id."""
    service, node = split_address(header.source)
    number, role = node if isinstance(node, int) else 0, role_of(header)
    ids, cluster, budget, uid, key = header.request_ids, header.cluster, header.budget, header.uid, header.key

    def make(index: int, cause: str) -> Request:
        return Request(service, number, role, cause, ids[index] if ids else "", cluster, budget, uid, key)

    return make
