"""A cluster on fresh Debian hosts, installed from the package that `make deb` has built."""

import json
import os
import re
import shutil
import textwrap
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import covey

from support.nodes.debian_hosts import DebianHost, create_root, debian_hosts
from support.waiting import block_until

ROOT = Path(__file__).resolve().parents[3]
DEBIAN_ROOT = ROOT / ".venv/debian-root"
PATIENCE_SECONDS = 240

Hosts = list[DebianHost]


def unavailable() -> str:
    """Return why the hosts cannot be built here, or ""."""
    missing = [name for name in ("debootstrap", "systemd-nspawn", "ssh-keygen", "ip") if not shutil.which(name)]
    if missing:
        return f"needs these programs: {', '.join(missing)}"
    return "" if os.geteuid() == 0 else "needs root"


def built_package() -> Path:
    (package,) = ROOT.glob(f"dist/covey_{covey.__version__}-{os.environ.get('COVEY_DEB_REVISION', '1')}_*.deb")
    return package


@contextmanager
def debian_cluster(files: Sequence[Path] = ()) -> Iterator[Hosts]:
    """Follow the manual until three hosts form a cluster. They have copies of `files` in /root."""
    create_root(DEBIAN_ROOT)
    with debian_hosts(DEBIAN_ROOT, [built_package(), *files]) as hosts:
        on_all(hosts, manual("Install the Debian package")[1])
        hosts[0].run(*manual("Form a cluster"))
        _, start, check = manual("Start the nodes")
        on_all(hosts, start)
        hosts[0].run(check)
        wait_for_cluster(hosts[0])
        yield hosts


def manual(heading: str, page: str = "install.md") -> list[str]:
    """Return the blocks of commands between a heading and the next."""
    section = re.split(
        r"^#+ ", (ROOT / "docs/operate" / page).read_text().split(f"# {heading}\n")[1], flags=re.MULTILINE
    )[0]
    return [textwrap.dedent(block) for block in re.findall(r"(?<=\n\n)(?: {4}.*\n)+", f"\n{section}")]


def on_all(hosts: Hosts, script: str) -> list[str]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda host: host.run(script), hosts))


def query(host: DebianHost, command: str) -> Any:
    """Return the data of a covey command, or None if it fails."""
    output = host.attempt(f"covey {command} -o json 2>/dev/null")[1]
    return json.loads(output).get("data") if output else None


def wait_for(condition: Callable[[], Any], what: str) -> Any:
    return block_until(condition, what, PATIENCE_SECONDS)


def main_pid(host: DebianHost, unit: str) -> int:
    return int(host.run(f"systemctl show --property=MainPID --value {unit}"))


def wait_for_cluster(host: DebianHost) -> None:
    def is_complete() -> bool:
        status = query(host, "cluster status") or {"registry": {"servers": []}}
        working = [each for each in status["registry"]["servers"] if each["state"] in ("primary", "follower")]
        return len(working) == 3 and all(node["state"] == "online" for node in status["nodes"])

    wait_for(is_complete, "three online registry servers")


def wait_for_no_drift(host: DebianHost) -> str:
    """Return the report. Until then, a discovery on a busy host may also take longer than the command waits."""

    def report() -> str:
        code, output = host.attempt("covey cluster drift")
        return "" if code else output

    return wait_for(report, "no drift")
