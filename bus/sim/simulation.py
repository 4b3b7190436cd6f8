"""A deterministic simulator: a cluster of protocol state machines in one thread, in virtual time.

The same seed gives the same trace under any PYTHONHASHSEED. Each event steps one state machine, whose effects become
further events, subject to link faults and disk latency. Invariants are checked after every step. A `SimulationFailure`
reports the seed, the faults and the last events.

Each node's clock has its own offset, every message passes through the codec, and a crash loses a random suffix of the
unsynced writes.
"""

import hashlib
import heapq
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from mmap import mmap
from random import Random
from typing import Any, Literal

import msgspec
from covey.bus.machine import (
    Address,
    Asked,
    Effect,
    Machine,
    Message,
    Notify,
    Persist,
    Persisted,
    Publish,
    Received,
    Reply,
    Send,
)
from covey.errors import CoveyError

from .line import Line

LOCAL_DELAY_SECONDS = 0.00005
MAX_TIMER_STEPS_PER_INSTANT = 2000
"""A state machine whose deadline expires more often than this without time passing is in a busy loop."""

Transport = Literal["udp", "tcp"]


@dataclass(frozen=True)
class Link:
    """A one-way link. `low` and `high` bound the delay in seconds; a reordered message takes up to `late` longer.

    `loss`, `duplicate` and `reorder` are probabilities. With a `line`, which several links may share, a message first
    waits in its queue and is transmitted at its rate.
    """

    loss: float = 0.0
    low: float = 0.0002
    high: float = 0.002
    duplicate: float = 0.0
    reorder: float = 0.0
    late: float = 0.2
    line: Line | None = None


@dataclass
class Disk:
    """The storage of one state machine. `synced` holds the writes that survive a crash, in order.

    Each sync takes between `low` and `high` seconds. The disk writes one batch at a time, and the writes that arrive
    meanwhile form the next.
    """

    low: float = 0.0002
    high: float = 0.002
    synced: list[Any] = field(default_factory=list)
    pending: list[tuple[int, Any]] = field(default_factory=list)
    busy: bool = False

    def next_batch(self) -> tuple[int, int]:
        """Return the number of the last pending write of the next batch, and how many syncs that batch takes."""
        return self.pending[-1][0], 1

    def sync(self, number: int) -> Any:
        """Make the writes up to `number` durable. Return the input for the state machine."""
        self.synced += [data for write_number, data in self.pending if write_number <= number]
        self.pending = [(write_number, data) for write_number, data in self.pending if write_number > number]
        return Persisted(number)

    def crash(self, random: Random) -> None:
        """Lose a random suffix of the unsynced writes."""
        self.synced += [data for _, data in self.pending[: random.randint(0, len(self.pending))]]
        self.pending = []


@dataclass(frozen=True)
class Birth:
    """The arguments of a state machine factory. `life` counts the node's boots, and `now` is on its own clock."""

    node: int
    service: str
    life: int
    boot_id: str
    now: float
    disk: Disk
    random: Random


Factory = Callable[[Birth], Machine]


@dataclass
class Operation:
    """A client request and its outcome. With `unknown`, the node crashed first and it may have been applied."""

    number: int
    node: int
    service: str
    question: Any
    asked_at: float
    answered_at: float | None = None
    result: Any = None
    unknown: bool = False

    @property
    def done(self) -> bool:
        """Whether a response has arrived."""
        return self.answered_at is not None

    @property
    def error(self) -> CoveyError | None:
        """The error response, if any."""
        return self.result if isinstance(self.result, CoveyError) else None


@dataclass(frozen=True)
class Occurrence:
    """A published event or a `Notify`."""

    at: float
    node: int
    service: str
    what: str
    body: Any


