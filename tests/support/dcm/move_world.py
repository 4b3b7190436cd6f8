"""A node with its move procedure and its lifecycle, and the two clusters that it is defined to, in virtual time.

Any message may be lost, delayed or duplicated, the daemon may crash at any unit of work, and the node may be
partitioned from either cluster. At every step, the node's components run for at most one cluster, they start only for
the cluster that the durable target pointer names, and the current pointer moves last.
"""

import heapq
import itertools
import random
from collections.abc import Callable
from typing import Any

from covey.components.dcm.definitions import Clusters
from covey.components.dcm.identity.join_check import StoredIdentity
from covey.components.dcm.machine import NodeMachine
from covey.components.dcm.move.procedure import LifecycleReport, Move
from covey.components.dcm.node import lifecycle_events
from covey.errors import CoveyError, Refused

from support.dcm.coroutines import Crashed, Response, start

A, B = "a" * 32, "b" * 32
NAMES = {A: "A", B: "B"}
OFFERED = {
    "registry.reads": "registry",
    "registry.writes": "registry",
    "liveness": "liveness",
    "groups": "groups",
    "resources": "resources",
}
ORDER = ("registry", "liveness", "groups", "resources")
PLAN = lifecycle_events.StartPlan(ORDER, OFFERED)
FAILURE_TIMEOUT_SECONDS = 4.0
"""Silence after which a cluster removes a member."""


class FakeCluster:
    """A cluster's knowledge of the node: whether it is defined, which boot is a member, and which have left."""

    def __init__(self) -> None:
        self.up = True
        self.listed = True
        self.member = ""
        self.online = False
        self.departed: set[str] = set()
        self.last_seen = 0.0

    def remove_member(self) -> None:
        self.departed.add(self.member)
        self.member, self.online = "", False


