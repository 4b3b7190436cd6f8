"""The HTTP server: access checks, security headers, static files and the process's lifetime."""

import asyncio
import os
import signal
import ssl
from collections.abc import Callable
from importlib import resources
from pathlib import Path
from typing import Any

import click
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware
from covey.cli.core.options import Settings
from covey.cli.core.output import print_warning
from covey.components.system.hangup import sighup_reloads
from covey.errors import CoveyError, Denied, NotFound

from .access import Access, Address
from .api import LiveApi, RecordingApi
from .certificate import Certificate
from .connection import Connection
from .responses import error_response
from .traffic import Recording

HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "Server": "covey",
    "X-Content-Type-Options": "nosniff",
}

TOKEN_HEADER = "X-Covey-Token"
"""Carries the token where a proxy uses the Authorization header for its own login."""

SHUTDOWN_SECONDS = 1.0
"""How long requests may go on at a shutdown, and how long they then have to clean up."""

_TYPES = {".css": "text/css", ".html": "text/html", ".js": "text/javascript", ".svg": "image/svg+xml"}


async def serve(
    settings: Settings,
    access: Access,
    tls: Certificate | None,
    recording: Path | None,
    ready: Callable[[Address], None],
) -> None:
    """Serve until SIGINT or SIGTERM. It fails at once without a daemon, but outlives one that stops later."""
    root = click.get_current_context().find_root().command
    assert isinstance(root, click.Group)
    if sighup_reloads():
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, tls.reload if tls else lambda: None)
    connection = Connection(settings)
    api = RecordingApi(Recording(recording)) if recording else LiveApi(connection, root)
    runner = web.AppRunner(application(access, api.routes()), access_log=None, shutdown_timeout=SHUTDOWN_SECONDS)
    await runner.setup()
    try:
        if recording is None:
            await connection.session(10.0)
        await _listen(runner, access.address, tls.context if tls else None)
        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        if not access.loopback and tls is None:
            print_warning("the token and all data cross the network unencrypted; use --tls-cert")
        ready(Address(access.address.host, runner.addresses[0][1]))
        await stop.wait()
    finally:
        await runner.cleanup()
        await connection.close()


async def _listen(runner: web.AppRunner, address: Address, tls: ssl.SSLContext | None) -> None:
    try:
        await web.TCPSite(runner, address.host, address.port, ssl_context=tls).start()
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
        raise CoveyError(f"cannot listen on {address}: {reason}", "choose another address with --listen") from None


def application(access: Access, routes: list[web.RouteDef]) -> web.Application:
    """Return the application that serves the page and the API's routes."""
    files = {file.name: file.read_bytes() for file in (resources.files(__package__) / "static").iterdir()}

    async def static(request: web.Request) -> web.Response:
        name = request.match_info.get("name", "index.html")
        if name not in files:
            raise NotFound(f"there is no {request.path}")
        return web.Response(body=files[name], content_type=_TYPES[Path(name).suffix], charset="utf-8")

    async def add_headers(request: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(HEADERS)

    requests = _OpenRequests()
    app = web.Application(middlewares=[requests.track, _guard(access)])
    app.on_shutdown.append(requests.end_all)
    app.add_routes([web.get("/", static), web.get("/static/{name}", static), *routes])
    app.on_response_prepare.append(add_headers)
    return app


class _OpenRequests:
    """Ends the requests before aiohttp would. It logs an InvalidStateError if one ends just as its timeout expires."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    @web.middleware
    async def track(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Record a request's task, which lasts until the response is sent."""
        if task := asyncio.current_task():
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return await handler(request)

    async def end_all(self, app: web.Application) -> None:
        """Wait briefly for the requests, and cancel those that go on, such as streams."""
        while self._tasks:
            _, running = await asyncio.wait(self._tasks, timeout=SHUTDOWN_SECONDS)
            for task in running:
                task.cancel()


def _offered_tokens(request: web.Request) -> list[str]:
    scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
    bearer = credentials if scheme.lower() == "bearer" else ""
    return [request.headers.get(TOKEN_HEADER, ""), bearer]


def _challenge(request: web.Request, response: web.StreamResponse) -> web.StreamResponse:
    """Ask for the token. A browser that has logged in to a proxy gets no 401, which would end that login."""
    logged_in = request.headers.get("Authorization", "").lower().startswith("basic ")
    if not (logged_in and "X-Requested-With" in request.headers):
        response.set_status(401)
    response.headers["WWW-Authenticate"] = 'Bearer realm="covey"'
    return response


def _guard(access: Access) -> Middleware:
    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        host = request.headers.get("Host")
        if not (access.accepts(host) if host is not None else request.path == "/healthz"):
            return error_response(Denied("this Host header is not allowed", "add the name with --allow-host"))
        # The page and its static files hold no data. A browser needs them to send the token.
        public = request.path in ("/", "/healthz") or request.match_info.get("name") is not None
        if not public and request.headers.get("Sec-Fetch-Site", "none") not in ("none", "same-origin"):
            return error_response(Denied("other sites cannot use this API"))
        if not public and not any(map(access.is_token, _offered_tokens(request))):
            hint = "open the URL that `covey web` printed, or send the header `Authorization: Bearer TOKEN`"
            denied = Denied("the token is missing or wrong", hint)
            return _challenge(request, error_response(denied))
        try:
            return await handler(request)
        except CoveyError as denied:
            return error_response(denied)

    return guard
