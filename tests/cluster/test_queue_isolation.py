"""`work(handler, isolate=True)`, with a real node and real processes."""

import asyncio
import logging
import math
import os
import re
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import covey
import psutil
import pytest
from covey.bus.codec import encode_item
from covey.bus.rpc.services.execution import Execution
from covey.components.client.queues.isolation.runner import Isolation
from covey.plugins.builtin.tracing.middleware import OpenTelemetry
from covey.testing import Node, running_cluster
from opentelemetry import trace
from support.children import ALL_TERMINATED
from support.queues import isolated
from support.waiting import TIMEOUT_SECONDS, block_until, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("queue-isolation")]

TESTS = Path(__file__).resolve().parents[1]

SCRIPT = """
import signal, sys, time, covey
from pathlib import Path
from support.queues import isolated

imported = covey.connect_sync()
signal.signal(signal.SIGTERM, lambda *_: sys.exit())

class Unwanted(covey.Failed):
    pass

def handle(body, job):
    if body == "unwanted":
        raise Unwanted("no")
    if isinstance(body, list):
        return isolated.handle(body, job)
    bus.publish(f"{job.queue}.started", None)
    while not Path(body).exists():
        time.sleep(0.01)
    with covey.connect_sync() as own:
        own.call("bus", "ping")
    imported.publish(f"{job.queue}.finished", None)
    return job.attempt

if __name__ == "__main__":
    with covey.connect_sync(name=sys.argv[1].lower()) as bus, bus.queue(sys.argv[1]).work(handle, isolate=True):
        while True:
            time.sleep(0.1)
"""

IMPORTING = """
import logging.handlers, os, socket, sys, time, covey
from covey.components.client.queues.isolation import runner
from covey.plugins.builtin.tracing.middleware import OpenTelemetry

os.chdir(os.path.dirname(__file__))
logging.basicConfig(filename="log")
IMPORTED_BY = os.getpid()
{setup}

def handle(body):
    return {expression}

if __name__ == "__main__":
    with covey.connect_sync() as own, own.queue(sys.argv[1]).work(handle, isolate=True):
        time.sleep(600)
"""


class Recorder(covey.Middleware):
    """Sets a context variable around each job, and keeps the job's span and exception."""

    @contextmanager
    def incoming(self, message: covey.Message) -> Iterator[None]:
        isolated.tenant.set("acme")
        self.span = trace.get_current_span().get_span_context()
        try:
            yield
        except Exception as error:
            self.error = error
            raise


recorder = Recorder()


@pytest.fixture(scope="module")
def node() -> Iterator[Node]:
    with running_cluster() as cluster:
        yield cluster[1]


@pytest.fixture(scope="module")
def queue(node: Node) -> Iterator[covey.SyncQueue]:
    """A queue with an isolating worker in this process."""
    shop_log = logging.getLogger("shop")
    shop_log.setLevel(logging.INFO)
    handler = partial(isolated.handle, prefix="bound")
    with (
        covey.connect_sync(node.state, middleware=[OpenTelemetry(), recorder]) as bus,
        bus.queue("shared").work(handler, concurrency=2, isolate=True),
    ):
        run(bus.queue("shared"), "pids")
        yield bus.queue("shared")
    shop_log.setLevel(logging.NOTSET)


def run(queue: covey.SyncQueue, *body: object, **options: float) -> object:
    return queue.put(body, attempts=1, **options).result(TIMEOUT_SECONDS)


def read_pids(path: Path) -> list[int]:
    block_until(lambda: path.exists() and path.read_text().endswith("\n"), "the handler's start")
    return [int(word) for word in path.read_text().split()]


def wait_until_gone(*pids: int) -> None:
    block_until(lambda: not any(map(psutil.pid_exists, pids)), "the end of the processes")


@contextmanager
def running_script(node: Node, path: Path, queue: str, source: str = SCRIPT) -> Iterator[subprocess.Popen[str]]:
    path.write_text(source)
    environment = {**node.environment, "PYTHONPATH": str(TESTS)}
    command = [sys.executable, str(path), queue]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as worker:
        try:
            yield worker
        finally:
            worker.kill()


