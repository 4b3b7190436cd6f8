"""Undefine and modify in virtual time, with a member (node 1), another node (2) and a registry.

Any message may be lost, duplicated or blocked by a partition, and a daemon may crash at any unit of work. A node erases
its data only for a tombstone, in the same writes as `Store.erase_cluster`, and finishes that at its next start. After
`settle`, a node has a definition on its disk if and only if the registry lists that definition.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any

from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import NodeDefinition, ServerList
from covey.components.dcm.identity.join_check import check_identity, stored_identity
from covey.components.dcm.membership import update_machine
from covey.components.dcm.membership.modify_handlers import plan_modification
from covey.components.dcm.node.cluster_queries import GlobalConfig
from covey.errors import CoveyError, Refused, Timeout

from support.dcm.define_world import CLUSTER, Registry, node

EFFECT_TIMEOUT_SECONDS = 5.0
"""Time after which an effect without a response has failed."""


class SimulatedNode:
    """A node's daemon and its disk."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.disk: NodeDefinition | None = node(number, definition_id=f"{number:0>31}d")
        self.erasing = False
        self.online = True
        self.run = 1  # the current run of the daemon; 0 while it is down
        self.runs = 1


class World:
    """Start a request with `undefine` or `rename`. `ended` holds its result, and `settle` ends all faults."""

    def __init__(self, seed: int = 0, loss: float = 0.0, double: float = 0.0, late: float = 0.0) -> None:
        self.random = random.Random(seed)
        self.loss, self.double, self.late = loss, double, late
        self.now = 0.0
        self.agenda: list[tuple[float, int, Callable[[], None]]] = []
        self.order = itertools.count()
        self.nodes = {number: SimulatedNode(number) for number in (1, 2)}
        self.registry = Registry(*(host.disk for host in self.nodes.values() if host.disk))
        self.count = self.messages = 0
        self.crash_at: dict[int, int] = {}  # by unit of work: the node whose daemon crashes
        self.lose: set[int] = set()
        self.twice: set[int] = set()
        self.cut: set[int] = set()  # the nodes that are partitioned from everything, including the registry
        self.on_step: dict[str, Callable[[], None]] = {}
        self.steps: list[str] = []
        self.ended: list[update_machine.Finish] = []
        for host in self.nodes.values():
            self.watch(host, host.run)

    # --- time and faults ----------------------------------------------------------------------------------------

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.agenda, (self.now + seconds, next(self.order), action))

    def after_unless_crashed(self, host: SimulatedNode, seconds: float, action: Callable[[], None]) -> None:
        """Run an action later, unless the daemon has crashed by then."""
        run = host.run
        self.after(seconds, lambda: action() if host.run == run else None)

    def send(self, endpoints: set[int], action: Callable[[], None]) -> None:
        """Deliver a message between these nodes, or between one node and the registry."""
        self.messages += 1
        if self.messages in self.lose or endpoints & self.cut or self.random.random() < self.loss:
            return
        for _ in range(1 + (self.messages in self.twice or self.random.random() < self.double)):
            self.after(0.01 + self.random.random() * self.late, action)

    def work(self, host: SimulatedNode) -> bool:
        """Count one unit of work, and return whether the daemon survives it."""
        run = host.run
        self.count += 1
        victim = self.crash_at.get(self.count)
        if victim is not None:
            self.crash(self.nodes[victim])
        return host.run == run

    def crash(self, host: SimulatedNode) -> None:
        if host.run:
            host.run, host.online = 0, False
            self.after(1.0, lambda: self.start(host))

    def advance(self, seconds: float) -> World:
        until = self.now + seconds
        while self.agenda and self.agenda[0][0] <= until:
            self.now, _, action = heapq.heappop(self.agenda)
            action()
        self.now = until
        return self

    # --- the lifecycle of a node --------------------------------------------------------------------------------

    def start(self, host: SimulatedNode) -> None:
        if host.run:
            return
        host.runs += 1
        host.run = host.runs
        # The daemon cleans up at its start.
        if host.erasing:
            host.disk, host.erasing = None, False
        self.join(host)

    def join(self, host: SimulatedNode) -> None:
        if host.disk is None or host.online:
            return
        self.after_unless_crashed(host, 1.0, lambda: self.join(host))
        self.query_registry(host, lambda: self.read_own_entry(host), lambda result: self.on_identity_read(host, result))

    def read_own_entry(self, host: SimulatedNode) -> tuple[NodeDefinition | None, str]:
        assert host.disk is not None
        result = self.registry.entry(host.disk.definition_id)
        return (result.definition if result else None), self.registry.definition_state(host.disk.definition_id)

    def on_identity_read(self, host: SimulatedNode, result: tuple[NodeDefinition | None, str]) -> None:
        entry, state = result
        if host.disk is None or host.online:
            return
        identity = stored_identity(CLUSTER.id, host.disk)
        verdict = check_identity(
            host.disk.id,
            identity,
            stored_identity(CLUSTER.id, entry),
            global_known=entry is not None or state == "gone",
        )
        if verdict.action == "join" and entry is not None and self.work(host):
            host.disk, host.online = entry, True
            self.watch(host, host.run)
        elif verdict.action == "erase":
            self.erase(host)

    def erase(self, host: SimulatedNode) -> bool:
        """Erase the data write by write, and return whether the daemon survived to the end."""
        if host.disk is None:
            return True
        assert self.registry.definition_state(host.disk.definition_id) == "gone", "erased without a proof"
        assert not host.online, "erased while it is online"
        if not self.work(host):
            return False
        host.erasing = True
        if not self.work(host):
            return False
        host.disk, host.erasing = None, False
        return self.work(host)

    def watch(self, host: SimulatedNode, run: int) -> None:
        """Keep the local definition up to date with the registry, as `Watcher` does."""

        def followed(result: tuple[NodeDefinition | None, str]) -> None:
            if result[0] is not None and host.disk != result[0] and host.online and self.work(host):
                host.disk = result[0]

        if host.run == run and host.online and host.disk is not None:
            self.query_registry(host, lambda: self.read_own_entry(host), followed, reliable=True)
            self.after_unless_crashed(host, 2.0, lambda: self.watch(host, run))

    def query_registry(
        self, host: SimulatedNode, read: Callable[[], Any], on_response: Callable[[Any], None], reliable: bool = False
    ) -> None:
        """Query the registry. A `reliable` query is not counted as a message, and only a partition can block it."""
        run = host.run

        def respond(result: Any) -> None:
            if host.run == run:
                on_response(result)

        def arrived() -> None:
            if host.run == run and host.disk is not None:
                result = read()
                self.send({host.number}, lambda: respond(result)) if not reliable else respond(result)

        if not reliable:
            self.send({host.number}, arrived)
        elif host.number not in self.cut:
            self.after(0.01, arrived)

    # --- a request ----------------------------------------------------------------------------------------------

    def undefine(self, number: int = 2) -> None:
        self.begin(update_machine.UndefineCoordinator(number, own_number=1))

    def rename(self, name: str, number: int = 2) -> None:
        def decide(known: GlobalConfig) -> Any:
            return plan_modification(known, number, {"name": name})

        self.begin(update_machine.Change(decide, Refused("too many concurrent changes to it", "try again")))

    def begin(self, machine: Any) -> None:
        host = self.nodes[1]
        request_ids = itertools.count()
        self.feed(host, machine, update_machine.Requested(), request_ids)

    def feed(self, host: SimulatedNode, machine: Any, input: Any, request_ids: Any) -> None:
        run = host.run
        for effect in machine.step(input):
            if isinstance(effect, update_machine.Finish):
                self.ended.append(effect)
                return
            if isinstance(effect, update_machine.StepReached):
                self.steps.append(effect.step)
                if effect.step in self.on_step:
                    self.on_step.pop(effect.step)()
            if not self.work(host) or host.run != run:
                return
            if not isinstance(effect, update_machine.StepReached):
                self.perform(host, machine, effect, request_ids)

    def perform(self, host: SimulatedNode, machine: Any, effect: Any, request_ids: Any) -> None:
        """Perform an effect. Only the first response counts, and silence becomes a failure after a timeout."""
        request_id = next(request_ids)
        waiting = [request_id]

        def respond(input: Any) -> None:
            if waiting:
                waiting.clear()
                self.feed(host, machine, input, request_ids)

        def time_out() -> None:
            respond(
                update_machine.Notified(False)
                if isinstance(effect, update_machine.Notify)
                else update_machine.Failed(Timeout("no answer"))
            )

        self.after_unless_crashed(host, EFFECT_TIMEOUT_SECONDS, time_out)
        if isinstance(effect, update_machine.ReadRegistry):
            self.query_registry(
                host, lambda: self.read(effect.number), lambda result: respond(update_machine.ReadFinished(result))
            )
        elif isinstance(effect, update_machine.Write):
            write = lambda: self.registry.txn(effect.transaction, f"{id(machine)}-{request_id}")  # noqa: E731
            self.query_registry(host, write, lambda outcome: respond(update_machine.WriteFinished(outcome[0])))
        else:
            other = self.nodes[2]
            reply = lambda input: self.send({1, 2}, lambda: respond(input) if host.run else None)  # noqa: E731
            handler = self.leave if isinstance(effect, update_machine.TakeOffline) else self.on_notified
            self.send({1, 2}, lambda: handler(other, reply) if other.run else None)

    def read(self, number: int) -> Any:
        if not number:
            nodes = self.registry.nodes()
            return GlobalConfig(CLUSTER, ServerList((1,), 1), nodes, self.registry.revision)
        entry = next((entry for entry in self.registry.nodes() if entry.definition.number == number), None)
        return update_machine.UndefineFacts(entry, self.nodes[number].online, ServerList((1,), 1))

    def leave(self, host: SimulatedNode, back: Callable[[Any], None]) -> None:
        if self.work(host):
            host.online = False
            back(update_machine.NodeLeft())

    def on_notified(self, host: SimulatedNode, reply: Callable[[Any], None]) -> None:
        """Handle the notification: check the registry, and erase only if it has the tombstone."""

        def on_response(result: tuple[NodeDefinition | None, str]) -> None:
            if result[1] != "gone" or host.online:
                reply(update_machine.Notified(False))
            elif self.erase(host):
                reply(update_machine.Notified(True))

        if host.disk is None:
            reply(update_machine.Notified(True))
        else:
            self.query_registry(host, lambda: self.read_own_entry(host), on_response)

    # --- invariants ---------------------------------------------------------------------------------------------

    def settle(self) -> World:
        """Let the faults act, end them, restart every node, and check the invariants."""
        self.advance(60.0)
        self.cut, self.loss, self.double, self.late = set(), 0.0, 0.0, 0.0
        self.crash_at, self.lose, self.twice = {}, set(), set()
        self.advance(10.0)
        for host in self.nodes.values():
            self.crash(host)
        self.advance(30.0)
        self.registry.check()
        listed = {entry.definition.number: entry.definition for entry in self.registry.nodes()}
        for number, host in self.nodes.items():
            assert not host.erasing
            assert host.disk == listed.get(number), f"node {number} and the registry differ"
            assert host.online == (host.disk is not None)
        return self

    def error(self) -> CoveyError | None:
        """Return the error of the only request."""
        (end,) = self.ended
        return end.error

    def name(self) -> str:
        """Return the name of node 2, or "" if the registry does not list it."""
        return next((entry.definition.name for entry in self.registry.nodes() if entry.definition.number == 2), "")


def rename_concurrently(world: World, name: str, number: int = 2) -> None:
    """Rename a node directly in the registry, as another member would."""
    entry = next(entry for entry in world.registry.nodes() if entry.definition.number == number)
    world.registry.txn(node_transactions.modify(entry, name=name))
