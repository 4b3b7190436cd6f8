"""The state machine that moves a node between its clusters (steps m1 to m6).

The target pointer is written first, and the current pointer follows once the node is online there. After a crash the
node therefore tries the target, and falls back to the current cluster on timeout.

Invariants: 1. The node joins only the cluster named by the durable target pointer. 2. The current pointer moves only
when the node is online in the target. 3. The request is answered once, after the last write. 4. A node that is
taken offline during a move stays offline.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import msgspec

from ....bus.machine import ImpossibleTransition
from ....errors import CoveyError, MoveFailed
from ..node.lifecycle_events import MOVE_STEPS, StopExtended
from ..node.lifecycle_events import State as NodeState
from ..settings import MOVE_TIME, POINT_AGAIN

State = Literal["idle", "checking", "pointing", "moving", "following", "reverting", "returning"]


AT_REST: tuple[NodeState, ...] = ("undefined", "offline", "failed")


# --- inputs ---------------------------------------------------------------------------------------------------


class Asked(msgspec.Struct, frozen=True):
    """A request to move to `target`. If `offline`, the node stays offline after a failed move."""

    current: str | None
    target: str
    force: bool = False
    offline: bool = False


class Found(msgspec.Struct, frozen=True):
    """The daemon started with differing pointers: a move was interrupted."""

    current: str | None
    target: str
    offline: bool = False


class Checked(msgspec.Struct, frozen=True):
    """The result of checking the target."""

    problem: CoveyError | None = None


class Pointed(msgspec.Struct, frozen=True):
    """The result of writing the pointers."""

    problem: str = ""


class NodeIs(msgspec.Struct, frozen=True):
    """The node's lifecycle state and cluster."""

    state: NodeState
    cluster: str
    reason: str = ""


class Held(msgspec.Struct, frozen=True):
    """The node is being taken offline, which overrides a move in progress."""


Input = Asked | Found | Checked | Pointed | NodeIs | Held | StopExtended

# --- effects --------------------------------------------------------------------------------------------------


class Check(msgspec.Struct, frozen=True):
    """Check that the move is possible (m1). Yields `Checked`."""

    target: str
    force: bool


class Point(msgspec.Struct, frozen=True):
    """Write both pointers atomically; `online` also clears the offline flag. Yields `Pointed`."""

    current: str | None
    target: str | None
    online: bool = False


class Go(msgspec.Struct, frozen=True):
    """Leave the current cluster and join the target."""

    reason: str


class Rest(msgspec.Struct, frozen=True):
    """Return the node to the offline state."""

    reason: str


class At(msgspec.Struct, frozen=True):
    """A step was done."""

    step: str


class Ended(msgspec.Struct, frozen=True):
    """The move succeeded, or was rolled back because of `problem`."""

    current: str | None
    target: str
    problem: CoveyError | None = None


Effect = Check | Point | Go | Rest | At | Ended


