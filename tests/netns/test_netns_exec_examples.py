"""The classes of examples/exec-host with the real programs, on a private /etc and in a network namespace."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.nodes.netns_cluster import can_build_network

pytestmark = pytest.mark.skipif(
    not (can_build_network() and shutil.which("useradd") and shutil.which("sysctl")),
    reason="needs root, namespaces, useradd(8) and sysctl(8)",
)

EXAMPLE = Path(__file__).parents[2] / "examples" / "exec-host"

ISOLATE = """
for directory in /run /var; do mount -t tmpfs tmpfs $directory; done
mkdir -p /run/upper /run/work /var/spool/cron/crontabs; ln -s /run /var/run
mount -t overlay overlay -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
rm -rf /etc/cron.d /etc/crontab; mkdir /etc/cron.d
exec "$@"
"""

PROGRAM = """
import pwd, shutil, subprocess, sys, time
from pathlib import Path
import yaml
from covey.controllers.builtin.exec import Exec
from covey.controllers.runtime.options import create_controller
from covey.testing import FakeNode

node, example = FakeNode(), Path(sys.argv[1])
controller = create_controller(Exec, {"files": ["user.yaml", "cron.yaml", "sysctl.yaml"]}, example, node)
controller.describe()

def discover():
    return {found.class_name: dict(found.attributes) for found in controller.discover()}

declared = {}
for entry in yaml.safe_load((example / "cluster.yaml").read_text())["resources"].values():
    key = {"Name": entry["values"].pop("Name")}
    declared[entry["class"]] = node.declare(entry["class"], key=key, **entry["values"])
user, job, backlog = declared["User"], declared["CronEntry"], declared["Sysctl"]
assert list(discover()) == ["Sysctl"]

controller.define(user, {"Shell": "/usr/sbin/nologin", **user.attributes})
controller.define(job, job.attributes)
controller.set(backlog, backlog.attributes)
assert all(discover()[name].items() >= resource.attributes.items() for name, resource in declared.items())
assert Path("/proc/sys/net/core/somaxconn").read_text() == "8192\\n"
controller.set(node.declare("Sysctl", key={"Name": "net.ipv4.ip_local_port_range"}), {"Value": "2000 3000"})

subprocess.run(["usermod", "--shell=/bin/sh", "shop"], check=True)
assert discover()["User"]["Shell"] == "/bin/sh"
controller.set(user, {"Comment": "--it's $(id)"})
assert (pwd.getpwnam("shop").pw_gecos, pwd.getpwnam("shop").pw_shell) == ("--it's $(id)", "/bin/sh")

controller.set(job, {"Schedule": "@reboot", "User": "root", "Command": "echo 'a  b' > /run/ran"})
if shutil.which("cron"):
    subprocess.Popen(["cron", "-f"])
    while not Path("/run/ran").exists():
        time.sleep(0.02)
    print("cron ran the job")

controller.undefine(job)
controller.undefine(user)
assert list(discover()) == ["Sysctl"]
"""


def test_users_cron_entries_and_kernel_parameters_are_changed_and_read_back() -> None:
    namespaces = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    command = [*namespaces, "sh", "-ec", ISOLATE, "sh", sys.executable, "-P", "-c", PROGRAM, str(EXAMPLE)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert result.returncode == 0, result.stderr
    assert ("cron ran the job" in result.stdout) == bool(shutil.which("cron"))
