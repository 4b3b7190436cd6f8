"""Steady HTTP requests to each Debian host, and a receiver for webhooks, at another address on the hosts' network.

A child process does both in the client's network namespace, and prints what it sees as lines of JSON.
"""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from support.nodes.debian_hosts import CLIENT_ADDRESS, DebianHost

WEBHOOK_PORT = 8080
WEBHOOK_URL = f"http://{CLIENT_ADDRESS}:{WEBHOOK_PORT}/"
REQUEST_INTERVAL_SECONDS = 0.05
REQUEST_TIMEOUT_SECONDS = 5.0


class Response(NamedTuple):
    """`time` is that of `time.monotonic`. `status` is 0 if the request failed, and `body` is then the error."""

    address: str
    time: float
    status: int
    body: str


class Observations:
    """What the clients and the receiver have seen since the last `clear`."""

    def __init__(self) -> None:
        self.alerts: list[Any] = []
        self._responses: list[Response] = []

    def clear(self) -> None:
        self.alerts, self._responses = [], []

    def all_responses(self) -> list[Response]:
        return list(self._responses)

    def responses(self, host: DebianHost) -> list[Response]:
        return [response for response in self._responses if response.address == host.address]

    def outages(self) -> list[float]:
        """Return the length in seconds of each series of failed requests to the only address."""
        served = [index for index, each in enumerate(self._responses) if each.status == 200]
        gaps = [(before, after) for before, after in pairwise(served) if after > before + 1]
        return [self._responses[after].time - self._responses[before].time for before, after in gaps]

    def failures(self, host: DebianHost) -> list[Response]:
        return [response for response in self.responses(host) if response.status != 200]

    def is_serving(self, host: DebianHost, body: str) -> bool:
        """Return whether the last requests all got this body. Old workers may answer for a moment after a reload."""
        return [(each.status, each.body) for each in self.responses(host)[-10:]] == [(200, body)] * 10

    def read(self, lines: Iterator[str]) -> None:
        for event in map(json.loads, lines):
            if isinstance(event, dict):
                self.alerts.append(event)
            else:
                self._responses.append(Response(*event))


@contextmanager
def web_clients(
    hosts: list[DebianHost], port: int, path: str, address: str = "", server_name: str = ""
) -> Iterator[Observations]:
    """Request a path from each host, or else from `address`, and receive webhooks at `WEBHOOK_URL`.

    `server_name` selects a virtual host.
    """
    command = [*hosts[0].enter_client, sys.executable, "-m", __name__, str(port), path, server_name]
    command += [address] if address else [host.address for host in hosts]
    observations, pipe = Observations(), subprocess.PIPE
    with subprocess.Popen(command, cwd=Path(__file__).parents[2], stdin=pipe, stdout=pipe, text=True) as child:
        reader = threading.Thread(target=observations.read, args=(child.stdout,))
        reader.start()
        try:
            yield observations
        finally:
            child.kill()
            reader.join()


_output_lock = threading.Lock()


def _print(event: object) -> None:
    with _output_lock:
        print(json.dumps(event), flush=True)


class _WebhookHandler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        _print(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response_only(204)
        self.end_headers()


def _request_for_ever(address: str, port: int, path: str, server_name: str) -> None:
    headers = {"Host": server_name} if server_name else {}
    while True:
        with closing(HTTPConnection(address, port, timeout=REQUEST_TIMEOUT_SECONDS)) as connection:
            try:
                connection.request("GET", path, headers=headers)
                response = connection.getresponse()
                status, body = response.status, response.read().decode().strip()
            except (OSError, HTTPException) as error:
                status, body = 0, repr(error)
        _print(Response(address, time.monotonic(), status, body))
        time.sleep(REQUEST_INTERVAL_SECONDS)


def main(port: str, path: str, server_name: str, *addresses: str) -> None:
    receiver = ThreadingHTTPServer((CLIENT_ADDRESS, WEBHOOK_PORT), _WebhookHandler)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    for address in addresses:
        threading.Thread(target=_request_for_ever, args=(address, int(port), path, server_name), daemon=True).start()
    sys.stdin.read()  # This returns when the test's process has ended.


if __name__ == "__main__":
    main(*sys.argv[1:])