def test_each_attempt_has_a_new_process_but_the_module_is_imported_once(queue):
    first, second = run(queue, "pids"), run(queue, "pids")
    assert len({first[0], second[0], os.getpid()}) == 3
    assert first[2] == second[2] != os.getpid()


def test_the_handler_gets_the_job_its_headers_and_the_variables_of_middleware(queue):
    with covey.headers({"colour": "red"}):
        prefix, attempt, headers, tenant = run(queue, "describe")
    assert (prefix, attempt, headers["colour"], tenant) == ("bound", 1, "red", "acme")


def test_the_handler_continues_the_trace(queue):
    with covey.headers({"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"}):
        assert run(queue, "trace") == ["a" * 32, f"{recorder.span.span_id:x}"]


def test_log_records_reach_the_workers_handlers(queue, caplog):
    run(queue, "log")
    [record] = [record for record in caplog.records if record.name == "shop"]
    assert (record.getMessage(), record.item, record.funcName) == ("sold 3", "tea", "log")


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (["crash", signal.SIGSEGV.value], "killed by SIGSEGV"),
        (["crash", signal.SIGKILL.value], "killed by SIGKILL"),
        (["exit_at_once"], "exited with status 0"),
        (["return_lock"], "its result cannot be stored"),
        (["leak_secret"], "ValueError: the password is <redacted>"),
        (["fail", "exit"], r"raised SystemExit\(3\)"),
        (["fail", "local"], r"Local: .*odd.* \(fail, line \d+\)"),
        (["fail", "group"], "Local: first"),
    ],
)
def test_a_failure_is_described(queue, body, message):
    with pytest.raises(covey.JobFailed, match=message):
        run(queue, *body)


def test_exceptions_arrive_whole(queue):
    with pytest.raises(covey.JobFailed, match="2 of tea are missing"):
        run(queue, "fail", "custom")
    assert type(recorder.error) is isolated.OutOfStock
    assert recorder.error.details["item"] == "tea"
    text = "".join(traceback.format_exception(recorder.error))
    assert "raise errors[kind] from" in text
    assert "KeyError: 'the cause'" in text
    with pytest.raises(covey.JobFailed):
        run(queue, "fail", "retry")
    assert (type(recorder.error), recorder.error.details["after"]) == (covey.Retry, 7)


def test_the_shared_memory_of_a_killed_attempt_is_freed(queue):
    memory = Path("/dev/shm", f"covey-test-{os.getpid()}")
    try:
        with pytest.raises(covey.JobFailed, match="killed by SIGKILL"):
            run(queue, "crash_with_shared_memory", memory.name)
        block_until(lambda: not memory.exists(), "the removal of the shared memory")
    finally:
        memory.unlink(missing_ok=True)


def test_the_handler_can_fork_use_a_pool_and_leave_a_thread(queue):
    assert run(queue, "use_processes") == [1, 2, *ALL_TERMINATED, 5]


def test_a_finished_job_leaves_no_daemon(queue, tmp_path):
    run(queue, "start_daemon", tmp_path / "pids", False)
    assert not any(map(psutil.pid_exists, read_pids(tmp_path / "pids")[:2]))


def test_a_timeout_ends_the_process_and_its_daemon(queue, tmp_path):
    with pytest.raises(covey.JobFailed, match="timeout"):
        run(queue, "start_daemon", tmp_path / "pids", True, timeout=2)
    wait_until_gone(*read_pids(tmp_path / "pids")[:2])


