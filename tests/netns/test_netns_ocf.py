"""The controller `ocf` with Debian's resource-agents, in network and mount namespaces of their own."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

HEARTBEAT = Path("/usr/lib/ocf/resource.d/heartbeat")

CLOUD_AGENT_PREFIXES = ("aliyun", "aws", "azure", "gcp", "ibm", "oci", "openstack", "powervs")
"""Agents that may contact a provider's metadata service. They are never run."""

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not HEARTBEAT.is_dir(), reason="needs root and the package resource-agents"
)

PRELUDE = """
import json, sys
from covey.controllers.api.base import Resource
from covey.controllers.runtime.binding import add_described_classes, bind
from covey.controllers.schema.conformance import check_reported
from covey.controllers.builtin.ocf import Ocf, agents
from covey.controllers.runtime.options import create_controller

agents.METADATA_TIMEOUT_SECONDS = 200  # for a hundred agents on a busy host
controller = create_controller(Ocf, {"agents": json.loads(sys.argv[1])})
classes = add_described_classes(bind("ocf", Ocf), controller.describe()).description
discovered = {entry.key["Name"]: entry for entry in controller.discover()}
"""

SETUP = """
mount -t tmpfs tmpfs /run && mkdir /run/resource-agents && ip link set lo up &&
ip link add d0 type veth peer name d1 && ip address add 192.0.2.1/24 dev d0 && ip link set d0 up && ip link set d1 up &&
exec "$@"
"""


def run_isolated(program: str, agents: dict[str, Any]) -> Any:
    """Run a program after `PRELUDE` and return the JSON that it prints."""
    if subprocess.run(["unshare", "--net", "--mount", "true"], check=False).returncode:
        pytest.skip("namespaces cannot be made here")
    python = [sys.executable, "-P", "-c", PRELUDE + program, json.dumps(agents)]
    argv = ["unshare", "--net", "--mount", "sh", "-c", SETUP, "sh", *python]
    result = subprocess.run(argv, capture_output=True, text=True, timeout=300, check=False)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


def test_every_agent_becomes_a_class() -> None:
    names = [path.name for path in HEARTBEAT.glob("[A-Za-z]*") if not path.name.startswith(CLOUD_AGENT_PREFIXES)]
    program = """
checked = [check_reported(classes.get(entry.class_name), entry.attributes) for entry in discovered.values()]
print(json.dumps({
    "complaints": [finding.message for _, findings in checked for finding in findings],
    "problems": {finding.path[1]: finding.code for finding in controller.option_problems()},
    "actions": {
        name: [action.name for action in classes.get(entry.class_name).actions] for name, entry in discovered.items()
    },
    "cookie": classes.get("OcfHeartbeatRabbitmqServerHa").attribute("erlang_cookie").sensitive,
}))
"""
    report = run_isolated(program, {name: {"agent": f"ocf:heartbeat:{name}"} for name in names})
    assert len(report["actions"]) == len(names) > 100
    assert report["complaints"] == [] and report["cookie"]
    assert {name: code for name, code in report["problems"].items() if code != "missing"} == {}
    assert report["problems"]["IPaddr2"] == "missing"
    assert {"Promote", "Demote"} < set(report["actions"]["Stateful"]) and "Reload" in report["actions"]["Dummy"]


def test_agents_start_and_stop() -> None:
    parameters: dict[str, dict[str, Any]] = {
        "Dummy": {},
        "Stateful": {},
        "symlink": {"link": "/run/link", "target": "/etc/hostname"},
        "IPaddr2": {"ip": "192.0.2.9", "cidr_netmask": 24, "arp_count": 1},
    }
    program = """
states = {}
for name, entry in discovered.items():
    resource = Resource(entry.class_name, entry.key, "x")
    states[name] = [controller.read(resource)["State"]]
    roles = ["Promote", "Demote"] if name == "Stateful" else []
    for action in ("Validate", "Start", "Start", *roles, "Stop", "Stop"):
        controller.run(resource, action, {})
        states[name].append(controller.read(resource)["State"])
print(json.dumps(states))
"""
    agents = {name: {"agent": f"ocf:heartbeat:{name}", "parameters": values} for name, values in parameters.items()}
    report = run_isolated(program, agents)
    up, down = ["stopped", "stopped", "running", "running"], ["stopped", "stopped"]
    assert report == dict.fromkeys(parameters, up + down) | {"Stateful": [*up, "promoted", "running", *down]}
