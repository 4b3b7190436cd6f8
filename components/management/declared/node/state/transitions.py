"""The events of a declared resource, and the state to which each leads. Pure: no I/O."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from ......bus.machine import ImpossibleTransition
from ...model.declaration import RolloutPolicy, Trigger
from .entries import ExpectedResult
from .lifecycle import Event
from .states import (
    Applying,
    Change,
    Changing,
    Checking,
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


class Opened(Event, frozen=True):
    """The node begins to apply a declaration, or continues with a further change. Its `check` is due again."""

    version: str
    on_change: tuple[Trigger, ...]
    check: RolloutPolicy | None
    is_guarded: bool


class ChangeBegun(Event, frozen=True):
    """The controller is about to be called. `undo` and `is_new` replace those of the `Change`."""

    attributes: tuple[str, ...]
    undo: Undo | None
    is_new: bool


class ChangeWithdrawn(Event, frozen=True):
    """The controller was not called after all."""

    previous: State


class ResourceChanged(Event, frozen=True):
    """The resource has changed, or must be treated as if it had, so the actions and a verification are due."""


class ChangeAbandoned(Event, frozen=True):
    """The declaration of an unguarded change was dropped during step 1."""


class DeclarationReplaced(Event, frozen=True):
    """The declaration of an unguarded change was replaced or dropped, so there is nothing to verify."""


class RemovedByHand(Event, frozen=True):
    """Somebody else has done what a tombstone asks for, so only its actions are left."""

    version: str
    on_change: tuple[Trigger, ...]


class ActionsLeft(Event, frozen=True):
    """Only these actions are still due. The others have succeeded, or are no longer wanted."""

    actions: tuple[Trigger, ...]


class CheckOver(Event, frozen=True):
    """The check has passed, or cannot run on this node."""


class ValuesAccepted(Event, frozen=True):
    """A discovery shows the declared values, or the resource of an ineffective change must be left as it is."""


class RemovalSeen(Event, frozen=True):
    """A discovery shows the result of a removal, or there is none to show. Only the actions are left."""


class ValuesMissed(Event, frozen=True):
    """The discovery after a change shows other values."""

    message: str


class VerificationWaived(Event, frozen=True):
    """The discovery after a change shows a difference for which that change is not to blame."""


class ErrorNoted(Event, frozen=True):
    """The present step has failed and will be retried. An empty `message` forgets the last error."""

    message: str


class TurnPassed(Event, frozen=True):
    """The node has reported that the turn of this change has succeeded."""


class Closed(Event, frozen=True):
    """Nothing can make the change fail any more."""


class UndoReplaced(Event, frozen=True):
    """The undo has been converted to other units, or with None it is no longer wanted."""

    undo: Undo | None


class ChangeFailed(Event, frozen=True):
    """A guarded change must be undone."""

    failure: Failure


class NeverCreated(Event, frozen=True):
    """A discovery shows that a failed change has left no resource behind."""


class UndoBegun(Event, frozen=True):
    """There is something to undo. For a `SetBack`, these attributes differ from their previous values."""

    attributes: tuple[str, ...] = ()


class UndoMade(Event, frozen=True):
    """The call of an undo has succeeded, so its actions and a verification are due."""

    expected: ExpectedResult


class UndoSeen(Event, frozen=True):
    """A discovery shows the result of an undo."""


class UndoMissed(Event, frozen=True):
    """The discovery after an undo contradicts its result."""

    message: str


class UndoEnded(Event, frozen=True):
    """The undo is unnecessary or hopeless. If the resource `has_changed`, the actions are due."""

    has_changed: bool


class LeftBehind(Event, frozen=True):
    """The first discovery after the undo has shown the values that this digest identifies."""

    digest: str


class RetryAllowed(Event, frozen=True):
    """The failure no longer keeps the same declaration from being tried."""


class Released(Event, frozen=True):
    """A resource that was given up may be changed again."""


def transition(state: State, event: Event) -> State:
    """Return the state that follows an event. Raises ImpossibleTransition."""
    following: State | None
    if isinstance(event, RemovedByHand):
        change = Change(event.version, event.on_change)
        following = _after_change(change, _Steps(actions=actions_of(state)))
    elif isinstance(state, Settled):
        # A settled record opens like one with no step left, whose empty version matches no declaration.
        following = _open(Passed(Change("")), event) if isinstance(event, Opened) else None
    elif isinstance(state, Applying):
        following = _while_applying(state, event)
    else:
        following = _while_undoing(state, event)
    if following is None:
        raise ImpossibleTransition(f"{type(event).__name__} while {type(state).__name__}")
    return following


def _while_applying(state: Applying, event: Event) -> State | None:
    """Return the next state after an event that can interrupt any step of a change, or else go on within the step."""
    change, steps = state.change, _remaining_steps(state)
    match event:
        case Opened():
            return _open(state, event)
        case ChangeBegun(attributes, undo, is_new):
            return _first_step(replace(change, undo=undo, is_new=is_new), steps._replace(attributes=attributes))
        case ResourceChanged():
            return _after_change(change, steps)
        case DeclarationReplaced():
            # `Passed` has no step to drop, and must keep its `is_reported`.
            return state if isinstance(state, Passed) else _first_step(change, steps.without_verification())
        case UndoReplaced(undo):
            return replace(state, change=replace(change, undo=undo))
        case ChangeFailed(failure):
            # The actions that were still due run after the undo, unless they might put a failed new resource to use.
            actions = () if change.is_new else steps.actions
            return Failed(change, failure, isinstance(state, Changing), actions)
    return _within_step(state, event)


def _within_step(state: Applying, event: Event) -> State | None:
    """Return the next state after an event of the present step, or None if the event belongs to another step."""
    change, steps = state.change, _remaining_steps(state)
    match state, event:
        case Changing(), ChangeWithdrawn(previous):
            return previous
        case Changing(), ChangeAbandoned():
            # A change that the controller has refused needs no actions. An interrupted one may have happened, and no
            # retry will follow, so its actions are due even if an earlier attempt has `missed`.
            on_change = () if steps.error else change.on_change
            return _after_change(replace(change, on_change=on_change), steps._replace(missed=""))
        case Changing() | RunningActions(), ErrorNoted(message):
            return _first_step(change, steps._replace(error=message))
        case Changing() | RunningActions(), ActionsLeft(actions):
            return _first_step(change, steps._replace(actions=actions))
        case RunningActions() | Checking(), CheckOver():
            return _first_step(change, steps._replace(check=None))
        case Verifying() | Ineffective(), ValuesAccepted():
            return Passed(change)
        case RunningActions() | Checking() | Verifying(), RemovalSeen():
            # The actions were left out while the removal had no effect.
            actions = _with_on_change(steps.actions, change) if steps.missed else steps.actions
            return _first_step(change, steps.without_verification()._replace(actions=actions))
        case Verifying(), ValuesMissed(message):
            return Ineffective(change, message)
        case Verifying(), VerificationWaived():
            return _first_step(change, steps._replace(must_verify=False))
        case Passed(), TurnPassed():
            return Passed(change, is_reported=True)
        case Passed(), Closed():
            return Settled()
    return None


def _while_undoing(state: Undoing, event: Event) -> State | None:
    """Return the next state of a failed change, or None if the event cannot happen now."""
    change = state.change
    match state, event:
        case Failed(), NeverCreated():
            # There is nothing to remove. An empty `SetBack` undoes nothing, but keeps the change guarded.
            undo = SetBack() if isinstance(change.undo, Undefine) else change.undo
            return replace(state, change=replace(change, undo=undo, is_new=False))
        case Failed(), UndoBegun(attributes):
            return Reverting(change, state.failure, attributes, state.actions)
        case Failed(), UndoEnded(has_changed=False):
            return GivenUp(change, state.failure, state.actions)
        case Reverting() as reverting, UndoEnded(has_changed=False):
            # The empty undo keeps a message from saying that the previous values are back.
            return GivenUp(replace(change, undo=SetBack()), state.failure, state.actions, error=reverting.error)
        case Failed() | Reverting(), UndoEnded(has_changed=True):
            return GivenUp(_as_undone(change), state.failure, _with_on_change(state.actions, change))
        case Reverting() | GivenUp() as retrying, ErrorNoted(message):
            return replace(retrying, error=message)
        case GivenUp(), ActionsLeft(actions):
            return replace(state, actions=actions)
        case GivenUp() as given_up, LeftBehind(digest):
            return replace(given_up, left=digest)
        case GivenUp(), Released():
            return _first_step(replace(change, undo=None), _Steps(actions=state.actions))
        case _, RetryAllowed():
            # The empty version matches no declaration, so the present one counts as not yet tried.
            return replace(state, change=replace(change, version=""))
        # A failed change needs its undo, which can therefore be converted but not dropped.
        case _, UndoReplaced(SetBack() | Undefine() | Restore() as undo):
            return replace(state, change=replace(change, undo=undo))
    return _while_verifying_undo(state, event)


def _while_verifying_undo(state: Undoing, event: Event) -> State | None:
    """Return the next state once the call of an undo has succeeded, or None for any other event."""
    change = state.change
    match state, event:
        case Reverting(misses=misses), UndoMade(expected):
            actions = state.actions if misses else _with_on_change(state.actions, change)
            return GivenUp(change, state.failure, actions, expected=expected, misses=misses)
        case GivenUp(misses=misses, error=error), UndoSeen():
            actions = _with_on_change(state.actions, change) if misses else state.actions
            return GivenUp(_as_undone(change), state.failure, actions, error=error)
        case GivenUp(expected=ExpectedResult() as expected, misses=misses), UndoMissed(message):
            return Reverting(change, state.failure, tuple(expected.replaced), state.actions, message, misses + 1)
    return None


def _as_undone(change: Change) -> Change:
    """Return a change after its undo. An `Undefine` has removed the new resource, and any other undo leaves it."""
    return replace(change, is_new=False) if isinstance(change.undo, Undefine) else change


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

    def without_verification(self) -> _Steps:
        """Drop step 4, and what an earlier one has missed."""
        return self._replace(must_verify=False, missed="")


def _remaining_steps(state: Applying) -> _Steps:
    """Return the step that a state stands for, and those after it. This is the inverse of `_first_step`."""
    match state:
        case Changing():
            return _Steps(state.attributes, state.actions, state.check, missed=state.missed, error=state.error)
        case RunningActions():
            return _Steps(actions=state.actions, check=state.check, must_verify=state.must_verify, error=state.error)
        case Checking():
            return _Steps(check=state.check, must_verify=state.must_verify)
        case Verifying():
            return _Steps(must_verify=True, missed=state.missed)
        case Ineffective():
            return _Steps(missed=state.missed)
        case Passed():
            return _Steps()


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


def _open(state: Applying, event: Opened) -> Applying:
    """Continue a change for the declaration of an event. A guarded change stays so, and keeps its undo."""
    undo = state.change.undo
    if undo is None and event.is_guarded:
        undo = SetBack()  # An empty undo marks the change as guarded. `ChangeBegun` adds what to take back.
    steps = _remaining_steps(state)._replace(check=event.check)
    if event.version != state.change.version:
        steps = steps._replace(missed="")  # That the previous declaration had no effect says nothing about this one.
    return _first_step(Change(event.version, event.on_change, undo, state.change.is_new), steps)


def _after_change(change: Change, steps: _Steps) -> Applying:
    """Return the state after step 1, with the actions of `on_change` and the verification due.

    If the previous attempt had no effect (`missed`), the actions are not added again, so that each retry does not
    restart a service in vain.
    """
    actions = steps.actions if steps.missed else _with_on_change(steps.actions, change)
    return _first_step(change, _Steps(actions=actions, check=steps.check, must_verify=True, missed=steps.missed))


def _with_on_change(actions: tuple[Trigger, ...], change: Change) -> tuple[Trigger, ...]:
    """Append those actions of a change's `on_change` that are not due already."""
    return (*actions, *(trigger for trigger in change.on_change if trigger not in actions))


def actions_of(state: State) -> tuple[Trigger, ...]:
    """Return the actions that have yet to run."""
    return state.actions if isinstance(state, Changing | RunningActions | Undoing) else ()


def is_undo_unverified(state: State) -> bool:
    """Return whether the call of an undo has succeeded, and no discovery has shown its result yet."""
    return isinstance(state, GivenUp) and state.expected is not None


def is_unverified(state: State) -> bool:
    """Return whether the resource has changed, and step 4 is still to come."""
    return isinstance(state, Verifying) or (isinstance(state, RunningActions | Checking) and state.must_verify)
