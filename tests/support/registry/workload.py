"""Clients that write, read and watch the registry of real nodes, and record their history.

They run on an event loop in their own thread, and reconnect when their node's daemon dies. `stop_and_check` reads
everything once more and checks the history with `bus/sim/linearizability.py`.

After one of `UNKNOWN_OUTCOME_CODES`, a write may take effect at any later time. After any other error it must not.
"""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager, suppress
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

from covey.bus.rpc.client import Client, connect
from covey.bus.sim.linearizability import (
    NotLinearizable,
    Read,
    Register,
    Transaction,
    check_registers,
    check_transactions,
    check_watch,
)
from covey.errors import CoveyError
from covey.testing import Cluster, Node

UNKNOWN_OUTCOME_CODES = (
    "core.timeout",
    "bus.connection_lost",
    "bus.service_died",
    "bus.unreachable",
    "registry.request_expired",
)
"""Errors after which a write may or may not have been applied."""

RETRYABLE_CODES = (
    *UNKNOWN_OUTCOME_CODES,
    "registry.read_only",
    "registry.no_quorum",
    "registry.not_primary",
    "bus.no_service",
)
"""Errors that clients may see while servers fail. `bus.no_daemon` is also allowed while their own node is down."""

CALL_TIMEOUT_SECONDS = 8.0
"""The timeout of one attempt."""

PAUSE_SECONDS = 0.1
"""The delay between a client's calls, which keeps the servers busy without starving other tests."""

RECONNECT_SECONDS = 0.1