def test_a_job_that_times_out_cleans_up_and_tells_where_it_hung(node, queue, tmp_path, caplog):
    """If the dispatcher had reclaimed the job first, its error would have no traceback."""
    job = queue.put(["hang", tmp_path / "state", "once"], attempts=1, timeout=2)
    with pytest.raises(covey.JobFailed, match="exceeded its timeout of 2 s"):
        job.result(TIMEOUT_SECONDS)
    assert (tmp_path / "state").read_text() == "cleaned up"
    error = node.call("covey-queue", "job", queue=queue.name, id=job.id)["error"]
    assert "os.read(os.pipe()[0], 1)" in error["traceback"]
    assert "os.read(os.pipe()[0], 1)" in caplog.text


@pytest.mark.parametrize(("how", "state"), [("twice", "cleaned up"), ("in C", "hanging")])
async def test_a_handler_that_has_to_be_killed_tells_where_it_hung_too(tmp_path, how, state):
    path = tmp_path / "state"
    body = encode_item(["hang", str(path), how])
    with closing(Isolation(isolated.handle, 1)) as isolation:
        attempt = asyncio.create_task(isolation.run(covey.RunningJob("q", "1"), body, Execution(math.inf)))
        await wait_until(path.exists)
        attempt.cancel()
        with pytest.raises(asyncio.CancelledError) as raised:
            await attempt
    assert re.search(r'isolated\.py", line \d+ in hang', str(raised.value.__cause__))
    assert path.read_text() == state


def test_the_worker_outlasts_a_killed_keeper_and_fork_server(queue, tmp_path):
    job = queue.put(["start_daemon", tmp_path / "pids", True], attempts=1)
    daemon, attempt, keeper = read_pids(tmp_path / "pids")
    os.kill(keeper, signal.SIGKILL)
    with pytest.raises(covey.JobFailed, match="was lost"):
        job.result(TIMEOUT_SECONDS)
    wait_until_gone(daemon, attempt)
    server = run(queue, "pids")[2]
    os.kill(server, signal.SIGKILL)
    wait_until_gone(server)
    assert run(queue, "pids")[2] != server


def test_an_asyncio_worker_cancels_its_handler_and_leaves_nothing(node, tmp_path):
    path = tmp_path / "state"

    async def main() -> None:
        async with covey.connect(node.state) as bus:
            queue = bus.queue("asyncio")
            job = await queue.put(["pids"])
            descriptors = psutil.Process().num_fds()
            async with queue.work(isolated.handle, isolate=True, drain=0):
                pids = await job.result(TIMEOUT_SECONDS)
                await queue.put(["wait_for_cancellation", path])
                await asyncio.to_thread(block_until, path.exists)
            await asyncio.to_thread(wait_until_gone, *pids)
            assert psutil.Process().num_fds() <= descriptors

    asyncio.run(main())
    assert path.read_text() == "cancelled"


def test_a_connection_can_be_bound_to_the_handler(node):
    with (
        covey.connect_sync(node.state) as bus,
        bus.queue("bound").work(partial(isolated.add_job, bus=bus), isolate=True),
    ):
        added = bus.queue("bound").put("follow-up").result(TIMEOUT_SECONDS)
        assert bus.queue("bound").job(added).result(TIMEOUT_SECONDS) is None


def test_a_handler_that_cannot_be_isolated_is_refused(queue):
    def closure(body):
        return queue

    for handler in (lambda body: None, closure, asyncio.sleep, partial(isolated.handle, prefix=threading.Lock())):
        with pytest.raises(covey.UsageError, match="cannot isolate"), queue.work(handler, isolate=True):
            pass


