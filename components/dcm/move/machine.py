"""The state machine that moves a node between its clusters (steps m1 to m6).

The target pointer is written first, and the current pointer follows once the node is online there. After a crash the
node therefore tries the target, and falls back to the current cluster on timeout.

Invariants: 1. The node joins only the cluster named by the durable target pointer. 2. The current pointer moves only
when the node is online in the target. 3. The request is answered once, after the last write. 4. A node that is
taken offline during a move stays offline.

`node/crash_points.py` defines the labels m1 to m6, which are logged steps and crash-injection points.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import msgspec

from ....bus.machine import ImpossibleTransition
from ....errors import CoveyError, MoveFailed
from ..node.lifecycle_events import IDLE_STATES, MOVE_STEPS, StopExtended
from ..node.lifecycle_events import State as NodeState
from ..settings import MOVE_TIMEOUT_SECONDS, POINTER_RETRY_SECONDS

State = Literal["idle", "checking", "pointing", "moving", "following", "reverting", "returning"]


# --- inputs ---------------------------------------------------------------------------------------------------


class MoveRequested(msgspec.Struct, frozen=True):
    """A request to move to `target`. If `offline`, the node stays offline after a failed move."""

    current: str | None
    target: str
    force: bool = False
    offline: bool = False


class MoveResumed(msgspec.Struct, frozen=True):
    """The daemon started with differing pointers: a move was interrupted."""

    current: str | None
    target: str
    offline: bool = False


class Checked(msgspec.Struct, frozen=True):
    """The result of checking the target."""

    problem: CoveyError | None = None


class PointersWritten(msgspec.Struct, frozen=True):
    """The result of writing the pointers."""

    problem: str = ""


class NodeStateChanged(msgspec.Struct, frozen=True):
    """The node's lifecycle state and cluster."""

    state: NodeState
    cluster: str
    reason: str = ""


class OfflineRequested(msgspec.Struct, frozen=True):
    """The node is being taken offline, which overrides a move in progress."""


Input = MoveRequested | MoveResumed | Checked | PointersWritten | NodeStateChanged | OfflineRequested | StopExtended

# --- effects --------------------------------------------------------------------------------------------------


class Check(msgspec.Struct, frozen=True):
    """Check that the move is possible (m1). Yields `Checked`."""

    target: str
    force: bool


class WritePointers(msgspec.Struct, frozen=True):
    """Write both pointers atomically; `online` also clears the offline flag. Yields `PointersWritten`."""

    current: str | None
    target: str | None
    online: bool = False


class SwitchCluster(msgspec.Struct, frozen=True):
    """Leave the current cluster and join the target."""

    reason: str


class GoOffline(msgspec.Struct, frozen=True):
    """Return the node to the offline state."""

    reason: str


class StepReached(msgspec.Struct, frozen=True):
    """A step of the move was reached."""

    step: str


class Ended(msgspec.Struct, frozen=True):
    """The move succeeded, or was rolled back because of `problem`."""

    current: str | None
    target: str
    problem: CoveyError | None = None


Effect = Check | WritePointers | SwitchCluster | GoOffline | StepReached | Ended


