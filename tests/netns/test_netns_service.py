"""The `service` controller and a node key passed as a credential, under a real systemd in its own namespaces."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from covey.bus.transport.keys import make_keys
from covey.cli.node import systemd_unit
from support.nodes.systemd_hosts import ISOLATE, control_groups

CONTAINER_SCRIPT = Path(__file__).parent.parent / "support" / "nodes" / "systemd_box.sh"

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or shutil.which("unshare") is None or not Path("/lib/systemd/systemd").exists(),
    reason="needs root, unshare(1) and systemd",
)

IDLE = "[Unit]\nDefaultDependencies=no\n[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=tester.service\n"

UNITS = {
    "idle.service": IDLE,
    "probe.service": "[Unit]\nDescription=A probe = with signs\nDefaultDependencies=no\n"
    "[Service]\nExecStart=/bin/sleep 1000\nExecReload=/bin/true\n",
    "broken.service": "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nExecStart=/bin/false\n",
    "tester.service": "[Unit]\nDefaultDependencies=no\nWants=probe.service\nAfter=probe.service\n"
    "SuccessAction=exit-force\nFailureAction=exit-force\n"
    "[Service]\nType=oneshot\nExecStart={python} {program} {result}\nLoadCredential=n1.key:{program}.key\n"
    "StandardOutput=file:{program}.log\n",
}

PROGRAM = """
import json, subprocess, sys
from covey.bus.transport.keys import key_file_problem
from covey.config.node import check_node
from covey.controllers.api.base import Failed, Resource
from covey.controllers.runtime.options import create_controller
from covey.controllers.builtin.service import Service
from covey.testing import check_controller

def resource(name):
    return Resource("Service", {"Name": name}, "x")

def failure(act, name):
    try:
        act(resource(name))
    except Failed as error:
        return str(error)

report = {"default": check_controller(Service)}
report["named"] = check_controller(Service, {"units": ["probe", "brok*", "nowhere"]})
controller = create_controller(Service)
list(controller.discover())
probe = resource("probe.service")
report["states"] = []
for act in (controller.restart, controller.reload, controller.stop, controller.stop, controller.start):
    act(probe)
    read = controller.read(probe)
    report["states"].append([act.__name__, read["ActiveState"], bool(read["MainPid"]), bool(read["StartTime"])])
report["broken"] = failure(controller.start, "broken.service")
report["after"] = controller.read(resource("broken.service"))["ActiveState"]
report["nowhere"] = failure(controller.start, "nowhere.service")
controller.stop(probe)
subprocess.run(["systemctl", "enable", "--runtime", "idle.service"], check=True)
names = {one.key["Name"] for one in controller.discover()} & {"probe.service", "broken.service", "idle.service"}
report["later"] = {name: controller.read(resource(name))["ActiveState"] for name in names}
report["many"] = len(list(create_controller(Service, {"units": [f"many{number}" for number in range(323)]}).discover()))
with open("/run/n1.yaml", "w") as file:
    file.write("node: {name: n1, adapters: [127.1.0.1/16]}\\n")
    file.write('security: {key: {file: "${env:CREDENTIALS_DIRECTORY}/n1.key"}}\\n')
report["key"] = [str(found) for found in check_node("/run/n1.yaml", check_key=key_file_problem)]
with open(sys.argv[1], "w") as file:
    json.dump(report, file)
