"""The programs in examples/nodejs, against real brokers."""

import asyncio
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import covey
import pytest
from covey.bus.server import broker
from support.bus.brokers import Brokers, cluster
from support.waiting import wait_until

EXAMPLES = Path(__file__).resolve().parents[3] / "examples" / "nodejs"
PACKAGES = Path(sys.prefix) / "nodejs" / "node_modules"

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(
        not (shutil.which("node") and (PACKAGES / "zeromq").exists()),
        reason="needs Node.js, and the npm packages that `make nodejs-packages` installs",
    ),
]

Start = Callable[..., Awaitable[Any]]


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    """Yield a function that starts an example, whose errors are part of its output."""
    directory = shutil.copytree(EXAMPLES, tmp_path / "nodejs", ignore=shutil.ignore_patterns("node_modules"))
    (directory / "node_modules").symlink_to(PACKAGES)
    processes = []

    async def start_example(*arguments: str | Path) -> asyncio.subprocess.Process:
        process = await asyncio.create_subprocess_exec(
            "node", *arguments, cwd=directory, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        processes.append(process)
        return process

    yield start_example
    for process in processes:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def test_the_caller_waits_for_the_worker_which_serves_every_form_of_request(folder: Path, start: Start) -> None:
    async with cluster(folder, 2) as (remote, local), covey.connect(folder / "2", read_only=True) as reader:
        caller = await start("call.js", folder / "1", "text.upper@n2", '{"text": "hi"}', '{"locale": "tr"}')
        assert await caller.stdout.readline() == b"retrying after bus.no_service\n"
        await start("worker.js", folder / "2")
        assert (await caller.stdout.read()).endswith('"Hİ"\n'.encode())

        for _ in range(600):  # Each occupies a slot until it is answered.
            await local.send("text", "upper", text="one-way")
        assert await remote.call("text", "upper", text="large" * 1000, node="any") == "LARGE" * 1000
        for _ in range(8):  # This is more than the broker sends without an acknowledgement.
            assert await local.call("text", "upper", text="a", padding=bytes(4_000_000)) == "A"
        for bus, error in ((local, covey.BadArguments), (reader, covey.Denied)):
            with pytest.raises(error) as raised:
                await bus.call("text", "upper", text=1)
            assert not raised.value.may_have_run
        assert (await local.call("bus", "status"))["losses"].keys() == {"no_target"}


async def test_the_caller_does_not_repeat_a_call_that_may_have_run(folder: Path, start: Start) -> None:
    def pay() -> None:
        raise covey.Overloaded("half done")

    async with cluster(folder, 1) as (bus,), bus.serve("shop", {"pay": pay}):
        caller = await start("call.js", folder / "1", "shop.pay")
        assert await caller.stdout.read() == b"bus.overloaded: half done (it may have run)\n"
        assert await caller.wait() == 1


@pytest.mark.parametrize(("fails", "ending"), [(False, b""), (True, b"core.not_found: no more\n")])
async def test_the_reader_prints_a_stream_and_its_error(folder: Path, start: Start, fails: bool, ending: bytes) -> None:
    async def count(up_to: int) -> AsyncIterator[int]:
        for number in range(up_to):
            yield number
        if fails:
            raise covey.NotFound("no more")

    async with cluster(folder, 2) as (_, remote), remote.serve("numbers", {"count": count}):
        reader = await start("stream.js", folder / "1", "numbers.count@any", '{"up_to": 5000}')
        assert await reader.stdout.read() == b"".join(b"%d\n" % number for number in range(5000)) + ending
        assert await reader.wait() == fails


@pytest.fixture
async def brokers(folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Brokers]:
    monkeypatch.setattr(broker, "SWEEP_SECONDS", 0.1)
    brokers = Brokers(folder)
    for number in (1, 2):
        await brokers.start(number)
    yield brokers
    for number in list(brokers.running):
        await brokers.stop(number)


async def test_a_subscription_and_a_worker_survive_a_restart(
    folder: Path, start: Start, brokers: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The programs reconnect before the broker knows the other nodes."""
    worker = await start("worker.js", folder / "1")
    subscriber = await start("subscribe.js", folder / "1", "job.*", "n2")
    with covey.headers({"tenant": "a"}):
        await brokers.publish(2, "before")
    assert await subscriber.stdout.readline() == b'job.done "before" tenant=a\n'
    assert await worker.stdout.readline() == b"serving\n"

    await brokers.stop(1)
    await brokers.publish(2, "after")
    with monkeypatch.context() as patch:
        patch.setattr(brokers, "configure", lambda: None)
        await brokers.start(1)
    clients = brokers.running[1][0].router.clients.values()
    await wait_until(lambda: any(client.pid == subscriber.pid and client.last_message_at for client in clients))
    brokers.configure()
    assert await subscriber.stdout.readline() == b'job.done "after"\n'
    assert await worker.stdout.readline() == b"serving\n"
    async with covey.connect(folder / "1") as bus:
        assert await bus.call("text", "upper", text="a") == "A"


async def test_a_stopped_worker_gets_no_calls_until_it_continues(folder: Path, start: Start, brokers: Brokers) -> None:
    worker = await start("worker.js", folder / "1")
    assert await worker.stdout.readline() == b"serving\n"
    client = brokers.running[1][0].router.directory.services["text"]
    async with covey.connect(folder / "2") as bus, bus.serve("text", {"upper": lambda text: "n2"}, shared="cluster"):

        async def call_workers() -> set[str]:
            return {await bus.call("text", "upper", text="n1", node="any") for _ in range(10)}

        worker.send_signal(signal.SIGSTOP)
        await wait_until(lambda: client.is_unresponsive)
        assert await call_workers() == {"n2"}
        worker.send_signal(signal.SIGCONT)
        while await call_workers() != {"N1", "n2"}:
            pass
