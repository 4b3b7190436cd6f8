"""One run of a scenario: its workers, a monitor, and what a user can observe of each task."""

import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from celery.events import EventReceiver
from celery.result import AsyncResult

from support.celery_parity.application import CALLS, app, read_calls
from support.waiting import TIMEOUT_SECONDS, block_until

EVENT_FIELDS = (
    "name", "args", "kwargs", "retries", "root_id", "parent_id", "queue",
    "result", "exception", "terminated", "expired",
)  # fmt: skip
"""The fields whose values are compared. The others have times, hosts and tracebacks, so only their names are."""

_ARBITRARY = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|0x[0-9a-f]+|(?<='pid': )\d+")
_LOST = re.compile(r"""WorkerLostError\(.*?['"]\)""")


def describe(value):
    """Return a value's `repr` without what differs between runs: ids, addresses, and the details of a lost worker."""
    return _LOST.sub("WorkerLostError", _ARBITRARY.sub("ID", ascii(value)))


class Monitor:
    """Collects events, and reconnects after an outage as Flower does."""

    def __init__(self):
        self.events = defaultdict(list)
        """By task id."""
        threading.Thread(target=self._capture, daemon=True).start()

    def _capture(self):
        while True:
            with app.connection_for_read() as connection:
                try:
                    EventReceiver(connection, {"*": self._receive}, app=app).capture(wakeup=False)
                except connection.connection_errors as error:
                    print(f"the monitor reconnects after {error!r}", file=sys.stderr)
            time.sleep(0.5)

    def _receive(self, event):
        self.events[event.get("uuid")].append(event)

    def has_seen(self, task_id, event_type):
        return any(event["type"] == event_type for event in self.events[task_id])

    def catch_up(self):
        """Wait until the monitor is connected, and has the events that the broker had before."""
        marker = os.urandom(8).hex()

        def has_marker():
            with app.events.default_dispatcher() as dispatcher:
                dispatcher.send("task-marker", uuid=marker)
            return self.events[marker]

        block_until(has_marker, "the monitor")

    def describe(self, task_id):
        """Return a task's events. They come from several processes, so their order is arbitrary."""
        return sorted(map(_describe_event, self.events[task_id]))


def _describe_event(event):
    values = {name: event[name] for name in EVENT_FIELDS if name in event}
    if event["uuid"].endswith("body"):  # A chord's body descends from whichever part has ended last.
        values.pop("root_id", None)
        values.pop("parent_id", None)
    return f"{event['type']} {sorted(event)} {[f'{name}={describe(value)}' for name, value in values.items()]}"


class Trial:
    def __init__(self, pool):
        self.pool = pool
        self.is_on_redis = app.conf.broker_url.startswith("redis")
        self.stores_results = app.conf.result_backend != "rpc://"
        self.monitor = Monitor()
        self._facts = defaultdict(dict)
        self._results = {}
        CALLS.touch()
        self.monitor.catch_up()

    @contextmanager
    def worker(self, pool=None, concurrency=3):
        """Run a worker. Unless the block has killed it, let it finish its tasks, and note how it exits."""
        command = [sys.executable, "-m", "celery", "-A", "support.celery_parity.application", "worker"]
        command += ["--without-mingle", "--loglevel=INFO", f"--pool={pool or self.pool}", f"-c{concurrency}"]
        with Path("worker.out").open("ab") as log:
            worker = subprocess.Popen(command, stdout=log, stderr=log)
        yield worker
        if worker.returncode is None:
            self.wait_until_idle()
            worker.send_signal(signal.SIGTERM)
            self.note("the worker", "exit status", worker.wait(TIMEOUT_SECONDS))

    def wait_until_idle(self):
        block_until(_is_idle, "the worker to respond and have no task")

    def named(self, task_id, signature):
        """Give a signature the id under which its task is compared."""
        self._results[task_id] = None
        return signature.set(task_id=task_id)

    def note(self, subject, aspect, value):
        self._facts[subject][aspect] = describe(value)

    def attempt(self, subject, aspect, operation):
        """Note what an operation returns or raises."""
        try:
            self.note(subject, aspect, operation())
        except Exception as error:
            self._facts[subject][aspect] = f"raises {describe(error)}"

    def get(self, results, seconds=TIMEOUT_SECONDS):
        """Wait for results, which are given by name, and for the earlier tasks of chains. They share one timeout."""
        deadline = time.monotonic() + seconds
        parents = [result.parent for result in results.values() if isinstance(result.parent, AsyncResult)]
        for name, result in (results | {parent.id: parent for parent in parents}).items():
            self.attempt(name, "get", partial(result.get, max(deadline - time.monotonic(), 1)))
            if result.id in self._results:  # With `rpc://`, another object may keep an earlier state for ever.
                self._results[result.id] = result

    def report(self):
        """Return all observations, by subject and aspect."""
        self.monitor.catch_up()
        for task_id, known in self._results.items():
            result = known or app.AsyncResult(task_id)
            self.attempt(task_id, "state", lambda result=result: (result.state, result.info, bool(result.traceback)))
            self._facts[task_id] |= {"calls": sorted(read_calls(task_id)), "events": self.monitor.describe(task_id)}
        return self._facts


def _is_idle():
    """A task that ends may send another, so ask for the running tasks both before and after the waiting ones."""
    inspect = app.control.inspect(limit=1, timeout=5)
    replies = [inspect.active(), inspect.reserved(), inspect.active()]
    return all(reply and not any(reply.values()) for reply in replies)