"""


@pytest.fixture
def cgroups() -> Iterator[list[Path]]:
    """Dedicated control groups for the container, so that the subgroups that systemd creates can be removed."""
    with ExitStack() as stack:
        try:
            created = stack.enter_context(control_groups(f"covey{os.getpid()}"))
        except OSError as error:
            pytest.skip(f"control groups cannot be made here: {error}")
        yield created


def run_under_systemd(directory: Path, cgroups: list[Path], unit_texts: dict[str, str], code: str) -> dict[str, Any]:
    """Boot systemd with these units, run a Python program as `tester.service` and return the JSON that it wrote."""
    units, result, ready, program = (directory / name for name in ("units", "result", "ready", "program.py"))
    units.mkdir()
    for name, text in unit_texts.items():
        (units / name).write_text(text.format(python=sys.executable, program=program, result=result))
    program.write_text(code)
    make_keys(f"{program}.key")
    enter_cgroups = "".join(f"echo $$ > {cgroup}/cgroup.procs; " for cgroup in cgroups)
    unshare_options = "--mount --pid --fork --kill-child=KILL --mount-proc --cgroup --uts --net --ipc"
    # Without ISOLATE, a default dependency would start this machine's own boot units, which empty /tmp.
    container_argv = ["sh", "-ec", ISOLATE, "sh", str(CONTAINER_SCRIPT), str(units), str(ready)]
    argv = ["sh", "-c", f'{enter_cgroups} exec unshare {unshare_options} "$@"', "sh", *container_argv]
    process = subprocess.run(argv, capture_output=True, text=True, timeout=300, check=False)
    if not ready.exists():
        pytest.skip(f"no systemd can be booted here: {process.stderr}")
    log = Path(f"{program}.log")
    assert result.exists(), f"{process.stdout}\n{process.stderr}\n{log.read_text() if log.exists() else 'not started'}"
    report: dict[str, Any] = json.loads(result.read_text())
    return report


def test_units_of_a_real_systemd_are_discovered_read_and_operated(tmp_path: Path, cgroups: list[Path]) -> None:
    many = {f"many{number}.service": IDLE for number in range(323)}
    report = run_under_systemd(tmp_path, cgroups, UNITS | many, PROGRAM)
    assert report["many"] == 323
    assert report["later"] == {"probe.service": "inactive", "broken.service": "failed", "idle.service": "inactive"}
    default = {resource["key"]["Name"]: resource["attributes"] for resource in report["default"]}
    probe = default["probe.service"]
    assert "broken.service" not in default, "neither active nor started at boot"
    assert (probe["Description"], probe["LoadState"]) == ("A probe = with signs", "loaded")
    assert (probe["ActiveState"], probe["SubState"], probe["Enabled"]) == ("active", "running", "static")
    assert probe["MainPid"] > 1 and probe["Restarts"] == 0 and probe["StartTime"].startswith("20")
    named = {resource["key"]["Name"]: resource["attributes"]["LoadState"] for resource in report["named"]}
    assert named == {"probe.service": "loaded", "nowhere.service": "not-found"}, "broken.service is not loaded"
    assert report["states"] == [
        ["restart", "active", True, True],
        ["reload", "active", True, True],
        ["stop", "inactive", False, False],
        ["stop", "inactive", False, False],
        ["start", "active", True, True],
    ]
    assert report["broken"].startswith("systemctl start: exit code 1: Job for broken.service failed")
    assert report["after"] == "failed"
    assert "Unit nowhere.service not found" in report["nowhere"]
    assert report["key"] == []


NODE = """
node: {name: n1, state_dir: /run/n1, adapters: [127.1.0.1/16], identity: generated}
security: {mode: open}
controllers: {exec: {options: {files: [daemon.yaml]}}}
"""

DAEMON = """
covey: 1
controller: exec
classes:
  Daemon:
    version: 1
    summary: A daemon that keeps the output of its start command.
    key: [Name]
    attributes:
      Name: {type: string, kind: persistent, summary: Its name.}
    actions:
      Start: {summary: Start it.}
    exec:
      resources: [{Name: d}]
      actions:
        Start: [sh, -c, '(read x < /run/go; echo hi; echo hi >&2; echo lives > /run/answer) &']
"""

RESTART_PROGRAM = """
import json, os, subprocess, sys, time
import psutil

def run(*words):
    return subprocess.run(words, capture_output=True, text=True, timeout=120)

def covey(*words):
    deadline = time.monotonic() + 90
    while (done := run(sys.executable, "-P", "-m", "covey.cli", *words)).returncode and time.monotonic() < deadline:
        pass
    return done.stderr if done.returncode else "ok"

os.environ["COVEY_STATE"] = "/run/n1"
os.mkfifo("/run/go")
os.mkfifo("/run/answer")
report = {"start": run("systemctl", "start", "covey-n1").stderr}
report["define"] = covey("cluster", "define", "demo")
report["ready"] = covey("cluster", "wait-for", "ready")
report["action"] = covey("resource", "run", "Daemon", "d", "Start")
main = psutil.Process(int(run("systemctl", "show", "-P", "MainPID", "covey-n1").stdout))
own = [main, *main.children(recursive=True)]
report["restart"] = run("systemctl", "restart", "covey-n1").stderr
report["left"] = [one.name() for one in psutil.wait_procs(own, timeout=30)[1]]
report["stop"] = run("systemctl", "stop", "covey-n1").stderr
report["daemon"] = run("timeout", "30", "sh", "-c", "echo > /run/go; cat /run/answer").stdout
with open(sys.argv[1], "w") as file:
    json.dump(report, file)
"""


def test_a_process_started_by_an_action_survives_a_restart_of_the_unit(tmp_path: Path, cgroups: list[Path]) -> None:
    (tmp_path / "n1.yaml").write_text(NODE)
    (tmp_path / "daemon.yaml").write_text(DAEMON)
    systemd_unit.write(tmp_path / "n1.yaml", "n1", Path("/run/n1"), tmp_path / "unit")
    unit = (tmp_path / "unit").read_text().replace("[Unit]\n", "[Unit]\nDefaultDependencies=no\n")
    report = run_under_systemd(
        tmp_path, cgroups, {"covey-n1.service": unit, "tester.service": UNITS["tester.service"]}, RESTART_PROGRAM
    )
    expected = {"start": "", "define": "ok", "ready": "ok", "action": "ok", "restart": "", "left": [], "stop": ""}
    assert report == {**expected, "daemon": "lives\n"}
