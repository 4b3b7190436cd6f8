"""`covey run` as real processes: signals, systemd's notifications, several nodes, failures and `--reload`."""

import json
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import covey
import pytest
from covey.apps.testing import clear_node
from covey.testing import Cluster, Node
from support.running import is_running
from support.waiting import TIMEOUT_SECONDS, block_until

pytestmark = pytest.mark.cluster

PRELUDE = """
import asyncio, concurrent.futures, os, threading, time
from contextlib import asynccontextmanager
import covey

def note(*words):
    with open("notes", "a") as notes:
        notes.write(" ".join(map(str, words)) + "\\n")

@asynccontextmanager
async def lifespan(app):
    note("opening")
    if os.path.exists("hang-opening"):
        await asyncio.Event().wait()
    if os.path.exists("fail-opening"):
        raise ValueError("no database")
    yield
    note("closing")
    if os.path.exists("hang-closing"):
        await asyncio.Event().wait()

app = covey.App("shop", lifespan=lifespan)

@app.method
def pid():
    return os.getpid()
"""


class Program:
    """The module `shop` in a directory, and the processes that run it."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self._stack = stack
        (directory / "notes").touch()
        (directory / "log").touch()

    def write(self, code: str = "") -> None:
        (self.directory / "shop.py").write_text(PRELUDE + code)

    def start(self, node: Node, *words: str, **environment: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-P", "-m", "covey.cli", "run", *(words or ["shop:app"])]
        with (self.directory / "log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self.directory, env=node.environment | environment, stderr=log)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def wait_for_log(self, text: str, count: int = 1) -> None:
        block_until(lambda: self.log.count(text) >= count, f"{text!r} in the log")

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text()

    def notes(self, prefix: str = "") -> list[str]:
        return [line for line in (self.directory / "notes").read_text().splitlines() if line.startswith(prefix)]


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Program]:
    with ExitStack() as stack:
        program = Program(tmp_path, stack)
        program.write()
        yield program
    print(program.log)


@pytest.fixture
def node(cluster: Callable[..., Cluster]) -> Node:
    return cluster(1)[1]


def test_sigterm_stops_in_order_and_systemd_is_told(node: Node, program: Program, tmp_path: Path) -> None:
    program.write("""
@app.job("a", isolate=True)
@app.job("b")
def work(name: str, bus):
    note("started", name)
    while not os.path.exists("finish"):
        time.sleep(0.01)
    note("finished", name, bus.call("shop", "pid") == os.getpid())
""")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd, covey.connect_sync(node.state) as bus:
        systemd.bind(str(tmp_path / "s"))
        systemd.settimeout(TIMEOUT_SECONDS)
        process = program.start(node, NOTIFY_SOCKET=str(tmp_path / "s"))
        assert systemd.recv(100) == b"READY=1"
        assert bus.call("shop", "pid") == process.pid
        for name in "ab":
            bus.queue(name).put(name)
        block_until(lambda: len(program.notes("started")) == 2)
        process.terminate()
        assert systemd.recv(100) == b"STOPPING=1"
        program.wait_for_log("waiting up to 30 s", 2)
        late = [bus.queue(name).put("late") for name in "ab"]
        (tmp_path / "finish").touch()
        assert process.wait(TIMEOUT_SECONDS) == 0
        assert [job.state() for job in late] == ["ready", "ready"]
    assert sorted(program.notes("finished")) == ["finished a False", "finished b True"]
    assert program.notes()[-1] == "closing"


def test_a_second_signal_cancels_everything_that_hangs(node: Node, program: Program, tmp_path: Path) -> None:
    program.write("""
@app.method
@app.job("q")
@app.event("t")
def hang(body):
    note("hanging")
    threading.Event().wait()
