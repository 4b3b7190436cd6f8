"""A simulation of two brokers on a faulty network, in virtual time, from one seed. Node A connects to node B.

Every message that a side sends is recorded, and every delivery is checked at once: a session must deliver a prefix of
its messages, in order and without duplicates. When a session ends, each message that is not reported as lost must have
arrived, and one that is reported as unsent must never arrive.
"""

import hashlib
import heapq
from collections import defaultdict
from collections.abc import Callable
from random import Random
from typing import Any

from covey.bus.messages import Kind
from covey.bus.peers.acceptor import Acceptor
from covey.bus.peers.dialer import (
    IDLE_TIMEOUT_SECONDS,
    AdoptProbe,
    CloseProbe,
    Connect,
    Dialer,
    Disconnect,
    OpenProbe,
    State,
)
from covey.bus.peers.session import SLOW_HEARTBEAT_SECONDS, Closed, Deliver, Down, Transmit, Up, parse_frame
from covey.errors import Overloaded, Unreachable

ADDRESSES = ("10.1.0.2:7400", "10.2.0.2:7400")


class InvariantViolation(AssertionError):
    """An invariant was violated. The message has the seed and the last events."""


class Connection:
    """One connection. Each direction keeps its order, and stalled messages wait as they do in TCP."""

    def __init__(self, number: int, address: str) -> None:
        self.name = b"\0" + number.to_bytes(4, "big")
        self.address = address
        self.cut = False  # B can no longer send on it. A has been notified, or will be.
        self.given_up = False  # A has closed it.
        self.free_at = {"A": 0.0, "B": 0.0}
        self.stalled: dict[str, list[list[Any]]] = {"A": [], "B": []}


