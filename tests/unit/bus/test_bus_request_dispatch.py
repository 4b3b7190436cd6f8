"""Request dispatch: batches in, batches out, and exactly one response each. These tests use no socket."""

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextvars import ContextVar
from typing import Any

import msgspec
import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import Envelope, Kind, Role
from covey.bus.rpc.services import waiting_requests
from covey.bus.rpc.services.request_dispatch import RequestDispatcher
from covey.bus.rpc.services.service import Request, Requests, Service, current_cause, verb
from support.waiting import wait_until


class Note(msgspec.Struct, forbid_unknown_fields=True):
    """The arguments of `note`."""

    text: str
    how: str = ""


class Store:
    """A typical service."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.gate = asyncio.Event()
        self.futures: dict[str, asyncio.Future[Any]] = {}

    @verb(Role.LOOK)
    def put(self, *, key: str, value: int = 0) -> str:
        """Run at once."""
        self.seen.append((key, value))
        return f"{key}={value}"

    @verb(Role.LOOK)
    async def wait(self, request: Request, *, key: str) -> str:
        """Wait for the gate."""
        try:
            await self.gate.wait()
        finally:
            self.seen.append((key, request.cause, current_cause.get()))
        return key

    @verb(Role.LOOK)
    def later(self, *, key: str) -> asyncio.Future[Any]:
        """Return a future that the test completes. The one for the key `now` is already done."""
        self.seen.append((key, current_cause.get()))
        future = self.futures[key] = asyncio.get_running_loop().create_future()
        if key == "now":
            future.set_result(key)
        return future

    @verb(Role.LOOK)
    def chosen(self, *, key: str) -> Any:
        """Return a coroutine from a plain function."""
        return self.wait(Request("", 0, Role.LOOK), key=key)

    @verb(Role.LOOK)
    def who(self, request: Request) -> list[Any]:
        """Return the caller's identity."""
        return [request.source, request.role.name, request.cause, request.request_id, request.uid]

    @verb(Role.COMPONENT)
    def secret(self) -> None:
        """Require the component role."""

    @verb(Role.LOOK)
    def fail(self, *, how: str) -> Any:
        """Fail in one of many ways."""
        if how == "covey":
            raise errors.ReadOnly("cannot now", primary=3)
        if how == "bug":
            raise ValueError("oops")
        if how == "object":
            return object()
        return bytes(codec.MAX_BODY_BYTES + 1)

    @verb(Role.LOOK)
    async def cancelled(self) -> None:
        """Raise CancelledError without having been cancelled."""
        raise asyncio.CancelledError

    @verb(Role.LOOK, together=Note)
    def note(self, requests: Requests[Note]) -> Any:
        """Handle a whole batch. The last note selects how it is answered."""
        texts = [note.text for note in requests.arguments]
        self.seen.append((texts, requests.ids, requests.request(len(texts) - 1).cause, current_cause.get()))
        how = requests.arguments[-1].how
        if how == "raise":
            raise errors.ReadOnly("cannot now")
        if how == "short":
            return ["one"]
        results = [errors.KeyNotFound("no") if text == "bad" else text.upper() for text in texts]
        if how == "future":
            self.future = asyncio.get_running_loop().create_future()
            return self.future
        return self.gated(results) if how == "wait" else results

    async def gated(self, responses: list[Any]) -> list[Any]:
        await self.gate.wait()
        return responses

    @verb(Role.LOOK)
    def any(self, **fields: Any) -> dict[str, Any]:
        """Take anything."""
        return fields