""")
    (tmp_path / "hang-closing").touch()
    process = program.start(node)
    program.wait_for_log("is ready")
    with covey.connect_sync(node.state) as bus:
        job = bus.queue("q").put()
        bus.publish("t", None)
        bus.send("shop", "hang", body=None)
        block_until(lambda: len(program.notes("hanging")) == 3)
        process.send_signal(signal.SIGINT)
        program.wait_for_log("waiting up to 30 s")
        process.send_signal(signal.SIGINT)
        assert process.wait(25) == 0  # Each of the three steps would otherwise take 30 s.
        assert job.state() == "ready"
    assert "Traceback" not in program.log


def test_a_signal_ends_a_start_that_waits(node: Node, program: Program, tmp_path: Path) -> None:
    (tmp_path / "hang-opening").touch()
    without_node = program.start(node, "shop:app", "--state", str(tmp_path / "none"))
    in_lifespan = program.start(node)
    program.wait_for_log("waiting for the node")
    block_until(program.notes)
    for process, number in ((without_node, signal.SIGINT), (in_lifespan, signal.SIGTERM)):
        process.send_signal(number)
        assert process.wait(TIMEOUT_SECONDS) == 0
    assert "Traceback" not in program.log


def test_failures_of_the_start_are_explained(node: Node, program: Program, tmp_path: Path) -> None:
    (tmp_path / "fail-opening").touch()
    (tmp_path / "broken.py").write_text("import missing_library")
    cases = [
        ("shop", 2, "not MODULE:NAME"),
        ("shops:app", 2, "cannot find the module 'shops'"),
        ("shop:ap", 2, "try shop:app"),
        ("broken:app", 1, "No module named 'missing_library'"),
        ("shop:app", 1, "ValueError: no database"),
    ]
    for target, code, message in cases:
        assert program.start(node, target).wait(TIMEOUT_SECONDS) == code
        assert message in program.log


QUOTING_HANDLERS = """
import logging

def fail(text):
    raise ValueError(text)

def quote(kind, text):
    thread = threading.Thread(target=fail, args=[text], name=kind)
    thread.start()
    thread.join()
    logging.getLogger("shop").info("quoting", extra={"kind": kind})
    fail(f"{text} of the {kind}")

@app.method
def method(text):
    quote("method", text)

@app.event("text")
def event(text):
    quote("event", text)

@app.job("plain", attempts=1)
def job(text):
    quote("job", text)

@app.job("isolated", attempts=1, isolate=True)
def isolated(text):
    quote("isolated job", text)
"""


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_text_that_handlers_quote_stays_text_in_the_log(node: Node, program: Program, log_format: str) -> None:
    text = "\x1b[2J\x9b2J\rforged\nforged"
    kinds = {"method", "event", "job", "isolated job"}
    program.write(QUOTING_HANDLERS)
    program.start(node, "shop:app", "--log-format", log_format)
    program.wait_for_log("is ready")
    with covey.connect_sync(node.state) as bus:
        bus.publish("text", text)
        for queue in ("plain", "isolated"):
            bus.queue(queue).put(text)
        with pytest.raises(covey.InternalError):
            bus.call("shop", "method", text=text)
    for kind in kinds:
        program.wait_for_log(f"forged of the {kind}")
        program.wait_for_log(f"the thread {kind} has failed")
    lines = (program.directory / "log").read_bytes().decode().removesuffix("\n").split("\n")
    assert all(line.isprintable() and not line.startswith("forged") for line in lines)
    assert program.log.count("Traceback (most recent call last)") == 2 * len(kinds)
    if log_format == "json":
        assert {entry["extra"]["kind"] for entry in map(json.loads, lines) if "extra" in entry} == kinds


CONFIGURED_LOGGING = """
import logging.config

def configure():
    handlers = {"console": {"class": "logging.StreamHandler"}}
    logging.config.dictConfig({"version": 1, "handlers": handlers, "root": {"handlers": ["console"]}})

configure()
logging.getLogger("covey.apps.process").setLevel("ERROR")

@asynccontextmanager
async def configuring(app):
    configure()
    yield

app = covey.App("shop", lifespan=configuring)

@app.event("bug")
def event(body):
    raise KeyError("in the event")

@app.job("bug", attempts=1, isolate=True)
def job():
    logging.getLogger("covey.components.client.queues.worker").error("from the attempt")
    raise KeyError("in the job")