class MoveMachine:
    """The moves of one node, one at a time."""

    def __init__(self) -> None:
        self.state: State = "idle"
        self.current: str | None = None
        self.target = ""
        self.reached: list[str] = []
        self.held = False
        self._offline = False
        self._until: float | None = None
        self._problem: CoveyError | None = None
        self._story: list[str] = []

    @property
    def deadline(self) -> float | None:
        """When to call `step` without an input."""
        return self._until

    def step(self, now: float, input: Input | None = None) -> list[Effect]:
        """Process one input (None: the deadline passed) and return its effects in order."""
        self._story = [*self._story[-20:], f"{self.state} + {type(input).__name__}"]
        does = _TABLE[type(input)].get(self.state)
        if does is None:
            raise ImpossibleTransition("move: " + ", ".join(self._story))
        return does(self, now, input)

    # --- there ------------------------------------------------------------------------------------------------

    def _asked(self, now: float, input: Asked) -> list[Effect]:
        self._begin("checking", input)
        return [Check(input.target, input.force)]

    def _found(self, now: float, input: Found) -> list[Effect]:
        """The daemon joins the target by itself; it has as much time for it as a move."""
        self._begin("moving", input)
        self._until = now + MOVE_TIME
        self.reached = ["m1", "m2"]
        return []

    def _begin(self, state: State, input: Asked | Found) -> None:
        self.state, self.current, self.target, self._offline = state, input.current, input.target, input.offline
        self.reached, self._problem, self._until, self.held = [], None, None, False

    def _checked(self, _now: float, input: Checked) -> list[Effect]:
        if problem := input.problem or self._problem:
            return self._end(problem)
        self.state = "pointing"
        return [*self._at("m1"), Point(self.current, self.target)]

    def _pointed(self, now: float, input: Pointed) -> list[Effect]:
        if input.problem:  # nobody knows what is on the disk now: it is made sure of
            self._problem = self._failed(f"the target pointer cannot be written: {input.problem}")
        if self._problem is not None:
            return self._revert()
        self.state, self._until = "moving", now + MOVE_TIME
        return [*self._at("m2"), Go("this node is moving to another cluster")]

    def _node_is(self, _now: float, input: NodeIs) -> list[Effect]:
        """Follow the node on its way; one that ends up anywhere else than in the target is taken back."""
        if "m3" not in self.reached and input.state == "leaving":
            return []
        if input.state in AT_REST:
            self._offline = input.state == "offline"
            why = f": {input.reason}" if input.reason else ""
            self._problem = self._failed(f"the node became {input.state} there{why}")
            return self._revert()
        if input.cluster != self.target:
            return []
        effects = self._at("m3")
        if input.state in ("starting", "configuring", "online"):
            effects += self._at("m4")
        if input.state == "online":
            effects += self._at("m5")
            effects += self._follow()
        return effects

    def _follow(self) -> list[Effect]:
        self.state, self._until = "following", None
        return [Point(self.target, self.target, online=True)]

    def _followed(self, now: float, input: Pointed) -> list[Effect]:
        if input.problem:
            self._until = now + POINT_AGAIN
            return []
        return [*self._at("m6"), *self._end(None)]

    # --- and back ---------------------------------------------------------------------------------------------

    def _hold(self, _now: float, _input: Held) -> list[Effect]:
        """Abandon the move, unless the node is already online in the target: then it goes offline there."""
        self.held = self._offline = True
        if self.state == "following":
            return []
        self._problem = self._problem or MoveFailed(
            "the move was abandoned because the node was taken offline",
            "it stays offline in its previous cluster; run the move again, or `covey node online`",
        )
        if self.state == "returning":
            return [Rest(self._problem.message)]
        return self._revert() if self.state == "moving" else []

    def _extend_deadline(self, now: float, input: StopExtended) -> list[Effect]:
        assert self._until is not None
        self._until = max(self._until, now + input.seconds + MOVE_TIME)
        return []

    def _too_late(self, _now: float, _input: None) -> list[Effect]:
        self._problem = self._failed(f"the node was not online there within {MOVE_TIME:g} s")
        return self._revert()

    def _revert(self) -> list[Effect]:
        self.state, self._until = "reverting", None
        return [Point(self.current, self.current)]

    def _reverted(self, now: float, input: Pointed) -> list[Effect]:
        if input.problem:
            self._until = now + POINT_AGAIN
            return []
        assert self._problem is not None
        if "m2" not in self.reached:  # it has not left: on a full disk it could leave, but not come back
            return self._end(self._problem)
        self.state, self._until = "returning", now + MOVE_TIME
        if self._offline or self.current is None:
            return [Rest(self._problem.message)]
        return [Go("this node is returning to its previous cluster")]

    def _node_came(self, _now: float, input: NodeIs) -> list[Effect]:
        """Answer when the node is where it was, or when it is clear how that ends."""
        there = input.state == "online" and input.cluster == self.current
        return self._end(self._problem) if there or input.state in AT_REST else []

    def _came_late(self, _now: float, _input: None) -> list[Effect]:
        return self._end(self._problem)

    # --- helpers ----------------------------------------------------------------------------------------------

    def _again(self, _now: float, _input: None) -> list[Effect]:
        self._until = None
        return self._follow() if self.state == "following" else self._revert()

    def _nothing(self, _now: float, _input: Any) -> list[Effect]:
        return []

    def _at(self, step: str) -> list[Effect]:
        if step in self.reached:
            return []
        self.reached.append(step)
        return [At(step)]

    def _failed(self, why: str) -> CoveyError:
        done = MOVE_STEPS[self.reached[-1]] if self.reached else "nothing was done"
        return MoveFailed(
            f"the move failed after {self.reached[-1] if self.reached else 'its request'} ({done}): {why}",
            "the node returns to its previous cluster; see `covey node boot-log` and its log",
        )

    def _end(self, problem: CoveyError | None) -> list[Effect]:
        self.state, self._until = "idle", None
        return [Ended(self.current, self.target, problem)]


_M = MoveMachine
_Do = Callable[[MoveMachine, float, Any], list[Effect]]
_ALL: tuple[State, ...] = ("idle", "checking", "pointing", "moving", "following", "reverting", "returning")
_TABLE: dict[type[Any], dict[State, _Do]] = {
    Asked: {"idle": _M._asked},
    Found: {"idle": _M._found},
    Checked: {"checking": _M._checked},
    Pointed: {"pointing": _M._pointed, "following": _M._followed, "reverting": _M._reverted},
    NodeIs: {**dict.fromkeys(_ALL, _M._nothing), "moving": _M._node_is, "returning": _M._node_came},
    Held: {**dict.fromkeys(_ALL, _M._hold), "idle": _M._nothing},
    StopExtended: {**dict.fromkeys(_ALL, _M._nothing), "moving": _M._extend_deadline, "returning": _M._extend_deadline},
    type(None): {"moving": _M._too_late, "following": _M._again, "reverting": _M._again, "returning": _M._came_late},
}
