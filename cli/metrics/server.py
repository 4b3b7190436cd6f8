"""The exporter's HTTP server."""

import gzip
import re
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple
from urllib.parse import unquote

CLIENT_TIMEOUT_SECONDS = 30.0
"""Time after which a client that neither sends nor receives is disconnected."""

MAX_CONCURRENT_SCRAPES = 8
"""Each scrape makes the daemon list its resources, and anybody who can reach the port can start one.

Health checks have as many slots of their own, so that slow scrapes do not take a node out of a load balancer."""

_HEALTH_ROUTE = re.compile(r"/failover/([^/]+)/(primary|replica)(\?.*)?")

_HEALTH_WORD = re.compile(
    r"[^a-z](primary|master|leader|replicas?|secondary|slave|standby|read[-_]?(only|write)|a?sync(hronous)?|quorum"
    r"|health[yz]?|health[-_]?check|livez?|liveness|readyz?|readiness)$"
)
"""The last words of the health checks of other programs, such as Patroni."""


class Role(NamedTuple):
    """The role of this node's instance, as `covey failover ls` names it, and whether it is known to serve clients."""

    name: str
    serves: bool


UNKNOWN_ROLE = Role("unknown", serves=False)


def _looks_like_health_check(target: str) -> bool:
    """Return whether a load balancer may have sent a request. It would take the metrics for a healthy node."""
    path = unquote(target.partition("?")[0]).lower().rstrip("/")
    return path.startswith("/failover") or _HEALTH_WORD.search(path) is not None


class MetricsServer(ThreadingHTTPServer):
    """Serves `read_role` under /failover, and `render` at most other paths. Raises OSError if it cannot listen."""

    def __init__(self, host: str, port: int, render: Callable[[], str], read_role: Callable[[str], Role]) -> None:
        self.render = render
        self.read_role = read_role
        self.check_slots = threading.Semaphore(MAX_CONCURRENT_SCRAPES)
        self.scrape_slots = threading.Semaphore(MAX_CONCURRENT_SCRAPES)
        self.address_family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        super().__init__((host, port), _Handler)


class _Handler(BaseHTTPRequestHandler):
    server: MetricsServer
    timeout = CLIENT_TIMEOUT_SECONDS

    def handle(self) -> None:
        with suppress(ConnectionError):  # Prometheus disconnects at its own timeout.
            super().handle()

    def do_GET(self) -> None:
        if route := _HEALTH_ROUTE.fullmatch(self.path):
            self._send_health(unquote(route[1]), route[2])
        elif _looks_like_health_check(self.path):
            self.send_error(HTTPStatus.NOT_FOUND, explain="use /failover/NAME/primary or /failover/NAME/replica")
        elif self.command == "GET":
            self._send_metrics()
        else:  # HAProxy's default check is `OPTIONS /`, which must not succeed on every node.
            self.send_error(HTTPStatus.NOT_IMPLEMENTED, explain="only the health routes support this method")

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_OPTIONS(self) -> None:
        self.do_GET()

    def _send_health(self, service: str, wanted: str) -> None:
        """The header lets a load balancer end the sessions on a former primary, and keep them while covey restarts."""
        role = UNKNOWN_ROLE
        if self.server.check_slots.acquire(blocking=False):
            try:
                role = self.server.read_role(service)
            finally:
                self.server.check_slots.release()
        self.send_response(HTTPStatus.OK if role == Role(wanted, serves=True) else HTTPStatus.SERVICE_UNAVAILABLE)
        self.send_header("Covey-Role", role.name)
        self.send_header("Cache-Control", "no-store")
        self.send_header("Content-Length", "0")
        self.end_headers()

    def _send_metrics(self) -> None:
        if not self.server.scrape_slots.acquire(blocking=False):
            self.send_error(HTTPStatus.SERVICE_UNAVAILABLE, explain=f"{MAX_CONCURRENT_SCRAPES} scrapes are running")
            return
        try:
            body = self.server.render().encode()
        finally:
            self.server.scrape_slots.release()
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        if "gzip" in self.headers.get("Accept-Encoding", ""):
            body = gzip.compress(body, compresslevel=1)
            self.send_header("Content-Encoding", "gzip")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Do not log each scrape."""