"""


def test_failures_are_logged_although_the_app_configures_logging(node: Node, program: Program) -> None:
    program.write(CONFIGURED_LOGGING)
    process = program.start(node)
    program.wait_for_log("is ready")
    with covey.connect_sync(node.state) as bus:
        bus.publish("bug", 1)
        bus.queue("bug").put()
    for text in ("KeyError: 'in the event'", "KeyError: 'in the job'", "from the attempt"):
        program.wait_for_log(text)
    process.terminate()
    assert process.wait(TIMEOUT_SECONDS) == 0
    assert "stopping on SIGTERM" not in program.log  # The program has raised that logger's level.


def test_an_import_that_fails_after_it_has_configured_logging_is_logged(node: Node, program: Program) -> None:
    program.write(CONFIGURED_LOGGING + "raise KeyError('in the import')")
    assert program.start(node).wait(TIMEOUT_SECONDS) == 1
    assert "KeyError: 'in the import'" in program.log


def test_the_log_stays_json_although_the_import_adds_a_console_handler(node: Node, program: Program) -> None:
    program.write(f"{CONFIGURED_LOGGING}\nraise KeyError('in the import')")
    assert program.start(node, "shop:app", "--log-format", "json").wait(TIMEOUT_SECONDS) == 1
    [entry] = [json.loads(line) for line in program.log.splitlines()]
    assert (entry["level"], entry["message"]) == ("error", "shop:app has failed")
    assert "KeyError: 'in the import'" in entry["trace"]


def test_a_node_that_has_never_used_a_queue_is_cleared(node: Node) -> None:
    with covey.connect_sync(node.state) as bus:
        bus.registry.put("/app/key", 1)
        clear_node(bus)
        with pytest.raises(covey.NotFound):
            bus.registry.get("/app/key")


@pytest.mark.extended
def test_hung_handlers_end_the_process_with_an_error(node: Node, program: Program) -> None:
    program.write("""
@app.job("q", timeout=0.1)
def hang(body):
    concurrent.futures.ThreadPoolExecutor().submit(threading.Event().wait).result()
""")
    process = program.start(node, "shop:app", "--log-format", "json")
    with covey.connect_sync(node.state) as bus:
        bus.queue("q").put()
    assert process.wait(TIMEOUT_SECONDS) == covey.Failed.exit_code
    assert "hold all slots for the queue 'q'" in json.loads(program.log.splitlines()[-1])["message"]
    assert program.notes() == ["opening", "closing"]


def test_a_thread_that_a_handler_has_left_does_not_prevent_the_exit(node: Node, program: Program) -> None:
    program.write("""
@app.job("q", timeout=0.1, attempts=1)
async def hang(body):
    await asyncio.to_thread(threading.Event().wait)
""")
    process = program.start(node)
    with covey.connect_sync(node.state) as bus, pytest.raises(covey.JobFailed):
        bus.queue("q").put().result(TIMEOUT_SECONDS)
    process.terminate()
    assert process.wait(TIMEOUT_SECONDS) == 1


def test_copies_share_the_work_through_a_restart_of_a_node(cluster: Callable[..., Cluster], program: Program) -> None:
    program.write("""
@app.event("news")
def plain(number: int):
    note("plain", number, os.getpid())

@app.event("orders", queue="audit")
def durable(number: int):
    note("durable", number)

@app.job("ticks", every=1)
def tick(job):
    note("tick", job.id.rpartition(":")[2])
