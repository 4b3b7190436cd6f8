"""Steps a single liveness state machine through scripted inputs, for unit tests."""

from typing import Any

import msgspec
from covey.bus.machine import Address, Asked, Effect, Message, Notify, Publish, Received, Reply, Send
from covey.components.liveness.machine import LivenessMachine
from covey.components.liveness.messages import Heartbeat, HeartbeatAck, Join, Member, View, ViewDelta, ViewsAnnounced
from covey.components.liveness.views import apply_delta, encode_delta, next_view
from covey.components.registry.messages import AppendSystem, Leading, ReadSystem, SystemAppended, SystemRead


class NodeStepper:
    """A state machine, its clock, and its effects since the last `take_effects`."""

    def __init__(self, number: int = 2, boot_id: str = "", now: float = 1000.0) -> None:
        self.number = number
        self.now = now
        self.machine = LivenessMachine(number, boot_id or f"b{number}", f"n{number}", now=now)
        self.effects: list[Effect] = []
        self.views: list[View] = []
        self.log: list[bytes] = []

    # --- inputs ---------------------------------------------------------------------------------------------------

    def feed(self, input: Any = None) -> None:
        self.effects += self.machine.step(self.now, input)
        self.machine.check_invariants()

    def receive(self, node: int, message: Message, service: str = "liveness") -> None:
        self.feed(Received(Address(service, node), message, "cause"))

    def request(self, body: Any, request_id: int = 1) -> None:
        self.feed(Asked(request_id, body, "cause"))

    def advance(self, seconds: float) -> None:
        """Advance the clock, stepping the state machine at each of its deadlines."""
        end = self.now + seconds
        while (due := self.machine.deadline) is not None and due <= end:
            self.now = max(self.now, due)
            self.feed()
        self.now = end

    def pause(self, seconds: float) -> None:
        """Advance the clock without stepping the state machine, as if its process were stopped."""
        self.now += seconds
        self.feed()

    def set_primary(self, epoch: int, primary: int, phase: Any = "writes") -> None:
        self.receive(self.number, Leading(epoch, primary, phase, phase == "writes"), "registry")

    def make_view(
        self, *numbers: int, epoch: int = 1, boot_ids: dict[int, str] | None = None, online: bool = True
    ) -> View:
        """Create the next committed view, with these nodes as members."""
        boot_ids = boot_ids or {}
        state: Any = "online" if online else "pending online"
        members = [Member(n, boot_ids.get(n, f"b{n}"), state, f"n{n}") for n in numbers]
        self.views.append(next_view(self.views[-1] if self.views else None, epoch, members))
        return self.views[-1]

    def announce(self, *views: View, source: int = 1, whole: bool = False) -> None:
        deltas = []
        for view in views:
            previous = self.views[self.views.index(view) - 1] if view in self.views[1:] else None
            deltas.append(encode_delta(view, previous if deltas or not whole else None))
        self.receive(source, ViewsAnnounced(tuple(deltas), whole))

    def receive_heartbeat(self, node: int, *, boot_id: str = "", leader_epoch: int = 0, view: Any = None) -> None:
        self.receive(node, Heartbeat(boot_id or f"b{node}", view or self.machine.chain.id, 1, leader_epoch))

    def ack_heartbeats(self, *nodes: int, leader_epoch: int = 0, boot_id: str = "") -> None:
        """Have these nodes acknowledge every heartbeat to them that is among the recorded effects."""
        heartbeats = [
            (effect.to.node, effect.message)
            for effect in self.effects
            if isinstance(effect, Send) and isinstance(effect.message, Heartbeat)
        ]
        for node, heartbeat in heartbeats:
            if node in nodes:
                ack = HeartbeatAck(
                    boot_id or f"b{node}",
                    self.machine.chain.id,
                    heartbeat.sequence,
                    leader_epoch,
                    heartbeat.network,
                    contact_epoch=leader_epoch,
                )
                self.receive(node, ack)

    def advance_with_acks(self, seconds: float, *nodes: int, leader_epoch: int = 0) -> None:
        """Advance the clock while these nodes acknowledge heartbeats. The first leads `leader_epoch`, if given."""
        for _ in range(round(seconds * 5)):
            self.advance(0.2)
            for node in nodes:
                self.ack_heartbeats(node, leader_epoch=leader_epoch if node == nodes[0] else 0)
            self.effects = [
                effect
                for effect in self.effects
                if not (isinstance(effect, Send) and isinstance(effect.message, Heartbeat))
            ]

    # --- the leader's log -------------------------------------------------------------------------------------------

    def complete_log_read(self, epoch: int) -> None:
        """Respond to the leader's request for the views in the log."""
        request = self.sent(ReadSystem)[-1]
        entries = tuple(("", i + 1, epoch, body) for i, body in enumerate(self.log))
        self.receive(self.number, SystemRead(request.id, entries, epoch), "registry")

    def commit(self, epoch: int) -> None:
        """Commit the leader's proposal, and respond to the read-back of its first entry."""
        request = self.sent(AppendSystem)[-1]
        self.log.append(request.body)
        self.take_effects()
        self.receive(self.number, SystemAppended(request.id, len(self.log), epoch), "registry")
        if self.sent(ReadSystem):
            self.complete_log_read(epoch)

    def become_leader(self, *numbers: int, epoch: int = 1) -> None:
        """Make the node the leader of a view with itself and these nodes."""
        self.set_primary(epoch, self.number)
        self.complete_log_read(epoch)
        for number in numbers:
            self.receive(number, Join(f"b{number}", f"n{number}"))
        self.advance(0.15)
        self.commit(epoch)
        self.take_effects()

    # --- effects ------------------------------------------------------------------------------------------------------

    def take_effects(self) -> list[Effect]:
        effects, self.effects = self.effects, []
        return effects

    def sent(self, kind: type, to: int | None = None) -> list[Any]:
        """Return the recorded messages of a type, optionally only those to one node."""
        sends = [effect for effect in self.effects if isinstance(effect, Send) and isinstance(effect.message, kind)]
        return [effect.message for effect in sends if to is None or effect.to.node == to]

    def replies(self) -> list[Any]:
        return [effect.result for effect in self.effects if isinstance(effect, Reply)]

    def notified(self) -> list[str]:
        return [effect.what for effect in self.effects if isinstance(effect, Notify)]

    def published(self) -> list[Any]:
        return [effect.body for effect in self.effects if isinstance(effect, Publish)]

    def proposed(self) -> View:
        """Return the view that the leader proposed last."""
        delta = msgspec.msgpack.decode(self.sent(AppendSystem)[-1].body, type=ViewDelta)
        view = apply_delta(delta, self.machine.chain.last)
        assert view is not None
        return view
