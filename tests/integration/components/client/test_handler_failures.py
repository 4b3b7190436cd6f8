"""A handler's failure is logged once, at the level that it deserves, and with the handler's context variables."""

import asyncio
import logging
import threading
from contextlib import contextmanager, suppress
from contextvars import ContextVar

import covey
import msgspec
import pytest
from support.bus.local_broker import local
from support.waiting import block_until, wait_until

__all__ = ["local"]  # a fixture

order = ContextVar("order", default=None)


class NoArguments(msgspec.Struct):
    pass


class Passing(covey.Middleware):
    @contextmanager
    def incoming(self, message):
        yield


@pytest.fixture
def logged(caplog, monkeypatch):
    """The level and the current `order` of each record about a handler."""
    records = []

    def note(record):
        records.append((record.levelname, order.get()))

    for module in ("handler_errors", "handler_threads"):
        logger = logging.getLogger(f"covey.bus.rpc.services.{module}")
        caplog.set_level("DEBUG", logger.name)
        monkeypatch.setattr(logger, "filters", [note])
    return records


@pytest.mark.parametrize("middleware", [[], [Passing()]])
@pytest.mark.parametrize("form", ["plain", "coroutine", "thread"])
@pytest.mark.parametrize(
    ("error", "operation", "level"),
    [
        (KeyError, "call", "ERROR"),
        (KeyError, "send", "ERROR"),
        (covey.Refused, "call", "DEBUG"),
        (covey.Refused, "send", "WARNING"),
    ],
)
async def test_an_exception_is_logged_once(local, logged, middleware, form, error, operation, level):
    def fail():
        order.set(17)
        raise error("no")

    async def fail_later():
        fail()

    def blocking_program():
        with covey.connect_sync(local.folder, middleware=middleware) as bus, bus.serve("shop", {"order": fail}):
            with suppress(covey.CoveyError):
                getattr(bus, operation)("shop", "order")
            block_until(lambda: logged)

    if form == "thread":
        await asyncio.to_thread(blocking_program)
    else:
        local.bus.middleware = middleware
        async with local.bus.serve("shop", {"order": fail if form == "plain" else fail_later}):
            with suppress(covey.CoveyError):
                await getattr(local.bus, operation)("shop", "order")
            await wait_until(lambda: logged)
    assert logged == [(level, 17)]


@pytest.mark.parametrize("middleware", [[], [Passing()]])
@pytest.mark.parametrize("form", ["plain", "coroutine", "future", "batch", "thread"])
@pytest.mark.parametrize(
    ("result", "operation", "level"),
    [(covey.Refused("no"), "call", "DEBUG"), (covey.Refused("no"), "send", "WARNING"), (2**70, "call", "ERROR")],
)
async def test_a_returned_error_or_an_unsendable_result_is_logged_once(
    local, logged, middleware, form, result, operation, level
):
    def plain():
        order.set(17)
        return result

    async def coroutine():
        return plain()

    def future():
        order.set(17)
        return asyncio.create_task(coroutine())

    @covey.verb(together=NoArguments)
    def batch(requests):
        return [plain()]

    def blocking_program():
        with covey.connect_sync(local.folder, middleware=middleware) as bus, bus.serve("shop", {"order": plain}):
            with suppress(covey.CoveyError):
                getattr(bus, operation)("shop", "order")
            block_until(lambda: logged)

    if form == "thread":
        await asyncio.to_thread(blocking_program)
    else:
        handlers = {"plain": plain, "coroutine": coroutine, "future": future, "batch": batch}
        local.bus.middleware = middleware
        async with local.bus.serve("shop", {"order": handlers[form]}):
            with suppress(covey.CoveyError):
                await getattr(local.bus, operation)("shop", "order")
            await wait_until(lambda: logged)
    assert logged == [(level, 17)]


@pytest.mark.parametrize("service", ["shop", "missing"])
async def test_a_handler_that_is_too_slow_or_whose_call_fails_is_a_warning(local, logged, service):
    async def handle():
        order.set(17)
        await local.bus.call(service, "ping")
        await asyncio.Event().wait()

    async with local.bus.serve("shop", {"order": handle}):
        with pytest.raises(covey.CoveyError):
            await local.bus.call("shop", "order", timeout=0.3)
        await wait_until(lambda: logged)
    assert logged == [("WARNING", 17)]


@pytest.mark.parametrize("shared", [False, True])
async def test_a_thread_that_fails_after_its_caller_gave_up_is_logged(local, logged, shared):
    released = threading.Event()

    def fail():
        order.set(17)
        released.wait()
        raise KeyError

    def program():
        with covey.connect_sync(local.folder) as bus, bus.serve("shop", {"order": fail}, shared=shared):
            with pytest.raises(covey.Timeout):
                bus.call("shop", "order", timeout=0.3)
            block_until(lambda: logged)
            released.set()
            block_until(lambda: len(logged) > 1)

    await asyncio.to_thread(program)
    assert logged[1:] == [("ERROR", 17)]
