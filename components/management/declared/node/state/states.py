"""The states of a declared resource on one node, as the journal stores them. Pure: no I/O.

    Settled -> Changing -> RunningActions -> Checking -> Verifying -> Passed -> Settled

A step with nothing to do is left out, but each change of the resource is followed by `Verifying`, unless it fails or
its declaration is replaced or dropped first. Only a guarded change has a check.

A guarded change is undone if one of these steps fails, if its turn does, or if its declaration is replaced or dropped
before it is `Settled`:

    Failed -> Reverting -> GivenUp

A discovery verifies the undo too. One without effect leads from `GivenUp` back to `Reverting`.

Any other change stays in the step that has failed, with an `error`, and that step is retried. If its verification
fails, it is `Ineffective` until it is made again. That repetition leaves the actions out. Once a discovery shows the
values, the record passes through `Passed` at once, and the actions and another verification follow:

    Verifying -> Ineffective -> Changing -> Verifying -> Passed -> RunningActions -> Verifying

These are the other ways between the states:

- A further change leads from each `Applying` state, also from `Ineffective` and `Passed`, back to `Changing`. If its
  request is never sent, the earlier state returns.
- A change opens in `Passed`, or in `Checking` if it has a check, and then moves back to the first step that is due.
- A turn or a further change makes the check due again. That leads from `Verifying`, `Ineffective` or `Passed` back to
  `Checking`.
- A turn that repeats the actions leads back to `RunningActions`. From `Ineffective` it leads to `Verifying`, because
  the actions are left out until the values appear.
- A guarded turn that retries an `Ineffective` change gives it an undo. From then on it is guarded, and can be `Failed`.
- If the declaration of an unguarded change is replaced or dropped, its verification is left out, so `Verifying` and
  `Ineffective` lead to `Passed`. One that is dropped in `Changing` is not retried, and only its actions still run.
- An undo is chosen anew if its class has lost one of its attributes. That leads from `Reverting` back to `Failed`.
- A removal by hand leads from any state to `RunningActions`, or without actions to `Verifying`.
- A removal is verified by the first discovery that shows its result, even if its actions have yet to run.
"""

from typing import Any

import msgspec
from covey.components.management.declared.model.declaration import RolloutPolicy, Trigger
from covey.components.management.declared.model.units import Units

from .entries import ExpectedResult


class _Stored(msgspec.Struct, frozen=True, omit_defaults=True):
    """A part of the journal, which has no secrets."""


class SetBack(_Stored, frozen=True, tag="set_back"):
    """Undoes a change of attributes by setting the `values` that it has replaced, if there are any.

    `units` are those of the numbers among them, since a plugin may be upgraded meanwhile. The `unknown` attributes keep
    their new values, because the previous ones are secret or could not be read.
    """

    values: dict[str, Any] = {}
    units: Units = {}
    unknown: tuple[str, ...] = ()


class Undefine(_Stored, frozen=True, tag="undefine"):
    """Undoes the creation of a file. Up to 0.8.0, any restorable class had this. 0.7.0 has recorded no `key`."""

    key: dict[str, Any] = {}


class Restore(_Stored, frozen=True, tag="restore"):
    """Undoes the removal of the resource with this `key`, from the copy that its controller has saved."""

    key: dict[str, Any]


Undo = SetBack | Undefine | Restore
"""An entry of the undo log."""


class Change(_Stored, frozen=True):
    """The declaration that is being applied to a resource. Every state but `Settled` belongs to one."""

    version: str
    """Identifies the declaration. It is empty after a failure that may be retried, and then matches no declaration."""
    on_change: tuple[Trigger, ...] = ()
    undo: Undo | None = None
    """How to take the change back, or None if it is not guarded."""
    is_new: bool = False
    """Whether the change creates the resource, or has created it."""


class Failure(_Stored, frozen=True):
    """Why a guarded change is undone, and the id of the turn that has failed with it, if there is one."""

    message: str
    turn: str = ""
    is_collateral: bool = False
    """Whether another change of the turn is at fault."""


UNKNOWN_OUTCOME = "the outcome of its attempt is unknown"
"""The `problem` of a data step from before its call until the controller responds."""


class DataStep(_Stored, frozen=True):
    """The last attempt to delete or restore the resource with this `key`, if its class holds data.

    `removal` names the tombstone whose attempt it has used. A step with a `problem` is *halted* once its call has
    ended, as `model/halts.py` explains. One without is a removal that has succeeded, or else a restoration that its
    controller has postponed, and which must therefore have left nothing behind.
    """

    key: dict[str, Any]
    problem: str
    removal: str = ""
    is_restoring: bool = False
    id: str = ""

    @property
    def has_unknown_outcome(self) -> bool:
        """Whether the controller has not responded. The format that 0.9.0 has introduced stores that as a text."""
        return self.problem == UNKNOWN_OUTCOME


