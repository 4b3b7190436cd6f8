"""Test replication with real Redis servers."""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import covey
import pytest
import redis
import yaml
from covey.testing import Cluster, InstanceDriver, replication_contract
from covey_redis import instance, server
from covey_redis.controller import RedisController
from covey_redis.options import RedisOptions
from redis.backoff import NoBackoff
from redis.retry import Retry

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")

PASSWORD = 'two "wörds" \\ #1'


class RedisDriver(InstanceDriver):
    """Rows are the members of a set."""

    settings: tuple[str, ...] = ("appendonly yes",)

    def options(self) -> dict[str, Any]:
        self.wipe()
        password = self.directory / "password"
        password.touch(mode=0o600)
        password.write_text(PASSWORD, encoding="utf-8")
        options = {
            "directory": str(self.directory / "data"),
            "password": {"file": str(password)},
            "bind": [self.address],
            "port": self.port,
            "settings": list(self.settings),
        }
        return {"servers": {"sessions": options}, "runtime_directory": str(self.directory / "run")}

    def create(self) -> None:
        path = str(self.directory / "new.sock")
        arguments = ["redis-server", "--port", "0", "--unixsocket", path, "--dir", str(self.directory / "data")]
        with subprocess.Popen(arguments, stdout=subprocess.PIPE) as process:
            assert process.stdout and any(b"ready to accept" in line.lower() for line in process.stdout)
            process.terminate()
        (self.directory / "data/dump.rdb").chmod(0o644)

    def write(self, row: int) -> None:
        self.command("SADD", "rows", row)

    def read(self) -> list[int]:
        return sorted(int(row) for row in self.command("SMEMBERS", "rows"))

    def wipe(self) -> None:
        shutil.rmtree(self.directory / "data", ignore_errors=True)
        (self.directory / "data").mkdir()
        if os.geteuid() == 0:
            shutil.chown(self.directory / "data", "redis")

    def command(self, *words: object) -> Any:
        with redis.Redis(self.address, self.port, password=PASSWORD, retry=Retry(NoBackoff(), 0)) as client:
            return client.execute_command(*words)


def wait_until(condition: Callable[[], object]) -> None:
    """Poll while the condition is false, or a server refuses the request."""
    deadline = time.monotonic() + 60
    while True:
        with suppress(redis.RedisError):
            if condition():
                return
        assert time.monotonic() < deadline, "the condition was not met"
        time.sleep(0.05)


def write_until_refused(driver: RedisDriver) -> list[int]:
    """Return the rows that a server confirms until it stops, or for a minute."""
    confirmed: list[int] = []
    deadline = time.monotonic() + 60
    with suppress(redis.RedisError):
        while time.monotonic() < deadline:
            row = 100 + len(confirmed)
            driver.write(row)
            confirmed.append(row)
    return confirmed


@pytest.fixture(autouse=True)
def short_hang(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.node.name.endswith("[hang]"):
        monkeypatch.setattr(instance, "HANG_SECONDS", 0.5)
        monkeypatch.setattr(server, "REQUEST_TIMEOUT_SECONDS", 1.0)


test_contract = replication_contract(RedisController, RedisDriver)


@pytest.fixture
def drivers() -> Iterator[list[RedisDriver]]:
    """Two nodes. Binding the port keeps it from others, while Redis can share it."""
    with ExitStack() as stack:
        port, drivers = 0, []
        for address in ("127.0.0.1", "127.0.0.2"):
            reservation = stack.enter_context(socket.socket())
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reservation.bind((address, port))
            port = reservation.getsockname()[1]
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="redis", dir="/tmp")))
            directory.chmod(0o755)
            drivers.append(RedisDriver(address, port, directory))
        yield drivers


def open_server(driver: RedisDriver, stack: AsyncExitStack) -> tuple[server.Server, instance.Instance]:
    options = driver.options()
    options["servers"]["sessions"]["password"] = covey.Secret(PASSWORD)
    opened = server.Server("sessions", RedisOptions(**options))
    stack.push_async_callback(opened.close)
    stack.push_async_callback(opened.stop)
    return opened, instance.Instance(opened, driver.address)


