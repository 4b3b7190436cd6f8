"""The manual's first example, with Debian's IPaddr2 and a unit of a real systemd, on a host in namespaces."""

import re
from pathlib import Path

from support.nodes.systemd_shell import SystemdShell, systemd_shell
from support.waiting import block_until

__all__ = ["systemd_shell"]  # fixtures

MANUAL = Path(__file__).parents[2] / "docs/operate/failover.md"

NODE = """\
node: {name: n1, state_dir: /run/covey, adapters: [127.1.0.1/16]}
security: {mode: open}
isolation: inline
controllers:
  ocf: {options: {agents: {web-address: {agent: 'ocf:heartbeat:IPaddr2', parameters: {ip: 10.0.0.9}}}}}
"""


def test_the_example_runs_and_stops_when_the_daemon_is_killed(systemd_shell: SystemdShell, tmp_path: Path) -> None:
    succeeds = systemd_shell.succeeds
    example = re.findall(r"```\n(covey: 1\n.*?)```", MANUAL.read_text(), re.DOTALL)[0]
    (tmp_path / "web.yaml").write_text(example.replace("[n1, n2, n3]", "[n1]"))
    (tmp_path / "n1.yaml").write_text(NODE)
    (tmp_path / "nginx.service").write_text("[Service]\nExecStart=/bin/sleep 1000\n")
    assert succeeds(
        """mkdir /run/resource-agents; cp nginx.service /run/systemd/system
        covey node install n1.yaml --unit /run/systemd/system/covey.service
        sed -i /^Restart=/d /run/systemd/system/covey.service; systemctl daemon-reload; systemctl start covey"""
    )
    for line in ("cluster define web --timeout 90s", "cluster wait-for ready", f"failover define {tmp_path}/web.yaml"):
        systemd_shell.covey(line)
    active = "systemctl is-active nginx", "ip address | grep 10.0.0.9/"
    block_until(lambda: all(map(succeeds, active)), "the service to start")
    assert succeeds("systemctl kill --kill-who=main --signal=KILL covey")
    block_until(lambda: not any(map(succeeds, active)), "the guard to stop it")