class Server:
    """A dispatcher with one service. It acts as the dispatcher's outbox and records the responses."""

    def __init__(self) -> None:
        self.responses: list[tuple[int, Kind, Any]] = []
        self.causes: list[str] = []
        self.counted: list[str] = []
        self.store = Store()
        self.dispatcher = RequestDispatcher(self)  # type: ignore[arg-type]
        self.dispatcher.services["store"] = Service("store", self.store)

    def add(
        self, kind: Kind, destination: str, topic: str, item: bytes, number: int = 0, cause: str = "", mark: str = ""
    ) -> None:
        if not destination:
            self.counted.append(codec.decode_error(item).code)  # The error of a one-way request goes to the broker.
            return
        assert destination == "asker@2"
        value = codec.decode_error(item) if kind is Kind.ERROR else codec.decode_body(item)
        self.responses.append((number, kind, value))
        self.causes.append(cause)

    def flush(self) -> None:
        """Do nothing: responses are recorded as they are added."""

    def call(self, verb: str, *arguments: Any, ids: tuple[int, ...] | None = None, **envelope: Any) -> None:
        numbers = tuple(range(1, len(arguments) + 1)) if ids is None else ids
        message = Envelope(
            Kind.REQUEST, numbers, "asker@2", envelope.pop("to", "store"), f"store.{verb}", len(arguments), **envelope
        )
        items = [argument if isinstance(argument, bytes) else codec.encode_item(argument) for argument in arguments]
        self.dispatcher.dispatch(message, codec.join_items(items))

    def results(self) -> list[Any]:
        assert all(kind is Kind.REPLY for _, kind, _ in self.responses), self.responses
        return [result for _, _, result in self.responses]

    def errors(self) -> list[Any]:
        assert all(kind is Kind.ERROR for _, kind, _ in self.responses), self.responses
        return [type(error) for _, _, error in self.responses]


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    server = Server()
    yield server
    await server.dispatcher.close()


async def test_a_batch_for_a_plain_handler_is_answered_at_once_in_order(server: Server) -> None:
    tasks = asyncio.all_tasks()
    server.call("put", {"key": "a"}, {"key": "b", "value": 2}, {"key": "c"})
    assert server.results() == ["a=0", "b=2", "c=0"]
    assert [number for number, _, _ in server.responses] == [1, 2, 3]
    assert asyncio.all_tasks() == tasks


async def test_only_the_invalid_requests_of_a_batch_are_rejected(server: Server) -> None:
    server.call("put", {"key": "a"}, {"keys": "b"}, {"key": 7}, "text", {"key": "e", "value": 5})
    kinds = [kind for _, kind, _ in server.responses]
    assert kinds == [Kind.REPLY, Kind.ERROR, Kind.ERROR, Kind.ERROR, Kind.REPLY]
    refused = [error for _, kind, error in server.responses if kind is Kind.ERROR]
    assert all(isinstance(error, errors.BadArguments) and "put(key, value=…)" in error.hint for error in refused)
    assert ["as text" in error.hint for error in refused] == [False, True, False]
    assert server.store.seen == [("a", 0), ("e", 5)]


async def test_a_batch_handler_gets_all_valid_requests_of_a_message(server: Server) -> None:
    notes = [{"text": "a"}, {"txt": "b"}, {"text": "bad"}, {"text": "d"}]
    server.call("note", *notes, causes=("x",), request_ids=tuple("1234"))
    assert server.store.seen == [(["a", "bad", "d"], ["1", "3", "4"], "x", "x")] and current_cause.get() == ""
    assert [(number, kind) for number, kind, _ in server.responses] == [
        (2, Kind.ERROR),
        (1, Kind.REPLY),
        (3, Kind.ERROR),
        (4, Kind.REPLY),
    ]
    assert "note(text, how=…)" in server.responses[0][2].hint and isinstance(server.responses[2][2], errors.KeyNotFound)
    server.responses.clear()
    server.call("note", {"text": "alone"})
    server.call("note", {"text": "a"}, {"text": "b", "how": "wait"}, ids=(7, 8))
    server.call("note", {"text": "a"}, {"text": "b", "how": "future"}, ids=(9, 10))
    assert server.results() == ["ALONE"]
    server.store.gate.set()
    await wait_until(lambda: len(server.responses) == 3)
    server.store.future.set_result([1, 2])
    await wait_until(lambda: len(server.responses) == 5)
    assert server.responses[1:] == [
        (number, Kind.REPLY, value) for number, value in ((7, "A"), (8, "B"), (9, 1), (10, 2))
    ]
    server.responses.clear()
    server.call("note", {"text": "a"}, {"text": "b", "how": "raise"})
    server.call("note", {"text": "a"}, {"text": "b", "how": "future"}, budget=0.01)
    await wait_until(lambda: len(server.responses) == 4)
    assert server.store.future.cancelled()
    assert server.errors() == [errors.ReadOnly] * 2 + [errors.Timeout] * 2 and not server.dispatcher._running
    server.call("note", {"text": "a"}, {"text": "b", "how": "short"})
    assert server.errors()[4:] == [errors.InternalError] * 2


