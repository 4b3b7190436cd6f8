"""The events of a declared resource, and the state to which each leads. Pure: no I/O."""

import math
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from covey.components.management.declared.model.declaration import RolloutPolicy, Trigger
from msgspec.structs import replace

from .entries import ExpectedResult
from .lifecycle import Lifecycle, OnlyCopy
from .states import (
    Applying,
    Change,
    Changing,
    Checking,
    DataStep,
    Failed,
    Failure,
    GivenUp,
    Ineffective,
    Passed,
    Restore,
    Reverting,
    RunningActions,
    SetBack,
    Settled,
    State,
    Undefine,
    Undo,
    Undoing,
    Verifying,
)

TURN_FAILED = "its turn has failed after the attempt"


@dataclass(eq=False)
class Attempts:
    """The tries of a record's present step, which a restart forgets.

    Each step has a new instance, so the result of an action or a check is outdated if the record has another by then.
    """

    since: float = -math.inf
    """When the resource was last changed, or the change has failed."""
    retry_at: float = -math.inf
    failures: int = 0
    passes: int = 0
    """How often in a row the check has succeeded."""
    deadline: float = math.inf
    """When the check has run out of time."""
    observe_at: float = math.inf
    """A discovery that begins after this time decides whether the change has taken effect.

    It is infinite while actions or checks must still go first.
    """
    awaits_actions: bool = False
    """Whether that discovery has contradicted an undo, whose result may yet show after its actions."""
    was_interrupted: bool = False
    """Whether the controller has stopped during an action, which did not count as a failure."""
    is_unanswered: bool = False
    """Whether the last call of a removal is in flight or has timed out, so that it may still take effect."""


class _Steps(NamedTuple):
    """What is left to do about a change, in the order of the steps. `error` is that of the first one."""

    attributes: tuple[str, ...] | None = None
    """The attributes to change, or None if step 1 is over."""
    actions: tuple[Trigger, ...] = ()
    check: RolloutPolicy | None = None
    must_verify: bool = False
    missed: str = ""
    """What the last verification has shown instead of the declared values, or ""."""
    error: str = ""


def _first_step(change: Change, steps: _Steps) -> Applying:
    """Return the state for the first step that has something to do."""
    if steps.attributes is not None:
        return Changing(change, steps.attributes, steps.actions, steps.check, steps.missed, steps.error)
    if steps.actions:
        return RunningActions(change, steps.actions, steps.check, steps.must_verify, steps.error)
    if steps.check:
        return Checking(change, steps.check, steps.must_verify)
    if steps.must_verify:
        return Verifying(change, steps.missed)
    if steps.missed:
        return Ineffective(change, steps.missed)
    return Passed(change)


def _with_on_change(actions: tuple[Trigger, ...], change: Change) -> tuple[Trigger, ...]:
    """Append those actions of a change's `on_change` that are not due already."""
    return (*actions, *(trigger for trigger in change.on_change if trigger not in actions))