class Workload(threading.Thread):
    """Writers, readers and a watcher on each of the nodes with these state directories."""

    def __init__(
        self, state_directories: Iterable[Path], prefix: str = "/app/load/", seed: int = 0, keys: int = 6
    ) -> None:
        super().__init__(daemon=True)
        self.state_directories, self.prefix, self.seed = list(state_directories), prefix, seed
        self.keys = [f"{prefix}{number}" for number in range(keys)]
        self.transactions: list[Transaction] = []
        self.reads: list[Read] = []
        self.registers: list[Register] = []
        self.watches: list[list[dict[str, Any]]] = []
        self.errors: Counter[str] = Counter()
        # When each write was sent and acknowledged, and by which client.
        self.acknowledged: list[tuple[float, float, int]] = []
        self.failures: list[BaseException] = []
        self._first_revision = 0
        self._stopping = threading.Event()
        self._progress = threading.Condition()
        self._ready = threading.Event()

    # --- for the test's thread ---

    def wait_for_writes(self, count: int = 20, seconds: float = 30.0) -> float:
        """Wait until `count` writes that are sent from now on are acknowledged, and return the elapsed time."""
        started_at = time.monotonic()

        def enough() -> bool:
            return sum(called >= started_at for called, _, _ in self.acknowledged[-count * 20 :]) >= count

        with self._progress:
            reached = self._progress.wait_for(lambda: enough() or bool(self.failures), seconds)
        if self.failures:
            raise self.failures[0]
        assert reached, f"fewer than {count} writes within {seconds} s; errors: {self.errors}"
        return time.monotonic() - started_at

    def longest_write_gap(self, since: float) -> float:
        """Return the longest interval after `since` in which no write was acknowledged."""
        ends = sorted([since, *(end for _, end, _ in self.acknowledged if end >= since)])
        return max((after - before for before, after in pairwise(ends)), default=0.0)

    def start_and_wait(self) -> None:
        """Start, and wait until writes are acknowledged."""
        self.start()
        assert self._ready.wait(30), self.failures or self.errors
        self.wait_for_writes()

    def stop_and_check(self, seconds: float = 60.0) -> dict[str, int]:
        """Stop the clients, check their history and return counts of what was checked."""
        self._stopping.set()
        self.join(seconds + 30)
        assert not self.is_alive(), "the clients did not stop"
        if self.failures:
            raise self.failures[0]
        unexpected = set(self.errors) - {*RETRYABLE_CODES, "bus.no_daemon"}
        assert not unexpected, f"unexpected errors: {self.errors}"
        return {
            "registers": check_registers(self.registers),
            "transactions": check_transactions(self.transactions, self.reads),
            "watched": self._check_watches(),
            **{f"error {code}": count for code, count in sorted(self.errors.items())},
        }

    # --- the clients ---

    def run(self) -> None:
        """Run all clients until `stop_and_check`."""
        try:
            asyncio.run(self._run())
        except BaseException as error:
            self.failures.append(error)
        with self._progress:
            self._progress.notify_all()

    async def _run(self) -> None:
        response = await self._call(0, "get", key="/cluster/definition")
        self._first_revision = response["revision"] + 1
        self._ready.set()
        tasks = []
        for number in range(len(self.state_directories)):
            for client in (self._write, self._transact, self._read, self._read_stale):
                tasks.append(asyncio.create_task(client(number, Random(f"{self.seed}{number}{client.__name__}"))))
        watchers = [asyncio.create_task(self._watch(number)) for number in range(len(self.state_directories))]
        while not self._stopping.is_set():
            await asyncio.sleep(0.05)
            for task in (*tasks, *watchers):
                if task.done():
                    task.result()
        await asyncio.gather(*tasks)
        last = await self._read_all()
        async with asyncio.timeout(60):
            while any(self._watched_revision(number) < last for number in range(len(self.state_directories))):
                for task in watchers:
                    if task.done():
                        task.result()
                await asyncio.sleep(0.02)
        for task in watchers:
            task.cancel()
        await asyncio.gather(*watchers, return_exceptions=True)

    async def _write(self, number: int, random: Random) -> None:
        """Put, compare and set, delete; half of the writes are tried until their outcome is known."""
        async with _ReconnectingClient(self.state_directories[number]) as bus:
            count = 0
            while not self._stopping.is_set():
                count += 1
                key, value, kind = (
                    random.choice(self.keys),
                    f"{number}w{count}",
                    random.choice(("put", "put", "cas", "delete")),
                )
                expected: int | None = None
                if kind == "cas":
                    response = await self._get(bus, number, key, "linear")
                    if response is None:
                        continue
                    expected = response[1]
                value = value if kind != "delete" else None
                arguments: dict[str, Any] = {"key": key} if kind == "delete" else {"key": key, "value": value}
                if expected is not None:
                    arguments["if_revision"] = expected
                method = "delete" if kind == "delete" else "put"
                called = time.monotonic()
                result = await self._call_with_retries(
                    bus, method, f"{self.seed}{self.prefix}{number}w{count}", random.random() < 0.5, arguments
                )
                await asyncio.sleep(PAUSE_SECONDS)
                if isinstance(result, str) and result not in UNKNOWN_OUTCOME_CODES:
                    continue
                returned = None if isinstance(result, str) else time.monotonic()
                revision, succeeded = (
                    (0, True) if isinstance(result, str) else (result["revision"], result["succeeded"])
                )
                self._record_acknowledgement(called, returned, number)
                self.registers.append(
                    Register(key, kind, called, returned, value, revision, expected or 0, succeeded, f"{number}")  # type: ignore[arg-type]
                )
                compare = () if expected is None else ((key, expected),)
                self.transactions.append(
                    Transaction(called, returned, ((key, value),), compare, (), revision, succeeded)
                )

    async def _transact(self, number: int, random: Random) -> None:
        """Change two keys in one transaction. No reader may see only one of the changes."""
        async with _ReconnectingClient(self.state_directories[number]) as bus:
            count = 0
            while not self._stopping.is_set():
                count += 1
                keys = [f"{self.prefix}pair{random.randrange(3)}/{side}" for side in "ab"]
                value = f"{number}t{count}"
                called = time.monotonic()
                then = [{"op": "put", "key": key, "value": value} for key in keys]
                result = await self._call_with_retries(
                    bus, "txn", f"{self.seed}{self.prefix}{number}t{count}", random.random() < 0.5, {"then": then}
                )
                await asyncio.sleep(PAUSE_SECONDS)
                if isinstance(result, str) and result not in UNKNOWN_OUTCOME_CODES:
                    continue
                returned = None if isinstance(result, str) else time.monotonic()
                revision = 0 if isinstance(result, str) else result["revision"]
                self._record_acknowledgement(called, returned, number)
                self.transactions.append(
                    Transaction(called, returned, tuple((key, value) for key in keys), (), (), revision)
                )

    def _record_acknowledgement(self, called: float, returned: float | None, number: int) -> None:
        if returned is not None:
            with self._progress:
                self.acknowledged.append((called, returned, number))
                self._progress.notify_all()

    async def _call_with_retries(
        self, bus: _ReconnectingClient, method: str, request_id: str, retry: bool, arguments: dict[str, Any]
    ) -> Any:
        """Return the result or the error code. With `retry`, repeat the request until its outcome is known."""
        unknown = ""
        until = time.monotonic() + 60
        while True:
            try:
                return await bus.call(method, request_id=request_id, **arguments)
            except CoveyError as error:
                self.errors[error.code] += 1
                if error.code in UNKNOWN_OUTCOME_CODES:
                    unknown = error.code
                if not retry or (self._stopping.is_set() and time.monotonic() > until):
                    return unknown or error.code
                await asyncio.sleep(PAUSE_SECONDS)

    async def _read(self, number: int, random: Random) -> None:
        """Read one key or all keys linearizably."""
        async with _ReconnectingClient(self.state_directories[number]) as bus:
            while not self._stopping.is_set():
                if random.random() < 0.8:
                    await self._get(bus, number, random.choice(self.keys), "linear")
                else:
                    await self._list(bus, "linear")
                await asyncio.sleep(PAUSE_SECONDS)

    async def _read_stale(self, number: int, random: Random) -> None:
        """Read stale data, which must still be a state that once existed."""
        async with _ReconnectingClient(self.state_directories[number]) as bus:
            while not self._stopping.is_set():
                if random.random() < 0.8:
                    await self._get(bus, number, random.choice(self.keys), "stale")
                else:
                    await self._list(bus, "stale")
                await asyncio.sleep(4 * PAUSE_SECONDS)

    async def _get(self, bus: _ReconnectingClient, number: int, key: str, consistency: str) -> tuple[Any, int] | None:
        called = time.monotonic()
        try:
            response = await bus.call("get", key=key, consistency=consistency)
        except CoveyError as error:
            if error.code != "registry.not_found":
                self.errors[error.code] += 1
                await asyncio.sleep(PAUSE_SECONDS)
                return None
            response = {
                "value": None,
                "mod_revision": 0,
                "revision": error.details["revision"],
                "consistency": consistency,
            }
        returned = time.monotonic()
        assert response["consistency"] == consistency, response
        item = (response["value"], response["mod_revision"])
        is_linearizable = consistency == "linear"
        if is_linearizable:
            self.registers.append(Register(key, "get", called, returned, *item, client=f"{number}"))
        self.reads.append(Read(called, returned, response["revision"], {key: item}, is_linearizable))
        return item

    async def _list(self, bus: _ReconnectingClient, consistency: str) -> int:
        called = time.monotonic()
        try:
            response = await bus.call("ls", prefix=self.prefix, consistency=consistency)
        except CoveyError as error:
            self.errors[error.code] += 1
            await asyncio.sleep(PAUSE_SECONDS)
            return 0
        assert response["consistency"] == consistency and not response["more"]
        items = {item["key"]: (item["value"], item["mod_revision"]) for item in response["items"]}
        pairs = [f"{self.prefix}pair{pair}/{side}" for pair in range(3) for side in "ab"]
        all_items = {key: items.get(key, (None, 0)) for key in (*self.keys, *pairs)}
        self.reads.append(Read(called, time.monotonic(), response["revision"], all_items, consistency == "linear"))
        return int(response["revision"])

    async def _read_all(self) -> int:
        """Read everything on every node: linearizably, and then stale until its replica has caught up."""
        newest = 0
        async with asyncio.timeout(60):
            for state in self.state_directories:
                async with _ReconnectingClient(state) as bus:
                    while not (revision := await self._list(bus, "linear")):
                        pass
                    newest = max(newest, revision)
            for state in self.state_directories:
                async with _ReconnectingClient(state) as bus:
                    while await self._list(bus, "stale") < newest:
                        pass
        return newest

    # --- watchers ---

    def _watched_revision(self, number: int) -> int:
        batches = self.watches[number] if number < len(self.watches) else []
        return int(batches[-1].get("to", 0)) if batches else 0

    async def _watch(self, number: int) -> None:
        """Follow the changes under the prefix, and resume after compaction at the oldest available revision."""
        batches: list[dict[str, Any]] = []
        self.watches.append(batches)
        next_revision = self._first_revision
        async with _ReconnectingClient(self.state_directories[number]) as bus:
            while True:
                try:
                    batch = await bus.call("watch", prefix=self.prefix, from_revision=next_revision, wait=2.0)
                except CoveyError as error:
                    if error.code == "registry.compacted":
                        batches.append({"from": next_revision, "compacted": error.details["compacted"]})
                        next_revision = error.details["compacted"]
                        continue
                    self.errors[error.code] += 1
                    await asyncio.sleep(PAUSE_SECONDS)
                    continue
                batches.append(batch)
                next_revision = batch["to"] + 1

    def _check_watches(self) -> int:
        """Check each watcher against all the others, and against the writers' responses."""
        changes: dict[int, list[tuple[str, Any]]] = {}
        for batches in self.watches:
            observed: dict[int, list[tuple[str, Any]]] = {}
            for batch in batches:
                for event in batch.get("events", ()):
                    observed.setdefault(event["revision"], []).append((event["key"], event["value"]))
            for revision, events in observed.items():
                if changes.setdefault(revision, events) != events:
                    raise NotLinearizable(f"watchers saw {events} and {changes[revision]} of revision {revision}")
        skipped = [
            range(batch["from"], batch["compacted"])
            for batches in self.watches[:1]
            for batch in batches
            if "compacted" in batch
        ]
        for transaction in self.transactions:
            has_put = transaction.returned is not None and any(value is not None for _, value in transaction.did)
            if (
                has_put
                and not any(transaction.revision in gap for gap in skipped)
                and changes.get(transaction.revision) != list(transaction.did)
            ):
                raise NotLinearizable(f"watchers missed {transaction} and saw {changes.get(transaction.revision)}")
        for batches in self.watches:
            check_watch(self.prefix, self._first_revision, batches, changes)
        return len(changes)

    async def _call(self, number: int, method: str, **arguments: Any) -> Any:
        async with _ReconnectingClient(self.state_directories[number]) as bus:
            return await bus.call(method, **arguments)