def test_a_script_without_a_main_guard_is_refused(node, tmp_path):
    with running_script(node, tmp_path / "script.py", "q", SCRIPT.replace('__name__ == "__main__"', "True")) as worker:
        assert "importing its script would run the program" in worker.communicate(timeout=TIMEOUT_SECONDS)[1]


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("raise OSError('only once')", "OSError: only once"),
        ("import os; os._exit(0)", "it has ended while importing"),
        ("imported.queue('q').work(handle, isolate=True).__enter__()", "module starts a worker"),
    ],
)
def test_work_raises_if_a_new_process_cannot_import_the_handler(node, tmp_path, statement, message):
    source = f"{SCRIPT}else:\n    {statement}\n"
    with running_script(node, tmp_path / "script.py", "q", source) as worker:
        last_line = worker.communicate(timeout=TIMEOUT_SECONDS)[1].splitlines()[-1]
    assert "UsageError: a new process cannot import the handler handle" in last_line
    assert message in last_line


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_to_all_processes_drains_a_job_that_uses_the_bus(node, tmp_path, number):
    with covey.connect_sync(node.state) as bus, running_script(node, tmp_path / "script.py", number.name) as worker:
        events = bus.subscribe(f"{number.name}.*")  # A shared topic would retain the other case's last event.
        with pytest.raises(covey.JobFailed, match="attempt 1: no"):
            bus.queue(number.name).put("unwanted").result(TIMEOUT_SECONDS)
        job = bus.queue(number.name).put(tmp_path / "go", attempts=1)
        assert events.get(timeout=TIMEOUT_SECONDS).topic == f"{number.name}.started"
        descendants = psutil.Process(worker.pid).children(recursive=True)
        for process in (*descendants, worker):
            process.send_signal(number)
        (tmp_path / "go").touch()
        assert job.result(TIMEOUT_SECONDS) == 1
        assert events.get(timeout=TIMEOUT_SECONDS).topic == f"{number.name}.finished"
        worker.communicate(timeout=TIMEOUT_SECONDS)
        wait_until_gone(*(process.pid for process in descendants))


@contextmanager
def working_with(node: Node, directory: Path, setup: str, expression: str) -> Iterator[tuple[covey.SyncQueue, Path]]:
    """Run a worker whose module runs `setup`, and whose handler returns `expression`. Yield its queue and its log."""
    source = IMPORTING.format(setup=setup, expression=expression)
    name = directory.name[-30:]
    with covey.connect_sync(node.state) as bus, running_script(node, directory / "script.py", name, source):
        yield bus.queue(name), directory / "log"


def test_attempts_do_not_share_what_the_import_has_opened(node, tmp_path):
    setup = "a, b = socket.socketpair(); a.send(b'12')"
    with working_with(node, tmp_path, setup, "[b.recv(1) == b'1', IMPORTED_BY == os.getpid()]") as (queue, log):
        assert run(queue) == run(queue) == [True, True]
    [line] = log.read_text().splitlines()
    assert "each attempt imports the handler" in line
    assert "runs the code that is then on disk" in line
    assert "socket:[" in line


UNSHAREABLE = """
import os, sqlite3
from concurrent.futures import ThreadPoolExecutor
from covey.components.client.queues.isolation.import_state import Baseline

baseline = Baseline()
pipe = os.pipe()
source = open("source")
db = sqlite3.connect("db"); db.execute("pragma user_version=1")
pool = ThreadPoolExecutor(1, "pool"); pool.submit(int).result()
print(*baseline.find_unshareable())
"""


def test_pipes_input_files_databases_and_threads_cannot_be_shared_either(tmp_path):
    (tmp_path / "source").touch()
    found = subprocess.check_output([sys.executable, "-c", UNSHAREABLE], cwd=tmp_path, text=True)
    assert not [name for name in ("pipe:[", "/source", "/db", "the thread pool_0") if name not in found]


NATIVE_THREAD = """
import ctypes
libc = ctypes.CDLL(None); thread = ctypes.c_ulong()
libc.pthread_create(ctypes.byref(thread), None, libc.pause, None); libc.pthread_setname_np(thread, b"native-pool")
"""


def test_a_thread_that_threading_does_not_list_cannot_be_shared(node, tmp_path):
    with working_with(node, tmp_path, NATIVE_THREAD, "IMPORTED_BY == os.getpid()") as (queue, log):
        assert run(queue) is True
    assert "cannot share the native thread native-pool" in log.read_text()


