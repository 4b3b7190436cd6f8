"""Change one of 100 files on three hosts, with covey and with Ansible; and measure a node that keeps 1,000 files idle.

Needs what long suite `deb` needs, the package from `make deb`, and Ansible. The hosts are containers with systemd and
sshd. Each tool keeps its own copy of the files, and the middle one changes. A time runs from the start of the command
until all hosts have the new content, which is read from outside. Ansible runs `copy` in a loop, with pipelining, its
default of shared SSH connections, and no gathering of facts. covey rolls the change out as by default, one node first.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))

from lib.rounds import describe_machine, grade, progress_log, summarize
from support.nodes.debian_cluster import Hosts, debian_cluster, on_all, unavailable

FLOOR_RATIO, GOAL_RATIO = 30.0, 100.0
POLL_SECONDS = 0.01
SETTLE_SECONDS = 10.0
APPLY = "covey cluster apply cluster.yaml"

PLAYBOOK = """\
- hosts: all
  gather_facts: false
  tasks:
    - ansible.builtin.copy: {src: 'sources/{{ item }}', dest: '/srv/ansible/{{ item }}', mode: '0644'}
      loop: %s
"""

ANSIBLE_SETTINGS = """\
[defaults]
remote_user = root
private_key_file = {ssh}/id_ed25519
interpreter_python = /usr/bin/python3
[ssh_connection]
pipelining = true
ssh_common_args = -F /dev/null -o UserKnownHostsFile={ssh}/known_hosts
"""

Start = Callable[[], subprocess.Popen[str]]


def write_sources(hosts: Hosts, count: int) -> list[str]:
    """Write files of 1 KiB and a cluster file that declares them, in /root of the first host. Return their names."""
    home, names = hosts[0].files / "root", [f"file{index}" for index in range(count)]
    (home / "sources").mkdir(exist_ok=True)
    lines = ["covey: 1", "resources:"]
    for name in names:
        (home / "sources" / name).write_text(f"{name:<63}\n" * 16)
        values = f"Path: /srv/covey/{name}, Content: {{source: sources/{name}}}, Mode: '0644'"
        lines.append(f"  {name}: {{class: File, values: {{{values}}}}}")
    (home / "cluster.yaml").write_text("\n".join(lines) + "\n")
    return names


def prepare_ansible(hosts: Hosts, names: list[str], program: str, directory: Path) -> Start:
    """Give the hosts Ansible's copy of the files, and return a function that starts the playbook."""
    home = hosts[0].files / "root"
    for host in hosts:
        shutil.copytree(home / "sources", host.files / "srv/ansible")
    (home / "playbook.yaml").write_text(PLAYBOOK % json.dumps(names))
    (directory / "ansible.cfg").write_text(ANSIBLE_SETTINGS.format(ssh=home / ".ssh"))
    environment = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8", "HOME": str(directory)}
    inventory = ",".join(host.address for host in hosts)
    command = [*hosts[0].enter_client, program, "-i", inventory, str(home / "playbook.yaml")]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
    return partial(subprocess.Popen, command, cwd=directory, env=environment, text=True, **streams)


def time_change(hosts: Hosts, tool: str, start: Start, name: str, text: str) -> dict[str, float]:
    """Change a source, and return the seconds until all hosts have it and until the command has ended."""
    (hosts[0].files / "root/sources" / name).write_text(text)
    copies = [host.files / "srv" / tool / name for host in hosts]
    started_at = time.monotonic()
    with start() as command:
        while True:
            has_ended = command.poll() is not None
            if all(copy.read_text() == text for copy in copies):
                break
            if has_ended:
                raise SystemExit(f"{tool} has ended without changing the file: {command.communicate()[0] or ''}")
            time.sleep(POLL_SECONDS)
        arrived = time.monotonic() - started_at
        output = command.communicate()[0]
    if command.returncode:
        raise SystemExit(f"{tool} has failed: {output or ''}")
    return {"arrived": arrived, "ended": time.monotonic() - started_at}


