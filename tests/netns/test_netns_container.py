"""A node as process 1 of a container, with a log in JSON."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from covey.bus.transport.keys import make_keys
from covey.config import cluster_secret
from support.daemon_logs import following
from support.nodes.fake_packages import put_controller
from support.nodes.netns_cluster import can_build_network
from support.waiting import block_until, wait_for_log

pytestmark = pytest.mark.skipif(
    not (can_build_network() and shutil.which("unshare")), reason="needs root, namespaces and iproute2"
)

NODE_FILE = """
node: {name: a, state_dir: state, identity: generated, adapters: [127.0.0.1/8]}
cluster: {name: c, servers: [127.0.0.1], secret: {file: secret}}
log: {level: info, format: json}
"""

PLUGIN = """
import logging, threading

def log_once_at_debug():
    while not logging.getLogger("noisy").isEnabledFor(logging.DEBUG):
        time.sleep(0.01)
    logging.getLogger("noisy").debug("detail")

threading.Thread(target=log_once_at_debug, daemon=True).start()
os.system("sleep 600 & echo from a subprocess >&2")
"""

INIT = """
import os, signal
from covey.components.daemon.process.init import fork_from_init

fork_from_init()
signal.raise_signal(signal.SIGHUP)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
if os.fork():
    {end}
signal.sigwait([signal.SIGTERM])
os.write(2, b"stopped gracefully")
"""


@contextmanager
def container(log: Path, *arguments: str | Path) -> Iterator[psutil.Popen]:
    """Run Python as process 1. The process that is yielded is its parent, and has its exit code."""
    unshare = ["unshare", "--pid", "--kill-child", "--mount-proc", "--net"]
    command = [*unshare, "sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, "-P", *arguments]
    environment = os.environ | {"PYTHONPATH": str(log.parent)}
    with log.open("w") as file, psutil.Popen(command, stdin=subprocess.DEVNULL, stderr=file, env=environment) as parent:
        try:
            yield parent
        finally:
            if parent.poll() is None:
                parent.kill()


@pytest.mark.parametrize(("end", "code"), [("os._exit(10)", 10), ("os.kill(os.getpid(), 9)", 137)])
def test_init_stops_the_remaining_processes_and_has_the_nodes_exit_code(tmp_path: Path, end: str, code: int) -> None:
    with container(tmp_path / "log", "-c", INIT.format(end=end)) as parent:
        assert parent.wait(60) == code
    assert (tmp_path / "log").read_text() == "stopped gracefully"


def test_a_node_repairs_its_key_reaps_orphans_reloads_its_level_and_logs_only_json(tmp_path: Path) -> None:
    file = tmp_path / "node.yaml"
    file.write_text(NODE_FILE)
    cluster_secret.create(tmp_path / "secret")
    (tmp_path / "state").mkdir()
    make_keys(tmp_path / "state/node.key")
    (tmp_path / "state/node.key").chmod(0o660)
    put_controller(tmp_path, "noisy", "return []", before=PLUGIN)
    log = tmp_path / "log"

    with following(tmp_path, "node.log"), container(log, "-m", "covey.cli", "node", "start", file) as parent:
        wait_for_log(log, "the node is online")
        wait_for_log(log, "from a subprocess")
        (init,) = parent.children()
        assert "covey:stderr" in [child.name() for child in init.children()]  # No restarted daemon would reap it.
        orphans = block_until(lambda: [child for child in init.children() if child.name() == "sleep"], "an orphan")
        orphans[0].kill()
        block_until(lambda: not psutil.pid_exists(orphans[0].pid), "the orphan to be reaped")
        assert "join: " not in log.read_text()
        file.write_text(NODE_FILE.replace("info", "debug"))
        init.send_signal(signal.SIGHUP)
        wait_for_log(log, '"detail"')
        init.terminate()
        assert parent.wait(60) == 0
    messages = [json.loads(line)["message"] for line in log.read_text().splitlines()]
    assert any("made it private again" in message for message in messages)


def test_an_invalid_node_file_is_reported_in_json(tmp_path: Path) -> None:
    file = tmp_path / "node.yaml"
    file.write_text("log: {format: json}")
    with container(tmp_path / "log", "-m", "covey.cli", "node", "start", file) as parent:
        assert parent.wait(60) == 10
    assert json.loads((tmp_path / "log").read_text())["level"] == "error"
