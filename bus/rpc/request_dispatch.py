"""Dispatch of incoming requests to handlers. Every call gets exactly one response.

A handler returns a result, a coroutine, or a future, which is cheaper because it needs no task. Overload must be
reported before a handler starts, or the caller's retry would repeat its work. A plain function is therefore subject to
the concurrency limit from the first time it returns a future.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import traceback
from collections.abc import Awaitable, Coroutine, Sequence
from functools import partial
from typing import Any

from ...errors import CoveyError, InternalError, NoService, Overloaded, ServiceDied, Timeout, TooLarge
from .. import codec
from ..messages import Header, Kind, Role
from .batching import Outbox
from .deadlines import Deadlines
from .service import Request, Requests, Service, Verb, current_cause, requests_of, role_of

log = logging.getLogger(__name__)

_MACHINES = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EIO, errno.EMFILE, errno.ENFILE, errno.ENOMEM})
"""Errors caused by the host, such as a full disk, rather than by a bug in the handler."""

MOST_ASKED = 1024 * 1024
"""Maximum request size for the read-only role. Decoding millions of small values would stall a service."""

_SHARES = {Role.LOOK: 0.5, Role.OPERATOR: 1.0, Role.ADMIN: 1.0, Role.COMPONENT: 1.5}
"""Each role's share of the concurrency limit, so that users cannot starve components."""

CANCELLED = "the handler was cancelled"
"""Reported to the caller when a handler is cancelled by its own code."""

REPLY = Kind.REPLY  # looking a member up in its enumeration costs as much as a call

_PLAIN = frozenset({type(None), bool, int, float, str, bytes, dict, list, tuple})
"""Result types that are known not to be awaitable."""


Place = int | Sequence[int]
"""The index of a request in its message, or the indexes passed to a batch handler."""


