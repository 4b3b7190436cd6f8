"""The hosts' power switches as fence agents see them: `fence_dummy` behind a controller that takes one session."""

import threading
from collections.abc import Callable
from pathlib import Path

from support.failover.site import NAMES

from .hosts import Hosts

FENCE_DUMMY = Path("/usr/sbin/fence_dummy")

AGENT = """\
#!/bin/sh -e
input=$(cat)
case "$* $input" in *metadata* | *validate-all*) echo "$input" | {dummy} "$@"; exit ;; esac
host=$(dirname "$(echo "$input" | sed -n 's/^status_file=//p')")
exec 9> "$host/session"
flock -n 9 || {{ echo 'Error: no session is free' >&2; exit 1; }}
sleep 0.5
echo "$input" | {dummy}
case "$input" in *action=off* | *action=reboot*)
    echo off >> "$host/fencings"
    # fence_dummy only writes its file, whereas a real agent returns when the host is off.
    touch "$host/switch-off"
    while [ -e "$host/switch-off" ]; do sleep 0.1; done
esac
"""

COMMAND = """\
#!/bin/sh -e
printf 'action=off\\nstatus_file=%s\\n' {directory}/$1/power | {agent}
"""


class PowerSwitches:
    """`agent` is a fence agent whose parameter is a host's `status_file`, and `command` takes a host's name."""

    def __init__(self, hosts: Hosts, log: Callable[[str], None]) -> None:
        self._hosts, self._log = hosts, log
        self.agent, self.command = hosts.directory / "fence_bmc", hosts.directory / "fence"
        self.agent.write_text(AGENT.format(dummy=FENCE_DUMMY))
        self.command.write_text(COMMAND.format(agent=self.agent, directory=hosts.directory))
        for script in (self.agent, self.command):
            script.chmod(0o755)
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def status_file(self, name: str) -> Path:
        return self._hosts.directory / name / "power"

    def devices(self) -> dict[str, object]:
        """Return the `fencing` section of a cluster file. The hosts must have `agent` on their path."""
        return {
            f"bmc-{name}": {
                "nodes": [name],
                "agent": self.agent.name,
                "parameters": {"status_file": str(self.status_file(name))},
            }
            for name in NAMES
        }

    def power_on(self, name: str) -> None:
        """Boot a host unless it is running."""
        self._hosts.power_on(name)
        self.status_file(name).write_text("on")

    def count_fencings(self, name: str) -> int:
        """Return how often a host has been switched off so far, whether or not it was running."""
        record = self._hosts.directory / name / "fencings"
        return len(record.read_text().split()) if record.exists() else 0

    def close(self) -> None:
        self._closing.set()
        self._thread.join()

    def _serve(self) -> None:
        while not self._closing.wait(0.1):
            for name in NAMES:
                request = self._hosts.directory / name / "switch-off"
                if request.exists():
                    self._log(f"{name} is fenced")
                    self._hosts.power_off(name)
                    request.unlink()
