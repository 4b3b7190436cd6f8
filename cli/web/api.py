"""The handlers of `/api/…` and `/healthz`, for a live cluster and for a recording."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import click
from aiohttp import web
from covey.cli.core.node_names import require_node
from covey.cli.core.session import Session
from covey.components.interfaces.registry import Consistency
from covey.components.operations.node_numbers import node_number
from covey.errors import NotFound, UsageError

from . import traffic
from .configuration import describe_version
from .connection import Connection
from .kept_rows import decode_facts
from .paging import browse, whole_number
from .queries import COMMANDS, run_command
from .responses import Slots, event_stream, json_response
from .status import STATUS_INTERVAL_SECONDS, Status
from .tap_views import BatchView

MAX_QUERIES = 32
MAX_PAGES = 64
MAX_TAPS = 8
"""Concurrent live taps. A page that attaches anew has two for a moment."""

MAX_SEARCHES = 4
"""Concurrent searches of the flight recorders, or of a recording."""


class LiveApi:
    """The API of a running cluster."""

    def __init__(self, connection: Connection, root: click.Group) -> None:
        self._connection = connection
        self._root = root
        self._status = Status(connection)
        self._queries = Slots("requests", MAX_QUERIES)
        self._pages = Slots("pages", MAX_PAGES)
        self._tap_slots = Slots("taps", MAX_TAPS)
        self._searches = Slots("searches", MAX_SEARCHES)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/healthz", self._health),
            web.get("/api", self._index),
            web.get("/api/", self._index),
            web.get("/api/events", self._events, allow_head=False),
            web.get("/api/tap", self._tap, allow_head=False),
            web.get("/api/recent", self._recent),
            web.post("/api/match", self._match),
            web.get("/api/trace", self._trace),
            web.get("/api/registry/browse", self._browse),
            web.get("/api/cluster/changes", self._changes),
            web.get("/api/resource/declaration", self._declaration),
            web.get("/api/{command:.+}", self._command),
        ]

    async def _health(self, request: web.Request) -> web.Response:
        """Report health without a reason, because this route needs no token."""
        stale = (await self._status.current())["stale"]
        return json_response({"status": "unavailable" if stale else "ok"}, 503 if stale else 200)

    async def _index(self, request: web.Request) -> web.Response:
        paths = [f"/api/{noun}/{verb}".rstrip("/") for noun, verbs in COMMANDS.items() for verb in verbs]
        return json_response({"recording": None, "commands": paths})

    async def _command(self, request: web.Request) -> web.Response:
        path = request.match_info["command"].rstrip("/")
        with self._queries.take():
            return json_response(await run_command(self._connection, self._root, path, _query(request)))

    async def _browse(self, request: web.Request) -> web.Response:
        parameters = {"prefix": "/", "after": "", "search": "", "consistency": "linear"} | _query(request)
        if parameters["consistency"] not in ("linear", "stale"):
            raise UsageError("consistency must be linear or stale")
        consistency: Consistency = "stale" if parameters["consistency"] == "stale" else "linear"

        async def work(session: Session) -> dict[str, Any]:
            page = await browse(session, parameters["prefix"], parameters["after"], consistency, parameters["search"])
            return session.envelope("web.browse").wrap(page)

        return await self._run(self._queries, 10.0, work)

    async def _changes(self, request: web.Request) -> web.Response:
        if not (version := whole_number(_query(request), "version", 0)):
            raise UsageError("the parameter 'version' is required", "/api/cluster/history lists the versions")
        return await self._run(self._queries, 60.0, lambda session: describe_version(session, version))

    async def _declaration(self, request: web.Request) -> web.Response:
        parameters = _query(request)
        if parameters.keys() != {"class", "id", "node"}:
            raise UsageError("the parameters must be 'class', 'id' and 'node'", "see /api/resource/ls")

        async def work(session: Session) -> dict[str, Any]:
            node = await node_number(session, parameters["node"])
            await require_node(session, node)
            found = await session.resources(node=node).declaration(cls=parameters["class"], resource=parameters["id"])
            return session.envelope("web.declaration").wrap(found)

        return await self._run(self._queries, 10.0, work)

    async def _trace(self, request: web.Request) -> web.Response:
        cause = _cause(request)
        return await self._run(self._searches, 60.0, lambda session: traffic.live_trace(session, cause))

    async def _recent(self, request: web.Request) -> web.Response:
        view, arguments = self._prepare_tap(request)
        node = request.query.get("node")
        return await self._run(self._searches, 60.0, lambda session: traffic.recent(session, view, arguments, node))

    async def _match(self, request: web.Request) -> web.Response:
        """Return which of the page's rows match a search. It is a POST only because of its size."""
        view, _ = _search(request).prepare()
        with self._queries.take():
            return json_response({"data": view.match_kept_rows(decode_facts(await request.read()))})

    def _prepare_tap(self, request: web.Request) -> tuple[BatchView, dict[str, Any]]:
        view, arguments = _search(request).prepare()
        view.is_hidden_trace = self._connection.is_own_trace
        return view, arguments

    async def _run(self, slots: Slots, timeout: float, work: Callable[[Session], Awaitable[Any]]) -> web.Response:
        with slots.take():
            return json_response(await self._connection.run(timeout, work))

    async def _events(self, request: web.Request) -> web.StreamResponse:
        async def produce(send: traffic.Send) -> None:
            while True:
                await send("status", await self._status.current())
                await asyncio.sleep(STATUS_INTERVAL_SECONDS)

        with self._pages.take():
            return await event_stream(request, produce)

    async def _tap(self, request: web.Request) -> web.StreamResponse:
        """Stream a live tap. Each batch also has the status, so that a page needs no second stream."""
        view, arguments = self._prepare_tap(request)

        async def produce(send: traffic.Send) -> None:
            async def send_with_status(event: str, batch: dict[str, Any]) -> None:
                await send(event, batch | await self._status.current())

            session = await self._connection.session(10.0)
            await traffic.follow(session, view, arguments, request.query.get("node"), send_with_status)

        with self._tap_slots.take():
            return await event_stream(request, produce)