def test_a_replica_does_not_copy_a_primary_that_has_restarted_empty(drivers: list[RedisDriver]) -> None:
    """This holds even if the empty server is promoted in the same term."""
    first, second = drivers
    primary = covey.Primary("n1", first.address, 1)

    async def run() -> None:
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            (existing, one), (_, other) = open_server(first, stack), open_server(second, stack)
            await existing.start(None)
            first.write(1)
            before = await one.status()
            await one.configure_primary(1)
            assert (await one.status()).data_id == before.data_id
            await other.rejoin(primary, None)

            os.kill(before.pid, signal.SIGKILL)
            await one.stop()
            first.wipe()
            await one.start(None)
            await one.promote(1)
            wait_until(lambda: first.command("ACL LOG") or not second.read())  # The replica has tried to connect.
            assert second.read() == [1]
            with pytest.raises(covey.Diverged):
                await other.follow(primary)
            assert second.read() == [1]

    asyncio.run(run())


def test_a_restored_snapshot_has_another_data_id(drivers: list[RedisDriver]) -> None:
    driver = drivers[0]
    snapshot = driver.directory / "data/dump.rdb"

    async def run() -> None:
        async with AsyncExitStack() as stack:
            _, one = open_server(driver, stack)
            driver.create()
            backup = snapshot.read_bytes()
            await one.start(None)
            await one.promote(1)
            driver.write(1)
            await one.stop()
            before = await one.status()
            snapshot.write_bytes(backup)
            assert (await one.status()).data_id not in ("", before.data_id)
            with pytest.raises(covey.Failed, match="holds a copy of a replicated service"):
                one.require_unreplicated()

    asyncio.run(run())


def test_a_service_moves_with_its_data_and_survives_a_wiped_primary(
    drivers: list[RedisDriver], request: pytest.FixtureRequest
) -> None:
    def wait_for_primary(primary: str) -> None:
        def is_complete(service: Any) -> bool:
            in_sync = all(each["in_sync"] and each["role"] != "stopped" for each in service["instances"])
            return in_sync and (service["state"], service["node"]) == ("running", primary)

        cluster[1].wait(f"a primary on {primary} and a replica", is_complete, ask=("failover", "why"), name="sessions")

    def shut_down() -> None:
        for driver in drivers:  # A replica outlives its daemon.
            with suppress(redis.RedisError):
                driver.command("SHUTDOWN", "NOSAVE")

    first, second = drivers
    request.addfinalizer(shut_down)
    with closing(Cluster(2)) as cluster:
        for node, driver in zip(cluster, drivers, strict=True):
            driver.address = node.address.partition(":")[0]
            driver.settings = ("appendonly yes", "repl-diskless-sync-delay 0")
            settings = yaml.safe_load(node.file.read_text())
            settings["controllers"]["redis"] = {"options": driver.options()}
            node.file.write_text(yaml.safe_dump(settings))
        first.create()
        try:
            cluster.up()
            text = "{covey: 1, failover: {sessions: {replicated: {class: RedisServer, key: sessions}, fence: none}}}"
            cluster[1].call("dcm", "cluster_apply", text=text, timeout=60)
            wait_for_primary("n1")
            first.write(1)
            with ThreadPoolExecutor(1) as thread:
                writer = thread.submit(write_until_refused, first)
                assert cluster[1].covey("failover", "move", "sessions", "--to", "n2").code == 0
                confirmed = writer.result()
            wait_for_primary("n2")
            assert confirmed and set(second.read()) >= {1, *confirmed}
            second.write(2)
            rows = second.read()
            wait_until(lambda: first.read() == rows)

            pid = second.command("INFO")["process_id"]
            second.wipe()
            os.kill(pid, signal.SIGKILL)
            wait_for_primary("n1")
            assert first.read() == second.read() == rows
            assert cluster[1].covey("failover", "undefine", "sessions", "--yes").code == 0
        finally:
            cluster.show()
