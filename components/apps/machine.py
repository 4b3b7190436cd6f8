"""Decides when the copies of one app start and stop. Pure: no I/O.

A *release* is what a process is started from: a spec and its secrets. A *copy* is one such process. The *current*
release is the last one that became ready, and is restarted with a back-off. A *candidate* is a release that is being
deployed. It gets one copy, and becomes current only when that is ready.

Callers report what happened, and then call `advance` for the effects.

Invariants: 1. A copy without `overlap` starts only when no other exists. 2. A candidate with `overlap` interrupts no
copy before it is ready. 3. Each deployment ends with `Deployed` or `DeploymentFailed`, in bounded time. 4. A copy is
killed only after it has had its time to stop. 5. After `stop`, no copy starts.
"""

from dataclasses import dataclass, field
from enum import Enum, auto

from covey.bus.backoff import backoff
from covey.controllers.builtin.app.spec import AppSpec

START_TIMEOUT_SECONDS = 120.0
"""How long a copy may take to become ready."""

ABORT_TIMEOUT_SECONDS = 5.0
"""How long a copy that has missed that time may take to stop."""

FIRST_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 30.0

MAX_BACKOFF_AFTER_READY_SECONDS = 2.0
"""A copy that was ready has shown that the app can start, so its successor follows soon."""

STABLE_SECONDS = 60.0
"""A copy that has been ready for this long ends a series of crashes."""

CRASH_LOOP_COUNT = 5
"""An app *keeps crashing* once a series has this length."""


@dataclass(frozen=True)
class Release:
    """`secrets` has the secret variables. It is empty if their files could not be read when the node started."""

    spec: AppSpec
    secrets: dict[str, str] = field(default_factory=dict, repr=False)

    def runs_like(self, other: Release) -> bool:
        """Return whether a copy of `other` is also one of this release."""
        return self.spec.runs_like(other.spec) and self.secrets == other.secrets


@dataclass(frozen=True)
class Spawn:
    """Start a copy; report `ready` and `exited`."""

    copy: int
    release: Release


@dataclass(frozen=True)
class Terminate:
    """Ask a copy to finish its work and exit."""

    copy: int


@dataclass(frozen=True)
class Kill:
    """End a copy at once."""

    copy: int


@dataclass(frozen=True)
class Deployed:
    """The candidate has become the current release."""


@dataclass(frozen=True)
class DeploymentFailed:
    """The candidate was dropped, and its copy has exited. `output` has the last lines of that."""

    reason: str
    output: tuple[str, ...] = ()


@dataclass(frozen=True)
class Crashed:
    """A copy of the current release has ended without being asked to."""

    reason: str


Effect = Spawn | Terminate | Kill | Deployed | DeploymentFailed | Crashed


class Phase(Enum):
    STARTING = auto()
    READY = auto()
    STOPPING = auto()
    """It is no longer wanted, and was asked to stop."""
    OVERDUE = auto()
    """It did not become ready in time, and was asked to stop. Its exit counts as a failure."""


@dataclass
class Copy:
    """At `deadline`, a starting copy is overdue, a ready one is stable, and any other is killed."""

    number: int
    is_candidate: bool
    deadline: float | None
    phase: Phase = Phase.STARTING

    @property
    def is_wanted(self) -> bool:
        return self.phase in (Phase.STARTING, Phase.READY)


