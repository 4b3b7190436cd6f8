"""Three registry servers on either engine, with a worker process and a producer on each."""

import asyncio
import itertools
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import covey
from covey.testing import Cluster, Node

from support.registry.etcd import Etcd, running_etcd
from support.waiting import TIMEOUT_SECONDS

from .records import Records
from .worker import ATTEMPTS, QUEUE

TESTS = Path(__file__).resolve().parents[2]
PUTS_AT_ONCE_PER_NODE = 16
RETRY_DELAY_SECONDS = 0.2


class Site:
    queues: tuple[str, ...] = (QUEUE,)

    def __init__(self, cluster: Cluster, etcd: Etcd | None, pace_seconds: float) -> None:
        self.cluster = cluster
        self.etcd = etcd
        self.nodes = list(cluster)
        self.records = Records(cluster.folder / "records")
        self.workers: dict[Node, subprocess.Popen[bytes]] = {}
        self.worker_pythons: dict[Node, str] = {}
        """The interpreters of the workers that run another release."""
        self.added: set[int] = set()
        """The jobs whose `put` has returned."""
        self.failed_puts = 0
        self._pace_seconds = pace_seconds
        self._numbers = itertools.count()

    def find_primary(self) -> Node:
        status = self.nodes[0].wait("a primary", lambda status: status["writable"], ask=("registry", "status"))
        return self.cluster[status["primary"]]

    def wait_until_empty(self) -> None:
        """Wait until no job waits, runs or has failed. Only then are the records complete."""

        def is_empty(status: dict) -> bool:
            states = ("ready", "delayed", "running", "failed")
            return not any(queue[state] for queue in status["queues"] for state in states)

        self.nodes[0].wait("the queue to be empty", is_empty, TIMEOUT_SECONDS, ask=("covey-queue", "stats"))

    # --- the workers ---

    def start_worker(self, node: Node) -> None:
        python = self.worker_pythons.get(node, sys.executable)
        command = [python, "-m", "support.queues.worker", str(self.records.path), str(self._pace_seconds)]
        command += self.queues
        self.workers[node] = subprocess.Popen(command, cwd=TESTS, env=node.environment, stdin=subprocess.PIPE)

    def stop_worker(self, node: Node) -> None:
        """Close the worker's input, which makes it drain and exit."""
        self.workers[node].communicate(timeout=TIMEOUT_SECONDS)
        assert self.workers.pop(node).returncode == 0, f"the worker on {node.name} failed"

    def kill_worker(self, node: Node) -> None:
        with self.workers.pop(node) as worker:
            worker.kill()

    def close(self) -> None:
        for node in list(self.workers):
            self.kill_worker(node)

    # --- the producers ---

    async def add_jobs(self, count: int) -> None:
        """Add jobs through all nodes, until `count` more are acknowledged."""
        turns = iter(range(count))

        async def add_remaining(bus: covey.Connection, queue: covey.Queue) -> None:
            for turn in turns:
                await self._add_job(bus, queue, has_id=turn % 2 == 0)
                await asyncio.sleep(self._pace_seconds / 2)

        async def produce(node: Node) -> None:
            async with node.connect() as bus:
                queue = bus.queue(QUEUE)
                await asyncio.gather(*(add_remaining(bus, queue) for _ in range(PUTS_AT_ONCE_PER_NODE)))

        await asyncio.gather(*map(produce, self.nodes))

    async def _add_job(self, bus: covey.Connection, queue: covey.Queue, has_id: bool) -> None:
        """After an error, repeat a job that has an id. One without may exist by then, so add another instead."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        number = next(self._numbers)
        while True:
            try:
                await queue.put(number, id=f"job-{number}" if has_id else None, attempts=ATTEMPTS)
                break
            except covey.CoveyError:
                self.failed_puts += 1
                if time.monotonic() > deadline:
                    raise
            if not has_id:
                number = next(self._numbers)
            await asyncio.sleep(RETRY_DELAY_SECONDS)
        self.added.add(number)


class EventSite(Site):
    """Its producers publish durable events instead, to which two queues have subscribed."""

    queues = ("audit", "mail")

    def __init__(self, cluster: Cluster, etcd: Etcd | None, pace_seconds: float) -> None:
        super().__init__(cluster, etcd, pace_seconds)
        self._numbers = itertools.count(step=len(self.queues))
        with covey.connect_sync(self.nodes[0].state) as bus:
            bus.queue("audit").subscribe("order.*")
            bus.queue("mail").subscribe("order.placed")

    async def _add_job(self, bus: covey.Connection, queue: covey.Queue, has_id: bool) -> None:
        """After an error, repeat the event with the id that the error has."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        number = next(self._numbers)
        event_id = f"event-{number}" if has_id else None
        while True:
            try:
                await bus.publish("order.placed", number, durable=True, id=event_id)
                break
            except covey.CoveyError as error:
                self.failed_puts += 1
                event_id = error.details["id"]
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(RETRY_DELAY_SECONDS)
        self.added.update(range(number, number + len(self.queues)))


@contextmanager
def running_site(engine: str, pace_seconds: float, kind: type[Site] = Site) -> Iterator[Site]:
    """Yield a site whose jobs take `pace_seconds` on average. The producers pause for half as long."""
    with ExitStack() as stack:
        etcd = stack.enter_context(running_etcd(3, ())) if engine == "etcd" else None
        cluster = stack.enter_context(closing(Cluster(3, servers=3)))
        stack.callback(cluster.show)
        if etcd:
            etcd.configure(cluster)
        for node in cluster:
            node.file.write_text(node.file.read_text() + "lab: true\n")  # This allows partitions.
        cluster.up()
        site = stack.enter_context(closing(kind(cluster, etcd, pace_seconds)))
        for node in cluster:
            site.start_worker(node)
        yield site