async def test_each_request_of_a_batch_handler_counts_towards_the_limit(server: Server) -> None:
    server.dispatcher.services["store"].max_concurrent = 10
    deferred = {"text": "a", "how": "future"}
    server.call("note", *[deferred] * 3)  # The read-only role may use half of the limit.
    server.call("note", *[deferred] * 3)
    assert server.errors() == [errors.Overloaded] * 3
    server.call("note", *[deferred] * 2)
    assert len(server.responses) == 3


async def test_a_body_that_is_no_batch_is_malformed_and_runs_nothing(server: Server) -> None:
    message = Envelope(Kind.REQUEST, (1, 2, 3), "asker@2", "store", "store.put", 3)
    for body in (b"", b"\xc1", codec.encode_item([{"key": "a"}]), b"\x93" + codec.encode_item({"key": "a"}) * 2):
        server.responses.clear()
        server.dispatcher.dispatch(message, body)
        assert [(number, type(error)) for number, _, error in server.responses] == [
            (number, errors.Malformed) for number in (1, 2, 3)
        ]
    assert not server.store.seen


async def test_a_rejection_fails_every_request_of_a_batch(server: Server) -> None:
    server.call("nothing", {}, {})
    server.call("secret", {}, {}, role=Role.ADMIN)
    server.dispatcher.services["store"].cluster_id = "c1"
    server.call("put", {"key": "a"}, {"key": "b"}, cluster="c2")
    server.call("put", {}, {}, to="gone")
    assert server.errors() == [
        item for kind in (errors.NoVerb, errors.Denied, errors.WrongCluster, errors.NoService) for item in (kind, kind)
    ]


async def test_handler_exceptions_and_unsendable_results_become_errors(server: Server) -> None:
    server.call("fail", {"how": "covey"}, {"how": "bug"}, {"how": "object"}, {"how": "large"})
    assert server.errors() == [errors.ReadOnly, errors.InternalError, errors.CoveyError, errors.TooLarge]
    assert "ValueError: oops (fail, test_bus_request_dispatch.py:" in server.responses[1][2].message
    server.call("cancelled", {}, ids=(9,))
    await asyncio.sleep(0.001)
    assert server.responses[-1][:2] == (9, Kind.ERROR)


async def test_async_handlers_run_concurrently_with_their_own_trace_ids(server: Server) -> None:
    server.call("wait", {"key": "a"}, {"key": "b"}, causes=("one", "two"))
    server.call("wait", {"key": "c"}, ids=(5,))
    server.call("put", {"key": "d"}, ids=(6,))
    assert server.results() == ["d=0"]
    assert current_cause.get() == ""
    server.store.gate.set()
    await wait_until(lambda: len(server.responses) == 4)
    assert sorted(server.results()) == ["a", "b", "c", "d=0"]
    assert server.store.seen[1:] == [("a", "one", "one"), ("b", "two", "two"), ("c", "asker@2#5", "asker@2#5")]
    assert server.causes == ["", "one", "two", ""]


async def test_a_handler_past_its_timeout_is_cancelled_and_answered_once(server: Server) -> None:
    server.call("wait", {"key": "a"}, budget=0.01)
    await wait_until(lambda: bool(server.responses))
    assert server.errors() == [errors.Timeout]
    await asyncio.sleep(0.001)
    assert server.store.seen == [("a", "asker@2#1", "asker@2#1")]
    assert len(server.responses) == 1 and not server.dispatcher._running


async def test_an_async_handler_is_answered_once_in_the_iteration_in_which_it_returns(server: Server) -> None:
    server.store.gate.set()
    server.call("wait", {"key": "a"})
    await asyncio.sleep(0)
    assert server.results() == ["a"]
    await asyncio.sleep(0)
    assert server.results() == ["a"] and not server.dispatcher._running


@pytest.mark.parametrize(("by_caller", "error"), [(True, errors.Cancelled), (False, errors.InternalError)])
async def test_a_handler_that_is_cancelled_before_it_starts_is_answered_and_closed(
    server: Server, by_caller: bool, error: type[errors.CoveyError]
) -> None:
    handler, tasks = server.store.gated([]), asyncio.all_tasks()
    server.dispatcher.services["store"] = Service("store", {"run": lambda: handler})
    server.call("run", {}, role=Role.ADMIN)
    (task,) = asyncio.all_tasks() - tasks
    if by_caller:
        server.dispatcher.cancel("asker@2", 1)
    else:
        task.cancel()
    await asyncio.wait([task])
    assert server.errors() == [error] and inspect.getcoroutinestate(handler) == inspect.CORO_CLOSED