class Node:
    """A simulated node with its state machines and disks. `retained` holds the retained events."""

    def __init__(self, number: int, factories: dict[str, Factory], offset: float) -> None:
        self.number = number
        self.factories = factories
        self.offset = offset
        self.machines: dict[str, Machine] = {}
        self.disks: dict[str, Disk] = {service: Disk() for service in factories}
        # This rises with each start and stop of a machine, so that events for an earlier instance can be discarded.
        self.births: dict[str, int] = dict.fromkeys(factories, 0)
        self.life = 0
        self.retained: dict[tuple[str, str], Message] = {}
        self.paused = False
        self.held: list[tuple[str, int, Any]] = []

    @property
    def running(self) -> bool:
        """Whether the node has been started and has not crashed. It may be paused."""
        return bool(self.machines)

    @property
    def boot_id(self) -> str:
        """The current boot id."""
        return f"n{self.number}.{self.life}"


def describe(value: Any) -> str:
    """Return an input or effect as one line of text: for failures, and for tests that compare with a text."""
    if value is None:
        return "the deadline came"
    if isinstance(value, Received):
        text = f"Received {_format_address(value.source)} {value.message}"
    elif isinstance(value, Send):
        text = f"Send {_format_address(value.to)} {value.message}"
    elif isinstance(value, Asked):
        text = f"Asked {value.request} {value.question}"
    elif isinstance(value, Reply):
        text = f"Reply {value.request} {value.result!r}"
    elif isinstance(value, Publish):
        text = f"Publish {value.topic} {value.body}"
    elif isinstance(value, Notify):
        text = f"Notify {value.what} {value.body}"
    else:
        text = str(value)
    return text if len(text) <= 400 else f"{text[:400]}… ({len(text)} characters)"


def _format_address(address: Address) -> str:
    return f"{address.service}@{address.node}" if address.node else address.service


class SimulationFailure(AssertionError):
    """A safety or liveness property was violated. The message includes the trace."""


