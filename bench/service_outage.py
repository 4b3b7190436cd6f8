"""The outage that an HTTP client sees when a floating address changes hosts: covey, Pacemaker and keepalived.

Needs root. Three hosts and the client are network namespaces on one bridge. covey and Pacemaker move IPaddr2 and nginx;
keepalived moves only the address, with nginx running everywhere. A lost host is detached and all its processes killed.
`covey-fenced` has a fence device with `after: 0s`, whose power-off takes half a second.
"""

import argparse
import json
import random
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from support.failover.devices import Devices
from support.failover.site import ADDRESS, NAMES, Site, unavailable
from support.failover.web_cluster import FencedWebCluster, WebCluster
from support.waiting import block_until

FENCE_WRAPPER = """\
#!/bin/sh
input=$(cat)
case $input in *action=metadata*) exec {agent} -o metadata ;; esac
echo "$input" | {agent}
"""

DEVICE = """\
<primitive id="pdu" class="stonith" type="fence_dummy">
  <instance_attributes id="pdu-parameters">
    <nvpair id="pdu-ip" name="ip" value="pdu"/>
    <nvpair id="pdu-delay" name="delay" value="0.5"/>
    <nvpair id="pdu-hosts" name="pcmk_host_list" value="n1 n2 n3"/>
  </instance_attributes>
</primitive>
"""

KEEPALIVED = """\
vrrp_instance web {{
    interface eth0
    virtual_router_id 1
    priority {priority}
    advert_int 1
    nopreempt
    virtual_ipaddress {{
        {address}/24
    }}
}}
"""

COROSYNC = """\
totem {{
    version: 2
    cluster_name: web
}}
quorum {{
    provider: corosync_votequorum
}}
nodelist {{
{nodes}}}
"""

COROSYNC_NODE = "    node {{\n        name: {0}\n        nodeid: {1}\n        ring0_addr: {2}\n    }}\n"

GROUP = """\
<group id="web">
  <primitive id="address" class="ocf" provider="heartbeat" type="IPaddr2">
    <instance_attributes id="a"><nvpair id="ip" name="ip" value="{address}"/>
      <nvpair id="mask" name="cidr_netmask" value="24"/></instance_attributes>
    <operations><op id="am" name="monitor" interval="2s"/></operations>
  </primitive>
  <primitive id="server" class="ocf" provider="bench" type="nginx">
    <operations><op id="sm" name="monitor" interval="2s"/></operations>
  </primitive>
</group>
"""

AGENT = """\
#!/bin/sh
# The same commands as covey's class, since the packaged nginx agent sleeps for whole seconds.
listens() {{ grep -q ":0050 00000000:0000 0A" /proc/net/tcp; }}
case $1 in
    start) nginx -e stderr -c "{folder}/$(hostname).nginx" 2>/dev/null ;;
    stop) while listens; do kill $(cat /run/nginx.pid); sleep 0.01; done ;;
    monitor) listens || exit 7 ;;
    meta-data) echo '<resource-agent name="nginx"><version>1.0</version><parameters/><actions/></resource-agent>' ;;
    *) exit 3 ;;
esac
"""


class Keepalived:
    """VRRP with the default advertisement interval. A planned move is a graceful stop of the master."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self._daemons: dict[str, subprocess.Popen[Any]] = {}
        self.recover()

    def move(self, name: str) -> None:
        self._daemons[name].terminate()
        self._daemons[name].wait()

    def recover(self) -> None:
        for index, (name, host) in enumerate(self.site.hosts.items()):
            if name not in self._daemons or self._daemons[name].poll() is not None:
                host.kill_everything()
                self.site.connect(name, True)
                file = self.site.directory / f"{name}.keepalived"
                file.write_text(KEEPALIVED.format(priority=200 - 10 * index, address=ADDRESS))
                host.run(f"nginx -e stderr -c {self.site.directory}/{name}.nginx")
                self._daemons[name] = host.start("keepalived", "-nlP", "-f", str(file))
        time.sleep(5)


class Pacemaker:
    """Corosync and Pacemaker with their default timers, without fencing, and with stickiness."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self._daemons: dict[str, subprocess.Popen[Any]] = {}
        nodes = "".join(COROSYNC_NODE.format(name, name[1:], site.address(name)) for name in NAMES)
        (site.directory / "corosync.conf").write_text(COROSYNC.format(nodes=nodes))
        (site.directory / "group.xml").write_text(GROUP.format(address=ADDRESS))
        agents = site.directory / "resource.d"
        shutil.copytree("/usr/lib/ocf/resource.d", agents)
        (agents / "bench").mkdir()
        (agents / "bench" / "nginx").write_text(AGENT.format(folder=site.directory))
        (agents / "bench" / "nginx").chmod(0o755)
        for host in site.hosts.values():
            host.run(f"mount --bind {agents} /usr/lib/ocf/resource.d")
        self.recover()
        site.hosts["n1"].run(
            f"""crm_attribute --name stonith-enabled --update false
            crm_attribute --type rsc_defaults --name resource-stickiness --update 100
            cibadmin --create --scope resources --xml-file {site.directory}/group.xml"""
        )

    def move(self, name: str) -> None:
        self.site.hosts[name].run(f"crm_resource --move -r web --node {NAMES[NAMES.index(name) - 1]}")

    def recover(self) -> None:
        for name, host in self.site.hosts.items():
            if name not in self._daemons or self._daemons[name].poll() is not None:
                self.site.connect(name, True)
                host.run(
                    "cd /var/lib/pacemaker; mkdir -p cib pengine cores blackbox /var/log/pacemaker; "
                    "chown -R hacluster:haclient . /var/log/pacemaker"
                )
                host.start("corosync", "-f", "-c", str(self.site.directory / "corosync.conf"))
                self._daemons[name] = host.start("pacemakerd")
        block_until(self._has_three_nodes, "Pacemaker to have three nodes", 120)
        self.site.hosts["n1"].run("crm_resource --clear -r web || true; crm_resource --wait || true")

    def _has_three_nodes(self) -> bool:
        time.sleep(0.5)
        status = subprocess.run(self.site.hosts["n1"].enter("crm_mon", "-1"), capture_output=True, check=False).stdout
        return b"Online: [ n1 n2 n3 ]" in status and b"partition with quorum" in status


