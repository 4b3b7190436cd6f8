"""Simulated clients of the registry, which follow the primary, retry, and record their history.

A call behaves as in `RequestRouter`: it goes to the local server or to the known primary, follows redirects, and is
retried with the same request id until its deadline. After that, or when its node dies, its outcome is unknown. Calls
between nodes suffer the same faults as messages. Writes are sent in turn alone, in a batch, and twice in one batch.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import msgspec
from covey.bus.machine import Effect, Reply
from covey.bus.sim.linearizability import Read, Register, Transaction
from covey.bus.sim.simulation import World
from covey.components.interfaces.registry import Comparison, Operation
from covey.components.registry.messages import AppendSystem, Get, List, ListSystem, Transact, TransactionBatch, Watch
from covey.components.registry.runtime.leader_discovery import LeaderDiscovery
from covey.errors import Compacted, CoveyError, KeyNotFound, NoQuorum, NotPrimary, RequestExpired

from support.registry.results import to_plain

SERVICE = "registry"
KEYS = [f"/app/{name}" for name in ("a", "b", "b/c", "d", "e", "f")]
CALL_TIMEOUT_SECONDS = 8.0
ATTEMPT_TIMEOUT_SECONDS = 0.8  # A watch's wait is added to this.


@dataclass
class Call:
    """One call, across all its attempts. If it is `unknown`, it may have been applied, or may still be."""

    node: int
    request: Any
    called: float
    returned: float | None = None
    result: Any = None
    unknown: bool = False
    maybe_applied: bool = False
    attempts: int = 0
    on_done: Callable[[Call], None] = field(default=lambda call: None, repr=False)

    @property
    def is_over(self) -> bool:
        """Whether the call has returned or been given up."""
        return self.returned is not None or self.unknown


class Clients:
    """All clients of one world. `calls` is the history."""

    def __init__(self, world: World, random: Random, servers: Callable[[], list[int]]) -> None:
        self.world, self.random, self.servers = world, random, servers
        self.calls: list[Call] = []
        self.requests: dict[int, Any] = {}
        self.batches: list[tuple[str, int, list[dict[str, Any]]]] = []
        self.stopped = False
        self.watching = True
        self._waiting: dict[int, Callable[[Any], None]] = {}
        self._ids = 0
        self._last_read_revisions: dict[str, int] = {}  # By key.
        world.on_step.append(self._on_step)

    def _on_step(self, node: int, service: str, event: Any, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Reply) and (callback := self._waiting.pop(effect.request, None)):
                self.world.after(0.0, partial(callback, to_plain(effect.result)))

    # --- one call ---

    def call(
        self, node: int, request: Any, done: Callable[[Call], None] | None = None, *, remember: bool = True
    ) -> Call:
        """Send a request from a node, and pass the call to `done` when it is over."""
        call = Call(node, request, self.world.now)
        if done:
            call.on_done = done
        if remember:
            self.calls.append(call)
        self._attempt(call, node)
        return call

    def _index(self, node: int) -> int:
        machine = self.world.nodes[node].machines.get(SERVICE)
        if isinstance(machine, LeaderDiscovery):
            return machine.commit_index
        return machine.leading.index if machine else 0

    def _set_since(self, call: Call, node: int) -> None:
        """Set a write's `since` on its first attempt, from the commit index that a node knows."""
        if isinstance(call.request, Transact) and not call.request.since:
            call.request = msgspec.structs.replace(call.request, since=self._index(node))

    def _finish(self, call: Call, result: Any, unknown: bool) -> None:
        call.unknown, call.result = unknown, result
        if not unknown:
            call.returned = self.world.now
        call.on_done(call)

    def _attempt(self, call: Call, target: int) -> None:
        world = self.world
        if call.is_over:
            return
        local_machine = world.nodes[call.node].machines.get(SERVICE)
        if local_machine is None or world.now - call.called > CALL_TIMEOUT_SECONDS:
            self._finish(call, None, True)
            return
        if target == call.node and isinstance(local_machine, LeaderDiscovery):
            target = local_machine.leading.primary
            if not target and getattr(call.request, "consistency", "") == "stale":
                target = self.random.choice(self.servers())
            if not target:
                world.after(0.1, lambda: self._attempt(call, call.node))
                return
        self._set_since(call, call.node)
        call.attempts += 1
        attempt = call.attempts
        timeout = ATTEMPT_TIMEOUT_SECONDS + getattr(call.request, "wait", 0.0)

        def on_timeout() -> None:
            if not call.is_over and call.attempts == attempt:
                call.maybe_applied = True
                self._attempt(call, call.node)

        def arrive() -> None:
            if call.is_over or SERVICE not in world.nodes[target].machines:
                return
            self._set_since(call, target)
            copies = len(self.calls) % 3 if type(call.request) is Transact else 0
            operation = world.ask(
                target, SERVICE, TransactionBatch([call.request] * copies) if copies else call.request
            )
            self.requests[operation.number] = call.request
            self._waiting[operation.number] = lambda result: self._transmit(
                target,
                call.node,
                lambda: self._on_response(call, attempt, target, result[-1] if isinstance(result, list) else result),
            )

        world.after(timeout, on_timeout)
        self._transmit(call.node, target, arrive)

    def _transmit(self, a: int, b: int, callback: Callable[[], None]) -> None:
        world = self.world
        if a == b:
            callback()
            return
        link = world._links.get((a, b), world.default_link)

        def arrive() -> None:
            if (a, b) not in world.cut_ways:
                callback()

        if (a, b) not in world.cut_ways and world.random.random() >= link.loss:
            world.after(world.random.uniform(link.low, link.high), arrive)

    def _on_response(self, call: Call, attempt: int, target: int, result: Any) -> None:
        if call.is_over or (attempt != call.attempts and isinstance(result, CoveyError)):
            return
        if isinstance(result, NotPrimary):
            call.maybe_applied = call.maybe_applied or bool(result.details.get("in_doubt"))
            redirect_target = result.details.get("primary") or call.node
            self._retry_later(
                call,
                attempt,
                redirect_target if redirect_target != target else call.node,
                0.005 if redirect_target not in (target, call.node) else 0.1,
            )
        elif isinstance(result, NoQuorum):
            self._retry_later(call, attempt, call.node, 0.1)
        elif isinstance(result, RequestExpired):
            if call.maybe_applied:
                self._finish(call, result, True)
            # As in `RequestRouter`: no attempt was applied, so the request expired only because `since` was outdated.
            else:
                request = msgspec.structs.replace(call.request, id=f"{call.request.id}+")
                call.request = msgspec.structs.replace(request, since=result.details["index"])
                self._retry_later(call, attempt, target, 0.0)
        elif isinstance(result, CoveyError) and not isinstance(result, KeyNotFound | Compacted):
            self._finish(call, result, call.maybe_applied)
        else:
            self._finish(call, result, False)

    def _retry_later(self, call: Call, attempt: int, target: int, delay: float) -> None:
        def retry() -> None:
            if call.attempts == attempt:
                self._attempt(call, target)

        self.world.after(delay, retry)

    # --- workloads ---

    def start(self, node: int, rate: float) -> None:
        """Run a client on a node, which sends about `rate` requests per second, one at a time."""

        def schedule_next(call: Call | None = None) -> None:
            if self.stopped:
                return
            if call is not None and isinstance(call.result, dict) and "mod_revision" in call.result:
                self._last_read_revisions[call.request.key] = call.result["mod_revision"]
            self.world.after(self.random.expovariate(rate), send)

        def send() -> None:
            if self.stopped:
                return
            if SERVICE in self.world.nodes[node].machines:
                self.call(node, self.random_request(node), schedule_next)
                if self.random.random() < 0.1:  # Other clients send requests in the same event loop iteration.
                    for _ in range(self.random.randint(1, 4)):
                        self.call(node, self.random_request(node))
            else:
                self.world.after(0.3, send)

        schedule_next()

    def random_request(self, node: int) -> Any:
        """Return a random request."""
        random = self.random
        draw = random.random()
        key = random.choice(KEYS)
        if draw < 0.25:
            return Get(key)
        if draw < 0.34:
            return Get(key, "stale")
        if draw < 0.38:
            return List("/app/", random.choice(["linear", "stale"]))
        request_id = self.new_request_id()
        if draw < 0.43:
            machine = self.world.nodes[node].machines.get(SERVICE)
            epoch = max(getattr(machine, "epoch", 1) - random.choice([0, 0, 0, 1]), 0)
            return AppendSystem(
                request_id, epoch, "kind", random.choice(["", "s"]), request_id.encode(), random.choice([1, 2])
            )
        if draw < 0.44:
            return ListSystem("kind")
        value = request_id if random.random() < 0.9 else f"{request_id} {'x' * random.randint(50, 600)}"
        if draw < 0.7:
            return Transact(request_id, (), (Operation("put", key, value),))
        if draw < 0.76:
            return Transact(request_id, (), (Operation("delete", key),))
        expected = random.choice([self._last_read_revisions.get(key, 0), self._last_read_revisions.get(key, 0), 0])
        if draw < 0.9:
            return Transact(request_id, (Comparison(key, expected),), (Operation("put", key, value),))
        keys = random.sample(KEYS, random.choice([2, 3]))
        then = tuple(Operation("put", k, value) if random.random() < 0.75 else Operation("delete", k) for k in keys)
        if draw < 0.96:
            return Transact(request_id, (), then)
        return Transact(
            request_id, (Comparison(key, expected),), then, (Operation("put", keys[0], f"else {request_id}"),)
        )

    def new_request_id(self) -> str:
        """Return a new request id."""
        self._ids += 1
        return f"q{self._ids}"

    def watch(self, prefix: str, nodes: list[int]) -> list[dict[str, Any]]:
        """Watch from the first revision on, through random nodes. Return the list that collects the batches."""
        batches: list[dict[str, Any]] = []
        self.batches.append((prefix, 1, batches))

        def send(start: int) -> None:
            if self.watching:
                running = [node for node in nodes if SERVICE in self.world.nodes[node].machines]
                if running:
                    request = Watch(prefix, start, self.random.choice([0.3, 1.5]))
                    self.call(self.random.choice(running), request, lambda call: on_batch(call, start), remember=False)
                else:
                    self.world.after(0.3, lambda: send(start))

        def on_batch(call: Call, start: int) -> None:
            result = call.result
            if isinstance(result, Compacted):
                batches.append({"from": start, "compacted": result.details["compacted"]})
                start = result.details["compacted"]
            elif isinstance(result, dict):
                batches.append(result)
                start = result["to"] + 1
            self.world.after(self.random.expovariate(10), lambda: send(start))

        self.world.after(0.01, lambda: send(1))
        return batches


