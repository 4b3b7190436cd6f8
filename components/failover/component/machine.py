"""What one node does about one service: its lock, its shared state and the guard's orders. Pure: no I/O.

`decide` is called after every change. The caller sends the order, then performs the action, and calls it again.

Invariants: 1. The guard is told to run a service only under its lock, and after the state names this node and token.
2. The state is claimed only after the previous owner has confirmed its stop, been fenced, or (without a fence command)
outlived its lease while guarded. 3. The lock is released only once the service has stopped, or the state records why it
has not. 4. The guard is told to leave an owned service alone only after the state records that. 5. A node is
fenced only by the holder of the lock.
"""

from __future__ import annotations

import dataclasses
from typing import Literal

import msgspec
from msgspec.structs import replace

from ..model.messages import VERSION, Member, Mode, State, Status
from ..model.placement import Situation

Action = Literal["wait", "acquire", "adopt", "fence", "write", "release", "finish"]
"""*adopt* resumes a lease of this node's previous process. *finish* means that nothing is left to do here."""


class Decision(msgspec.Struct, frozen=True):
    """The guard's mode (None: as before) and one action. `state` is what to write, also after fencing `node`."""

    mode: Mode | None
    action: Action = "wait"
    state: State | None = None
    node: str = ""


class ServiceMachine:
    """The decisions of the node `me`."""

    def __init__(self, me: str) -> None:
        self.guard_version = VERSION
        self._me = me
        self._yielding: int | None = None  # the token under which a hand-over began; it is never called off
        self._mode: Mode | None = None
        self._healthy_since: float | None = None

    def decide(
        self, now: float, situation: Situation, status: Status | None, token: int | None, *, retiring: bool = False
    ) -> Decision:
        """Return the next step.

        `status` is the guard's, or None until it has acknowledged the last order. `token` is that of the lock, if this
        node holds it. `retiring` means that the service was undefined or that the node is leaving.
        """
        if status is not None:  # the registry's copy of this node's report lags behind
            own = Member({situation.name: status}, leaving=retiring)
            situation = dataclasses.replace(situation, members=situation.members | {self._me: own})
            healthy = status.phase == "running" and not status.failing and bool(situation.state.fenced)
            self._healthy_since = (self._healthy_since or now) if healthy else None
        decision = self._decide(now, situation, status, token, retiring)
        self._mode = decision.mode or self._mode
        return decision

    def _decide(
        self, now: float, situation: Situation, status: Status | None, token: int | None, retiring: bool
    ) -> Decision:
        state, me = situation.state, self._me
        mine = state.active and state.owner == me
        let_go: Action = "release" if token is not None else "finish" if retiring else "wait"
        if me in state.blocked or (state.paused and (state.unguarded or not mine)):
            return Decision("leave", let_go if status is not None else "wait")
        if status is not None and (status.phase, status.epoch) == ("blocked", state.epoch):
            escalate = situation.defined and not state.stopped
            return Decision(None, "write", state.blocking(me, status.problem, situation.definition.resources, escalate))
        if token is None and situation.holder == me:
            return Decision(None, "adopt")
        if token is None:
            return self._without_lock(situation, status, retiring)
        claimed = mine and state.token == token
        if state.paused and claimed and self._yielding != token:
            return Decision(None, "write", replace(state, unguarded=True))
        if retiring or self._yielding == token or (claimed and self._must_yield(situation, status)):
            self._yielding = token
            if not self._stopped(status):
                return Decision("stop")
            if not mine:
                return Decision("stop", "release")
            return Decision("stop", "write", replace(state.ended(), fenced=""))
        if claimed and not state.unguarded:
            return self._running(now, situation)
        return self._claiming(situation, status, token)

    def _running(self, now: float, situation: Situation) -> Decision:
        state, definition = situation.state, situation.definition
        if node := situation.fence_target:
            return Decision("run", "fence", state.after_fencing(node), node)
        if state.fingerprint != definition.fingerprint and not situation.obstacle(self._me, ignoring=self._me):
            # Resources were appended, and no other node has them active.
            extended = replace(state, fingerprint=definition.fingerprint, resources=definition.resources)
            return Decision("run", "write", extended)
        if state.fenced and self._healthy_since is not None and now >= self._healthy_since + definition.failure_window:
            return Decision("run", "write", replace(state, fenced=""))
        return Decision("run")

    def _without_lock(self, situation: Situation, status: Status | None, retiring: bool) -> Decision:
        state, me = situation.state, self._me
        if status is None:
            return Decision("stop" if retiring or self._mode in ("run", "stop") else "keep")
        if status.epoch != state.epoch and status.phase in ("stopped", "found", "blocked"):
            return Decision("keep")  # probe again first
        if status.phase == "probing":
            return Decision("stop" if retiring or self._mode == "run" else "keep")
        current = status.fingerprint == situation.definition.fingerprint
        chosen = current and not retiring and not situation.holder and situation.choice == me
        if status.phase != "stopped" and not (status.phase == "found" and chosen):
            return Decision("stop")
        unverified = state.unguarded and status.missing
        if status.phase == "stopped" and state.active and state.owner == me:
            if not unverified:
                return Decision("keep", "write", state.ended())
            if not situation.defined:  # nothing would probe it again
                return Decision("keep", "write", state.blocking(me, status.missing, ()))
        if retiring:
            return Decision("stop", "finish") if self._stopped(status) else Decision("stop")
        can_proceed = situation.fence_target or not situation.obstacle(me)
        return Decision("keep", "acquire" if chosen and can_proceed else "wait")

    def _claiming(self, situation: Situation, status: Status | None, token: int) -> Decision:
        state, definition, me = situation.state, situation.definition, self._me
        if status is None:
            return Decision("keep")
        resumed = state.token == token and not state.paused  # before the lock was released for the pause
        if not resumed and situation.choice == me and (node := situation.fence_target):
            return Decision("keep", "fence", state.after_fencing(node), node)
        if not resumed and (situation.choice != me or situation.obstacle(me)):
            return Decision("keep", "release")
        claim = State(
            me,
            token,
            definition.fingerprint,
            active=True,
            epoch=state.epoch,
            target=state.target if definition.failback or (state.unguarded and state.target != me) else "",
            terms=definition.terms,
            resources=definition.resources,
            stopped=state.stopped,
            fenced=state.fenced,
        )
        if resumed:
            claim = replace(claim, blocked=state.blocked, terms=state.terms)
        if definition.fence and state.active and state.owner != me:
            return Decision("keep", "fence", claim, state.owner)
        return Decision("keep", "write", claim)

    def _must_yield(self, situation: Situation, status: Status | None) -> bool:
        state, definition, me = situation.state, situation.definition, self._me
        if state.stopped or me in situation.standby or (definition.nodes and me not in definition.nodes):
            return True
        can_extend = self.guard_version > 1 and definition.extends(state.resources)
        if state.fingerprint != definition.fingerprint and not can_extend:
            return True
        if status is None:
            return False
        failed = status.failed and not status.retry
        return bool(failed or status.missing or status.unmet or situation.successor(me))

    def _stopped(self, status: Status | None) -> bool:
        """Whether the service is stopped and the guard knows that it must stay so."""
        return self._mode == "stop" and status is not None and status.phase == "stopped"