class Serving:
    """Run the requests for the services of one client."""

    def __init__(self, outbox: Outbox) -> None:
        self.services: dict[str, Service] = {}
        self.cluster_id = ""
        """The local cluster. Requests for another are rejected."""
        self._outbox = outbox
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count(1)
        self._waiting: dict[int, tuple[asyncio.Future[Any], Header, Place]] = {}
        self._held = 0  # how many requests that are
        self._deadlines = Deadlines(self._loop, self._waiting, self._late)

    def take(self, header: Header, body: bytes | memoryview) -> None:
        """Handle a request message. Invalid ones get an error but are not logged, since anyone can send them."""
        name = header.destination.partition("@")[0]
        service = self.services.get(name)
        try:
            if service is None:
                raise NoService(f"service '{name}' has stopped")
            verb = service.find(header, self.cluster_id)
            if header.role <= Role.LOOK and (size := codec.unpacked(body, header.compressed)) > MOST_ASKED:
                raise TooLarge(
                    f"request of {size} bytes; the role look is limited to {MOST_ASKED}", "split the request"
                )
            found = verb.read(codec.unpack_body(body, header.compressed), header.count)
        except CoveyError as problem:
            self.refuse(header, problem)
            return
        request_of = requests_of(header) if verb.takes.request else None
        most = int(service.max_concurrent * _SHARES[role_of(header)])
        try:
            if verb.together:
                self._run_together(header, verb, found, most)
                return
            for index, arguments in enumerate(found):
                if isinstance(arguments, CoveyError):
                    self._answer(header, index, arguments)
                    continue
                cause = header.cause(index)
                current_cause.set(cause)
                if verb.waits and self._held >= most:
                    self._answer(header, index, _full(header, most))
                    continue
                self._run(header, index, verb, request_of(index, cause) if request_of else None, arguments, most)
        finally:
            current_cause.set("")  # the loop runs other messages in this same context

    def refuse(self, header: Header, problem: CoveyError) -> None:
        """Fail every request in a message."""
        for index in range(header.count):
            self._answer(header, index, problem)

    def end(self, name: str) -> None:
        """Remove a service, cancel its running handlers and fail their requests."""
        del self.services[name]
        for number, (future, header, place) in list(self._waiting.items()):
            if header.destination.partition("@")[0] == name:
                self._over(number)
                future.cancel()
                problem = ServiceDied(
                    f"the service '{name}' stopped before responding", "the request may have taken effect"
                )
                self._answer(header, place, problem)

    async def close(self) -> None:
        """Cancel the running handlers and wait for them, without responding."""
        self._deadlines.close()
        futures = [future for future, _, _ in self._waiting.values()]
        self._waiting.clear()
        for future in futures:
            future.cancel()
        await asyncio.gather(*futures, return_exceptions=True)

    # --- inside ---------------------------------------------------------------------------------------------

    def _run_together(self, header: Header, verb: Verb, found: list[Any], most: int) -> None:
        """Hand all that a message asks to a verb that takes it together, but for what cannot be read."""
        places = [place for place, each in enumerate(found) if not isinstance(each, CoveyError)]
        if len(places) < len(found):
            for place in sorted(set(range(len(found))) - set(places)):
                self._answer(header, place, found[place])
            found = [found[place] for place in places]
        if verb.waits and self._held + len(places) > most:
            self._answer(header, places, _full(header, most))
        elif places:
            current_cause.set(header.cause(places[0]))
            self._run(header, places, verb, None, Requests(header, places, found), most)

    def _run(
        self, header: Header, place: Place, verb: Verb, request: Request | None, arguments: Any, most: int
    ) -> None:
        try:
            result = verb.run(request, arguments)
        except CoveyError as problem:
            self._answer(header, place, problem)
        except (Exception, asyncio.CancelledError) as problem:  # the second: of something else that it looked at
            self._answer(header, place, _bug(header, problem))
        except BaseException as problem:  # a program or a test is to end: whoever asked hears of it first
            self._answer(header, place, _bug(header, problem))
            raise
        else:
            if type(result) in _PLAIN:
                self._answer(header, place, result)
            elif isinstance(result, asyncio.Future):
                verb.waits = True
                self._follow(header, place, result)
            elif not isinstance(result, Awaitable):
                self._answer(header, place, result)
            elif self._held < most:
                self._follow(header, place, asyncio.ensure_future(result))
            else:  # it has not begun
                self._answer(header, place, _full(header, most))
                if isinstance(result, Coroutine):
                    result.close()

    def _over(self, number: int) -> tuple[asyncio.Future[Any], Header, Place] | None:
        """Wait no more; return what was waited for, if it still was."""
        found = self._waiting.pop(number, None)
        if found:
            self._held -= 1 if isinstance(found[2], int) else len(found[2])
        return found

    def _follow(self, header: Header, place: Place, future: asyncio.Future[Any]) -> None:
        """Answer with what a future comes to, now or when it ends."""
        if future.done():
            self._answer(header, place, _outcome(header, future))
            return
        number = next(self._numbers)
        self._waiting[number] = future, header, place
        self._held += 1 if isinstance(place, int) else len(place)
        future.add_done_callback(partial(self._ended, number, header, place))
        if header.budget > 0:
            self._deadlines.add(number, header.budget)

    def _ended(self, number: int, header: Header, place: Place, future: asyncio.Future[Any]) -> None:
        if self._over(number):
            self._answer(header, place, _outcome(header, future))
            if not self._waiting:  # no other reply can join this batch
                self._outbox.flush()
        elif not future.cancelled():
            _outcome(header, future)  # nobody hears it any more, but a bug is logged

    def _late(self, number: int) -> None:
        waiting = self._over(number)
        assert waiting is not None
        future, header, place = waiting
        future.cancel()
        problem = Timeout(
            f"'{header.topic}' did not finish within {header.budget:.3g} s", "the request may still take effect"
        )
        self._answer(header, place, problem)

    def _answer(self, header: Header, place: Place, result: Any) -> None:
        """Answer a request; or several, each with its part of a list, or all with the same error."""
        if not isinstance(place, int):
            if isinstance(result, CoveyError):
                result = [result] * len(place)
            elif type(result) is not list or len(result) != len(place):
                wrong = TypeError(f"a list with {len(place)} results was expected, not {type(result).__name__}")
                result = [_bug(header, wrong)] * len(place)
            for index, each in zip(place, result, strict=True):
                self._answer(header, index, each)
            return
        number = header.ids[place] if header.ids else 0
        if not number:
            if isinstance(result, CoveyError):  # nobody waits, but the broker counts it
                self._outbox.add(Kind.ERROR, "", header.topic, codec.encode_error(result))
            return
        kind = REPLY
        try:
            if isinstance(result, CoveyError):
                kind, item = Kind.ERROR, codec.encode_error(result)
            else:
                item = codec.encode_item(result)
        except (CoveyError, TypeError, ValueError) as problem:
            error = problem if isinstance(problem, CoveyError) else CoveyError(f"the result cannot be sent: {problem}")
            kind, item = Kind.ERROR, codec.encode_error(error)
        cause = header.causes[place if len(header.causes) > 1 else 0] if header.causes else ""
        self._outbox.add(kind, header.source, header.topic, item, number, cause)


def _full(header: Header, most: int) -> Overloaded:
    return Overloaded(f"{header.destination} is already handling {most} requests", "try again later")


def _outcome(header: Header, future: asyncio.Future[Any]) -> Any:
    """Return what a future came to: its result, or an error that can be told."""
    problem = RuntimeError(CANCELLED) if future.cancelled() else future.exception()
    if problem is None:
        return future.result()
    return problem if isinstance(problem, CoveyError) else _bug(header, problem)


def _bug(header: Header, problem: BaseException) -> CoveyError:
    if isinstance(problem, OSError) and problem.errno in _MACHINES:
        log.error("%s failed: %s", header.topic, problem)
        return CoveyError(
            f"'{header.topic}' failed: {problem}", "check the host's disk, memory and file limits, then retry"
        )
    log.error("%s failed", header.topic, exc_info=problem)
    frames = traceback.extract_tb(problem.__traceback__)
    where = f" ({frames[-1].name}, line {frames[-1].lineno})" if frames else ""
    return InternalError(
        f"'{header.topic}' failed: {type(problem).__name__}: {problem}{where}",
        "this is a bug; the service's log has the traceback",
    )