async def test_a_handler_that_returns_futures_needs_no_task(server: Server) -> None:
    tasks = asyncio.all_tasks()
    server.call("later", {"key": "a"}, {"key": "now"}, {"key": "b"}, {"key": "c"}, {"key": "d"}, causes=("one",) * 5)
    assert server.responses == [(2, Kind.REPLY, "now")] and asyncio.all_tasks() == tasks
    assert server.store.seen[0] == ("a", "one") and current_cause.get() == ""
    futures = server.store.futures
    futures["b"].set_result(7)
    futures["a"].set_exception(errors.ReadOnly("cannot now"))
    futures["c"].set_exception(ValueError("oops"))
    futures["d"].cancel()
    await wait_until(lambda: len(server.responses) == 5)
    assert server.responses[1] == (3, Kind.REPLY, 7)
    assert [(number, type(error)) for number, _, error in server.responses[2:]] == [
        (1, errors.ReadOnly),
        (4, errors.InternalError),
        (5, errors.InternalError),
    ]
    assert "the handler was cancelled" in server.responses[4][2].message
    assert server.causes[1:] == ["one"] * 4 and not server.dispatcher._running


async def test_a_future_past_its_timeout_is_cancelled_and_answered_once(server: Server) -> None:
    server.call("later", {"key": "a"}, budget=0.01)
    await wait_until(lambda: bool(server.responses))
    assert server.errors() == [errors.Timeout] and server.store.futures["a"].cancelled()
    await asyncio.sleep(0.001)
    assert len(server.responses) == 1 and not server.dispatcher._running


async def test_closing_cancels_futures_without_responding(server: Server) -> None:
    server.call("later", {"key": "a"})
    await server.dispatcher.close()
    assert server.store.futures["a"].cancelled() and not server.responses


async def test_requests_over_the_limit_are_rejected_before_their_handler_runs(server: Server) -> None:
    server.dispatcher.services["store"].max_concurrent = 2

    server.call("later", {"key": "a"}, {"key": "b"}, {"key": "c"}, role=Role.ADMIN)
    server.call("wait", {"key": "d"}, ids=(4,), role=Role.ADMIN)
    assert [number for number, _, _ in server.responses] == [3, 4]
    assert server.errors() == [errors.Overloaded] * 2
    assert [key for key, _ in server.store.seen] == ["a", "b"]
    server.store.futures["a"].set_result(1)
    await asyncio.sleep(0)
    server.call("chosen", {"key": "e"}, ids=(5,), role=Role.ADMIN)
    server.store.gate.set()
    await wait_until(lambda: len(server.responses) == 4)
    assert server.responses[-1] == (5, Kind.REPLY, "e")


@pytest.mark.parametrize("timeout", [float("nan"), float("inf"), -1.0, 1e300])
async def test_an_invalid_timeout_means_no_timeout(server: Server, timeout: float) -> None:
    server.call("wait", {"key": "a"}, budget=timeout)
    server.store.gate.set()
    await wait_until(lambda: bool(server.responses))
    assert server.results() == ["a"]


async def test_async_requests_over_the_limit_are_rejected_but_plain_ones_run(server: Server) -> None:
    server.dispatcher.services["store"].max_concurrent = 2

    server.call("wait", {"key": "a"}, {"key": "b"}, {"key": "c"}, role=Role.ADMIN)
    assert [(number, kind) for number, kind, _ in server.responses] == [(3, Kind.ERROR)]
    assert server.errors() == [errors.Overloaded]
    server.call("put", {"key": "d"}, ids=(4,))  # A plain handler is not subject to the limit.
    assert server.responses[-1] == (4, Kind.REPLY, "d=0")


async def test_one_way_requests_are_handled_without_a_response(server: Server) -> None:
    server.call("put", {"key": "a"}, {"key": "b"}, ids=())
    server.call("put", {"nothing": "a"}, ids=())
    server.call("nothing", {"nothing": "a"}, ids=())
    assert server.store.seen == [("a", 0), ("b", 0)] and not server.responses
    assert server.counted == ["bus.bad_arguments", "bus.no_verb"]


async def test_a_handler_receives_the_callers_identity(server: Server) -> None:
    server.call("who", {}, {}, role=Role.OPERATOR, uid=7, request_ids=("", "r2"), causes=("story",))
    assert server.results() == [
        ["asker@2", "OPERATOR", "story", "", 7],
        ["asker@2", "OPERATOR", "story", "r2", 7],
    ]


