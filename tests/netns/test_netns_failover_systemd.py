"""The manual's first example, with Debian's IPaddr2 and a unit of a real systemd, on a host in namespaces."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from support.failover.site import unavailable
from support.nodes.systemd_hosts import systemd_hosts
from support.waiting import block_until

MANUAL = Path(__file__).parents[2] / "docs" / "failover.md"

NODE = """\
node: {name: n1, state_dir: /run/covey, adapters: [127.1.0.1/16]}
security: {mode: open}
isolation: inline
controllers:
  ocf: {options: {agents: {web-address: {agent: 'ocf:heartbeat:IPaddr2', parameters: {ip: 10.0.0.9}}}}}
"""


@pytest.fixture
def systemd(tmp_path: Path) -> Iterator[int]:
    if unavailable() or not shutil.which("systemctl"):
        pytest.skip(unavailable() or "needs systemd")
    with ExitStack() as stack:
        try:
            pids = stack.enter_context(systemd_hosts(tmp_path, ["web"]))
        except OSError as error:
            pytest.skip(f"no systemd can be booted here: {error}")
        yield pids["web"]


def test_the_example_runs_and_stops_when_the_unit_of_covey_is_killed(systemd: int, tmp_path: Path) -> None:
    def succeeds(script: str) -> bool:
        prelude = f'cd {tmp_path}; export COVEY_STATE=/run/covey; covey() {{ {sys.executable} -m covey.cli "$@"; }}; '
        words = ["nsenter", f"--target={systemd}", "--all", "sh", "-ec", prelude + script]
        return subprocess.run(words, check=False, timeout=120).returncode == 0

    example = re.findall(r"```\n(covey: 1\n.*?)```", MANUAL.read_text(), re.DOTALL)[0]
    (tmp_path / "web.yaml").write_text(example.replace("[n1, n2, n3]", "[n1]"))
    (tmp_path / "n1.yaml").write_text(NODE)
    (tmp_path / "nginx.service").write_text("[Service]\nExecStart=/bin/sleep 1000\n")
    assert succeeds(
        """mkdir /run/resource-agents; cp nginx.service /run/systemd/system
        covey node install n1.yaml --unit /run/systemd/system/covey.service
        sed -i /^Restart=/d /run/systemd/system/covey.service; systemctl daemon-reload; systemctl start covey"""
    )
    block_until(lambda: succeeds("covey cluster define web"), "the daemon")
    block_until(lambda: succeeds("covey failover define web.yaml"), "the classes")
    active = "systemctl is-active nginx", "ip address | grep 10.0.0.9/"
    block_until(lambda: all(map(succeeds, active)), "the service to start")
    assert succeeds("systemctl kill --kill-who=main --signal=KILL covey")
    block_until(lambda: not any(map(succeeds, active)), "the guard to stop it")