class FencedPacemaker(Pacemaker):
    """Adds the fence device of `FencedWebCluster`. Pacemaker finds agents only in /usr/sbin, so it hides one there."""

    def __init__(self, site: Site) -> None:
        agent = site.directory / "fence_wrapper"
        agent.write_text(FENCE_WRAPPER.format(agent=Devices(site.directory).agent))
        agent.chmod(0o755)
        (site.directory / "device.xml").write_text(DEVICE)
        for host in site.hosts.values():
            host.run(f"mount --bind {agent} /usr/sbin/fence_dummy")
        super().__init__(site)
        site.hosts["n1"].run(
            f"""cibadmin --create --scope resources --xml-file {site.directory}/device.xml
            crm_attribute --name stonith-action --update off
            crm_attribute --name stonith-enabled --update true
            crm_resource --wait"""
        )


SYSTEMS: dict[str, tuple[str, Callable[[Site], Any]]] = {
    "covey": ("nginx", WebCluster),
    "covey-short": ("nginx", partial(WebCluster, stop_timeout="1s", lease="4.5s")),
    "covey-fenced": ("nginx", FencedWebCluster),
    "pacemaker": ("pacemakerd", Pacemaker),
    "pacemaker-fenced": ("pacemakerd", FencedPacemaker),
    "keepalived": ("keepalived", Keepalived),
}
"""The program that each system needs, and how to set it up."""


def measure(create_system: Callable[[Site], Any], rounds: int) -> dict[str, list[float]]:
    """Return the outages in seconds for each event. covey also loses hosts that are its registry's primary."""
    outages: dict[str, list[float]] = {}
    with closing(Site()) as site:
        try:
            system = create_system(site)
            events = ["move", "host_lost", *(["primary_lost"] if isinstance(system, WebCluster) else [])]
            power_off = system.power_off if isinstance(system, WebCluster) else site.power_off
            for event in events * rounds:
                serving = site.serving()
                if isinstance(system, WebCluster) and event != "move":
                    system.make_primary(serving if event == "primary_lost" else NAMES[NAMES.index(serving) - 1])
                time.sleep(random.uniform(1, 2))  # The event must not be in step with the heartbeats.
                outage = site.outage(system.move if event == "move" else power_off)
                outages.setdefault(event, []).append(round(outage, 2))
                system.recover()
        except BaseException:
            site.show()
            raise
    return outages


def main() -> None:
    """Measure the chosen systems, one after another."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--systems", default=",".join(SYSTEMS), help="default: %(default)s")
    parser.add_argument("--json", action="store_true")
    arguments = parser.parse_args()
    if reason := unavailable():
        parser.exit(1, f"this benchmark {reason}\n")
    results: dict[str, Any] = {}
    for name in arguments.systems.split(","):
        program, create_system = SYSTEMS[name]
        results[name] = measure(create_system, arguments.rounds) if shutil.which(program) else {}
        if not arguments.json:
            figures = [
                f"{event} {statistics.median(outages)} s, worst {max(outages)} s"
                for event, outages in results[name].items()
            ]
            print(f"{name}: {'; '.join(figures) or 'not measured: it is not installed'}", flush=True)
    if arguments.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
