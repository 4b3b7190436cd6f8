"""The blocking client and `covey call`, `publish` and `subscribe`, against real nodes."""

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import covey
import pytest
from click.testing import CliRunner
from covey import errors
from covey.cli.root import root
from covey.testing import Cluster, Node
from pydantic import SecretStr

pytestmark = pytest.mark.cluster
Bus = covey.SyncConnection


@pytest.fixture
def bus(shared: Cluster) -> Iterator[Bus]:
    with covey.connect_sync(shared[1].state) as bus:
        yield bus


def test_handlers_may_block_and_use_the_connection(bus: Bus) -> None:
    release = threading.Event()
    outer = {"block": partial(release.wait, 60), "relay": lambda: bus.call("inner", "cause")}
    with bus.serve("outer", outer), bus.serve("inner", {"cause": lambda request: request.cause}):
        bus.send("outer", "block")
        bus.wait_for_service("outer")
        with pytest.raises(errors.Timeout):
            bus.call("outer", "relay", timeout=0.05)
        release.set()
        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(lambda cause: bus.call("outer", "relay", cause=cause), "abcd")) == list("abcd")
    with pytest.raises(errors.NoService):
        bus.call("outer", "ping")


def test_failing_handlers_leave_the_connection_usable(bus: Bus) -> None:
    class Faulty:
        @covey.verb()
        def exit(self) -> None:
            sys.exit(1)

        @covey.verb()
        async def exit_async(self) -> None:
            sys.exit(1)

        @covey.verb()
        def refuse(self) -> None:
            raise errors.Refused("no")

        @covey.verb()
        async def deadlock(self) -> None:
            bus.call("bus", "ping")

    with bus.serve("faulty", Faulty()):
        for verb, error in {
            "exit": errors.InternalError,
            "exit_async": errors.InternalError,
            "refuse": errors.Refused,
            "deadlock": errors.UsageError,
        }.items():
            with pytest.raises(error):
                bus.call("faulty", verb)


@pytest.mark.smoke
def test_a_timeout_loses_no_event(shared: Cluster, bus: Bus) -> None:
    with covey.connect_sync(shared[2].state) as two, bus.subscribe("sync.*", node="n2") as events:
        with pytest.raises(errors.Timeout):
            events.get(timeout=0.01)
        for number in range(3):
            two.publish("sync.count", number)
        assert [events.get(30).body for _ in range(3)] == [0, 1, 2]
    assert list(events) == []


def test_closing_releases_waiting_threads(shared: Cluster, folder: Path) -> None:
    before = set(threading.enumerate())
    with ThreadPoolExecutor() as threads:
        with covey.connect_sync(shared[1].state) as bus:
            readers = [
                threads.submit(list, subscription)
                for subscription in (bus.subscribe("quiet"), bus.group_events("quiet"))
            ]
        assert [reader.result(30) for reader in readers] == [[], []]
    with pytest.raises(errors.ConnectionLost):
        bus.call("bus", "ping")
    with pytest.raises(errors.NoDaemon), covey.connect_sync(folder):
        pass
    assert set(threading.enumerate()) <= before


def test_blocking_client_takes_part_in_a_group(bus: Bus) -> None:
    observer = bus.group_events("sync")
    observer.begin()
    with bus.group("sync") as group:
        group.vote(lambda proposal: bus.call("bus", "ping") and proposal.body)
        group.broadcast("hello")
        group.set_state("ready")
        group.propose("approve", deadline=30)
        assert [group.get(30).kind for _ in range(4)] == ["joined", "message", "state", "decided"]
        assert (group.state, group.members) == ("ready", (group.me,))
        group.expel(bus.name)
        assert [event.kind for event in group] == ["expelled"]
    assert observer.get(30).kind == "joined"


PROGRAM = """
import sys, threading, covey
def hang():
    print("pydantic" in sys.modules, flush=True)
    threading.Event().wait()
try:
    with covey.connect_sync() as bus, bus.serve("stuck", {"hang": hang}):
        %s
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.parametrize(
    "wait", ["bus.call('stuck', 'hang', timeout=None)", "e = bus.subscribe('x'); bus.send('stuck', 'hang'); next(e)"]
)
def test_ctrl_c_ends_a_program_with_a_stuck_handler(shared: Cluster, wait: str) -> None:
    command = [sys.executable, "-c", PROGRAM % wait]
    with subprocess.Popen(command, env=shared[1].environment, stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout.readline() == "False\n"
            program.send_signal(signal.SIGINT)
            assert (program.communicate(timeout=30)[0], program.returncode) == ("interrupted\n", 0)
        finally:
            program.kill()


def run_program(node: Node, source: str) -> str:
    """Run a program to its end and return its output. It must not write to standard error."""
    command = [sys.executable, "-W", "error::ResourceWarning", "-W", "ignore:This process", "-c", source]
    result = subprocess.run(command, env=node.environment, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


NEVER_CLOSED = """
import atexit, contextlib, covey
atexit.register(lambda: bus.publish("exit.count", 201))
bus = covey.connect_sync()
blocks = contextlib.ExitStack()
blocks.enter_context(bus.serve("forever", {}))
for number in range(201):
    bus.publish("exit.count", number)
