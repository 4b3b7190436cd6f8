"""An HTTP server on loopback that records the requests of webhooks."""

import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple


class ReceivedRequest(NamedTuple):
    path: str
    headers: Message
    body: bytes
    status: int


class Receiver(ThreadingHTTPServer):
    """Responds with `status`, or by calling `respond` if that is set."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.server_port}"
        self.status = 200
        self.respond: Callable[[BaseHTTPRequestHandler], object] | None = None
        self.requests: list[ReceivedRequest] = []

    def accepted(self) -> list[Any]:
        """Return the JSON bodies of the requests that succeeded."""
        return [json.loads(request.body) for request in self.requests if request.status == 200]


class _Handler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        body, status = self.rfile.read(int(self.headers.get("Content-Length", 0))), self.server.status
        self.server.requests.append(ReceivedRequest(self.path, self.headers, body, status))
        with suppress(OSError):
            if self.server.respond is not None:
                self.server.respond(self)
            else:
                self.send_response(status, f"echo {self.path}")
                self.end_headers()

    do_GET = do_CONNECT = do_POST

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def http_receiver(tls: ssl.SSLContext | None = None) -> Iterator[Receiver]:
    """Serve requests in a thread."""
    with Receiver(tls) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