# --- histories for the checkers ---


def registers(calls: list[Call]) -> Iterator[Register]:
    """Yield what was done to each key, as operations on single keys."""
    for call in calls:
        request, result = call.request, call.result
        client = f"node {call.node}"
        if call.returned is None and not call.unknown:
            call.unknown = True  # The call was still pending at the end.
        if isinstance(request, Get | List) and request.consistency == "linear" and not call.unknown:
            for key, (value, revision) in _observed_items(call).items():
                yield Register(key, "get", call.called, call.returned, value, revision, client=client)
        elif isinstance(request, Transact) and not (isinstance(result, CoveyError) and not call.unknown):
            yield from _writes(call, request, client)


def _writes(call: Call, request: Transact, client: str) -> Iterator[Register]:
    returned = None if call.unknown else call.returned
    succeeded = call.unknown or call.result["succeeded"]
    revision = 0 if call.unknown else call.result["revision"]
    is_single_key_cas = len(request.then) == 1 and [item.key for item in request.compare] == [request.then[0].key]
    if is_single_key_cas and not request.otherwise:
        expected, then = request.compare[0].mod_revision, request.then[0]
        yield Register(then.key, "cas", call.called, returned, then.value, revision, expected, succeeded, client)
        return
    for branch in (request.then, request.otherwise) if call.unknown else (request.then,):
        for item in branch if succeeded else request.otherwise:
            kind = "put" if item.op == "put" else "delete"
            value = item.value if item.op == "put" else None
            yield Register(item.key, kind, call.called, returned, value, revision, client=client)  # type: ignore[arg-type]