class World:
    """The two brokers. "A" and "B" also name the directions: direction "A" leads from A to B."""

    def __init__(self, seed: int, *, loss: float = 0.0, make_dialer: Any = Dialer, make_acceptor: Any = Acceptor):
        self.seed = seed
        self.random = Random(f"links {seed}")
        self.now = 1000.0
        self.loss = loss
        self.rate = float("inf")  # Bytes per second in each direction.
        self.delay = 0.0  # Seconds from the end of the line's queue to the receiver.
        self.steps = 0
        self.stopped = {"A": False, "B": False}  # Whether a direction is stalled.
        self.refusing = False
        self.knows_path = True  # If not, A never learns that its path works, as when data is always in flight.
        self.paused = {"A": False, "B": False}
        self.held: dict[str, list[Callable[[], None]]] = {"A": [], "B": []}
        self.connection: Connection | None = None
        self.probe: Connection | None = None  # A's probe of a preferred address.
        self.dead: set[tuple[str, str]] = set()  # The (address, direction) pairs that drop everything.
        self.connection_count = 0
        self.downs: list[tuple[float, str, Down]] = []
        self.closed: list[tuple[float, str]] = []
        self.ups: list[tuple[float, str]] = []
        # The messages sent, by side and session.
        self.sent_bodies: dict[tuple[str, int], list[bytes]] = defaultdict(list)
        self.arrived: dict[tuple[str, int], int] = defaultdict(int)  # The number delivered, by sender and session.
        self.unsent: set[bytes] = set()  # The envelopes that A has reported as unsent. Each is unique.
        self.delivered: set[bytes] = set()  # The envelopes that B has delivered.
        self.sent = {"A": 0, "B": 0}
        self.overloaded = 0
        self.faults: list[str] = []
        self._make_dialer, self._make_acceptor = make_dialer, make_acceptor
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = 0
        self._armed: dict[str, float] = {}
        self._log: list[tuple[float, str, str, list[Any], list[Any]]] = []  # It is formatted only when it is read.
        self.a_runs = self.b_runs = 0
        self.start_a()
        self.start_b()

    # --- restarts -----------------------------------------------------------------------------------------------

    def start_a(self) -> None:
        self.a_runs += 1
        rng = Random(f"A {self.seed} {self.a_runs}")
        self.a = self._make_dialer("B", ADDRESSES, rng, lambda: [b"hello", b""])
        self._disconnect()
        self._armed.pop("A", None)

    def start_b(self) -> None:
        self.b_runs += 1
        self.b = self._make_acceptor()
        self._armed.pop("B", None)
        self.keys: list[bytes] = []
        for session in [session for session in self.sent_bodies if session[0] == "B" and not self.arrived[session]]:
            del self.sent_bodies[session]  # A never used this session, so the restarted B may reuse its number.
        if self.connection:
            self.break_connection()

    # --- commands ------------- ----------------------------------------------------------------------------------

    def send_a(self, size: int = 1, kind: Kind = Kind.REQUEST) -> None:
        if self.paused["A"]:
            return
        name = f"A{self.a_runs}.{self.sent['A']}".encode()
        body = name.ljust(size, b".")
        try:
            effects = self.a.send(self.now, kind, [name, body])
        except Overloaded:
            self.overloaded += 1
            return
        self.sent["A"] += 1
        bodies = self.sent_bodies["A", self.a.session.number]
        if not bodies:
            bodies.append(b"")  # This stands for the hello, which the dialer adds itself.
        bodies.append(body)
        self._perform("A", effects, f"send {body[:20]!r}")

    def send_b(self, size: int = 1, kind: Kind = Kind.EVENT) -> None:
        if not self.keys or self.paused["B"]:
            return
        key = self.keys[-1]
        body = f"B{self.b_runs}.{self.sent['B']}".encode().ljust(size, b".")
        try:
            effects = self.b.send(self.now, key, kind, [b"h", body])
        except Overloaded:
            self.overloaded += 1
            return
        except Unreachable:
            raise self.failure(f"B was not notified of the end of {key.hex()}") from None
        self.sent["B"] += 1
        self.sent_bodies["B", int.from_bytes(key, "big")].append(body)
        self._perform("B", effects, f"send {body[:20]!r}")

    def call_dialer(self, method: str, *arguments: Any) -> None:
        self._perform("A", getattr(self.a, method)(self.now, *arguments), method)

    # --- faults -------------------------------------------------------------------------------------------------

    def fault(self, text: str) -> None:
        self.faults.append(f"{self.now:.3f} {text}")

    def break_connection(self) -> None:
        """Break the connection. Some messages in flight still arrive, possibly late. Only A is notified."""
        connection = self.connection
        if connection and not connection.cut:
            connection.cut = True
            self.after(self.random.uniform(0.0001, 0.01), lambda: self._report_closed(connection))

    def stop(self, *directions: str) -> None:
        for direction in directions:
            self.stopped[direction] = True

    def black_hole(self, address: str, directions: str = "AB") -> None:
        """Drop everything in these directions on one address, including attempts to connect."""
        self.dead = {(address, direction) for direction in directions}

    def heal(self) -> None:
        self.stopped = {"A": False, "B": False}
        self.refusing = False
        self.dead = set()
        for side in ("A", "B"):
            self.resume(side)
        connection = self.connection
        if connection:
            for direction in ("A", "B"):
                waiting, connection.stalled[direction] = connection.stalled[direction], []
                for frames in waiting:
                    self._put(connection, direction, frames)

    def pause(self, side: str) -> None:
        self.paused[side] = True

    def resume(self, side: str) -> None:
        if self.paused[side]:
            self.paused[side] = False
            held, self.held[side] = self.held[side], []
            if self.random.random() < 0.5:
                self._on_timer(side)
            for callback in held:
                callback()
            self._on_timer(side)

    # --- time ---------------------------------------------------------------------------------------------------

    def after(self, delay: float, callback: Callable[[], None]) -> None:
        self._order += 1
        heapq.heappush(self._heap, (self.now + delay, self._order, callback))

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.now, _, callback = heapq.heappop(self._heap)
            callback()
        self.now = end

    def every(self, low: float, high: float, until: float, callback: Callable[[], None]) -> None:
        def repeat() -> None:
            if self.now < until:
                callback()
                self.after(self.random.uniform(low, high), repeat)

        self.after(self.random.uniform(low, high), repeat)

    def digest(self) -> str:
        """Return a digest of every step so far. Only identical runs have the same digest."""
        digest = hashlib.blake2b(digest_size=16)
        for step in self._log:
            digest.update(_format_step(*step).encode())
        return digest.hexdigest()

    def failure(self, text: str) -> InvariantViolation:
        last = "\n".join(_format_step(*step) for step in self._log[-60:])
        return InvariantViolation(f"seed {self.seed}, at {self.now:.4f}: {text}\nfaults: {self.faults[-30:]}\n{last}")

    def check_healed(self) -> None:
        """Check that every message not reported as lost has arrived, and that both sides agree on the session."""
        for (side, number), bodies in self.sent_bodies.items():
            alive = self._session_of_a() == number if side == "A" else number in self.b.sessions
            if alive and self.arrived[side, number] != len(bodies):
                raise self.failure(f"no silent loss: {side} sent {len(bodies)}, {self.arrived[side, number]} arrived")
        if self.a.up and set(self.b.sessions) != {self._session_of_a()}:
            raise self.failure(f"A is on {self._session_of_a():x}, B on {[f'{n:x}' for n in self.b.sessions]}")

    # --- the event loop -----------------------------------------------------------------------------------------

    def _session_of_a(self) -> int:
        return self.a.session.number if self.a.session else 0

    def _perform(self, side: str, effects: list[Any], cause: str, frames: list[Any] | None = None) -> None:
        self.steps += 1
        self._log.append((self.now, side, cause, frames or [], effects))
        for effect in effects:
            if isinstance(effect, Transmit):
                self._transmit(side, effect.frames)
            elif isinstance(effect, Deliver):
                self._check_delivery(side, effect)
            elif isinstance(effect, Connect):
                self._connect(effect.address)
            elif isinstance(effect, Disconnect):
                self._disconnect()
            elif isinstance(effect, OpenProbe):
                self._open_probe(effect.address)
            elif isinstance(effect, AdoptProbe):
                trial, self.probe = self.probe, None
                self._disconnect()
                self.connection = trial
            elif isinstance(effect, CloseProbe):
                self.probe = None
            elif isinstance(effect, Up):
                self.ups.append((self.now, side))
                if side == "B":
                    self.keys.append(effect.key)  # type: ignore[arg-type]
            elif isinstance(effect, (Down, Closed)):
                self._check_end(side, effect)
        machine = self.a if side == "A" else self.b
        sessions = self.b.sessions.values() if side == "B" else [self.a] if self.a.session else []
        waiting = sum(holder.session.unacknowledged for holder in sessions)
        try:
            # The check is linear in the queue's length, so it runs less often for long queues.
            if self.steps % (1 + waiting // 16) == 0:
                machine.check_invariants()
        except AssertionError as error:
            raise self.failure(f"invariant of {side}: {error}") from error
        self._arm(side)

    def _check_end(self, side: str, effect: Down | Closed) -> None:
        if side == "B":
            self.keys.remove(effect.key)  # type: ignore[arg-type]
            number = int.from_bytes(effect.key, "big")  # type: ignore[arg-type]
        else:
            number = self.last_of_a
        if isinstance(effect, Down):
            self.downs.append((self.now, side, effect))
            self.unsent |= set(effect.unsent) - {b"hello"}  # Every session has the same hello.
            if both := self.unsent & self.delivered:
                raise self.failure(f"unsent is never delivered: {min(both)!r} was delivered before")
        else:
            self.closed.append((self.now, side))
        delivered = len(self.sent_bodies[side, number]) - effect.lost
        if number and self.arrived[side, number] < delivered:
            raise self.failure(
                f"losses are reported: {side} counts {delivered} delivered, not {self.arrived[side, number]}"
            )

    def _check_delivery(self, side: str, effect: Deliver) -> None:
        sender = "B" if side == "A" else "A"
        number = int.from_bytes(effect.key, "big") if isinstance(effect.key, bytes) else self._session_of_a()
        sent, before = self.sent_bodies[sender, number], self.arrived[sender, number]
        body = bytes(effect.frames[1])
        if before == 0 and sender == "A":
            if bytes(effect.frames[0]) != b"hello":
                raise self.failure(f"in order, once: the first message is {body!r}, not the hello")
        elif before >= len(sent) or sent[before] != body:
            raise self.failure(f"in order, once: {side} got {body!r} at {before + 1} of {sent[: before + 1][-3:]}")
        self.arrived[sender, number] += 1
        if sender == "A":
            envelope = bytes(effect.frames[0])
            if envelope in self.unsent:
                raise self.failure(f"unsent is never delivered: {envelope!r} was delivered afterwards")
            self.delivered.add(envelope)

    def _transmit(self, side: str, frames: list[Any]) -> None:
        connection = self.connection
        if side == "B":
            if connection is None or connection.cut or connection.given_up or frames[0] != connection.name:
                name = frames[0]
                # Whatever was sent in the meantime is lost silently.
                self.after(0.0, lambda: self.b.handle_disconnect(self.now, name))
                return
            frames = frames[1:]
        assert connection is not None, "A transmits without a connection"
        if side == "A" and frames[0]:
            kind, number, *_ = parse_frame(frames[0], len(frames))
            if kind == 1 and not self.sent_bodies["A", number]:
                self.sent_bodies["A", number].append(b"")
        roll = self.random.random()
        if roll >= self.loss:
            self._put(connection, side, frames)
            if roll > 1.0 - self.loss / 2:
                self._put(connection, side, frames)

    def _put(self, connection: Connection, direction: str, frames: list[Any]) -> None:
        if (connection.address, direction) in self.dead:
            return
        if self.stopped[direction]:
            connection.stalled[direction].append(frames)
            return
        at = (
            max(self.now + self.random.uniform(0.0002, 0.003), connection.free_at[direction])
            + sum(map(len, frames)) / self.rate
        )
        connection.free_at[direction] = at
        self.after(at + self.delay - self.now, lambda: self._arrive(connection, direction, frames))

    def _arrive(self, connection: Connection, direction: str, frames: list[Any]) -> None:
        if self.stopped[direction]:
            connection.stalled[direction].append(frames)
            return
        if connection.cut or connection.given_up:
            if direction == "B" or self.random.random() < 0.5:
                return
            if self.random.random() < 0.5:  # B reads it only after it has read newer connections.
                self.after(self.random.uniform(0.0, 0.8), lambda: self._to_b(connection, frames))
                return
        if direction == "A":
            self._to_b(connection, frames)
        else:
            self._to_a(connection, frames)

    def _to_b(self, connection: Connection, frames: list[Any]) -> None:
        run = self.b_runs

        def callback() -> None:
            if self.b_runs == run:
                self._perform("B", self.b.handle_frames(self.now, connection.name, frames), "heard", frames)

        self._run_unless_paused("B", callback)

    def _to_a(self, connection: Connection, frames: list[Any]) -> None:
        def callback() -> None:
            if self.connection is connection:
                parsed = parse_frame(frames[0], len(frames))
                self._perform("A", self.a.handle_frame(self.now, *parsed, frames[1:]), "heard", frames)

        self._run_unless_paused("A", callback)

    def _run_unless_paused(self, side: str, callback: Callable[[], None]) -> None:
        if self.paused[side]:
            self.held[side].append(callback)
        else:
            callback()

    def _connect(self, address: str) -> None:
        self.connection_count += 1
        connection = self.connection = Connection(self.connection_count, address)
        if self._is_unreachable(address):
            return
        complete = self._report_refused if self.refusing else self._report_connected
        self.after(
            self.random.uniform(0.0005, 0.005), lambda: self._run_unless_paused("A", lambda: complete(connection))
        )

    def _is_unreachable(self, address: str) -> bool:
        return any(self.stopped[direction] or (address, direction) in self.dead for direction in "AB")

    def _path_works(self) -> bool:
        """Whether B's host has acknowledged all that A has sent. It does so even while B is paused."""
        connection = self.connection
        if connection is None or connection.cut or self.refusing or not self.knows_path:
            return False
        return not self._is_unreachable(connection.address) and connection.free_at["A"] <= self.now

    def _open_probe(self, address: str) -> None:
        self.connection_count += 1
        connection = self.probe = Connection(self.connection_count, address)
        if self._is_unreachable(address):
            return
        succeeded = not self.refusing

        def callback() -> None:
            if self.probe is connection:
                self._perform("A", self.a.handle_probe_result(self.now, succeeded), "tried")

        self.after(self.random.uniform(0.0005, 0.005), lambda: self._run_unless_paused("A", callback))

    def _report_connected(self, connection: Connection) -> None:
        if self.connection is connection:
            self._perform("A", self.a.handle_connected(self.now), "connected")

    def _report_refused(self, connection: Connection) -> None:
        if self.connection is connection:
            self._perform("A", self.a.handle_failure(self.now, "connection refused", True), "refused")

    def _report_closed(self, connection: Connection) -> None:
        def callback() -> None:
            if self.connection is connection:
                self._perform("A", self.a.handle_failure(self.now, "connection closed"), "closed")

        self._run_unless_paused("A", callback)

    def _disconnect(self) -> None:
        if self.connection:
            self.connection.given_up = True
            self.connection = None

    def _arm(self, side: str) -> None:
        if side == "A":
            self.last_of_a = self._session_of_a() or getattr(self, "last_of_a", 0)
        deadline = (self.a if side == "A" else self.b).deadline
        if deadline is None or self._armed.get(side, float("inf")) <= deadline:
            return
        self._armed[side] = at = max(deadline, self.now)
        self.after(at - self.now, lambda: self._on_timer(side, at))

    def _on_timer(self, side: str, at: float | None = None) -> None:
        if at is not None and self._armed.get(side) != at:
            return
        self._armed.pop(side, None)
        if self.paused[side]:
            return
        machine = self.a if side == "A" else self.b
        effects = (
            self.a.handle_deadline(self.now, self._path_works) if side == "A" else self.b.handle_deadline(self.now)
        )
        self._perform(side, effects, "due")
        if machine.deadline is not None and machine.deadline <= self.now and self.a.state is not State.IDLE:
            raise self.failure(f"{side} is in a busy loop")


def run_random_faults(
    seed: int, seconds: float = 40.0, *, loss: bool = True, make_dialer: Any = Dialer, make_acceptor: Any = Acceptor
) -> World:
    """Exchange messages while random faults hit the network and the brokers. Then heal, and check the recovery."""
    world = World(seed, make_dialer=make_dialer, make_acceptor=make_acceptor)
    random, end = world.random, world.now + seconds
    world.loss = random.choice((0.0, 0.0, 0.01, 0.1)) if loss else 0.0
    world.knows_path = seed % 3 == 1
    pace = random.choice((0.01, 0.05, 0.5))
    world.every(pace / 2, pace * 2, end, lambda: [world.send_a(random.choice((1, 1, 5000))) for _ in range(random.randint(1, 90 if random.random() < 0.05 else 3))])  # fmt: skip  # noqa: E501
    world.every(pace / 2, pace * 2, end, lambda: [world.send_b() for _ in range(random.randint(1, 3))])

    def inject_fault() -> None:
        kind = random.choice(
            (
                "break",
                "break",
                "break",
                "stall",
                "stall",
                "one-way",
                "refuse",
                "pause",
                "restart-a",
                "restart-b",
                "idle",
                "network",
                "order",
            )
        )
        duration = random.choice((random.uniform(0.05, 2.0), random.uniform(2.0, 9.0)))
        world.fault(f"{kind} {duration:.2f}")
        if kind == "break":
            world.break_connection()
        elif kind in ("stall", "one-way"):
            world.stop(*(("A", "B") if kind == "stall" else random.choice("AB")))
            if random.random() < 0.3:
                world.after(random.uniform(0.0, duration), world.break_connection)
            world.after(duration, world.heal)
        elif kind == "refuse":
            world.refusing = True
            world.break_connection()
            world.after(duration, world.heal)
        elif kind == "network":
            world.black_hole(random.choice(ADDRESSES), random.choice(("AB", "A", "B")))
            world.after(duration, world.dead.clear)
        elif kind == "order":
            world.call_dialer(
                "set_addresses", random.choice((ADDRESSES, ADDRESSES[::-1], ADDRESSES[:1], ADDRESSES[1:]))
            )
        elif kind == "pause":
            world.pause(random.choice("AB"))
            world.after(duration, world.heal)
        elif kind == "restart-a":
            world.start_a()
        elif kind == "restart-b":
            world.start_b()
        else:
            world.a.last_used_at = world.now - IDLE_TIMEOUT_SECONDS
            world.call_dialer("close_if_idle", False)

    world.every(0.2, 4.0, end, inject_fault)
    world.every(0.5, 8.0, end, lambda: world.call_dialer("set_slow", random.random() < 0.7))
    world.run(seconds)
    world.loss = 0.0
    world.heal()
    world.run(12.0 + SLOW_HEARTBEAT_SECONDS)  # This is long enough for even a slow session to time out.
    world.send_a()
    world.run(3.0)
    if not world.a.up:
        raise world.failure("the link is not up after healing")
    for _ in range(5):
        world.send_a()
        world.send_b()
    world.run(3.0)
    world.check_healed()
    return world


def _format_frames(frames: list[Any]) -> str:
    kind, number, sequence, ack, extra = parse_frame(frames[0], len(frames))
    return f"{kind} {number & 0xFFFF:04x} {sequence} {ack} {extra & 0xFFFF:04x}"


def _format_step(at: float, side: str, cause: str, frames: list[Any], effects: list[Any]) -> str:
    received = f" {_format_frames(frames)}" if frames else ""
    return (
        f"{at:.4f} {side} {cause}{received} -> {[_format_effect(effect) for effect in effects[:8]]} of {len(effects)}"
    )


def _format_effect(effect: Any) -> str:
    if isinstance(effect, Transmit):
        session_frame = next(frame for frame in effect.frames if len(frame) == 34)
        return f"Transmit {_format_frames(effect.frames[effect.frames.index(session_frame) :])}"
    return str(effect)[:120]
