"""The app `shop` on systemd hosts, a load on it, and what the hosts' files and processes show of both."""

import json
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from support.nodes.isolated_cluster import WAIT_SECONDS, IsolatedCluster
from support.packages import make_wheel
from support.waiting import block_until

REQUIREMENTS = ["markupsafe"]
SECRET = "s3cret-of-the-shop"
SHOP_UID, VISITOR_UID = 64001, 64002

BOOT_SCRIPT = f"""\
useradd --uid {SHOP_UID} --no-log-init --no-create-home --home-dir /srv/shop shop
useradd --uid {VISITOR_UID} --no-log-init --no-create-home --home-dir /srv/visitor visitor
install -d -o shop /srv/shop
install -d -o visitor /srv/visitor
(umask 077; echo {SECRET} > /etc/covey/shop.token)
"""
"""A host's `/etc` is an overlay that lasts for one boot."""

CLUSTER_FILE = """\
covey: 1
applications:
  shop: {users: [shop], services: [shop], topics: ['shop.*'], queues: ['shop.*']}
resources:
  shop:
    class: App
    nodes: {role: web}
    values:
      Name: shop
      Package: {source: shop/shop-1.0-py3-none-any.whl}
      Run: shop:app
      User: shop
      Environment: {TOKEN: {file: /etc/covey/shop.token}}
"""

SOURCE = """\
import asyncio, logging, os, socket, subprocess
from contextlib import asynccontextmanager
from pathlib import Path
import covey, markupsafe

BUILD = {build!r}

def note(name, text):
    with open(name, "a") as file:
        file.write(text + "\\n")

@asynccontextmanager
async def lifespan(app):
    print("the token is", os.environ["TOKEN"])
    logging.getLogger("shop").warning("logging in with %s", os.environ["TOKEN"])
    if BUILD == "broken":
        raise OSError("the database refuses " + os.environ["TOKEN"])
    subprocess.Popen(["sleep", "3600"])
    subprocess.run(["sh", "-c", "trap '' TERM; setsid sleep 3600 &"], env={{}})
    yield
    if Path("close-slowly").exists():
        await asyncio.sleep(20)
    note("closed", str(os.getpid()))

app = covey.App("shop", lifespan=lifespan)

@app.method
async def describe():
    await asyncio.sleep(0.2)
    return dict(build=BUILD, host=socket.gethostname(), pid=os.getpid(), library=markupsafe.__file__)

@app.event("shop.ordered", queue="shop.audit", concurrency=4)
async def audit(order: str):
    await asyncio.sleep(0.5)
    note("event", order)

@app.job("shop.mail", concurrency=4)
async def mail(order: str):
    await asyncio.sleep(0.5)
    note("job", order)

@app.job("shop.reports")
async def report(name: str):
    note("begun", name)
    await asyncio.sleep(20)
    note("finished", name)

if BUILD == "denied":
    @app.job("payroll")
    async def pay(name: str):
        pass
"""
"""Each copy starts a child and a daemon, and notes its work in files in its home directory."""