class World:
    """The node starts online in cluster A. `moved` holds the outcome of each move."""

    def __init__(self, seed: int = 0, move_type: type[Move] = Move) -> None:
        self.move_type = move_type
        self.random = random.Random(seed)
        self.loss = self.double = self.late = 0.0
        self.now = 0.0
        self.agenda: list[tuple[float, int, Callable[[], None]]] = []
        self.order = itertools.count()
        self.clusters = {A: FakeCluster(), B: FakeCluster()}
        self.cut: set[str] = set()
        self.disk = Clusters(current=A, target=A)
        self.full = False
        self.count = 0
        self.crash_at: set[int] = set()
        self.messages = 0
        self.lose: set[int] = set()
        self.twice: set[int] = set()
        self.steps: list[str] = []
        self.on_step: dict[str, Callable[[], None]] = {}
        self.moved: list[CoveyError | None] = []
        self.boots = itertools.count(1)
        self.daemon_run = 0  # callbacks of an earlier run are dropped
        self.start()
        self.detect_failures()
        self.run(10.0)
        assert self.clusters[A].online
        self.count = self.messages = 0

    # --- time and faults ------------------------------------------------------------------------------------------

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.agenda, (self.now + seconds, next(self.order), action))

    def after_unless_crashed(self, seconds: float, action: Callable[[], None]) -> None:
        """Run an action later, unless the daemon has crashed by then."""
        daemon_run = self.daemon_run
        self.after(seconds, lambda: action() if self.daemon_run == daemon_run else None)

    def send(self, cluster: str, action: Callable[[], None]) -> None:
        """Deliver a message to or from a cluster."""
        self.messages += 1
        if self.messages in self.lose or cluster in self.cut or self.random.random() < self.loss:
            return
        for _ in range(1 + (self.messages in self.twice or self.random.random() < self.double)):
            self.after(0.01 + self.random.random() * self.late, action)

    def work(self) -> bool:
        """Count one unit of work, and return whether the daemon survives it."""
        self.count += 1
        if self.count in self.crash_at:
            self.crash()
            return False
        return True

    def run(self, seconds: float) -> World:
        until = self.now + seconds
        while self.agenda and self.agenda[0][0] <= until:
            self.now, _, action = heapq.heappop(self.agenda)
            action()
            self.check()
        self.now = until
        return self

    # --- the daemon -----------------------------------------------------------------------------------------------

    def start(self) -> None:
        self.daemon_run += 1
        self.component_runs: dict[str, tuple[str, str]] = {}  # by component: its cluster and boot id
        self.node = NodeMachine(PLAN)
        self.move: Move | None = None
        self.news = Response()
        self.active_cluster: str | None = self.disk.target
        self.boot = ""
        if self.disk.target is not None and self.disk.target != self.disk.current:
            self.request_move(self.disk.target, is_resumed=True)
        self.feed(lifecycle_events.Started(self.active_cluster is not None, False, self.disk.offline, self.new_boot()))

    def crash(self) -> None:
        self.daemon_run += 1
        self.component_runs = {}
        self.after(1.0, self.start)

    def new_boot(self) -> str:
        return f"boot-{next(self.boots)}"

    def request_move(self, target: str, is_resumed: bool = False) -> None:
        def on_end(_: None, error: CoveyError | None) -> None:
            self.move = None
            self.moved.append(error)

        self.move = self.move_type(MovingNode(self), self.disk.current, target, self.disk.offline)
        if is_resumed:
            self.move.resume()
        start(self.move.run(), on_end)

    def abandon_move(self) -> None:
        """Take the node offline as an operator does."""
        if self.move:
            self.move.is_abandoned = True
        self.feed(lifecycle_events.OfflineRequested("asked by an operator"))
        self.after_unless_crashed(0.0, self.news.set)

    def feed(self, input: Any) -> None:
        daemon_run = self.daemon_run
        effects = self.node.step(self.now, input)
        self.node.check_invariants()
        for effect in effects:
            if self.daemon_run == daemon_run and self.work():
                self.perform_node_effect(effect)
        self.arm(self.node, self.feed)

    def arm(self, machine: Any, feed: Callable[[Any], None]) -> None:
        deadline = machine.deadline
        if deadline is not None:
            wait = max(0.0, deadline - self.now)
            self.after_unless_crashed(wait, lambda: feed(None) if machine.deadline == deadline else None)

    # --- effects of the lifecycle state machine -------------------------------------------------------------------

    def perform_node_effect(self, effect: Any) -> None:
        if isinstance(effect, lifecycle_events.StateChanged):
            if effect.state in lifecycle_events.IDLE_STATES:
                self.active_cluster = self.disk.target
            self.report_state(effect.state)
        elif isinstance(effect, lifecycle_events.BeginBoot):
            assert not self.component_runs
            self.boot, self.active_cluster = effect.boot_id, self.disk.target
            self.report_state(self.node.state)
        elif isinstance(effect, lifecycle_events.StartComponent):
            assert self.active_cluster is not None
            self.component_runs[effect.name] = (self.active_cluster, self.boot)
            self.after_unless_crashed(0.003, lambda: self.feed(lifecycle_events.ComponentStarted(effect.name)))
            self.after_unless_crashed(0.01, lambda: self.advance_component(effect.name, self.boot))
        elif isinstance(effect, lifecycle_events.StopComponent):
            self.component_runs.pop(effect.name)
            self.after_unless_crashed(0.003, lambda: self.feed(lifecycle_events.ComponentStopped(effect.name)))
        elif isinstance(effect, lifecycle_events.ReadGlobal):
            self.call_cluster("read")
        elif isinstance(effect, lifecycle_events.Leave):
            self.call_cluster("leave")
        elif isinstance(effect, lifecycle_events.Announce):
            self.call_cluster("announce")
        elif isinstance(effect, lifecycle_events.Discover):
            self.after_unless_crashed(0.02, lambda: self.feed(lifecycle_events.DiscoveryDone()))
        elif isinstance(effect, lifecycle_events.PersistOffline):
            self.disk = self.disk.with_pointers(self.disk.current, self.disk.target, offline=effect.offline)
        elif isinstance(effect, lifecycle_events.EraseLocal):
            current = None if self.disk.current == self.active_cluster else self.disk.current
            self.disk = self.disk.with_pointers(current, current, offline=False)
            self.active_cluster = current
            self.after_unless_crashed(0.01, lambda: self.feed(lifecycle_events.Erased()))

    def report_state(self, state: lifecycle_events.State) -> None:
        if self.move:
            self.move.note_state(LifecycleReport(state, self.active_cluster or "", self.node.reason))
            self.after_unless_crashed(0.0, self.news.set)

    def advance_component(self, name: str, boot: str) -> None:
        """Make a component ready as soon as its dependencies are."""
        if self.boot != boot or name not in self.component_runs or self.component_runs[name][1] != boot:
            return
        ready, node = self.node.ready, self.node
        if name == "registry" and "registry.reads" not in ready:
            self.call_cluster("reads")
        elif name == "registry" and "groups" in ready and "registry.writes" not in ready:
            self.feed(lifecycle_events.FunctionReady("registry.writes"))
        elif name == "liveness" and "dcm.local" in ready and name not in ready:
            self.call_cluster("join")
        elif name == "groups" and "liveness" in ready and name not in ready:
            self.feed(lifecycle_events.FunctionReady(name))
        elif name == "resources" and {"groups", "registry.writes"} <= ready and name not in ready:
            self.feed(lifecycle_events.FunctionReady(name))
            self.feed(lifecycle_events.ControllersReady())
        if node is self.node and not ready.issuperset(PLAN.functions_of(name)):
            self.after_unless_crashed(0.1, lambda: self.advance_component(name, boot))

    # --- the clusters ---------------------------------------------------------------------------------------------

    def call_cluster(self, method: str) -> None:
        """Send a request to the node's active cluster."""
        assert self.active_cluster is not None
        daemon_run, boot, cluster = self.daemon_run, self.boot, self.active_cluster
        waiting = [method]

        def on_reply(response: Any) -> None:
            if self.daemon_run == daemon_run and waiting:
                waiting.clear()
                self.on_response(method, boot, response)

        # These calls have a timeout.
        if method in ("read", "leave", "announce"):
            self.after_unless_crashed(2.0, lambda: on_reply(None))

        def deliver() -> None:
            target = self.clusters[cluster]
            if not target.up:
                return
            response = self.handle_call(target, method, boot)
            self.send(cluster, lambda: on_reply(response))

        self.send(cluster, deliver)

    def handle_call(self, cluster: FakeCluster, method: str, boot: str) -> Any:
        cluster.last_seen = self.now
        if method == "read":
            return cluster.listed
        if method == "join" and cluster.listed and boot not in cluster.departed:
            if cluster.member not in ("", boot):
                # The node has returned with a new boot id, and the old boot is silent.
                cluster.remove_member()
            cluster.member = boot
        if method == "announce" and cluster.member == boot:
            cluster.online = True
        if method == "leave":
            if cluster.member == boot:
                cluster.remove_member()
            cluster.departed.add(boot)
        return cluster.member == boot

    def on_response(self, method: str, boot: str, response: Any) -> None:
        if self.boot != boot or self.active_cluster is None:
            return
        if method == "reads":
            self.feed(lifecycle_events.FunctionReady("registry.reads"))
        elif method == "join" and response:
            self.feed(lifecycle_events.FunctionReady("liveness"))
        elif method == "join":
            self.feed(lifecycle_events.Removed(self.new_boot(), False))
        elif method == "leave":
            self.feed(lifecycle_events.Left())
        elif method == "announce":
            self.feed(lifecycle_events.Announced(bool(response)))
        elif method == "read":
            local = StoredIdentity(self.active_cluster, 1, "d" * 32, "me")
            global_copy = local if response else None
            self.feed(
                lifecycle_events.GlobalRead(
                    "me", local, global_copy, global_known=response is not None, failure="nobody answers"
                )
            )

    def detect_failures(self) -> None:
        """Once a second, each cluster removes a member that has been silent for too long."""
        for name, cluster in self.clusters.items():
            alive = (name, cluster.member) in self.component_runs.values() and name not in self.cut
            cluster.last_seen = self.now if alive else cluster.last_seen
            if cluster.member and self.now - cluster.last_seen > FAILURE_TIMEOUT_SECONDS:
                lost = cluster.member
                cluster.remove_member()
                if self.boot == lost and self.node.state in ("starting", "configuring", "online"):
                    self.after_unless_crashed(FAILURE_TIMEOUT_SECONDS, lambda lost=lost: self.removed(lost))
        self.after(1.0, self.detect_failures)

    def removed(self, boot: str) -> None:
        if self.boot == boot:
            self.feed(lifecycle_events.Removed(self.new_boot(), False))

    # --- invariants -----------------------------------------------------------------------------------------------

    def check(self) -> None:
        clusters = {cluster for cluster, _ in self.component_runs.values()}
        assert len(clusters) <= 1, f"INV-29: the node speaks for {clusters}"

    def settle(self) -> str | None:
        """Let the faults act, end them, check the invariants, and return the name of the node's cluster."""
        self.run(60.0)
        self.cut, self.loss, self.double, self.full = set(), 0.0, 0.0, False
        self.crash_at, self.lose, self.twice = set(), set(), set()
        self.run(100.0)
        disk = self.disk
        assert self.move is None, f"INV-31: the move never ends: {self.move.state}"
        assert disk.current == disk.target, "INV-29: the pointers still differ"
        if disk.current is None or disk.offline:
            assert not self.component_runs
            return NAMES.get(disk.current or "")
        assert self.node.state == "online", f"INV-31: not online: {self.node.state}, {self.node.reason}"
        assert {cluster for cluster, _ in self.component_runs.values()} == {disk.current}, (
            "INV-29: runs in the wrong cluster"
        )
        for name, cluster in self.clusters.items():
            assert cluster.member == (self.boot if name == disk.current else ""), (
                f"{NAMES[name]} lists {cluster.member}"
            )
        return NAMES[disk.current]


