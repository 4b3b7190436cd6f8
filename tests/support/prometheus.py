"""Exporters, Prometheus with the example's rules, Alertmanager and an HTTP receiver, all on loopback."""

import json
import socket
import subprocess
import sys
import threading
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import yaml
from covey.testing import Cluster

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "prometheus"
PROGRAMS = ("prometheus", "prometheus-alertmanager", "promtool")


class Receiver:
    """Records the path and the JSON body of each POST. While it is stopped, connections are refused."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, Any]] = []
        self.address = _unused_address()
        self._server: ThreadingHTTPServer | None = None

    def start(self) -> None:
        requests = self.requests

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                requests.append((self.path, json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        if self._server is None:
            self._server = ThreadingHTTPServer(("127.0.0.1", int(self.address.partition(":")[2])), Handler)
            threading.Thread(target=self._server.serve_forever).start()

    def stop(self) -> None:
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()
            self._server = None

    def bodies(self, path: str) -> list[Any]:
        return [body for received_path, body in list(self.requests) if received_path == path]


class Prometheus:
    """A client of Prometheus's API."""

    def __init__(self, address: str) -> None:
        self._address = address

    def query(self, expression: str) -> list[dict[str, str]]:
        """Return the labels of each series in the result, or nothing while Prometheus starts."""
        url = f"http://{self._address}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
        try:
            with urllib.request.urlopen(url, timeout=30) as response:
                return [series["metric"] for series in json.load(response)["data"]["result"]]
        except OSError:
            return []


@contextmanager
def monitoring(cluster: Cluster, directory: Path, webhook_url: str) -> Iterator[Prometheus]:
    """Monitor a cluster. The example's addresses and intervals are replaced, but its rules run unchanged."""
    prometheus, alertmanager = _unused_address(), _unused_address()
    exporters = {node: _unused_address() for node in cluster}

    config = yaml.safe_load((EXAMPLE / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "5s", "evaluation_interval": "1s"}
    config["rule_files"] = [str(EXAMPLE / name) for name in config["rule_files"]]
    config["alerting"]["alertmanagers"][0]["static_configs"][0]["targets"] = [alertmanager]
    (group,) = config["scrape_configs"][0]["static_configs"]
    config["scrape_configs"][0]["static_configs"] = [
        {"targets": [address], "labels": group["labels"] | {"instance": node.name}}
        for node, address in exporters.items()
    ]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    # Each alert is a group of its own, because a group's notification repeats its recently resolved alerts.
    routing = {
        "route": {"receiver": "test", "group_by": ["..."], "group_wait": "1s", "group_interval": "2s"},
        "receivers": [{"name": "test", "webhook_configs": [{"url": webhook_url}]}],
    }
    (directory / "alertmanager.yml").write_text(yaml.safe_dump(routing))

    with ExitStack() as stack:
        for node, address in exporters.items():
            words = [sys.executable, "-P", "-m", "covey.cli", "metrics", "--listen", address]
            stack.enter_context(_running(words, directory / f"{node.name}.log", node.environment))
        words = ["prometheus-alertmanager", f"--config.file={directory}/alertmanager.yml", "--cluster.listen-address="]
        words += [f"--storage.path={directory}/alertmanager", f"--web.listen-address={alertmanager}"]
        stack.enter_context(_running(words, directory / "alertmanager.log"))
        words = ["prometheus", f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/data"]
        stack.enter_context(_running([*words, f"--web.listen-address={prometheus}"], directory / "prometheus.log"))
        yield Prometheus(prometheus)


@contextmanager
def _running(words: Sequence[str], log: Path, environment: Mapping[str, str] | None = None) -> Iterator[None]:
    with log.open("w") as output, subprocess.Popen(words, env=environment, stdout=output, stderr=output) as process:
        try:
            yield
        finally:
            process.kill()
            print(f"the end of {log.name}:\n{log.read_text()[-2000:]}")


def _unused_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        return f"127.0.0.1:{unused.getsockname()[1]}"