class _ReconnectingClient:
    """A connection to a node's bus that is reopened after its daemon restarts."""

    def __init__(self, state: Path) -> None:
        self._state = state
        self._connection: AbstractAsyncContextManager[Client] | None = None
        self._client: Client | None = None

    async def __aenter__(self) -> _ReconnectingClient:
        return self

    async def __aexit__(self, *_: Any) -> None:
        await self._disconnect()

    async def call(self, method: str, **arguments: Any) -> Any:
        """Call a method of the registry."""
        if self._client is None:
            connection = connect(self._state)
            try:
                self._client = await connection.__aenter__()
            except CoveyError:
                await asyncio.sleep(RECONNECT_SECONDS)
                raise
            self._connection = connection
        try:
            return await self._client.call("registry", method, timeout=CALL_TIMEOUT_SECONDS, **arguments)
        except CoveyError as error:
            if error.code == "bus.connection_lost":
                await self._disconnect()
            raise

    async def _disconnect(self) -> None:
        connection, self._connection, self._client = self._connection, None, None
        if connection is not None:
            with suppress(CoveyError):
                await connection.__aexit__(None, None, None)


# --- helpers for three-node clusters ---


def status(node: Node) -> Any:
    """Return the registry's status as a node reports it."""
    return node.call("registry", "status")


def wait_for_three_voters(cluster: Cluster, seconds: float = 60.0) -> None:
    """Wait until all three nodes are online and their registry servers vote."""
    cluster.wait_online(seconds)
    cluster.wait_voting(1, 2, 3, seconds=seconds)


def primary_and_followers(cluster: Cluster) -> tuple[Node, Node, Node]:
    """Return the primary and the two others."""
    primary = cluster[status(cluster[1])["primary"]]
    first, second = (node for node in cluster if node is not primary)
    return primary, first, second


def check_after_recovery(cluster: Cluster, clients: Workload) -> None:
    """Wait for the cluster to recover, let the clients continue briefly, and check their history."""
    wait_for_three_voters(cluster)
    clients.wait_for_writes()
    counts = clients.stop_and_check()
    assert counts["transactions"] > 100 and counts["watched"] > 50, counts