class MovingNode:
    """The operations of a move in one run of the daemon. Each is a unit of work."""

    def __init__(self, world: World) -> None:
        self.world, self.daemon_run = world, world.daemon_run

    def work(self) -> None:
        if self.world.daemon_run != self.daemon_run or not self.world.work():
            raise Crashed

    def respond_after(self, seconds: float, result: Any = None) -> Response:
        response = Response()
        self.world.after_unless_crashed(seconds, lambda: response.set(result))
        return response

    def now(self) -> float:
        return self.world.now

    async def wait(self, until: float) -> None:
        self.world.news = self.respond_after(until - self.world.now)
        await self.world.news

    def reach(self, step: str) -> None:
        self.work()
        self.world.steps.append(step)
        self.world.on_step.pop(step, lambda: None)()

    async def check_move(self, target: str, force: bool) -> None:
        self.work()
        world, response = self.world, self.respond_after(3.0, Refused("no registry server answers"))
        refusal = None if world.clusters[target].listed else Refused("it does not list this node")
        if world.clusters[target].up:
            world.send(target, lambda: world.send(target, lambda: response.set(refusal)))
        await response

    async def hand_over(self) -> None:
        await self.respond_after(0.005)

    async def confirm_hand_over(self, force: bool) -> None:
        await self.respond_after(0.005)

    async def write_pointers(self, current: str | None, target: str | None, online: bool) -> str:
        world = self.world
        self.work()
        await self.respond_after(0.005)
        if world.full:
            return "no room"
        if current != world.disk.current and not world.move.is_abandoned:
            assert (world.node.state, world.active_cluster) == ("online", current), (
                "INV-29: current pointer moved early"
            )
        goes_online = online and not world.move.is_abandoned
        world.disk = world.disk.with_pointers(current, target, offline=world.disk.offline and not goes_online)
        self.work()
        return ""

    async def switch_cluster(self, reason: str) -> None:
        world = self.world
        self.work()
        destination = world.move.target if world.move.state == "moving" else world.move.current
        assert world.disk.target == destination, "INV-29: joins a cluster that the target pointer does not name"
        if not world.move.is_abandoned:
            world.feed(lifecycle_events.Switch(world.new_boot(), False, reason))

    async def go_offline(self, reason: str) -> None:
        self.work()
        self.world.feed(lifecycle_events.OfflineRequested(reason, operator=False))
        if self.world.node.state in lifecycle_events.IDLE_STATES:
            self.world.report_state(self.world.node.state)