class RecordingApi:
    """The API of a recording."""

    def __init__(self, recording: traffic.Recording) -> None:
        self._recording = recording
        self._readers = Slots("searches", MAX_SEARCHES)

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/healthz", self._health),
            web.get("/api", self._index),
            web.get("/api/", self._index),
            web.get("/api/recording", self._page),
            web.get("/api/trace", self._trace),
            web.get("/api/{command:.+}", self._command),
        ]

    async def _health(self, request: web.Request) -> web.Response:
        return json_response({"status": "ok"})

    async def _index(self, request: web.Request) -> web.Response:
        return json_response({"recording": self._recording.path.name, "commands": []})

    async def _command(self, request: web.Request) -> web.Response:
        raise NotFound("this console shows a recording, not a cluster", "use /api/recording or /api/trace")

    async def _page(self, request: web.Request) -> web.Response:
        offset = whole_number(_query(request), "offset", 0)
        with self._readers.take():
            page = await self._recording.page(_search(request), offset)
        return json_response({"data": page, "warnings": page.pop("warnings")})

    async def _trace(self, request: web.Request) -> web.Response:
        with self._readers.take():
            return json_response(await self._recording.trace(_cause(request)))


def _query(request: web.Request) -> dict[str, str]:
    """Return the query parameters; raises UsageError for a repeated one."""
    for name in request.query:
        if len(request.query.getall(name)) > 1:
            raise UsageError(f"the parameter {name!r} is given more than once")
    return dict(request.query)


def _search(request: web.Request) -> traffic.Search:
    parameters = _query(request)
    flags = {name for name, value in parameters.items() if value.lower() not in ("false", "0", "no")}
    return traffic.Search(parameters.get("filter", ""), "payload" in flags, "hide_routine" in flags, "brief" in flags)


def _cause(request: web.Request) -> str:
    if not (cause := _query(request).get("cause")):
        raise UsageError("the parameter 'cause' is required", "it is the trace id of a message or log line")
    return cause
