"""The two servers that are compared, and how a scenario is run on one."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress

from support.celery_suite.processes import TESTS
from support.waiting import wait_for_log

OUTAGE_SECONDS = 6
"""Longer than `broker_connection_timeout`. The server's start adds to it."""
SCENARIO_SECONDS = 300


class Redis:
    def __init__(self, port, process):
        self._process = process
        self.url = f"redis://127.0.0.1:{port}"
        self.environment = {}
        self.settings = {}

    @contextmanager
    def outage(self):
        """Only suspend the server. If it is killed, Celery's workers crash or lose tasks at random."""
        self._process.send_signal(signal.SIGSTOP)
        yield
        self._process.send_signal(signal.SIGCONT)


class Covey:
    """A node, on which the application has the manual's three settings and no more."""

    def __init__(self, node):
        self._node = node
        self.url = "covey://"
        self.environment = {"COVEY_STATE": str(node.state)}
        self.settings = {"broker_transport": "covey:CeleryTransport"}

    @contextmanager
    def outage(self):
        self._node.kill()
        yield
        self._node.start()
        self._node.wait_ready()


@contextmanager
def running_redis(directory):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    log = directory / "redis.out"
    log.touch()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--logfile", log]
    with subprocess.Popen(command, cwd=directory) as process:
        try:
            wait_for_log(log, "Ready to accept connections")
            yield Redis(port, process)
        finally:
            process.kill()


def run_scenario(server, directory, scenario, pool, settings):
    """Return a scenario's observations. The output of its caller and its workers stays in the directory."""
    directory.mkdir()
    settings = {"broker_url": server.url, "result_backend": server.url} | server.settings | settings
    (directory / "settings.json").write_text(json.dumps(settings))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}
    environment |= server.environment | {"PYTHONPATH": str(TESTS), "C_FORCE_ROOT": "1"}
    command = [sys.executable, "-m", "support.celery_parity.scenarios", scenario, pool]
    with (
        (directory / "caller.out").open("wb") as log,
        subprocess.Popen(command, cwd=directory, env=environment, stdout=subprocess.PIPE, stderr=log, process_group=0)
        as caller,
    ):  # fmt: skip
        try:
            if scenario == "outage" and caller.stdout.readline():
                with server.outage():
                    (directory / "release").touch()
                    time.sleep(OUTAGE_SECONDS)
            assert caller.wait(SCENARIO_SECONDS) == 0, f"in {directory}:\n{(directory / 'caller.out').read_text()}"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(caller.pid, signal.SIGKILL)
    return json.loads((directory / "report.json").read_text())