class World:
    """A cluster in virtual time.

    `peer_down` builds, per service, the input that reports a closed link after a peer's crash (but not power failure).
    """

    def __init__(
        self, seed: int, *, link: Link | None = None, peer_down: dict[str, Callable[[int], Any]] | None = None
    ) -> None:
        self.seed = seed
        self.random = Random(f"world {seed}")
        self.now = 0.0
        self.steps = 0
        self.nodes: dict[int, Node] = {}
        self.default_link = link or Link()
        self.history: list[Operation] = []
        self.published: list[Occurrence] = []
        self.notified: list[Occurrence] = []
        self.faults: list[tuple[float, str]] = []
        self.counts: dict[str, int] = dict.fromkeys(("sent", "lost", "doubled", "nobody"), 0)
        self.on_notify: list[Callable[[Occurrence], None]] = []
        self.on_step: list[Callable[[int, str, Any, list[Effect]], None]] = []
        self._peer_down = peer_down or {}
        self._checks: list[Callable[[World], None]] = []
        self._links: dict[tuple[int, int], Link] = {}
        self.cut_ways: set[tuple[int, int]] = set()
        self.cut_networks: set[tuple[int, int, str]] = set()
        self.blocked: set[tuple[int, int, Transport]] = set()
        self._busy_until: dict[tuple[int, int], float] = {}
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._scheduled_count = 0
        self._open_operations: dict[int, Operation] = {}
        self._timers: dict[tuple[int, str], float] = {}
        self._timer_steps: dict[tuple[int, str], tuple[float, int]] = {}
        self._persisted: dict[tuple[int, str], int] = {}
        self._log: deque[tuple[float, int, str, Any, list[Effect]]] = deque(maxlen=3000)
        self._digest = hashlib.blake2b(digest_size=16)
        self._encoder = msgspec.msgpack.Encoder(enc_hook=_to_plain_value, order="deterministic")

    # --- nodes ------------------------------------------------------------------------------------------------

    def add(self, number: int, factories: dict[str, Factory], *, start: bool = True) -> Node:
        """Add a node with one state machine per service, and start it unless `start` is false."""
        node = self.nodes[number] = Node(number, dict(factories), float(self.random.randint(1, 100_000)))
        if start:
            self.start(number)
        return node

    def start(self, number: int) -> None:
        """Boot a node with a new boot id, rebuilding its state machines from their disks."""
        node = self.nodes[number]
        assert not node.running, f"node {number} runs already"
        node.life += 1
        self._record_fault(f"start {number} as {node.boot_id}", quiet=node.life == 1)
        for service in node.factories:
            self.start_service(number, service)

    def start_service(self, number: int, service: str) -> None:
        """Rebuild one state machine of a running node, as a component restart does."""
        node = self.nodes[number]
        node.births[service] += 1
        random = Random(f"machine {self.seed} {number} {service} {node.births[service]}")
        birth = Birth(number, service, node.life, node.boot_id, self.now + node.offset, node.disks[service], random)
        node.machines[service] = node.factories[service](birth)
        self._persisted.pop((number, service), None)
        self._timers.pop((number, service), None)
        self._arm_timer(node, service)
        for (source, _), body in node.retained.items():
            self.feed(number, service, Received(Address(source, number), body))

    def crash(self, number: int, *, power: bool = False) -> None:
        """Kill a node. Its peers see the links close, unless the power failed, when they see nothing."""
        node = self.nodes[number]
        self._record_fault(f"crash {number}{' (power)' if power else ''}")
        for service in list(node.machines):
            self._stop_machine(node, service)
        node.paused, node.held = False, []
        for peer in [] if power else self.nodes.values():
            for service in peer.machines:
                if service in self._peer_down and (number, peer.number) not in self.cut_ways:
                    self.feed(peer.number, service, self._peer_down[service](number), delay=0.001)

    def crash_service(self, number: int, service: str) -> None:
        """Crash one state machine. `start_service` restarts it with the same boot id."""
        self._record_fault(f"crash {service}@{number}")
        self._stop_machine(self.nodes[number], service)

    def restart(self, number: int) -> None:
        """Crash a node and start it at once."""
        self.crash(number)
        self.start(number)

    def pause(self, number: int) -> None:
        """Suspend a node, like SIGSTOP. Its input is queued."""
        self._record_fault(f"pause {number}")
        self.nodes[number].paused = True

    def resume(self, number: int) -> None:
        """Resume a paused node, delivering its overdue timers and queued input."""
        node = self.nodes[number]
        if not node.paused:
            return
        self._record_fault(f"resume {number}")
        node.paused, held, node.held = False, node.held, []
        # A real process may see its timers or its input first when it continues, so both orders are simulated.
        timers_first = self.random.random() < 0.5
        for service in node.machines if timers_first else ():
            self._timers.pop((number, service), None)
            self._arm_timer(node, service)
        for service, birth, input in held:
            # The defaults bind the loop's variables.
            self._schedule(0.0, lambda s=service, b=birth, i=input: self._deliver(node, s, b, i))  # type: ignore[misc]
        for service in () if timers_first else node.machines:
            self._timers.pop((number, service), None)
            self._arm_timer(node, service)

    def machine(self, number: int, service: str) -> Any:
        """Return a state machine for inspection."""
        return self.nodes[number].machines[service]

    # --- the network ------------------------------------------------------------------------------------------

    def cut(self, a: int, b: int, *, one_way: bool = False, network: str = "") -> None:
        """Drop messages from `a` to `b`, including those in flight, and from `b` to `a` unless `one_way`.

        With `network`, only messages with that value in their `network` field are dropped.
        """
        self._record_fault(f"cut {a} {'->' if one_way else '<->'} {b}{network and f' on {network}'}")
        link_keys = {(a, b)} if one_way else {(a, b), (b, a)}
        if network:
            self.cut_networks |= {(*link_key, network) for link_key in link_keys}
        else:
            self.cut_ways |= link_keys

    def block(self, number: int, transport: Transport, direction: Literal["in", "out"]) -> Callable[[], None]:
        """Drop one transport's messages to or from a node, as a firewall does. Returns a function that undoes it.

        A message that names a `network` is a UDP datagram, and any other travels over TCP.
        """
        self._record_fault(f"block {number} {transport} {direction}")
        others = [other for other in self.nodes if other != number]
        rules = {(other, number, transport) if direction == "in" else (number, other, transport) for other in others}
        self.blocked |= rules
        return lambda: self.blocked.difference_update(rules)

    def partition(self, *sides: Iterable[int]) -> None:
        """Cut every link between two different sides."""
        sorted_sides = [sorted(side) for side in sides]
        self._record_fault(f"partition {sorted_sides}")
        for side in sorted_sides:
            for other in sorted_sides:
                self.cut_ways |= {(a, b) for a in side for b in other if side is not other}

    def mend(self, ways: Iterable[tuple[int, int]]) -> None:
        """Restore these `(from, to)` links."""
        restored = set(ways) & self.cut_ways
        self._record_fault(f"mend {sorted(restored)}")
        self.cut_ways -= restored

    def set_link(self, a: int, b: int, link: Link | None) -> None:
        """Override the link from `a` to `b`. None restores the default."""
        self._record_fault(f"link {a} -> {b} {link or 'as usual'}")
        self._links.pop((a, b), None)
        if link:
            self._links[a, b] = link

    def heal(self) -> None:
        """Restore all links and resume paused nodes. Crashed nodes stay down."""
        self._record_fault("heal")
        self.cut_ways.clear()
        self.cut_networks.clear()
        self.blocked.clear()
        self._links.clear()
        for number in sorted(self.nodes):
            self.resume(number)

    # --- clients and the test -----------------------------------------------------------------------------------

    def ask(self, number: int, service: str, question: Any) -> Operation:
        """Submit a client request. The response appears in the returned operation."""
        operation = Operation(len(self.history) + 1, number, service, question, self.now)
        self.history.append(operation)
        if service in self.nodes[number].machines:
            self._open_operations[operation.number] = operation
            self.feed(number, service, Asked(operation.number, question, cause=f"ask-{operation.number}"))
        else:
            operation.unknown = True
        return operation

    def feed(self, number: int, service: str, input: Any, *, delay: float = LOCAL_DELAY_SECONDS) -> None:
        """Deliver an input to a state machine."""
        node = self.nodes[number]
        birth = node.births[service]
        self._schedule(delay, lambda: self._deliver(node, service, birth, input))

    def after(self, delay: float, act: Callable[[], Any]) -> None:
        """Call `act` in `delay` seconds."""
        self._schedule(delay, lambda: (act(), None)[1])

    def always(self, check: Callable[[World], None]) -> None:
        """Call `check` after every step. It raises AssertionError on a violation."""
        self._checks.append(check)

    def run(self, seconds: float) -> None:
        """Advance the simulation by `seconds`."""
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self._run_next_event()
        self.now = end

    def eventually(self, holds: Callable[[], bool], within: float, what: str = "") -> float:
        """Run until `holds()` and return the elapsed time; fail after `within` seconds."""
        start = self.now
        while not holds():
            if not self._heap or self._heap[0][0] > start + within:
                raise self.failure(f"{what or 'the condition'}: not within {within} s")
            self._run_next_event()
        return self.now - start

    def digest(self) -> str:
        """Return a digest of every input and effect so far. Only identical runs have the same digest."""
        return self._digest.hexdigest()

    def failure(self, message: str, cause: str = "") -> SimulationFailure:
        """Build an error with the seed, the faults, the trace of `cause` and the last events."""
        lines = [f"seed {self.seed}, at {self.now:.6f} s, step {self.steps}: {message}", "faults so far:"]
        lines += [f"  {at:12.6f} {text}" for at, text in self.faults[-40:]] or ["  none"]
        if cause:
            lines += [f"what {cause} led to:", self.story(cause)]
        return SimulationFailure("\n".join([*lines, "last events:", self.story()]))

    def story(self, cause: str = "", last: int = 40) -> str:
        """Return the last steps as text: of one cause, or of all."""
        entries = [entry for entry in self._log if not cause or getattr(entry[3], "cause", "") == cause][-last:]
        lines = []
        for at, number, service, input, effects in entries:
            lines.append(f"  {at:12.6f} {service}@{number} {describe(input)}")
            lines += [f"  {'':12} -> {describe(effect)}" for effect in effects]
        return "\n".join(lines) or "  nothing"

    # --- the event loop -----------------------------------------------------------------------------------------

    def _record_fault(self, text: str, *, quiet: bool = False) -> None:
        if not quiet:
            self.faults.append((self.now, text))

    def _schedule(self, delay: float, callback: Callable[[], None]) -> None:
        self._scheduled_count += 1
        heapq.heappush(self._heap, (self.now + delay, self._scheduled_count, callback))

    def _run_next_event(self) -> None:
        at, _, callback = heapq.heappop(self._heap)
        self.now = max(self.now, at)
        callback()

    def _stop_machine(self, node: Node, service: str) -> None:
        del node.machines[service]
        node.retained = {key: body for key, body in node.retained.items() if key[0] != service}
        node.births[service] += 1  # Inputs that are still on their way to the stopped machine are discarded.
        node.disks[service].crash(self.random)
        node.disks[service].busy = False
        self._timers.pop((node.number, service), None)
        for operation in list(self._open_operations.values()):
            if (operation.node, operation.service) == (node.number, service):
                operation.unknown = True
                del self._open_operations[operation.number]

    def _arm_timer(self, node: Node, service: str) -> None:
        deadline = node.machines[service].deadline
        key = (node.number, service)
        if deadline is None or node.paused:
            return
        at = max(self.now, deadline - node.offset)
        # An earlier timer is enough, because it is armed again if it fires before the deadline.
        if key in self._timers and self._timers[key] <= at:
            return
        self._timers[key] = at
        birth = node.births[service]
        self._schedule(at - self.now, lambda: self._on_timer(node, service, birth, at))

    def _on_timer(self, node: Node, service: str, birth: int, at: float) -> None:
        key = (node.number, service)
        if node.births[service] != birth or self._timers.get(key) != at:
            return
        if node.paused:
            return
        del self._timers[key]
        self.now = max(self.now, at)
        deadline = node.machines[service].deadline
        if deadline is not None and deadline <= self.now + node.offset:
            since, times = self._timer_steps.get(key, (self.now, 0))
            self._timer_steps[key] = (self.now, times + 1 if since == self.now else 1)
            if self._timer_steps[key][1] > MAX_TIMER_STEPS_PER_INSTANT:
                raise self.failure(f"{service}@{node.number} asks for the same deadline for ever")
            self._step(node, service, None)
        else:
            self._arm_timer(node, service)

    def _deliver(self, node: Node, service: str, birth: int | None, input: Any) -> None:
        if service not in node.machines or (birth is not None and node.births[service] != birth):
            self.counts["nobody"] += 1
        elif node.paused:
            node.held.append((service, node.births[service], input))
        else:
            self._step(node, service, input)

    def _step(self, node: Node, service: str, input: Any) -> None:
        """Feed one input to a state machine, check the invariants, perform the effects and update the digest."""
        self.steps += 1
        machine = node.machines[service]
        effects: list[Effect] = []
        self._log.append((self.now, node.number, service, input, effects))
        cause = getattr(input, "cause", "")
        try:
            effects += machine.step(self.now + node.offset, input)
            machine.check_invariants()
            for observer in self.on_step:
                observer(node.number, service, input, effects)
            for effect in effects:
                self._perform(node, service, effect)
            for check in self._checks:
                check(self)
        except SimulationFailure:
            raise
        except Exception as error:
            raise self.failure(f"{service}@{node.number}: {type(error).__name__}: {error}", cause) from error
        entry = (self.now, node.number, service, type(input).__name__, input)
        self._digest.update(self._encoder.encode((entry, [(type(effect).__name__, effect) for effect in effects])))
        if service in node.machines:
            self._arm_timer(node, service)

    def _perform(self, node: Node, service: str, effect: Effect) -> None:
        """Carry out one effect of a state machine on the simulated network, disk or observers."""
        number = node.number
        if isinstance(effect, Send):
            self._send(node, Address(service, number), effect)
        elif isinstance(effect, Reply):
            operation = self._open_operations.pop(effect.request, None)
            assert operation is not None, f"a reply to request {effect.request}, which is not open"
            operation.answered_at, operation.result = self.now, effect.result
        elif isinstance(effect, Persist):
            key, disk = (number, service), node.disks[service]
            assert effect.number > self._persisted.get(key, -1), "Persist numbers must rise"
            self._persisted[key] = effect.number
            disk.pending.append((effect.number, effect.data))
            if not disk.busy:  # The batch starts after this step, so that it includes the step's other writes.
                disk.busy, birth = True, node.births[service]
                self._schedule(0.0, lambda: self._start_batch(node, service, birth))
        elif isinstance(effect, Publish):
            self.published.append(Occurrence(self.now, number, service, effect.topic, effect.body))
            if isinstance(effect.body, Message):
                body = node.retained[service, effect.topic] = _round_trip(effect.body)
                for other in [name for name in node.machines if name != service]:
                    self.feed(number, other, Received(Address(service, number), body, effect.cause))
        elif isinstance(effect, Notify):
            occurrence = Occurrence(self.now, number, service, effect.what, effect.body)
            self.notified.append(occurrence)
            for observer in self.on_notify:  # Observers run after the step, because they may stop this machine.
                self.after(0.0, lambda h=observer: h(occurrence))  # type: ignore[misc]

    def _start_batch(self, node: Node, service: str, birth: int) -> None:
        if node.births[service] != birth:
            return
        disk = node.disks[service]
        disk.busy = bool(disk.pending)
        if disk.busy:
            self._continue_batch(node, service, birth, self.now, *disk.next_batch())

    def _continue_batch(self, node: Node, service: str, birth: int, since: float, number: int, syncs_left: int) -> None:
        """Start the next sync of the batch that ends with write `number`, or report that batch after its last sync."""
        if node.births[service] != birth:
            return
        disk = node.disks[service]
        if node.paused:
            self._schedule(0.01, lambda: self._continue_batch(node, service, birth, since, number, syncs_left))
        elif syncs_left:
            seconds = self.random.uniform(disk.low, disk.high)
            self._schedule(seconds, lambda: self._continue_batch(node, service, birth, since, number, syncs_left - 1))
        else:
            result = disk.sync(number)
            if isinstance(result, Persisted):
                result = Persisted(result.number, self.now - since)
            self._start_batch(node, service, birth)  # A writer thread does not wait for its state machine.
            self._step(node, service, result)

    def _send(self, node: Node, source: Address, effect: Send) -> None:
        """Deliver a message: at once within a node, or else with the link's loss, duplication, delay and reordering."""
        self.counts["sent"] += 1
        target = effect.to.node or node.number
        received = Received(source, _round_trip(effect.message), effect.cause)
        if target == node.number:
            if effect.to.service in node.machines:
                self.feed(target, effect.to.service, received)
            return
        link_key = (node.number, target)
        link = self._links.get(link_key, self.default_link)
        network = getattr(effect.message, "network", "")
        if (
            target not in self.nodes
            or link_key in self.cut_ways
            or (*link_key, network) in self.cut_networks
            or (*link_key, "udp" if network else "tcp") in self.blocked
            or self.random.random() < link.loss
        ):
            self.counts["lost"] += 1
            return
        propagate = partial(self._propagate, link_key, link, effect.to.service, received)
        if link.line:
            link.line.transmit(link_key, effect.message, propagate, self._schedule)
        else:
            propagate()

    def _propagate(self, link_key: tuple[int, int], link: Link, service: str, received: Received) -> None:
        copies = 2 if self.random.random() < link.duplicate else 1
        self.counts["doubled"] += copies - 1
        for _ in range(copies):
            at = self.now + self.random.uniform(link.low, link.high)
            if self.random.random() < link.reorder:
                at += self.random.uniform(0.0, link.late)
            else:
                # Unless it is reordered, a message must not overtake the previous one on its link.
                at = self._busy_until[link_key] = max(at, self._busy_until.get(link_key, 0.0))
            self._schedule(at - self.now, lambda: self._arrive(link_key, service, received))

    def _arrive(self, link_key: tuple[int, int], service: str, received: Received) -> None:
        if link_key in self.cut_ways:
            self.counts["lost"] += 1
        else:
            self._deliver(self.nodes[link_key[1]], service, None, received)


def _round_trip(message: Message) -> Message:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=type(message))


def _to_plain_value(value: Any) -> Any:
    if isinstance(value, CoveyError):
        return [value.code, value.message, value.hint]
    if isinstance(value, mmap):
        return value[:]
    raise TypeError(f"{type(value).__name__} has no canonical bytes: use structs, dicts, lists and plain values")
