"""A covey cluster on a `Site` that keeps IPaddr2 and nginx on one host, and the faults that it must survive."""

import asyncio
import json
import random
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import covey
from covey.bus.transport.keys import make_keys

from support.waiting import block_until

from .devices import Devices
from .site import ADDRESS, NAMES, Site

FAULTS = ("move", "kill", "partition", "power_off")

NODE = """\
node: {{name: {name}, state_dir: ./{name}, identity: generated, adapters: [{address}/24]}}
security: {{mode: curve, key: {{file: {name}.key}}}}
isolation: {isolation}
controllers:
  exec: {{options: {{files: [nginx.yaml]}}}}
  ocf:
    options:
      agents:
        web-address: {{agent: 'ocf:heartbeat:IPaddr2', parameters: {{ip: {floating}, cidr_netmask: 24}}}}
"""

NGINX = """\
covey: 1
controller: exec
classes:
  Nginx:
    version: 1
    summary: A web server.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
      Running: {type: bool, kind: dynamic, summary: Whether it listens.}
    actions:
      Start: {summary: Start it.}
      Stop: {summary: Stop it.}
    exec:
      resources: [{Name: web}]
      timeout: 30s
      command: [sh, -c, 'grep -q ":0050 00000000:0000 0A" /proc/net/tcp && echo Running=1 || echo Running=0']
      actions:
        Start: [sh, -c, 'nginx -e stderr -c "$PWD/$COVEY_NODE_NAME.nginx"']
        Stop:
          - sh
          - -c
          - while grep -q ":0050 00000000:0000 0A" /proc/net/tcp; do kill $(cat /run/nginx.pid); sleep 0.01; done
"""


class WebCluster:
    """Three registry servers and the service web. Each fault takes the name of the host that serves."""

    def __init__(self, site: Site, isolation: str = "process", **settings: Any) -> None:
        self.site = site
        self._daemons: dict[str, subprocess.Popen[Any]] = {}
        self._killed: set[str] = set()  # the others must recover by themselves
        (site.directory / "nginx.yaml").write_text(NGINX)
        for name in NAMES:
            make_keys(site.directory / f"{name}.key")
            text = NODE.format(name=name, address=site.address(name), floating=ADDRESS, isolation=isolation)
            (site.directory / f"{name}.yaml").write_text(text)
            self._start(name)
        self.call("n1", "dcm", "cluster_define", name="web")
        for number, name in enumerate(NAMES[1:], 2):
            token = self.call(name, "dcm", "node_prepare")["token"]
            self.call("n1", "dcm", "node_define", address=site.address(name), name=name, token=token)
            self.call("n1", "dcm", "registry_define_server", number=number)
        wait_for_ready = f"--state {site.directory / 'n1'} cluster wait-for ready --timeout 100s"
        site.hosts["n1"].run(f"{sys.executable} -P -m covey.cli {wait_for_ready}")
        resources = [{"class": "OcfHeartbeatIPaddr2", "key": "web-address"}, {"class": "Nginx", "key": "web"}]
        text = json.dumps(
            {"covey": 1, "failover": {"web": {"nodes": NAMES, "resources": resources, "fence": "none", **settings}}}
        )
        self.call("n1", "dcm", "cluster_apply", text=text)
        self.recover()

    def move(self, name: str) -> None:
        self.call(name, "failover", "move", name="web", to=NAMES[NAMES.index(name) - 1])

    def kill(self, name: str) -> None:
        """Kill covey, but not the host."""
        self._daemons[name].kill()
        self._daemons[name].wait()
        self._killed.add(name)

    def partition(self, name: str) -> None:
        self.site.connect(name, False)

    def power_off(self, name: str) -> None:
        self.site.power_off(name)
        self._killed.add(name)

    def primary(self) -> str:
        return f"n{self.call('n1', 'registry', 'status')['primary']}"

    def make_primary(self, name: str) -> None:
        while self.primary() != name:
            self.call(name, "registry", "hand_over", to=int(name[1:]))

    def recover(self) -> None:
        """Undo all faults, and wait until one host runs the service and both others could take it over."""
        for name in NAMES:
            self.site.connect(name, True)
            if name in self._killed:
                self._daemons[name].wait()
                self._start(name)
        self._killed.clear()

        def settled() -> bool:
            row = self.call("n1", "failover", "why", name="web")
            standing_by = [line for line in row["explanation"] if line.endswith("can take it over.")]
            return row["state"] == "running" and len(standing_by) == 2

        try:
            block_until(settled, "all hosts to take part", 180)
        except AssertionError:
            for name in NAMES:
                print(name, self.call(name, "dcm", "cluster_status"), self._persist(name, "liveness", "status"))
            raise
        self._wait_for_voters()

    def _wait_for_voters(self) -> None:
        def voting() -> bool:
            states = [one["state"] for one in self.call("n1", "registry", "status")["servers"]]
            return sorted(states) == ["follower", "follower", "primary"]

        block_until(voting, "three registry servers", 120)

    def _start(self, name: str) -> None:
        file = str(self.site.directory / f"{name}.yaml")
        self._daemons[name] = self.site.hosts[name].start(
            sys.executable, "-P", "-m", "covey.cli", "node", "start", file
        )

    def call(self, node: str, service: str, verb: str, /, **arguments: Any) -> Any:
        """Call a method until it succeeds."""

        async def call() -> Any:
            until = covey.lease_clock() + 120
            while True:
                try:
                    async with covey.connect(self.site.directory / node) as bus:
                        return await bus.call(service, verb, arguments, timeout=60)
                except covey.CoveyError:
                    if covey.lease_clock() > until:
                        raise
                await asyncio.sleep(0.2)

        return asyncio.run(call())


class FencedWebCluster(WebCluster):
    """Adds a fence device that takes half a second, and is used as soon as a host has left the view."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        device = Devices(site.directory).entry("pdu", NAMES, {"delay": 0.5}, after="0s")
        self.call("n1", "dcm", "cluster_apply", text=json.dumps({"covey": 1, "fencing": {"pdu": device}}))

    def recover(self) -> None:
        for name in NAMES:
            (self.site.directory / f"off.{name}").unlink(missing_ok=True)
        super().recover()


def storm(cluster: WebCluster, rounds: int, seed: int = 0) -> Iterator[tuple[str, float, float]]:
    """Apply the faults equally often, in random order. Yield each with the client's outage and the time to recover."""
    faults = [FAULTS[index % len(FAULTS)] for index in range(rounds)]
    random.Random(seed).shuffle(faults)
    for fault in faults:
        outage = cluster.site.outage(getattr(cluster, fault))
        healed = time.monotonic()
        cluster.recover()
        assert not cluster.site.overlaps, f"after a {fault}, the address was on {cluster.site.overlaps}"
        yield fault, outage, time.monotonic() - healed
