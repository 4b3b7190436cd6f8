"""The steps m1 to m6 that move a node between its clusters. Pure: no I/O.

The target pointer is written first, and the current pointer follows once the node is online there. After a crash the
node therefore tries the target, and falls back to the current cluster on timeout.

Invariants: 1. The node joins only the cluster named by the durable target pointer. 2. The current pointer moves only
when the node is online in the target. 3. The request is answered once, after the last write. 4. A node that is
taken offline during a move stays offline.

`node/crash_points.py` defines the labels m1 to m6, which are logged steps and crash-injection points.
"""

from collections import deque
from typing import Literal, NamedTuple, Protocol

from covey.components.dcm.node.lifecycle_events import IDLE_STATES, MOVE_STEPS
from covey.components.dcm.node.lifecycle_events import State as NodeState
from covey.components.dcm.settings import MOVE_TIMEOUT_SECONDS, POINTER_RETRY_SECONDS
from covey.errors import MoveFailed

State = Literal["idle", "checking", "pointing", "moving", "following", "reverting", "returning", "ending"]
"""A move is `pointing` while it writes the target pointer, `moving` while the node joins the target, and `following`
while it writes the current pointer. After a failure it is `reverting` the pointers, and then `returning` the node."""


class MovingNode(Protocol):
    """The operations that a move consists of. The simulator has its own."""

    def now(self) -> float:
        """Return the monotonic time."""

    async def wait(self, until: float) -> None:
        """Return at that time, or earlier if the move has received a `LifecycleReport` or been abandoned."""

    async def check_move(self, target: str, force: bool) -> None:
        """Raise CoveyError unless the move is possible."""

    async def hand_over(self) -> None:
        """Stop the node's services while it is still a member. They may start again if the move fails."""

    async def confirm_hand_over(self, force: bool) -> None:
        """Raise CoveyError unless the source knows that they have stopped."""

    async def write_pointers(self, current: str | None, target: str | None, online: bool) -> str:
        """Write both pointers atomically, and return "" or why that failed. `online` also clears the offline flag."""

    async def switch_cluster(self, reason: str) -> None:
        """Begin to leave this cluster and to join the one that the target pointer names."""

    async def go_offline(self, reason: str) -> None:
        """Return the node to the offline state, and report that state."""

    def reach(self, step: str) -> None:
        """Log a step, or crash there."""


class LifecycleReport(NamedTuple):
    """The node's lifecycle state in a cluster."""

    state: NodeState
    cluster: str
    reason: str