class Progress(Lifecycle, kw_only=True):
    """The state of a resource, which only the events below change. Each asserts the states in which it can happen.

    An event that begins a new step replaces the `attempts`. That ends the back-off, and makes the result of a running
    action or check outdated.
    """

    state: State = Settled()
    data_step: DataStep | None = None
    """That of a successful removal lasts until nothing can make the removal fail."""
    secrets: str = ""
    """Identifies the secret files that were last sent, by their modification times."""
    replaced_secrets: str = ""
    """What `secrets` was before the present change sent other ones."""
    unfinished_jobs: dict[str, int] = {}
    """How often in a row each action or check of the present change was started without a result, by its text."""

    @cached_property
    def attempts(self) -> Attempts:
        """The tries of the present step. They are not stored."""
        return Attempts()

    @property
    def change(self) -> Change | None:
        """The change that is in progress or has failed."""
        return None if isinstance(self.state, Settled) else self.state.change

    @property
    def undo(self) -> Undo | None:
        """How to take the change back, or None if there is no guarded change."""
        return None if isinstance(self.state, Settled) else self.state.change.undo

    @property
    def unknown_attributes(self) -> tuple[str, ...]:
        """The attributes that an undo leaves as they are, because their previous values are not known."""
        return self.undo.unknown if isinstance(self.undo, SetBack) else ()

    @property
    def is_new(self) -> bool:
        """Whether the resource was created by a change that has not succeeded as a whole."""
        return self.change is not None and self.change.is_new

    @property
    def has_failed(self) -> bool:
        """Whether a guarded change is being undone, or has been."""
        return isinstance(self.state, Undoing)

    @property
    def actions(self) -> tuple[Trigger, ...]:
        """The actions that have yet to run."""
        return self.state.actions if isinstance(self.state, Changing | RunningActions | Undoing) else ()

    @property
    def check(self) -> RolloutPolicy | None:
        """The policy whose check has yet to pass."""
        return self.state.check if isinstance(self.state, Changing | RunningActions | Checking) else None

    @property
    def error(self) -> str:
        """Why the last try of the present step has failed, or ""."""
        return self.state.error if isinstance(self.state, Changing | RunningActions | Reverting | GivenUp) else ""

    @property
    def missed(self) -> str:
        """What the last verification of an unguarded change has shown instead of the declared values, or ""."""
        return self.state.missed if isinstance(self.state, Changing | Verifying | Ineffective) else ""

    @property
    def is_unverified(self) -> bool:
        """Whether the resource has changed, and step 4 is still to come."""
        state = self.state
        return isinstance(state, Verifying) or (isinstance(state, RunningActions | Checking) and state.must_verify)

    @property
    def is_undo_unverified(self) -> bool:
        """Whether the call of an undo has succeeded, and no discovery has shown its result yet."""
        return isinstance(self.state, GivenUp) and self.state.expected is not None

    @property
    def _steps(self) -> _Steps:
        """The step that the state stands for, and those after it. This is the inverse of `_first_step`."""
        attributes = self.state.attributes if isinstance(self.state, Changing) else None
        return _Steps(attributes, self.actions, self.check, self.is_unverified, self.missed, self.error)

    # --- the events of a change ---

    def open(
        self, now: float, version: str, on_change: tuple[Trigger, ...], check: RolloutPolicy | None, is_guarded: bool
    ) -> None:
        """Begin to apply a declaration, or continue with a further change. Its `check` is due again."""
        assert not self.has_failed
        undo = self.undo  # A guarded change stays so, and keeps its undo.
        if undo is None and is_guarded:
            undo = SetBack()  # An empty undo marks the change as guarded. `begin_change` adds what to take back.
        # That the previous declaration had no effect says nothing about this one.
        missed = self.missed if self.change and self.change.version == version else ""
        change = Change(version, on_change, undo, self.is_new)
        self.state = _first_step(change, self._steps._replace(check=check, missed=missed))
        self.attempts = Attempts(now)

    def begin_change(self, attributes: tuple[str, ...], undo: Undo | None, is_new: bool) -> None:
        """The controller is about to be called. `undo` and `is_new` replace those of the `Change`."""
        assert isinstance(self.state, Applying)
        change = replace(self.state.change, undo=undo, is_new=is_new)
        self.state = _first_step(change, self._steps._replace(attributes=attributes))
        self.unfinished_jobs = {}
        if (step := self.data_step) and not (step.problem or step.removal):
            self.data_step = None  # This follows a discovery that has shown no remains of a postponed restoration.

    def withdraw_change(self, previous: State) -> None:
        """The controller was not called after all."""
        assert isinstance(self.state, Changing)
        self.state = previous
        self.attempts = Attempts()  # The resource has not changed, so `since` stays "long ago".

    def note_changed(self, now: float) -> None:
        """The resource has changed, or must be treated as if it had, so the actions and a verification are due."""
        assert isinstance(self.state, Applying)
        self._end_step_1(now, self.state.change, self.check, self.missed)

    def abandon_change(self, now: float) -> None:
        """The declaration of an unguarded change was dropped during step 1."""
        assert isinstance(self.state, Changing)
        # A change that the controller has refused needs no actions. An interrupted one may have happened, and no
        # retry will follow, so its actions are due even if an earlier attempt has `missed`.
        on_change = () if self.error else self.state.change.on_change
        self._end_step_1(now, replace(self.state.change, on_change=on_change), self.check)

    def note_removed_by_hand(self, now: float, version: str, on_change: tuple[Trigger, ...]) -> None:
        """Somebody else has done what a tombstone asks for, so only its actions are left."""
        self._end_step_1(now, Change(version, on_change), check=None)
        self.data_step = None
        self.note_removal_ended(version)

    def _end_step_1(self, now: float, change: Change, check: RolloutPolicy | None, missed: str = "") -> None:
        """Make the actions of `on_change` and the verification due.

        If the previous attempt had no effect (`missed`), the actions are not added again, so that each retry does not
        restart a service in vain.
        """
        actions = self.actions if missed else _with_on_change(self.actions, change)
        self.state = _first_step(change, _Steps(actions=actions, check=check, must_verify=True, missed=missed))
        self.attempts = Attempts(now)

    def note_replaced(self) -> None:
        """The declaration of an unguarded change was replaced or dropped, so there is nothing to verify."""
        assert isinstance(self.state, Applying)
        if not isinstance(self.state, Passed):  # That has no step to drop, and must keep its `is_reported`.
            self.state = _first_step(self.state.change, self._steps._replace(must_verify=False, missed=""))

    def set_error(self, message: str) -> None:
        """The present step has failed and will be retried. An empty `message` forgets the last error."""
        assert isinstance(self.state, Changing | RunningActions | Reverting | GivenUp)
        self.state = replace(self.state, error=message)

    def keep_actions(self, actions: tuple[Trigger, ...]) -> None:
        """Only these actions are still due. The others have succeeded, or are no longer wanted."""
        assert isinstance(self.state, Changing | RunningActions | GivenUp)
        if isinstance(self.state, RunningActions):
            self.state = _first_step(self.state.change, self._steps._replace(actions=actions))
        else:
            self.state = replace(self.state, actions=actions)

    def end_check(self) -> None:
        """The check has passed, or cannot run on this node."""
        assert isinstance(self.state, RunningActions | Checking)
        self.state = _first_step(self.state.change, self._steps._replace(check=None))

    def end_verification(self, missed: str = "") -> None:
        """A discovery has judged the change. `missed` says what it shows instead, unless the values are accepted."""
        assert isinstance(self.state, Verifying | Ineffective)
        self.state = _first_step(self.state.change, _Steps(missed=missed))

    def note_removal_seen(self) -> None:
        """A discovery shows the result of a removal, or there is none to show. Only the actions are left."""
        assert isinstance(self.state, RunningActions | Checking | Verifying)
        # The actions were left out while the removal had no effect.
        actions = _with_on_change(self.actions, self.state.change) if self.missed else self.actions
        self.state = _first_step(self.state.change, self._steps._replace(actions=actions, must_verify=False, missed=""))
        if step := self._successful_removal:
            self.data_step = replace(step, is_restoring=False)

    @property
    def _successful_removal(self) -> DataStep | None:
        return self.data_step if self.data_step and self.data_step.removal and not self.data_step.problem else None

    def note_turn_passed(self) -> None:
        """The node has reported that the turn of this change has succeeded."""
        assert isinstance(self.state, Passed)
        self.state = replace(self.state, is_reported=True)

    def close(self) -> None:
        """Nothing can make the change fail any more."""
        assert isinstance(self.state, Passed)
        self.state = Settled()
        self.unfinished_jobs = {}
        self.replaced_secrets = ""
        if self._successful_removal:
            self.data_step = None
        if self.removed:  # The removal can no longer be undone.
            self.note_origin_ended()
        else:
            self.note_removal_reset()

    def replace_undo(self, undo: Undo | None) -> None:
        """The undo has been converted to other units, or with None it is no longer wanted. A failed change needs it."""
        assert isinstance(self.state, Applying) or (isinstance(self.state, Undoing) and undo is not None)
        self.state = replace(self.state, change=replace(self.state.change, undo=undo))

    def forget_lost_attributes(self, lost: Collection[str]) -> None:
        """The class no longer has these attributes of a pending `SetBack`, so they keep their new values."""
        assert isinstance(self.state, Failed | Reverting) and isinstance(self.undo, SetBack)
        values = {name: value for name, value in self.undo.values.items() if name not in lost}
        change = replace(self.state.change, undo=replace(self.undo, values=values, unknown=(*self.undo.unknown, *lost)))
        was_changing = isinstance(self.state, Reverting) or self.state.was_changing
        self.state = Failed(change, self.state.failure, was_changing, self.actions)  # The undo is chosen anew.

    def fail(self, now: float, failure: Failure) -> None:
        """A guarded change must be undone."""
        assert isinstance(self.state, Applying)
        # The actions that were still due run after the undo, unless they might put a failed new resource to use.
        actions = () if self.is_new else self.actions
        self.state = Failed(self.state.change, failure, isinstance(self.state, Changing), actions)
        self.attempts = Attempts(now)
        self.given_back = ""  # The undo also takes back the `earlier` values that the change has set.
        if step := self._successful_removal:
            self.data_step = replace(step, problem=TURN_FAILED)

    # --- the events of an undo ---

    def note_never_created(self) -> None:
        """A discovery shows that a failed change has left no resource behind."""
        assert isinstance(self.state, Failed)
        # There is nothing to remove. An empty `SetBack` undoes nothing, but keeps the change guarded.
        undo = SetBack() if isinstance(self.undo, Undefine) else self.undo
        self.state = replace(self.state, change=replace(self.state.change, undo=undo, is_new=False))

    def begin_undo(self, attributes: tuple[str, ...] = ()) -> None:
        """There is something to undo. For a `SetBack`, these attributes differ from their previous values."""
        assert isinstance(self.state, Failed)
        self.state = Reverting(self.state.change, self.state.failure, attributes, self.actions)

    def skip_undo(self) -> None:
        """The undo is unnecessary or hopeless, and the resource stays as it is."""
        assert isinstance(self.state, Failed | Reverting)
        # The empty undo keeps a message from saying that the previous values are back.
        undo = SetBack() if isinstance(self.state, Reverting) else self.undo
        self.state = GivenUp(replace(self.state.change, undo=undo), self.state.failure, self.actions, error=self.error)

    def note_undone_otherwise(self, now: float) -> None:
        """The aim of the undo is reached without a successful call, so the actions are due."""
        assert isinstance(self.state, Failed | Reverting)
        self._end_undo(self.state, _with_on_change(self.actions, self.state.change))
        self.attempts = Attempts(now)

    def note_undo_made(self, now: float, expected: ExpectedResult) -> None:
        """The call of an undo has succeeded, so its actions and a verification are due."""
        state = self.state
        assert isinstance(state, Reverting)
        actions = state.actions if state.misses else _with_on_change(state.actions, state.change)
        self.state = GivenUp(state.change, state.failure, actions, expected=expected, misses=state.misses)
        self.attempts = Attempts(now)

    def note_undo_seen(self) -> None:
        """A discovery shows the result of an undo."""
        assert isinstance(self.state, GivenUp)
        actions = _with_on_change(self.actions, self.state.change) if self.state.misses else self.actions
        self._end_undo(self.state, actions, self.error)

    def _end_undo(self, state: Undoing, actions: tuple[Trigger, ...], error: str = "") -> None:
        """Note that the resource is as it was before the failed change."""
        change = state.change
        if isinstance(change.undo, Undefine):  # Any other undo leaves a new resource in place.
            change = replace(change, is_new=False)
            self.note_copy_needed()  # The file may have come from that copy.
            self.note_origin_ended()
        elif isinstance(change.undo, Restore):
            self.note_copy_restored()
        elif self.replaced_secrets and not self.unknown_attributes:
            # The undo has set every attribute back, so the resource has its previous secrets again.
            self.secrets = self.replaced_secrets
        self.state = GivenUp(change, state.failure, actions, error=error)

    def note_undo_missed(self, now: float, message: str) -> None:
        """The discovery after an undo contradicts its result."""
        state = self.state
        assert isinstance(state, GivenUp) and state.expected is not None
        attributes = tuple(state.expected.replaced)
        self.state = Reverting(state.change, state.failure, attributes, state.actions, message, state.misses + 1)
        self.attempts = Attempts(now)

    def note_left_behind(self, digest: str) -> None:
        """The first discovery after the undo has shown the values that this digest identifies."""
        assert isinstance(self.state, GivenUp)
        self.state = replace(self.state, left=digest)

    def allow_retry(self) -> None:
        """The failure no longer keeps the same declaration from being tried."""
        assert isinstance(self.state, Undoing)
        # The empty version matches no declaration, so the present one counts as not yet tried.
        self.state = replace(self.state, change=replace(self.state.change, version=""))

    def allow_changes(self) -> None:
        """A resource that was given up may be changed again."""
        assert isinstance(self.state, GivenUp)
        self.state = _first_step(replace(self.state.change, undo=None), _Steps(actions=self.actions))
        self.replaced_secrets = ""
        if self.removed and isinstance(self.copy, OnlyCopy):  # No undo has brought it back.
            self.matched_digests = ()
        self.note_removal_reset()  # If the failed change was a removal, it must be made again.