class AppMachine:
    """One app on a node that is online."""

    def __init__(self, current: Release | None = None) -> None:
        self.current = current
        self.candidate: Release | None = None
        self.copies: dict[int, Copy] = {}
        self.is_stopped = False
        self.restarts = 0
        self.error: str | None = None
        self._crashes = 0  # The length of the present series.
        self._retry_at: float | None = None
        self._last_number = 0
        self._effects: list[Effect] = []  # Inputs return no effects, so theirs wait here for `advance`.

    # --- inputs -----------------------------------------------------------------------------------------------

    def deploy(self, release: Release, *, is_restart: bool = False) -> None:
        """Begin a deployment, after the previous one has ended. It needs no new copy if it changes no process."""
        assert self.candidate is None and not self.is_stopped
        if self.current and release.runs_like(self.current) and not is_restart:
            self.current = release
            self._effects.append(Deployed())
        else:
            self.candidate = release

    def stop(self, now: float) -> None:
        """Stop all copies for good."""
        self.is_stopped, self._retry_at = True, None
        for copy in self.copies.values():
            self._terminate(now, copy)
        if self.candidate and not self._find_candidate_copy():
            self._fail_deployment("it was stopped", ())

    def ready(self, now: float, number: int) -> None:
        """Note that a copy has reported `READY=1`."""
        copy = self.copies.get(number)
        if copy is None or copy.phase is not Phase.STARTING:
            return
        copy.phase, copy.deadline = Phase.READY, now + STABLE_SECONDS
        if copy.is_candidate:
            self._terminate_current(now)
            self.current, self.candidate = self.candidate, None
            copy.is_candidate = False
            self._crashes, self._retry_at, self.error = 0, None, None
            self._effects.append(Deployed())

    def exited(self, now: float, number: int, reason: str, output: tuple[str, ...] = ()) -> None:
        """Note that a copy and its children have ended, or that it could not be started."""
        copy = self.copies.pop(number)
        if copy.phase is Phase.OVERDUE:
            reason = f"it was not ready within {START_TIMEOUT_SECONDS:g} s"
        if copy.is_candidate:
            self._fail_deployment(reason, output)
        elif copy.phase is not Phase.STOPPING and not self.is_stopped:
            maximum = MAX_BACKOFF_AFTER_READY_SECONDS if copy.phase is Phase.READY else MAX_BACKOFF_SECONDS
            self._retry_at = now + backoff(FIRST_BACKOFF_SECONDS, maximum, self._crashes)
            self._crashes += 1
            # The last line of a copy that was ready is usually about its work, and not about its end.
            self.error = reason if copy.phase is Phase.READY else _summarize(reason, output)
            self._effects.append(Crashed(self.error))

    # --- queries ----------------------------------------------------------------------------------------------

    @property
    def deadline(self) -> float | None:
        """When to call `advance` again."""
        times = [self._retry_at, *(copy.deadline for copy in self.copies.values())]
        return min((time for time in times if time is not None), default=None)

    @property
    def is_crashing(self) -> bool:
        """Whether the app keeps crashing."""
        return self._crashes >= CRASH_LOOP_COUNT

    @property
    def main_copy(self) -> Copy | None:
        """The copy that stands for the app: the ready one, or else the newest."""
        return max(self.copies.values(), key=lambda copy: (copy.phase is Phase.READY, copy.number), default=None)

    @property
    def state(self) -> str:
        """The attribute `State`."""
        copy = self.main_copy
        if copy is None:
            return "stopped" if self._retry_at is None else "waiting"
        return {Phase.STARTING: "starting", Phase.READY: "running"}.get(copy.phase, "stopping")

    # --- decisions --------------------------------------------------------------------------------------------

    def advance(self, now: float) -> list[Effect]:
        """Return the effects that are due."""
        for copy in self.copies.values():
            if copy.deadline is not None and copy.deadline <= now:
                self._expire(now, copy)
        if self._retry_at is not None and self._retry_at <= now:
            self._retry_at = None
            self.restarts += 1
        if not self.is_stopped:
            self._start_candidate(now)
            self._start_current(now)
        effects, self._effects = self._effects, []
        return effects

    def _expire(self, now: float, copy: Copy) -> None:
        copy.deadline = None
        if copy.phase is Phase.STARTING:
            copy.phase, copy.deadline = Phase.OVERDUE, now + ABORT_TIMEOUT_SECONDS
            self._effects.append(Terminate(copy.number))
        elif copy.phase is Phase.READY:
            self._crashes = 0
        else:
            self._effects.append(Kill(copy.number))

    def _start_candidate(self, now: float) -> None:
        if self.candidate is None or self._find_candidate_copy():
            return
        if not self.candidate.spec.overlap:
            self._terminate_current(now)
        self._spawn(now, self.candidate, is_candidate=True)

    def _start_current(self, now: float) -> None:
        if self.current is None or self._retry_at is not None:
            return
        if self.candidate and not self.candidate.spec.overlap:
            return
        if any(copy.phase is not Phase.STOPPING and not copy.is_candidate for copy in self.copies.values()):
            return
        self._spawn(now, self.current, is_candidate=False)

    def _spawn(self, now: float, release: Release, *, is_candidate: bool) -> None:
        if self.copies and not release.spec.overlap:
            return
        self._last_number += 1
        self.copies[self._last_number] = Copy(self._last_number, is_candidate, now + START_TIMEOUT_SECONDS)
        self._effects.append(Spawn(self._last_number, release))

    def _terminate_current(self, now: float) -> None:
        for copy in self.copies.values():
            if not copy.is_candidate:
                self._terminate(now, copy)

    def _terminate(self, now: float, copy: Copy) -> None:
        if copy.is_wanted:
            release = self.candidate if copy.is_candidate else self.current
            assert release is not None
            copy.deadline = now + release.spec.stop_seconds
            self._effects.append(Terminate(copy.number))
        copy.phase = Phase.STOPPING

    def _find_candidate_copy(self) -> Copy | None:
        return next((copy for copy in self.copies.values() if copy.is_candidate), None)

    def _fail_deployment(self, reason: str, output: tuple[str, ...]) -> None:
        self.candidate = None
        self.error = f"a new copy did not become ready: {_summarize(reason, output)}"
        self._effects.append(DeploymentFailed(reason, output))


def _summarize(reason: str, output: tuple[str, ...]) -> str:
    return f"{reason}: {output[-1].strip()}" if output else reason