class ShopSite:
    """The wheel on the workstation, and the hosts.

    A *build* is a name in the code. "broken" fails in its lifespan, and "denied" later, at a queue that it may not use.
    """

    def __init__(self, cluster: IsolatedCluster) -> None:
        self.cluster = cluster
        self.hosts = cluster.hosts
        self.workstation = cluster.workstation
        self.web_hosts: list[str] = []
        (self.workstation.home / "cluster.yaml").write_text(CLUSTER_FILE)

    def write(self, build: str) -> None:
        files = {"shop.py": SOURCE.format(build=build)}
        make_wheel(self.workstation.home / "shop", "shop", "1.0", files, requires=["covey", *REQUIREMENTS])

    def add_web_host(self, host: str) -> None:
        self.hosts[host].run("sed -i 's/^node: {/&labels: {role: web}, /' /etc/covey/node.yaml; systemctl reload covey")
        self.web_hosts.append(host)

    def start_load(self, host: str) -> None:
        program = Path(__file__).with_name("shop_load.py")
        self.hosts[host].run(f"systemd-run --unit=load {sys.executable} -P {program} /srv/load")

    def reboot(self, host: str) -> None:
        """Shut a host down in order, and boot it."""
        # This signal is what `systemctl poweroff` amounts to, but it cannot reach any other systemd than the host's.
        psutil.Process(self.hosts[host].pid).send_signal(signal.SIGRTMIN + 4)
        block_until(lambda: not self.hosts[host].running, f"{host} to halt", WAIT_SECONDS)
        self.hosts.power_off(host)
        self.hosts.power_on(host)

    def read_notes(self, host: str, name: str) -> list[str]:
        return self._read_lines(host, f"shop/{name}")

    def read_outcomes(self, *kinds: str, since: float = 0) -> list[dict[str, Any]]:
        """Return the load's attempts that have ended since a time, in that order. All hosts have the same clock."""
        outcomes = [json.loads(line) for host in self.cluster.members for line in self._read_lines(host, "load")]
        wanted = [each for each in outcomes if each["kind"] in kinds and each["ended"] >= since]
        return sorted(wanted, key=lambda each: each["ended"])

    def _read_lines(self, host: str, name: str) -> list[str]:
        path = self.hosts[host].directory / "srv" / name
        return path.read_text().split("\n")[:-1] if path.exists() else []

    def list_processes(self, host: str, uid: int = SHOP_UID) -> list[psutil.Process]:
        """Return a user's processes in any control group of a host."""
        processes = []
        for pid in self.hosts[host].process_ids():
            with suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                if process.uids().real == uid:
                    processes.append(process)
        return processes

    def _has_one_copy(self, host: str) -> bool:
        try:
            commands = [process.cmdline() for process in self.list_processes(host)]
        except psutil.NoSuchProcess:
            return False
        return sum("shop:app" in command for command in commands) == 1 and commands.count(["sleep", "3600"]) == 2

    def wait_for_response(self, host: str, since: float) -> dict[str, Any]:
        """Return the first call that has begun since a time, and to which the host's own copy has responded."""

        def find() -> dict[str, Any] | None:
            calls = [each for each in self.read_outcomes("local", since=since) if each["host"] == host]
            return next((each for each in calls if each["began"] >= since and "result" in each), None)

        return block_until(find, f"a response on {host}", WAIT_SECONDS)

    def require(self, build: str) -> dict[str, int]:
        """Assert that each web host comes to run one copy of a build, and no other host any. Return their ids."""
        pids = {}
        for host in self.web_hosts:
            block_until(lambda host=host: self._has_one_copy(host), f"one copy and its children on {host}")
            copy = self.wait_for_response(host, time.monotonic())["result"]
            assert copy["build"] == build
            assert copy["library"].startswith("/var/lib/covey/packages/")
            assert self.cluster.find_process(host, copy["pid"]) in self.list_processes(host)
            pids[host] = copy["pid"]
        for host in set(self.cluster.members) - set(self.web_hosts):
            assert not self.list_processes(host)
        return pids

    def require_no_loss(self) -> None:
        """Wait until the load has had more work acknowledged, and the app has done all that was acknowledged."""
        since = time.monotonic()
        for kind in ("job", "event"):
            block_until(lambda kind=kind: self._list_acknowledged(kind, since), f"another {kind}")
            orders = self._list_acknowledged(kind)
            block_until(lambda kind=kind, orders=orders: orders <= self._list_done(kind), f"each {kind} to be done")
            print(f"all {len(orders)} {kind}s are done")

    def _list_acknowledged(self, kind: str, since: float = 0) -> set[str]:
        return {each["result"] for each in self.read_outcomes(kind, since=since) if "result" in each}

    def _list_done(self, kind: str) -> set[str]:
        return {order for host in self.web_hosts for order in self.read_notes(host, kind)}

    @contextmanager
    def failing_nothing(self) -> Iterator[None]:
        """Assert that the block fails no call, job or event, and loses none."""
        since = time.monotonic()
        yield
        self.require_no_loss()
        outcomes = self.read_outcomes("any", "job", "event", since=since)
        outcomes += [each for each in self.read_outcomes("local", since=since) if each["host"] in self.web_hosts]
        assert [each for each in outcomes if "error" in each] == []
        assert {each["host"] for each in outcomes if each["kind"] == "any"} == set(self.cluster.members)
        print(f"none of {len(outcomes)} attempts has failed")