"""


def test_a_program_that_never_closes_its_connection_exits_and_loses_nothing(shared: Cluster, bus: Bus) -> None:
    with bus.subscribe("exit.count") as events:
        run_program(shared[1], NEVER_CLOSED)
        assert [events.get(30).body for _ in range(202)] == list(range(202))


FORKING = """
import asyncio, multiprocessing, os, sys, covey
def fails(action):
    try:
        action()
    except covey.ConnectionLost as error:
        return "fork" in error.message
def wait_for_child():
    assert os.wait()[1] == 0

for is_used in (False, True):
    with (
        covey.connect_sync(name="parent") as bus,
        bus.serve("pid", {"get": lambda: os.getpid()}),
        bus.subscribe(f"fork.{is_used}") as events,
        bus.lock("fork") as lock,
    ):
        if not os.fork():
            if is_used:
                assert bus.call("pid", "get") == os.getppid() and bus.name != "parent"
                assert fails(events.get) and fails(lambda: lock.lease.put("/app/fork", 1))
                bus.publish("fork.True", "from the child")
            sys.exit()
        wait_for_child()
        assert bus.call("pid", "get") == os.getpid() and bus.lock_holder("fork").token == lock.token
        if is_used:
            print(events.get(30).body, flush=True)

async def main():
    async with covey.connect() as bus, bus.subscribe("fork.none") as events:
        def child():
            actions = lambda: asyncio.run(bus.call("bus", "ping")), lambda: asyncio.run(events.__anext__())
            assert all(map(fails, actions))
            asyncio.run(bus.close())
        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join()
        print(process.exitcode, await bus.call("bus", "ping"))
asyncio.run(main())
"""


def test_a_forked_child_reconnects_or_fails_at_once_and_leaves_its_parent_alone(shared: Cluster) -> None:
    assert run_program(shared[1], FORKING) == "from the child\n0 {'service': 'bus'}\n"


@pytest.mark.smoke
def test_call_parses_arguments_and_prints_the_result(shared: Cluster, bus: Bus) -> None:
    with bus.serve("echo", {"all": lambda **all: all, "text": lambda text: text}):
        pairs = ["timeout=2", "node=a=b", "l=[true]", 'v="1.10"', "e=", "n=NaN", "z=007"]
        expected = {"timeout": 2, "node": "a=b", "l": [True], "v": "1.10", "e": "", "n": "NaN", "z": "007"}
        for node in ("any", "n1", "1"):
            assert shared[2].covey("call", "echo", "all", *pairs, "--node", node, "-o", "json").data == expected
        assert shared[1].covey("call", "echo", "text", "text=[b]hi").out == "[b]hi\n"
        assert json.loads(shared[1].covey("call", "echo", "all", "a=1").out) == {"a": 1}


@pytest.mark.parametrize(
    ("words", "body"), [(["12"], "12"), (["[1]", "--json"], [1]), ([], None), (["-", "--json"], {"a": 1})]
)
def test_subscribe_receives_what_publish_sent(shared: Cluster, words: list[str], body: object) -> None:
    topic = f"cli.{type(body).__name__}"
    result = CliRunner().invoke(root, ["--state", str(shared[1].state), "publish", topic, *words], input='{"a": 1}')
    assert (result.exit_code, result.stdout) == (0, "")
    assert ("looks like JSON" in result.stderr) == (body == "12")
    event = json.loads(shared[2].covey("subscribe", topic, "--node", "n1", "--count", "1", "-o", "json").out)
    assert (event["topic"], event["body"], event["welcome"]) == (topic, body, True)


def test_subscribe_redacts_secrets(shared: Cluster) -> None:
    with covey.connect_sync(shared[1].state) as bus:
        bus.publish("cli.login", {"user": "ann", "password": SecretStr("hunter2")})
        bus.call("bus", "ping")
        printed = shared[1].covey("subscribe", "cli.login", "--count", "1", "-o", "json").out
    assert json.loads(printed)["body"] == {"user": "ann", "password": "<redacted>"}


def test_subscribe_reports_its_timeout(shared: Cluster) -> None:
    result = shared[1].covey("subscribe", "cli.quiet", "--timeout", "5s")  # This includes the time to connect.
    assert result.code == 7 and "stopped after 5 s; events received: 0" in result.err


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("call bus ping x", errors.UsageError),
        ("call bus ping x=1 x=2", errors.UsageError),
        ("call bus ping x=1", errors.BadArguments),
        ("call bus ping --node n9", errors.UnknownNode),
        ("call missing ping --node any", errors.NoService),
        ("publish registry.fake 1", errors.Denied),
        ("publish app.* 1", errors.UsageError),
        ("publish app.x { --json", errors.UsageError),
        ("subscribe app.x --node n9", errors.UnknownNode),
        ("subscribe quiet --timeout 50ms", errors.Timeout),
    ],
)
def test_invalid_commands_fail_with_their_error_code(
    shared: Cluster, line: str, error: type[errors.CoveyError]
) -> None:
    result = shared[1].covey(*line.split(), "-o", "json")
    assert (result.error["code"], result.code) == (error.code, error.exit_code)