""")
    first, second = cluster(2)
    second.stop()
    copies = [program.start(node) for node in (first, second)]
    program.wait_for_log("waiting for the node")
    second.start()
    program.wait_for_log("is ready", 2)
    with covey.connect_sync(first.state, wait_for_ready=True) as bus:
        for number in range(2):
            block_until(lambda: bus.call("shop", "pid", node="any") == copies[0].pid)
            assert bus.call("shop", "pid", node=2, timeout=TIMEOUT_SECONDS) == copies[1].pid

            def reaches_both(number: int = number) -> bool:
                bus.publish("news", number)
                return len(set(program.notes(f"plain {number}"))) == 2

            block_until(reaches_both)
            if number == 0:
                second.stop()
            for order in range(10):
                bus.publish("orders", 10 * number + order, durable=True)
            if number == 0:
                second.start()
                second.wait_online()
        block_until(lambda: len(program.notes("durable")) >= 20 and len(program.notes("tick")) >= 5)
    for process in copies:
        process.terminate()
        assert process.wait(TIMEOUT_SECONDS) == 0
    assert sorted(int(line.split()[1]) for line in program.notes("durable")) == list(range(20))
    assert len(program.notes("tick")) == len(set(program.notes("tick")))


def test_a_running_app_misses_no_event_after_a_restore(node: Node, program: Program, tmp_path: Path) -> None:
    program.write('app.event("orders", queue="audit")(lambda body: note("order", body))')
    backup = str(tmp_path / "registry.backup")
    assert node.covey("registry", "backup", backup).code == 0
    process = program.start(node)
    program.wait_for_log("is ready")
    node.stop()
    shutil.rmtree(node.state)
    assert node.covey("registry", "restore", backup, "--node", str(node.file), "--yes").code == 0
    node.start()
    node.wait_online()
    with covey.connect_sync(node.state) as bus:
        with pytest.raises(covey.Refused, match="held after a restore"):
            bus.publish("orders", "early", durable=True)
        block_until(lambda: "audit" in node.covey("cluster", "resume", "--plan").out)
        assert node.covey("cluster", "resume", "--yes").code == 0
        bus.publish("orders", "first", durable=True)
    assert block_until(lambda: program.notes("order")) == ["order first"]
    assert "stop such a program first" in node.covey("queue", "unsubscribe", "audit", "--yes").err
    program.wait_for_log("subscribed the queue 'audit' to 'orders' again", 2)
    process.terminate()
    assert process.wait(TIMEOUT_SECONDS) == 0


def test_an_app_is_not_ready_without_its_queues(cluster: Callable[..., Cluster], program: Program) -> None:
    program.write('app.job("q")(lambda body: body)')
    server, other = cluster(2)
    server.kill()
    stopped, waiting = program.start(other), program.start(other)
    program.wait_for_log("the app 'shop' waits for its node", 2)
    stopped.terminate()
    assert stopped.wait(TIMEOUT_SECONDS) == 0
    assert "is ready" not in program.log
    server.start()
    program.wait_for_log("is ready")
    with covey.connect_sync(other.state) as bus:
        assert bus.queue("q").put(7).result(TIMEOUT_SECONDS) == 7
    assert waiting.poll() is None


def test_reload_restarts_after_each_edit_even_a_broken_one(node: Node, program: Program) -> None:
    process = program.start(node, "shop:app", "--reload")
    program.wait_for_log("is ready")
    program.write("syntax error")
    program.wait_for_log("save a file to start it again")
    program.write("@app.method\ndef version(): return 2")
    program.wait_for_log("is ready", 2)
    assert node.call("shop", "version") == 2
    process.terminate()
    assert process.wait(TIMEOUT_SECONDS) == 0
    assert program.notes() == ["opening", "closing"] * 2


def test_the_app_stops_when_its_reloader_is_killed(node: Node, program: Program) -> None:
    process = program.start(node, "shop:app", "--reload")
    program.wait_for_log("is ready")
    process.kill()
    assert block_until(lambda: program.notes("closing"))


def test_a_hung_method_and_a_dead_task_are_located_and_the_app_restarts(node: Node, program: Program) -> None:
    program.write("""
from covey.components.daemon.hosting import code_watch
code_watch.GIVE_UP_SECONDS = 0

async def poll():
    while not os.path.exists("die"):
        await asyncio.sleep(0.01)
    os.remove("die")
    raise ValueError("planted")

@asynccontextmanager
async def polling(app):
    yield asyncio.create_task(poll())

app = covey.App("shop", lifespan=polling)

@app.method
async def hang():
    while not os.path.exists("finish"): await asyncio.sleep(0.01)
""")
    process = program.start(node)
    program.wait_for_log("is ready")
    with covey.connect_sync(node.state) as bus, pytest.raises(covey.Timeout):
        bus.call("shop", "hang", timeout=1)
    program.wait_for_log("it still waits (at shop.py:")
    (program.directory / "finish").touch()
    (program.directory / "die").touch()
    program.wait_for_log("a task has died: ValueError: planted (at shop.py:")
    program.wait_for_log("is ready", 2)
    process.terminate()
    assert process.wait(TIMEOUT_SECONDS) == 0


@pytest.mark.parametrize("is_signalled", [False, True], ids=["patience", "two-signals"])
def test_an_app_whose_loop_stays_blocked_exits_with_its_subprocess(
    node: Node, program: Program, is_signalled: bool
) -> None:
    program.write(f"""
import subprocess
from covey.apps import process
from covey.components.daemon.hosting import code_watch
code_watch.CHECK_SECONDS = 0.05
process.{"LEFTOVER_SECONDS" if is_signalled else "MAX_BLOCKED_SECONDS"} = 1

@app.method
async def block():
    child = subprocess.Popen(["sleep", "100"])
    note("child", child.pid)
    child.wait()
""")
    process = program.start(node)
    program.wait_for_log("is ready")
    with covey.connect_sync(node.state) as bus, pytest.raises((covey.Timeout, covey.ServiceDied)):
        bus.call("shop", "block", timeout=1)
    child = int(block_until(lambda: program.notes("child"))[0].split()[1])
    if is_signalled:  # Two signals at once may be merged, or reach a thread that is not blocked.
        block_until(lambda: process.terminate() or process.poll() is not None, "the signals to end the app")
    assert process.wait(TIMEOUT_SECONDS) == 1
    assert "exiting, because the app's event loop has been blocked" in program.log
    block_until(lambda: not is_running(child), "the subprocess to end")
