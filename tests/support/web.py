"""Runs `covey web` for tests, and provides a controller whose texts look like markup."""

import http.client
import json
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

from .nodes.fake_packages import put_package

TIMEOUT_SECONDS = 60.0
MARKUP = "<script>alert(1)</script><img src=x onerror=alert(2)>"
SECRET = "correct-horse-battery"

CHROMIUM_FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
]

_DESCRIPTION = f"""\
covey: 2
controller: lamps
classes:
  Lamp:
    version: 1
    summary: A lamp {MARKUP}
    key: [Name]
    attributes:
      Name: {{type: string, kind: persistent, summary: Its name.}}
      Pin: {{type: string, kind: persistent, writable: true, sensitive: true, default: "", summary: Its code.}}
      Memory: {{type: uint64, unit: By, kind: persistent, summary: Its memory.}}
      Label: {{type: string, kind: persistent, writable: true, default: "", summary: Its label.}}
      Running: {{type: bool, kind: dynamic, summary: Whether it is on.}}
      Power: {{type: float64, unit: W, kind: dynamic, summary: What it draws.}}
    actions:
      Blink: {{summary: Blink it., arguments: {{Times: {{type: uint32}}}}}}
      Start: {{summary: Switch it on.}}
      Stop: {{summary: Switch it off.}}
    poll: {{every: 1m}}
"""

_CODE = f"""\
import logging
import covey

class Lamps(covey.Controller):
    description = "lamps.yaml"
    labels = {{}}

    def discover(self):
        logging.getLogger("lamps").warning({MARKUP!r})
        for name in [{MARKUP!r}, *(f"lamp-{{index:02}}" for index in range(1, 60))]:
            label = self.labels.get((self.node.name, name), "")
            yield covey.Found("Lamp", key={{"Name": name}}, Memory=2**20, Label=label)

    def read(self, resource):
        name = resource.key["Name"]
        if name == "lamp-01":
            raise covey.Failed("the bulb is missing")
        return {{"Running": False, "Power": float(name[5:]) if name.startswith("lamp") else 0.5}}

    def set(self, resource, values):
        if "<" in values.get("Label", ""):
            raise covey.Failed({MARKUP!r} + " is no label")
        if "Label" in values:
            self.labels[self.node.name, resource.key["Name"]] = values["Label"]
        return values

    @covey.action("Lamp", "Start")
    def start(self, resource):
        return {{}}

    @covey.action("Lamp", "Stop")
    def stop(self, resource):
        return {{}}

    @covey.action("Lamp", "Blink")
    def blink(self, resource, *, Times):
        return {{}}
"""


def install_lamps(site: Path) -> None:
    """Install the controller `lamps`, and one named `broken` that cannot be imported."""
    files = {
        "covey_lamps/__init__.py": _CODE,
        "covey_lamps/lamps.yaml": _DESCRIPTION,
        "covey_broken.py": f"raise ImportError({MARKUP!r})",
    }
    put_package(site, "covey-lamps", files, {"lamps": "covey_lamps:Lamps", "broken": "covey_broken:Broken"})


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    text: str

    @property
    def json(self) -> Any:
        return json.loads(self.text)


@dataclass
class Console:
    """A running `covey web`. `ready` is the line that it printed."""

    process: subprocess.Popen[str]
    ready: dict[str, Any]

    @property
    def url(self) -> str:
        """The URL with the token."""
        return str(self.ready["url"])

    @property
    def url_without_token(self) -> str:
        return self.url.partition("#")[0]

    @contextmanager
    def open(
        self,
        path: str,
        token: bool = True,
        headers: dict[str, str] | None = None,
        tls: ssl.SSLContext | None = None,
        method: str = "GET",
        **parameters: Any,
    ) -> Iterator[http.client.HTTPResponse]:
        """Send a request and yield the unread response."""
        address = self.ready["listen"]
        connection = (
            http.client.HTTPSConnection(address, timeout=TIMEOUT_SECONDS, context=tls)
            if tls
            else http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
        )
        bearer = {"Authorization": f"Bearer {self.ready['token']}"} if token else {}
        with closing(connection):
            target = f"{path}?{urlencode(parameters)}" if parameters else path
            connection.request(method, target, headers=bearer | (headers or {}))
            with connection.getresponse() as response:
                yield response

    def get(self, path: str, **options: Any) -> Response:
        """Fetch a path. Keywords other than those of `open` are query parameters."""
        with self.open(path, **options) as response:
            return Response(response.status, response.headers, response.read().decode())


def events(response: http.client.HTTPResponse) -> Iterator[Any]:
    """Yield the data of server-sent events."""
    return (json.loads(line[6:]) for line in response if line.startswith(b"data: "))


@contextmanager
def running_console(*words: str, listen: str = "127.0.0.1:0", user: str | None = None) -> Iterator[Console]:
    """Run `covey web WORDS…`, and check that it stops cleanly."""
    command = [sys.executable, "-m", "covey.cli", "web", "--listen", listen, *words]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, user=user
    ) as process:
        assert process.stdout is not None
        try:
            line = process.stdout.readline()
            assert line, process.communicate()[1]
            yield Console(process, json.loads(line))
            process.terminate()
            errors = process.communicate(timeout=TIMEOUT_SECONDS)[1]
        finally:
            process.kill()
    assert process.returncode == 0 and "Traceback" not in errors, errors