async def test_a_handler_with_kwargs_receives_any_argument(server: Server) -> None:
    server.call("any", {"x": 1}, {"y": [2]})
    assert server.results() == [{"x": 1}, {"y": [2]}]


async def test_removing_a_service_fails_only_its_own_requests(server: Server) -> None:
    server.dispatcher.services["other"] = Service("other", {"wait": server.store.wait})
    server.call("wait", {"key": "a"})
    server.call("later", {"key": "b"}, ids=(2,))
    message = Envelope(Kind.REQUEST, (3,), "asker@2", "other@1", "other.wait", 1)
    server.dispatcher.dispatch(message, codec.encode_item({"key": "c"}))
    await asyncio.sleep(0)
    server.dispatcher.remove_service("store")
    assert [(number, type(error)) for number, _, error in server.responses] == [
        (1, errors.ServiceDied),
        (2, errors.ServiceDied),
    ]
    await asyncio.sleep(0)
    assert [key for key, *_ in server.store.seen] == ["b", "a"]  # The handler was cancelled.
    server.call("wait", {"key": "d"}, ids=(4,))
    assert type(server.responses[-1][2]) is errors.NoService
    server.store.gate.set()
    await wait_until(lambda: len(server.responses) == 4)
    assert server.responses[-1] == (3, Kind.REPLY, "c")


async def test_each_request_starts_from_the_context_of_its_service(server: Server) -> None:
    user = ContextVar[str]("user")

    def plain() -> str:
        return str(user.set("caller").old_value)

    async def awaited() -> str:
        return plain()

    @verb(Role.LOOK, together=Note)
    def batch(requests: Requests[Note]) -> list[str]:
        return [plain()]

    user.set("server")
    server.dispatcher.services["store"] = Service("store", {"plain": plain, "awaited": awaited, "batch": batch})
    user.set("reader")
    for _ in range(2):
        server.call("plain", {}, {}, role=Role.ADMIN)
        server.call("batch", {"text": "a"})
        server.call("awaited", {}, {}, role=Role.ADMIN)
    await wait_until(lambda: len(server.responses) == 10)
    assert server.results() == ["server"] * 10
    assert user.get() == "reader"


def send_to_busy_store(server: Server, keys: str) -> None:
    server.dispatcher.services["store"].max_concurrent = 1
    server.call("wait", *({"key": key} for key in keys), ids=(), role=Role.ADMIN)


async def test_a_call_waits_behind_sends_unless_its_caller_gives_up(server: Server) -> None:
    send_to_busy_store(server, "ab")
    server.call("wait", {"key": "cancelled"}, ids=(1,), role=Role.ADMIN)
    server.call("wait", {"key": "late"}, ids=(2,), role=Role.ADMIN, budget=1e-9)
    server.call("wait", {"key": "c"}, ids=(3,), role=Role.ADMIN, budget=60)
    server.dispatcher.cancel("asker@2", 1)
    server.store.gate.set()
    await wait_until(lambda: len(server.responses) == 3)
    assert [key for key, *_ in server.store.seen] == ["a", "b", "c"]
    outcomes = [(type(error), error.may_have_run) for _, _, error in server.responses[:2]]
    assert outcomes == [(errors.Cancelled, False), (errors.Timeout, False)]


@pytest.mark.parametrize(("limit", "value"), [("MAX_WAITING_REQUESTS", 2), ("MAX_WAITING_BYTES", 15)])
async def test_sends_beyond_the_queue_or_left_in_it_are_logged(
    server: Server, limit: str, value: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(waiting_requests, limit, value)
    send_to_busy_store(server, "abcd")
    assert server.counted == ["bus.overloaded"]
    server.dispatcher.remove_service("store")
    await server.dispatcher.close()
    await asyncio.sleep(0)
    assert [record.args[:2] for record in caplog.records] == [(1, "store.wait"), (3, "store.wait")]


async def test_a_plain_function_that_returns_a_coroutine_is_refused_before_it_is_called(server: Server) -> None:
    called: list[str] = []

    def decorated(key: str) -> Any:
        called.append(key)
        return server.store.chosen(key=key)

    server.dispatcher.services["store"] = Service("store", {"decorated": decorated})
    server.dispatcher.services["store"].max_concurrent = 1
    server.call("decorated", {"key": "a"}, {"key": "b"}, role=Role.ADMIN)
    assert called == ["a"]
    assert not server.responses[0][2].may_have_run
