"""A handler for `isolate=True`. A job's body names one of the functions here, followed by its arguments."""

import ctypes
import logging
import multiprocessing
import os
import resource
import subprocess
import sys
import threading
import time
from contextlib import suppress
from contextvars import ContextVar
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

import covey

from support.children import terminate_children

IMPORTED_BY = os.getpid()
tenant: ContextVar[str] = ContextVar("tenant", default="nobody")


class OutOfStock(covey.Failed):
    code = "shop.out_of_stock"

    def __init__(self, item: str, count: int) -> None:
        super().__init__(f"{count} of {item} are missing", lock=threading.Lock(), item=item)


def handle(body: list, job: covey.RunningJob, prefix: str = "") -> object:
    name, *arguments = body
    return [prefix, job.attempt, dict(job.headers), tenant.get()] if name == "describe" else globals()[name](*arguments)


def add_job(id: str | None, job: covey.RunningJob, bus: covey.SyncConnection) -> str | None:
    return id and bus.queue(job.queue).put(None, id=id).id


def pids() -> list[int]:
    return [os.getpid(), os.getppid(), IMPORTED_BY]


def crash(number: int) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    os.kill(os.getpid(), number)


def fail(kind: str) -> None:
    class Local(ValueError):
        pass

    errors = {
        "custom": OutOfStock("tea", 2),
        "local": Local("odd", threading.Lock),
        "exit": SystemExit(3),
        "retry": covey.Retry("later", after=7),
        "group": ExceptionGroup("several", [Local("first")]),
    }
    raise errors[kind] from KeyError("the cause")


def exit_at_once() -> None:
    os._exit(0)


def return_lock() -> object:
    return threading.Lock()


def leak_secret() -> None:
    covey.register_secret("hunter22")
    raise ValueError("the password is hunter22")


def log() -> None:
    logging.getLogger("shop").info("sold %d", 3, extra={"lock": threading.Lock(), "item": "tea"})


def trace() -> list[str]:
    from opentelemetry import trace

    span = trace.get_current_span().get_span_context()
    return [f"{span.trace_id:x}", f"{span.span_id:x}"]


def use_processes() -> list[int]:
    with multiprocessing.Pool(2) as pool:
        results = pool.map(abs, [-1, -2])
    child = os.fork()
    if not child:
        sys.exit(5)
    threading.Thread(target=time.sleep, args=(600,)).start()
    return [*results, *terminate_children(), os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])]


def crash_with_shared_memory(name: str) -> None:
    with multiprocessing.Pool(1):
        SharedMemory(name, create=True, size=1)
        crash(9)


def start_daemon(path: str, then_hang: bool) -> None:
    """Start a daemon, and write its id, this process's and the keeper's to a file. Hanging also holds the GIL."""
    daemon = subprocess.check_output("setsid sleep 600 >/dev/null 2>&1 & echo $!", shell=True, text=True)
    Path(path).write_text(f"{daemon.strip()} {os.getpid()} {os.getppid()}\n")
    while then_hang:
        ctypes.PyDLL(None).sleep(600)


def hang(path: str, how: str) -> None:
    """Hang in Python, or in C code that holds the GIL and never returns. Write to a file in the clean-up."""
    try:
        Path(path).write_text("hanging")
        if how == "in C":
            mutex = ctypes.create_string_buffer(64)
            for _ in range(2):
                ctypes.PyDLL(None).pthread_mutex_lock(mutex)
        while True:
            with suppress(Exception):
                os.read(os.pipe()[0], 1)
    finally:
        Path(path).write_text("cleaned up")
        if how == "twice":
            time.sleep(600)


def wait_for_cancellation(path: str) -> None:
    Path(path).write_text("waiting")
    if covey.cancelled(wait=600):
        Path(path).write_text("cancelled")


def stop_with_words(state: str, job: covey.RunningJob) -> None:
    covey.register_secret("swordfish1")
    with covey.connect_sync(state) as bus:
        while not covey.cancelled(wait=0.01):
            covey.progress("using swordfish1", 0.25)
        bus.registry.put(f"/app/{job.id}", "stopped")
        covey.progress("stopped")