def _observed_items(call: Call) -> dict[str, tuple[Any, int]]:
    result = call.result
    if isinstance(call.request, Get):
        if isinstance(result, KeyNotFound):
            return {call.request.key: (None, 0)}
        return {call.request.key: (result["value"], result["mod_revision"])} if isinstance(result, dict) else {}
    if not isinstance(result, dict):
        return {}
    items = {item["key"]: (item["value"], item["mod_revision"]) for item in result["items"]}
    return {key: items.get(key, (None, 0)) for key in KEYS}


def transactions(calls: list[Call]) -> tuple[list[Transaction], list[Read]]:
    """Return the transactions and the reads, with the revisions of their responses."""
    writes, reads = [], []
    for call in calls:
        request, result = call.request, call.result
        if isinstance(request, Transact) and not (isinstance(result, CoveyError) and not call.unknown):
            compare = tuple((item.key, item.mod_revision) for item in request.compare)
            item = Transaction(call.called, None, _branch(request.then), compare, _branch(request.otherwise))
            if not call.unknown and call.returned is not None:
                item = item._replace(returned=call.returned, revision=result["revision"], succeeded=result["succeeded"])
            writes.append(item)
        elif isinstance(request, Get | List) and call.returned is not None and (observed := _observed_items(call)):
            revision = result["revision"] if isinstance(result, dict) else result.details["revision"]
            is_linearizable = request.consistency == "linear"
            reads.append(Read(call.called, call.returned, revision, observed, is_linearizable))
    return writes, reads


def _branch(operations: tuple[Operation, ...]) -> tuple[tuple[str, Any], ...]:
    return tuple((item.key, item.value if item.op == "put" else None) for item in operations)
