"""Long suite `ansible`: the example playbook on four hosts that have the firewall rules of the deployment page."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.nodes.systemd_hosts import systemd_hosts

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
NAMES = ("db1", "db2", "db3", "web1")

SSH = """\
#!/bin/bash
# Stands in for ssh: the last two arguments are the host and the command.
exec nsenter --all --target "$(cat {folder}/"${{@: -2:1}}"/pid)" \\
    env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 sh -c "${{@: -1}}"
"""


@pytest.fixture
def folder() -> Iterator[Path]:
    """A directory with running hosts, `ssh` to reach them, a copy of the example, and wheels."""
    assert os.geteuid() == 0 and shutil.which("nft"), "needs root, systemd, iproute2 and nftables"
    with tempfile.TemporaryDirectory(prefix="cv", dir="/tmp") as name:
        folder = Path(name)
        shutil.copytree(ROOT / "examples" / "ansible", folder / "example", ignore=shutil.ignore_patterns("*.secret"))
        shutil.copytree(ROOT, folder / "source", ignore=shutil.ignore_patterns(".*", "build", "tests", "__pycache__"))
        run(sys.executable, "-m", "pip", "wheel", "--quiet", "--wheel-dir", folder / "wheels", folder / "source")
        (folder / "ssh").write_text(SSH.format(folder=folder))
        (folder / "ssh").chmod(0o755)
        (rules,) = re.findall(r"^table inet .*?^}$", (ROOT / "docs/operate/deployment.md").read_text(), re.M | re.S)
        (folder / "rules").write_text(rules + "\n")
        with systemd_hosts(folder, NAMES) as pids:
            for host, pid in pids.items():
                (folder / host / "pid").write_text(str(pid))
                run(folder / "ssh", host, f"nft -f {folder}/rules")
            yield folder


def run(*words: object, **options: Any) -> str:
    done = subprocess.run(
        [str(word) for word in words], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, **options
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def play(folder: Path) -> dict[str, int]:
    """Run the playbook, and return the number of changes by host."""
    variables = {
        "covey_wheel": str(next((folder / "wheels").glob("covey-*.whl"))),
        "covey_python": str(Path(sys.executable).resolve()),
        "covey_pip_options": ["--no-index", "--no-cache-dir", "--find-links", str(folder / "wheels")],
        "ansible_python_interpreter": str(Path(sys.executable).resolve()),
        "ansible_ssh_executable": str(folder / "ssh"),
        "ansible_ssh_transfer_method": "piped",
        "ansible_remote_tmp": "/var/tmp/ansible",
        "ansible_pipelining": True,
        "ansible_user": "root",
    }
    words = (os.environ["ANSIBLE_PLAYBOOK"], "-i", "inventory.yaml", "playbook.yaml", "-e", json.dumps(variables))
    environment = {**os.environ, "ANSIBLE_HOME": str(folder / "home"), "ANSIBLE_NOCOLOR": "1", "LC_ALL": "C.UTF-8"}
    output = run(*words, cwd=folder / "example", env=environment)
    print(output)
    return {host: int(count) for host, count in re.findall(r"^(\w+) +: ok=\d+ +changed=(\d+)", output, re.M)}


def covey(folder: Path, command: str) -> Any:
    return json.loads(run(folder / "ssh", "web1", f"covey -o json {command}"))["data"]


def boots(folder: Path) -> dict[str, str]:
    return {node["name"]: node["boot_id"] for node in covey(folder, "node ls") if node["state"] == "online"}


def test_the_playbook_forms_a_cluster_and_a_second_run_changes_nothing(folder: Path) -> None:
    assert all(play(folder).values())
    first = boots(folder)
    assert first.keys() == set(NAMES)
    assert len(covey(folder, "registry status")["servers"]) == 3
    assert [one["name"] for one in covey(folder, "condition ls")] == ["disk-full"]
    assert {one["network"] for one in covey(folder, "address ls")} == {"main"}
    assert run(folder / "ssh", "db1", "systemctl is-enabled covey; stat -c %a /etc/covey/*.secret") == "enabled\n600\n"

    assert play(folder) == dict.fromkeys(NAMES, 0)
    assert boots(folder) == first
    assert {one["state"] for one in covey(folder, "liveness paths")} == {"ok"}

    with (folder / "example" / "node.yaml.j2").open("a") as template:
        template.write("controllers: {filesystem: {poll: 20s}}\n")
    assert play(folder) == dict.fromkeys(NAMES, 2)
    assert len(boots(folder)) == len(NAMES) and not set(boots(folder).values()) & set(first.values())
