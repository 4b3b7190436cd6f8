"""The exporter's HTTP server."""

from __future__ import annotations

import gzip
import re
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote

CLIENT_TIMEOUT_SECONDS = 30.0
"""Time after which a client that neither sends nor receives is disconnected."""

MAX_CONCURRENT_SCRAPES = 8
"""Each scrape makes the daemon list its resources, and anybody who can reach the port can start one.

Health checks have as many slots of their own, so that slow scrapes do not take a node out of a load balancer."""

_HEALTH_ROUTE = re.compile(r"/failover/([^/]+)/(primary|replica)(\?.*)?")


class MetricsServer(ThreadingHTTPServer):
    """Serves `check_role` under /failover, and `render` at any other path. Raises OSError if it cannot listen."""

    def __init__(self, host: str, port: int, render: Callable[[], str], check_role: Callable[[str, str], bool]) -> None:
        self.render, self.check_role = render, check_role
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
        elif self.path.startswith("/failover"):  # A load balancer would take the metrics for a healthy node.
            self.send_error(HTTPStatus.NOT_FOUND, explain="use /failover/NAME/primary or /failover/NAME/replica")
        else:
            self._send_metrics()

    def _send_health(self, service: str, role: str) -> None:
        status = HTTPStatus.SERVICE_UNAVAILABLE
        if self.server.check_slots.acquire(blocking=False):
            try:
                if self.server.check_role(service, role):
                    status = HTTPStatus.OK
            finally:
                self.server.check_slots.release()
        self.send_response(status)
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