class Move:
    """One move from the cluster `current` to `target`. If `offline`, the node stays offline after a failure."""

    def __init__(self, node: MovingNode, current: str | None, target: str, offline: bool) -> None:
        self.state: State = "checking"
        self.current = current
        self.target = target
        self.is_abandoned = False
        """Whether the node was taken offline during this move, which must then not bring it online."""
        self._node = node
        self._stays_offline = offline
        self._reached_steps: list[str] = []
        self._reports: deque[LifecycleReport] = deque()
        self._deadline = 0.0

    def note_state(self, report: LifecycleReport) -> None:
        """Queue a change of the node's state, if the move is waiting for a join."""
        if self.state in ("moving", "returning"):
            self._reports.append(report)

    def extend(self, seconds: float) -> None:
        """Do not count the time that a component needs to stop against the join that follows."""
        self._deadline = max(self._deadline, self._node.now() + seconds + MOVE_TIMEOUT_SECONDS)

    def resume(self) -> None:
        """Continue after a crash. The daemon joins the target by itself, so `run` only has to wait for that."""
        self._reached_steps = ["m1", "m2"]
        self._begin_join("moving")

    async def run(self, force: bool = False) -> None:
        """Move the node. Raises CoveyError once a failed move has been rolled back."""
        if self.state == "checking":
            await self._point_to_target(force)
            self._begin_join("moving")
            self._reach("m2")
            await self._node.switch_cluster("this node is moving to another cluster")
        try:
            await self._wait_until_online()
        except MoveFailed as error:
            await self._store_pointers("reverting", self.current)
            await self._return_to_source(error.message)
            raise
        # The node is online in the target already, so a failed write is retried instead of rolled back.
        await self._store_pointers("following", self.target)
        self._reach("m6")

    async def _point_to_target(self, force: bool) -> None:
        await self._node.check_move(self.target, force)
        self._require_not_abandoned()
        await self._node.hand_over()
        self.state = "pointing"
        await self._node.confirm_hand_over(force)
        self._require_not_abandoned()
        self._reach("m1")
        try:
            if problem := await self._node.write_pointers(self.current, self.target, online=False):
                raise self._failure(f"the target pointer cannot be written: {problem}")
            self._require_not_abandoned()
        except MoveFailed:
            # The pointers on disk are unknown after a failed write, so they are written back. The node stays online,
            # because on a full disk it could leave but not rejoin.
            await self._store_pointers("reverting", self.current)
            raise

    async def _wait_until_online(self) -> None:
        while True:
            self._require_not_abandoned()
            if self._reports:
                if self._has_arrived(self._reports.popleft()):
                    return
            elif self._node.now() >= self._deadline:
                raise self._failure(f"the node was not online there within {MOVE_TIMEOUT_SECONDS:g} s")
            else:
                await self._node.wait(self._deadline)

    def _has_arrived(self, report: LifecycleReport) -> bool:
        """Record the node's progress in the target. Raises MoveFailed if it has stopped there."""
        if report.state in IDLE_STATES:
            self._stays_offline = report.state == "offline"
            detail = f": {report.reason}" if report.reason else ""
            raise self._failure(f"the node became {report.state} there{detail}")
        is_leaving_source = report.state == "leaving" and "m3" not in self._reached_steps
        if is_leaving_source or report.cluster != self.target:
            return False
        self._reach("m3")
        if report.state in ("starting", "configuring", "online"):
            self._reach("m4")
        if report.state == "online":
            self._reach("m5")
        return report.state == "online"

    async def _return_to_source(self, reason: str) -> None:
        """Wait until the node is online in its previous cluster, or has stopped trying."""
        self._begin_join("returning")
        is_going_offline = self._stays_offline or self.is_abandoned or self.current is None
        if is_going_offline:
            await self._node.go_offline(reason)
        else:
            await self._node.switch_cluster("this node is returning to its previous cluster")
        while self._reports or self._node.now() < self._deadline:
            if self.is_abandoned and not is_going_offline:
                is_going_offline = True
                await self._node.go_offline(reason)
            elif self._reports:
                state, cluster, _ = self._reports.popleft()
                if state in IDLE_STATES or (state, cluster) == ("online", self.current):
                    return
            else:
                await self._node.wait(self._deadline)

    async def _store_pointers(self, state: State, cluster: str | None) -> None:
        self.state = state
        while await self._node.write_pointers(cluster, cluster, online=state == "following"):
            await self._node.wait(self._node.now() + POINTER_RETRY_SECONDS)

    def _begin_join(self, state: State) -> None:
        self.state, self._deadline = state, self._node.now() + MOVE_TIMEOUT_SECONDS
        self._reports.clear()

    def _require_not_abandoned(self) -> None:
        if self.is_abandoned:
            hint = "it stays offline in its previous cluster; run the move again, or `covey node online`"
            raise MoveFailed("the move was abandoned because the node was taken offline", hint)

    def _reach(self, step: str) -> None:
        if step not in self._reached_steps:
            self._reached_steps.append(step)
            self._node.reach(step)

    def _failure(self, reason: str) -> MoveFailed:
        last_step = self._reached_steps[-1]
        hint = "the node returns to its previous cluster; see `covey node boot-log` and its log"
        return MoveFailed(f"the move failed after {last_step} ({MOVE_STEPS[last_step]}): {reason}", hint)