def idle_percent(hosts: Hosts, seconds: float) -> list[float]:
    """Return the share of a core that each host's covey.service uses, including its short-lived processes."""

    def read() -> list[float]:
        lines = on_all(hosts, "grep usage_usec /sys/fs/cgroup/system.slice/covey.service/cpu.stat")
        return [int(line.split()[1]) / 1e6 for line in lines]

    time.sleep(SETTLE_SECONDS)
    before, started_at = read(), time.monotonic()
    time.sleep(seconds)
    after, elapsed = read(), time.monotonic() - started_at
    return [100 * (end - start) / elapsed for start, end in zip(before, after, strict=True)]


def measure(hosts: Hosts, options: argparse.Namespace, directory: Path) -> dict[str, dict[str, float]]:
    """Return the summary of each figure."""
    log = progress_log(options.json)
    figures = {"idle without files": idle_percent(hosts, options.idle_seconds)}
    on_all(hosts, "mkdir /srv/covey")
    names = write_sources(hosts, options.files)
    hosts[0].run(APPLY)
    tools = {"covey": partial(hosts[0].start, APPLY)}
    tools["ansible"] = prepare_ansible(hosts, names, options.ansible, directory)
    for number in range(1, options.rounds + 1):
        for tool, start in tools.items():
            seconds = time_change(hosts, tool, start, names[len(names) // 2], f"{f'round {number}':<63}\n" * 16)
            log("round {}, {}: {arrived:.2f} s, and the command took {ended:.2f} s".format(number, tool, **seconds))
            for figure, value in seconds.items():
                figures.setdefault(f"{tool} {figure}", []).append(value)
    for figure in ("arrived", "ended"):
        pairs = zip(figures[f"ansible {figure}"], figures[f"covey {figure}"], strict=True)
        figures[f"ratio {figure}"] = [ansible / covey for ansible, covey in pairs]
    write_sources(hosts, options.idle_files)
    hosts[0].run(APPLY)
    figures["idle with files"] = idle_percent(hosts, options.idle_seconds)
    return {figure: summarize(values) for figure, values in figures.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--idle-files", type=int, default=1000)
    parser.add_argument("--idle-seconds", type=float, default=60)
    parser.add_argument("--ansible", default="ansible-playbook", help="the program")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.files, options.rounds, options.idle_seconds) < 1 or options.idle_files < options.files:
        parser.error("use at least 1 file, round and second, and no fewer idle files than files")
    if not (program := shutil.which(options.ansible)):
        parser.error(f"{options.ansible} is not installed")
    if reason := unavailable():
        parser.error(reason)
    options.ansible, machine = Path(program).absolute(), describe_machine()
    with TemporaryDirectory() as directory, debian_cluster() as hosts:
        result = measure(hosts, options, Path(directory))
    if options.json:
        print(json.dumps({"machine": machine, **result}))
        return
    titles = {"arrived": "until all hosts have the file", "ended": "until the command ends"}
    for figure, title in titles.items():
        print(f"\n{title}")
        for row, unit in (("covey", "s"), ("ansible", "s"), ("ratio", "times")):
            print("  {:<9}{median:8.2f} {}  ({min:.2f} to {max:.2f})".format(row, unit, **result[f"{row} {figure}"]))
    outcome = grade(result["ratio arrived"]["median"], FLOOR_RATIO, GOAL_RATIO)
    print(f"until all hosts have the file: floor {FLOOR_RATIO:g} times, goal {GOAL_RATIO:g}: {outcome}\n")
    for count, figure in ((0, "idle without files"), (options.idle_files, "idle with files")):
        print("idle with {:,} files: {median:.2f}% of a core  ({min:.2f} to {max:.2f})".format(count, **result[figure]))


if __name__ == "__main__":
    main()