def test_covey_connections_logs_and_output_files_need_no_further_import(node, tmp_path):
    setup = (
        "bus = covey.connect_sync(middleware=[OpenTelemetry()]); bus.call('bus', 'ping'); out = open('out', 'w');"
        "sink = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM); sink.bind(f'sink{os.getpid()}');"
        "syslog = logging.handlers.SysLogHandler(sink.getsockname()); sink.close()"
    )
    with working_with(node, tmp_path, setup, "[IMPORTED_BY, bool(bus.call('bus', 'ping'))]") as (queue, log):
        assert run(queue) == run(queue)
    assert log.read_text() == ""


@pytest.mark.parametrize("more", ["", "; pair = socket.socketpair()"])
def test_files_are_flushed_and_a_failed_flush_fails_the_job(node, tmp_path, more):
    expression = "[out.write('x'), kept.append(open(body[0], 'a')), kept[0].write('y')]"
    with working_with(node, tmp_path, f"out = open('out', 'a'); kept = []{more}", expression) as (queue, _):
        run(queue, "out")
        run(queue, "out")
        assert sorted((tmp_path / "out").read_text()) == list("xxyy")
        with pytest.raises(covey.JobFailed, match="No space left"):
            run(queue, "/dev/full")


def test_numpy_needs_no_further_import_and_its_global_generator_is_reseeded(node, tmp_path):
    setup = "os.environ['OPENBLAS_NUM_THREADS'] = '2'; import numpy.random"
    with working_with(node, tmp_path, setup, "float(numpy.random.random())") as (queue, log):
        assert run(queue) != run(queue)
    assert log.read_text() == ""


def test_an_import_that_fails_in_an_attempt_fails_only_that_attempt(node, tmp_path):
    setup = "pair = socket.socketpair(); assert not os.path.exists('down'), 'the database is down'"
    with working_with(node, tmp_path, setup, "1") as (queue, _):
        assert run(queue) == 1
        (tmp_path / "down").touch()
        with pytest.raises(covey.JobFailed, match="the database is down"):
            run(queue)
        (tmp_path / "down").unlink()
        assert run(queue) == 1


def test_work_refuses_if_each_attempt_would_overwrite_a_file(node, tmp_path):
    source = IMPORTING.format(setup="pair = socket.socketpair(); out = open('out', 'w')", expression="1")
    with running_script(node, tmp_path / "script.py", "q", source) as worker:
        assert f"would overwrite {tmp_path}/out" in worker.communicate(timeout=TIMEOUT_SECONDS)[1]


def test_an_import_that_hangs_is_logged(node, tmp_path):
    setup = "runner.SLOW_IMPORT_SECONDS = 0.1; __name__ == '__main__' or time.sleep(600)"
    with working_with(node, tmp_path, setup, "1") as (_, log):
        block_until(lambda: log.exists() and "has been importing" in log.read_text(), "the warning")


def test_a_killed_worker_leaves_no_process(node, tmp_path):
    with covey.connect_sync(node.state) as bus, running_script(node, tmp_path / "script.py", "killed") as worker:
        bus.queue("killed").put(["start_daemon", tmp_path / "pids", True])
        daemon = read_pids(tmp_path / "pids")[0]
        pids = [process.pid for process in psutil.Process(worker.pid).children(recursive=True)]
        assert daemon in pids
        worker.kill()
        wait_until_gone(*pids)


@pytest.mark.parametrize("isolate", [False, True])
def test_a_plain_handler_shows_its_progress_and_has_last_words(node: Node, isolate: bool) -> None:
    with covey.connect_sync(node.state) as bus, bus.queue("words").work(isolated.stop_with_words, isolate=isolate):
        job = bus.queue("words").put(str(node.state))
        assert block_until(lambda: job.info().progress) == covey.JobProgress("using <redacted>", 0.25)
        assert job.cancel()
        with pytest.raises(covey.JobCancelled):
            job.result(TIMEOUT_SECONDS)
        block_until(lambda: job.info().progress == covey.JobProgress("stopped"), "the last progress")
        assert bus.registry.get(f"/app/{job.id}").value == "stopped"
