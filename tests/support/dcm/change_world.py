"""Undefine and modify in virtual time, with a member (node 1), another node (2) and a registry.

Any message may be lost, duplicated or blocked by a partition, and a daemon may crash at any unit of work. A node erases
its data only for a tombstone, in the same writes as `Store.erase_cluster`, and finishes that at its next start. After
`settle`, a node has a definition on its disk if and only if the registry lists that definition.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any

from covey.components.dcm import node_transactions
from covey.components.dcm.compare_and_swap import compare_and_swap
from covey.components.dcm.definitions import NodeDefinition, ServerList
from covey.components.dcm.identity.join_check import check_identity, stored_identity
from covey.components.dcm.membership.modify_handlers import plan_modification
from covey.components.dcm.membership.undefine import undefine_node
from covey.components.dcm.node.cluster_queries import GlobalConfig
from covey.errors import CoveyError, Refused, Timeout

from support.dcm.coroutines import Crashed, Response, start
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
        self.ended: list[tuple[Any, CoveyError | None]] = []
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

    def undefine(self, number: int = 2, own_number: int = 1) -> None:
        start(undefine_node(number, own_number, Member(self)), lambda *end: self.ended.append(end))

    def rename(self, name: str, number: int = 2) -> None:
        member = Member(self)

        async def plan() -> Any:
            return plan_modification(await member.query(self.read_config), number, {"name": name})

        async def modify() -> Any:
            conflict = Refused("too many concurrent changes to it", "try again")
            return (await compare_and_swap(None, plan, conflict, on_step=member.reach, submit=member.submit))[0]

        start(modify(), lambda *end: self.ended.append(end))

    def read_config(self) -> GlobalConfig:
        return GlobalConfig(CLUSTER, ServerList((1,), 1), self.registry.nodes(), self.registry.revision)

    def leave(self, host: SimulatedNode, back: Callable[[Any], None]) -> None:
        if self.work(host):
            host.online = False
            back(None)

    def on_notified(self, host: SimulatedNode, reply: Callable[[Any], None]) -> None:
        """Handle the notification: check the registry, and erase only if it has the tombstone."""

        def on_response(result: tuple[NodeDefinition | None, str]) -> None:
            if result[1] != "gone" or host.online:
                reply(False)
            elif self.erase(host):
                reply(True)

        if host.disk is None:
            reply(True)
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
        ((_, error),) = self.ended
        return error

    def name(self) -> str:
        """Return the name of node 2, or "" if the registry does not list it."""
        return next((entry.definition.name for entry in self.registry.nodes() if entry.definition.number == 2), "")


class Member:
    """The operations of one request on node 1. Each is a unit of work, and fails if its response does not arrive."""

    def __init__(self, world: World) -> None:
        self.world, self.host = world, world.nodes[1]
        self.run = self.host.run

    def work(self) -> None:
        if not self.world.work(self.host) or self.host.run != self.run:
            raise Crashed

    def reach(self, step: str) -> None:
        self.world.steps.append(step)
        self.world.on_step.pop(step, lambda: None)()
        self.work()

    def expect(self, on_timeout: Any) -> Response:
        self.work()
        response = Response()
        self.world.after_unless_crashed(self.host, EFFECT_TIMEOUT_SECONDS, lambda: response.set(on_timeout))
        return response

    def query(self, operation: Callable[[], Any]) -> Response:
        response = self.expect(Timeout("no answer"))
        self.world.query_registry(self.host, operation, response.set)
        return response

    def call_other(self, handler: Callable[[SimulatedNode, Callable[[Any], None]], None], on_timeout: Any) -> Response:
        world, other, response = self.world, self.world.nodes[2], self.expect(on_timeout)

        def reply(result: Any) -> None:
            world.send({1, 2}, lambda: response.set(result) if self.host.run == self.run else None)

        world.send({1, 2}, lambda: handler(other, reply) if other.run else None)
        return response

    async def read_node(self, number: int) -> Any:
        world = self.world
        return await self.query(
            lambda: (world.read_config().entry(number), world.nodes[number].online, ServerList((1,), 1))
        )

    async def submit(self, transaction: node_transactions.Transaction) -> int | None:
        request_id = f"request-{next(self.world.order)}"
        succeeded, *_ = await self.query(lambda: self.world.registry.txn(transaction, request_id))
        return self.world.registry.revision if succeeded else None

    async def take_offline(self, number: int) -> None:
        await self.call_other(self.world.leave, Timeout("no answer"))

    async def notify(self, node: NodeDefinition) -> bool:
        return await self.call_other(self.world.on_notified, on_timeout=False)


def rename_concurrently(world: World, name: str, number: int = 2) -> None:
    """Rename a node directly in the registry, as another member would."""
    entry = next(entry for entry in world.registry.nodes() if entry.definition.number == number)
    world.registry.txn(node_transactions.modify(entry, name=name))