class Settled(_Stored, frozen=True, tag="settled"):
    """No change is in progress. Next: `Passed` or `Checking`, where a change opens before its first step."""


class Changing(_Stored, frozen=True, tag="changing"):
    """Step 1: the controller may have begun to change the `attributes`, and has not succeeded yet.

    The `actions` are left from an earlier change, and the `check` is still to come. `missed` is as in `Ineffective`.
    Next: the first later step that has something to do, or `Failed`.
    """

    change: Change
    attributes: tuple[str, ...] = ()
    actions: tuple[Trigger, ...] = ()
    check: RolloutPolicy | None = None
    missed: str = ""
    error: str = ""


class RunningActions(_Stored, frozen=True, tag="running_actions"):
    """Step 2: these `actions` of `on_change` have not succeeded yet.

    Next: the first later step that has something to do, or `Failed`.

    `must_verify` means that step 4 is still to come.
    """

    change: Change
    actions: tuple[Trigger, ...]
    check: RolloutPolicy | None = None
    must_verify: bool = False
    error: str = ""


class Checking(_Stored, frozen=True, tag="checking"):
    """Step 3: the command of this policy has not passed yet. Next: `Verifying` if `must_verify`, else `Passed`.

    There is no `error`: only a guarded change has a check, so a failed check leads to `Failed`.
    """

    change: Change
    check: RolloutPolicy
    must_verify: bool = False


class Verifying(_Stored, frozen=True, tag="verifying"):
    """Step 4: a discovery has yet to show the new values. Next: `Passed`, or else `Failed` or `Ineffective`.

    Other values make a guarded change `Failed`, and any other `Ineffective`. `missed` is set if this change repeats an
    ineffective one. Its actions were then left out, and `RunningActions` follows once the values appear.

    A difference for which the change is not to blame, such as later drift, ends this step without a failure. The record
    is then `Passed`, or `Ineffective` again if `missed` is set.
    """

    change: Change
    missed: str = ""


class Ineffective(_Stored, frozen=True, tag="ineffective"):
    """An unguarded change has succeeded, but a discovery has shown what `missed` describes instead.

    Next: `Changing` again, without repeating the actions, or `Passed` if the values appear by themselves or the
    resource must be left alone. It can lead to `Failed` only after a guarded turn has retried it and given it an undo.
    """

    change: Change
    missed: str


class Passed(_Stored, frozen=True, tag="passed"):
    """All steps have succeeded, but the undo is kept while the turn may still fail. Next: `Settled`, or `Failed`.

    `is_reported` means that the whole turn has succeeded here, and that the rollout has yet to store that.
    """

    change: Change
    is_reported: bool = False


class Failed(_Stored, frozen=True, tag="failed"):
    """A guarded change has failed or lost its declaration, and its undo has not begun. Next: `Reverting`, or `GivenUp`.

    `was_changing` means that it has failed in step 1, so that only a discovery can show what it has done.
    """

    change: Change
    failure: Failure
    was_changing: bool = False
    actions: tuple[Trigger, ...] = ()


class Reverting(_Stored, frozen=True, tag="reverting"):
    """The undo is being carried out. A `SetBack` concerns only these `attributes`. Next: `GivenUp`.

    `misses` counts the calls that have succeeded without effect.
    """

    change: Change
    failure: Failure
    attributes: tuple[str, ...] = ()
    actions: tuple[Trigger, ...] = ()
    error: str = ""
    misses: int = 0


class GivenUp(_Stored, frozen=True, tag="given_up"):
    """The undo is over. The `actions` run once more, and otherwise the resource is left alone.

    `expected` is set until a discovery has shown that result of the undo. If it shows another, `Reverting` follows
    again. After such `misses`, the actions are left out until the undo has had its effect.

    `left` identifies the values and the secret files that the undo has left behind. The resource is released once those
    or the declaration change, or a new turn comes. Next: `RunningActions` if any actions remain, and otherwise
    `Passed`. A new change can begin from there.
    """

    change: Change
    failure: Failure
    actions: tuple[Trigger, ...] = ()
    left: str = ""
    error: str = ""
    expected: ExpectedResult | None = None
    misses: int = 0


Applying = Changing | RunningActions | Checking | Verifying | Ineffective | Passed
"""The states of a change that has not failed."""

Undoing = Failed | Reverting | GivenUp
"""The states of a guarded change that has failed."""

State = Settled | Applying | Undoing