class MoveMachine:
    """The moves of one node, one at a time."""

    def __init__(self) -> None:
        self.state: State = "idle"
        self.current: str | None = None
        self.target = ""
        self.reached_steps: list[str] = []
        self.held = False  # whether the node was taken offline during this move
        self._offline = False
        self._deadline: float | None = None
        self._problem: CoveyError | None = None
        self._history: list[str] = []

    @property
    def deadline(self) -> float | None:
        """When to call `step` without an input."""
        return self._deadline

    def step(self, now: float, input: Input | None = None) -> list[Effect]:
        """Process one input (None: the deadline passed) and return its effects in order."""
        self._history = [*self._history[-20:], f"{self.state} + {type(input).__name__}"]
        handler = _TRANSITIONS[type(input)].get(self.state)
        if handler is None:
            raise ImpossibleTransition("move: " + ", ".join(self._history))
        return handler(self, now, input)

    # --- moving to the target ---------------------------------------------------------------------------------

    def _on_requested(self, now: float, input: MoveRequested) -> list[Effect]:
        self._begin("checking", input)
        return [Check(input.target, input.force)]

    def _on_resumed(self, now: float, input: MoveResumed) -> list[Effect]:
        """The daemon joins the target by itself, so only the timeout has to be started."""
        self._begin("moving", input)
        self._deadline = now + MOVE_TIMEOUT_SECONDS
        self.reached_steps = ["m1", "m2"]
        return []

    def _begin(self, state: State, input: MoveRequested | MoveResumed) -> None:
        self.state, self.current, self.target, self._offline = state, input.current, input.target, input.offline
        self.reached_steps, self._problem, self._deadline, self.held = [], None, None, False

    def _on_checked(self, _now: float, input: Checked) -> list[Effect]:
        # `_problem` is set if the node was taken offline during the check.
        if problem := input.problem or self._problem:
            return self._end(problem)
        self.state = "pointing"
        return [*self._reach_step("m1"), WritePointers(self.current, self.target)]

    def _on_target_written(self, now: float, input: PointersWritten) -> list[Effect]:
        # The pointers on disk are unknown after a failed write, so they are written back.
        if input.problem:
            self._problem = self._move_error(f"the target pointer cannot be written: {input.problem}")
        if self._problem is not None:
            return self._revert()
        self.state, self._deadline = "moving", now + MOVE_TIMEOUT_SECONDS
        return [*self._reach_step("m2"), SwitchCluster("this node is moving to another cluster")]

    def _on_state_while_moving(self, _now: float, input: NodeStateChanged) -> list[Effect]:
        """Record the node's progress in the target, and roll back if it stops there."""
        # The node is still leaving its previous cluster, which says nothing about the target.
        if "m3" not in self.reached_steps and input.state == "leaving":
            return []
        if input.state in IDLE_STATES:
            self._offline = input.state == "offline"
            detail = f": {input.reason}" if input.reason else ""
            self._problem = self._move_error(f"the node became {input.state} there{detail}")
            return self._revert()
        if input.cluster != self.target:
            return []
        # A state implies all earlier steps, and `_reach_step` reports each only once.
        effects = self._reach_step("m3")
        if input.state in ("starting", "configuring", "online"):
            effects += self._reach_step("m4")
        if input.state == "online":
            effects += self._reach_step("m5")
            effects += self._commit_move()
        return effects

    def _commit_move(self) -> list[Effect]:
        self.state, self._deadline = "following", None
        return [WritePointers(self.target, self.target, online=True)]

    def _on_move_committed(self, now: float, input: PointersWritten) -> list[Effect]:
        if input.problem:
            # The node is online in the target already, so the write is retried instead of rolled back.
            self._deadline = now + POINTER_RETRY_SECONDS
            return []
        return [*self._reach_step("m6"), *self._end(None)]

    # --- rolling back -----------------------------------------------------------------------------------------

    def _on_offline_requested(self, _now: float, _input: OfflineRequested) -> list[Effect]:
        """Abandon the move, unless the node is already online in the target: then it goes offline there."""
        self.held = self._offline = True
        if self.state == "following":
            return []
        self._problem = self._problem or MoveFailed(
            "the move was abandoned because the node was taken offline",
            "it stays offline in its previous cluster; run the move again, or `covey node online`",
        )
        if self.state == "returning":
            return [GoOffline(self._problem.message)]
        # In the other states a check or write is in flight, and its handler sees `_problem`.
        return self._revert() if self.state == "moving" else []

    def _extend_deadline(self, now: float, input: StopExtended) -> list[Effect]:
        """Do not count the time that a component needs to stop against the join that follows."""
        assert self._deadline is not None
        self._deadline = max(self._deadline, now + input.seconds + MOVE_TIMEOUT_SECONDS)
        return []

    def _on_move_timeout(self, _now: float, _input: None) -> list[Effect]:
        self._problem = self._move_error(f"the node was not online there within {MOVE_TIMEOUT_SECONDS:g} s")
        return self._revert()

    def _revert(self) -> list[Effect]:
        self.state, self._deadline = "reverting", None
        return [WritePointers(self.current, self.current)]

    def _on_reverted(self, now: float, input: PointersWritten) -> list[Effect]:
        if input.problem:
            self._deadline = now + POINTER_RETRY_SECONDS
            return []
        assert self._problem is not None
        # The node has not left yet. Keep it online: on a full disk it could leave but not rejoin.
        if "m2" not in self.reached_steps:
            return self._end(self._problem)
        self.state, self._deadline = "returning", now + MOVE_TIMEOUT_SECONDS
        if self._offline or self.current is None:
            return [GoOffline(self._problem.message)]
        return [SwitchCluster("this node is returning to its previous cluster")]

    def _on_state_while_returning(self, _now: float, input: NodeStateChanged) -> list[Effect]:
        """Finish once the node is online in its previous cluster, or has stopped trying."""
        returned = input.state == "online" and input.cluster == self.current
        return self._end(self._problem) if returned or input.state in IDLE_STATES else []

    def _on_return_timeout(self, _now: float, _input: None) -> list[Effect]:
        return self._end(self._problem)

    # --- helpers ----------------------------------------------------------------------------------------------

    def _retry_write(self, _now: float, _input: None) -> list[Effect]:
        self._deadline = None
        return self._commit_move() if self.state == "following" else self._revert()

    def _ignore(self, _now: float, _input: Any) -> list[Effect]:
        return []

    def _reach_step(self, step: str) -> list[Effect]:
        if step in self.reached_steps:
            return []
        self.reached_steps.append(step)
        return [StepReached(step)]

    def _move_error(self, reason: str) -> CoveyError:
        last_step = self.reached_steps[-1] if self.reached_steps else "its request"
        done = MOVE_STEPS.get(last_step, "nothing was done")
        return MoveFailed(
            f"the move failed after {last_step} ({done}): {reason}",
            "the node returns to its previous cluster; see `covey node boot-log` and its log",
        )

    def _end(self, problem: CoveyError | None) -> list[Effect]:
        self.state, self._deadline = "idle", None
        return [Ended(self.current, self.target, problem)]


_M = MoveMachine
_Handler = Callable[[MoveMachine, float, Any], list[Effect]]
_ALL_STATES: tuple[State, ...] = ("idle", "checking", "pointing", "moving", "following", "reverting", "returning")
_TRANSITIONS: dict[type[Any], dict[State, _Handler]] = {
    MoveRequested: {"idle": _M._on_requested},
    MoveResumed: {"idle": _M._on_resumed},
    Checked: {"checking": _M._on_checked},
    PointersWritten: {
        "pointing": _M._on_target_written,
        "following": _M._on_move_committed,
        "reverting": _M._on_reverted,
    },
    NodeStateChanged: {
        **dict.fromkeys(_ALL_STATES, _M._ignore),
        "moving": _M._on_state_while_moving,
        "returning": _M._on_state_while_returning,
    },
    OfflineRequested: {**dict.fromkeys(_ALL_STATES, _M._on_offline_requested), "idle": _M._ignore},
    StopExtended: {
        **dict.fromkeys(_ALL_STATES, _M._ignore),
        "moving": _M._extend_deadline,
        "returning": _M._extend_deadline,
    },
    type(None): {
        "moving": _M._on_move_timeout,
        "following": _M._retry_write,
        "reverting": _M._retry_write,
        "returning": _M._on_return_timeout,
    },
}
