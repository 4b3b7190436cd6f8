"""Describes declared resources for `cluster drift`, for a plan, and for manual changes. Pure: no I/O.

An `Assessment` compares a resource with its declaration. Its `action` is the change that may be made, and its
`obstacle` says why a difference must be left alone. An entry's `wait` names the declaration that must go first.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from typing import NamedTuple

from covey.bus.text.text_diff import is_long_text, unified_diff
from covey.components.interfaces.resources import (
    NOT_REMOVED,
    REMOVING,
    ActionOutcome,
    DeclaredChange,
    DeclaredCorrection,
    DeclaredDifference,
)
from covey.components.management.declared.model.declaration import Declaration, Target, source_name
from covey.components.management.declared.model.halts import HaltedStep
from covey.components.management.declared.node.state.declared_class import DeclaredClass, dropped_attributes
from covey.components.management.declared.node.state.entries import Assessment, Entry, Observation
from covey.components.management.declared.node.state.lifecycle import Created, OnlyCopy, Stayed
from covey.components.management.declared.node.state.record import Record
from covey.components.management.declared.node.state.states import Changing, Failed, GivenUp, RunningActions
from covey.components.records.hold import HELD
from covey.components.resources.messages import ChangeRequest
from covey.config.secrets.known_secrets import scrub
from covey.config.secrets.secret_text import hide_private_keys
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.key_notation import key_text
from covey.controllers.schema.queries import Row
from covey.controllers.schema.value_changes import format_visible, is_abridged, list_entries
from msgspec import UNSET
from msgspec.structs import replace

from .change_requests import secret_problem
from .comparison import AWAITS_TURN, KEY_CHANGES, assess
from .facts import collect_change_facts, collect_release_facts

HINTS = {
    "invalid": "change the declaration or the value that it refers to, or install the same plugin version on all nodes",
    "unknown": "see `covey plugin ls` on that node",
}
"""The hints for the states in which a resource cannot be compared, and so is not corrected."""

MISSING_CLASS_HINT = "install its plugin on that node and run `covey reload` there, or leave the node out of `nodes`"
AWAITED_HINT = "it is applied once the resource that it refers to has a value"
CORRECTING_HINT = "covey is correcting it"
GIVEN_UP_HINT = "it is tried again when the declaration or the resource changes, or after `covey cluster apply`"
KEEPS_CHANGING = "it was corrected three times in five minutes, so something else keeps changing it"

MAX_NODE_DIFF_LINES = 50
MAX_PROBLEM_LENGTH = 500

MAY_BE_DAMAGED = "an attempt to remove it may have damaged it; its copy is restored only if that attempt deletes it"
MAY_NOT_RETURN = "it is being created with other values, and returns from its saved copy only if that fails"
NEVER_WORKED = "its values are set again, because the change that has created it has failed"
MAY_BE_OTHER_COPY = "the options of its controller have changed since its deletion, so its copy may be another's"


# --- drift ---


def status_item(
    name: str, entry: Entry, state: str, message: str, hint: str, attributes: tuple[str, ...] = ()
) -> DeclaredDifference:
    """Return an item of `resources.declared`. The message continues a sentence about the resource."""
    cls = entry.declaration.cls
    subject = f"{cls} '{entry.key}'" if entry.key else f"the declared {cls}"
    return DeclaredDifference(name, cls, entry.key, state, list(attributes), f"{subject} {message}", hint)


class _Explanation(NamedTuple):
    """The parts of a `DeclaredDifference` that depend on how far the node is with the resource."""

    state: str
    message: str
    hint: str
    is_in_progress: bool = False


def differences(now: float, declared: DeclaredClass, observation: Observation) -> Iterator[DeclaredDifference]:
    """Yield an item for each resource that is not known to match its declaration."""
    for name, entry in declared.entries.items():
        if entry.declaration.tombstone:
            continue  # `removal_item` describes it.
        found = assess(declared, entry, observation)
        record = declared.record_of(entry)
        explanation = _explain_record(record, found)
        if explanation is None and _lacks_class(declared, entry, observation):
            explanation = _Explanation("failed", found.message, MISSING_CLASS_HINT)
        if explanation is None and found.state == "ok":
            continue
        state, message, hint, is_in_progress = explanation or _explain_difference(now, entry, record, found)
        item = status_item(name, entry, state, message, hint, found.attributes)
        # An obstacle such as `drift: report` or being a standby is intended. The wait for a turn ends by itself.
        is_intended = found.obstacle is not None and not found.obstacle.is_failure and found.obstacle is not AWAITS_TURN
        is_left = is_intended and state != "failed"
        yield replace(item, is_left=is_left or UNSET, is_in_progress=is_in_progress or UNSET)


def _lacks_class(declared: DeclaredClass, entry: Entry, observation: Observation) -> bool:
    """Return whether a declaration names or selects this node, which has no controller for it and expects none."""
    if not observation.is_absent or observation.expects_controller:
        return False
    if entry.wait and not entry.wait.is_stuck:
        return False  # Its predecessor may be about to install the controller.
    return declared.must_have_class(entry)


def _explain_record(record: Record, found: Assessment) -> _Explanation | None:
    """Explain a change that has failed or has steps left, if there is one."""
    if record.has_failed:
        return _Explanation("failed", f"was given up: {record.describe_failure()}", GIVEN_UP_HINT)
    if isinstance(record.state, RunningActions) and record.error:
        return _Explanation("failed", f"was changed, but {record.error}", "it will be retried")
    if found.state != "ok":
        return None  # The difference itself says more than the steps that are left.
    steps = {"on_change": record.actions, "check": record.check, "next discovery": record.is_unverified}
    step = next((name for name, is_due in steps.items() if is_due), None)
    return _Explanation("unknown", f"awaits its {step}", CORRECTING_HINT, is_in_progress=True) if step else None


def _explain_difference(now: float, entry: Entry, record: Record, found: Assessment) -> _Explanation:
    """Explain a resource that does not match or cannot be compared."""
    if entry.rival:
        return _Explanation(found.state, found.message, "change this node's labels, or the `nodes` of one declaration")
    hint = HINTS.get(found.state, CORRECTING_HINT)
    if entry.awaited and found.state == "missing":
        return _Explanation(found.state, f"{found.message}, and {entry.describe_awaited()}", AWAITED_HINT)
    if entry.awaited and found.state == "unknown":
        return _Explanation(found.state, found.message, AWAITED_HINT)
    if found.action and entry.wait:
        return _Explanation(found.state, found.message, f"it {entry.wait}")
    if found.obstacle:
        # With `KEY_CHANGES`, a `define` has already failed by creating the resource under another key.
        state = "failed" if found.obstacle is KEY_CHANGES else found.state
        return _Explanation(state, found.message, f"it is not corrected, because {found.obstacle.reason}")
    if found.action and entry.error is not None:
        message = f"{found.message}; {found.action} failed: {entry.error.message}"
        hints = filter(None, [entry.error.hint, f"attempt {entry.attempts + 1} will follow"])
        # An apply resets the count of attempts, so without any, the failure is from before that apply.
        return _Explanation("failed", message, "; ".join(hints), is_in_progress=not entry.attempts)
    if isinstance(record.state, Changing) and record.error:
        return _Explanation("failed", f"{found.message}; {record.error}", hint)
    if entry.fights_until > now:  # It has needed too many corrections lately.
        return _Explanation("failed", f"{found.message}; {KEEPS_CHANGING}", hint)
    return _Explanation(found.state, found.message, hint, is_in_progress=found.state not in HINTS)


def list_halted(classes: Mapping[str, DeclaredClass]) -> list[HaltedStep]:
    """Return the halted steps of a node. A resource whose key is not known is named by its id."""
    halted = []
    for cls, declared in classes.items():
        for resource_id, record in declared.records.items():
            if (step := record.halted) and resource_id not in declared.copying:
                name = source_name(record.name)
                key = key_text(step.key) or resource_id
                problem = step.problem[:MAX_PROBLEM_LENGTH]
                halted.append(HaltedStep(step.id, name, cls, key, step.is_restoring, problem, step.key, step.removal))
    return halted


def with_hold_hint(items: Iterable[DeclaredDifference]) -> list[DeclaredDifference]:
    """Replace the hints that promise a correction by one that says that the cluster is held.

    After a restore, nothing is corrected until `covey cluster resume`. The states in `HINTS` keep their hints.
    """
    return [item if item.state in HINTS else replace(item, hint=HELD, is_in_progress=UNSET) for item in items]


def adjustments(declared: DeclaredClass) -> Iterator[DeclaredCorrection]:
    """Yield the declared values that a controller has replaced by others. It may have ignored or limited them."""
    for name, entry in declared.entries.items():
        record = declared.record_of(entry)
        if not record.normal_at:
            continue  # The forms come from the registry, which does not say when the controller returned them.
        for message in _describe_adjustments(entry, record):
            item = status_item(name, entry, "", message, "")
            yield DeclaredCorrection(name, item.cls, item.key, item.message, record.normal_at)


def _describe_adjustments(entry: Entry, record: Record) -> Iterator[str]:
    """Yield a message for each value of the present declaration that the controller has returned in another form.

    `record.normal` may still have the forms of an earlier declaration's values, and those are left out.
    """
    for attribute, (wanted, normal) in record.normal.items():
        if entry.target and entry.target.values.get(attribute) == wanted:
            text = f"{attribute} is {format_visible(normal)}, not the declared {format_visible(wanted)}"
            yield f"was adjusted by its controller: {text}"


def turn_warnings(name: str, entry: Entry, record: Record) -> list[str]:
    """Return how a resource that has passed its turn is not quite as declared.

    Its controller has adjusted a value or lacks its data, or it stays after its removal.
    """
    if entry.declaration.tombstone:
        messages = [record.removal.note] if isinstance(record.removal, Stayed) else []
    else:
        messages = [*_describe_adjustments(entry, record), entry.missing_data]
    return [f"resources/{source_name(name)} {message}" for message in messages if message]


def removal_item(name: str, tombstone: Declaration, failure: str) -> DeclaredDifference:
    """Describe a pending removal. `failure` says why it has not succeeded, or is "" while it is in progress."""
    cls, key = tombstone.cls, key_text(tombstone.values)
    state = NOT_REMOVED if failure else REMOVING
    message = f"{cls} '{key}' {failure or 'is being removed'}"
    hint = f"see `covey cluster rollout status`; `covey resource keep {cls} {key}` gives up"
    return DeclaredDifference(source_name(name), cls, key, state, [], message, hint)


def describe_removal_failure(entry: Entry, record: Record, default: str) -> str:
    """Return why a removal that is assigned to this node has not succeeded, or `default` if the node knows no reason.

    While a failed removal is being undone without errors, return "", so that it still counts as in progress.
    """
    if record.has_failed:
        is_retried = record.change is not None and not record.change.version
        is_undone = isinstance(record.state, GivenUp) and not record.actions and not is_retried
        return f"is not removed yet: {record.describe_failure()}" if is_undone or record.error else ""
    is_carried_out = record.removed == entry.version
    if is_carried_out and record.error:
        return f"is removed, but {record.error}"
    if entry.wait and entry.wait.standing in ("failed", "unknown"):
        return f"is not removed yet: it {entry.wait}"
    if entry.standing in ("failed", "unknown"):
        return f"is not removed yet: {entry.error.message if entry.error else entry.reason}"
    return default


# --- plans ---


def preview_changes(declared: DeclaredClass, observation: Observation) -> Iterator[DeclaredChange]:
    """Yield a row for each resource that does not match, and for each attribute that a rollback cannot give back."""
    for name, entry in declared.entries.items():
        found = assess(declared, entry, observation)
        for attribute in _without_earlier_value(declared, entry, observation):
            note = f"{attribute} stays as it is, because covey knows no earlier value"
            yield DeclaredChange(name, entry.declaration.cls, entry.key, "skip", note)
        record = declared.record_of(entry)
        if record.halted and not record.is_restoring and isinstance(record.copy, OnlyCopy) and found.action != "define":
            note = "its removal is cancelled"
            yield DeclaredChange(name, entry.declaration.cls, entry.key, "skip", note, warnings=(MAY_BE_DAMAGED,))
        if found.state == "ok" and not _is_set_anew(declared, entry, record):
            continue
        action, note = ("set", NEVER_WORKED) if found.state == "ok" else _describe_action(found)
        row = replace(collect_change_facts(declared, name, entry, action), note=note, awaits_value=found.awaits_value)
        if row.restores_copy and declared.has_other_options(record):
            row = replace(row, warnings=(MAY_BE_OTHER_COPY,))
        if row.restores_copy and _is_created_otherwise(entry, record):
            row = replace(row, action="unknown", note=MAY_NOT_RETURN, restores_copy=False)
        if found.action and not entry.awaited and (problem := secret_problem(declared, entry, observation.secrets)):
            row = replace(row, failure=f"will fail: {problem.message}")
        if _is_hopeless(found, record) or _lacks_class(declared, entry, observation):
            row = replace(row, failure=row.note)
        diffs = _text_diffs(entry, observation) if action in ("set", "skip") else {}
        yield replace(row, diffs=diffs or UNSET)


def _is_hopeless(found: Assessment, record: Record) -> bool:
    """Return whether no attempt can make a resource match. A halted step has a plan and a verdict of its own."""
    if found.state == "invalid":
        return True
    return found.obstacle is not None and found.obstacle.is_failure and not record.halted


def _is_set_anew(declared: DeclaredClass, entry: Entry, record: Record) -> bool:
    """Return whether a resource has stayed after its failed creation, and now gets another declaration."""
    if not isinstance(record.state, GivenUp) or not record.is_new or not declared.writable_attributes(entry):
        return False
    is_unplanned = entry.grace_until is None
    return is_unplanned or declared.is_outdated(entry.id)


def _is_created_otherwise(entry: Entry, record: Record) -> bool:
    """Return whether the `define` of another declaration may be in flight. It goes on even if its turn has failed."""
    if not isinstance(record.state, Changing | Failed) or record.attempts.failures:
        return False
    return record.is_new and not record.is_restoring and record.state.change.version != entry.version


def _without_earlier_value(declared: DeclaredClass, entry: Entry, observation: Observation) -> list[str]:
    """Return the attributes that a rollback drops but cannot give back, such as those given at the creation.

    These have had declared values (`managed`), but the record has no value from before that (`earlier`).
    """
    record = declared.record_of(entry)
    managed = [name for name in dropped_attributes(entry) if name in record.managed]
    unknown = [name for name in managed if name not in record.earlier.values]
    # An attribute that has no value now is not worth a note.
    return [name for name in unknown if (observation.attributes(entry.id) or {}).get(name) is not None]


def _describe_action(found: Assessment) -> tuple[str, str]:
    """Return the action and the note that a plan shows for a resource that does not match."""
    if found.action:
        return found.action, found.differences
    if found.obstacle:
        return "skip", f"it {found.message}, but {found.obstacle.reason}"
    action = "unknown" if found.state == "unknown" else "skip"  # An invalid declaration is skipped.
    return action, f"it {found.message}"


def preview_releases(
    before: DeclaredClass, after: DeclaredClass, observation: Observation, maintained: Container[str] = ()
) -> Iterator[DeclaredChange]:
    """Yield a row for each resource that `before` declares and `after` does not, unless it is known to be absent.

    The absence of a resource whose id is among the `maintained` does not count, since it is about to be repaired.
    """
    still_declared = {after.identify(entry) for entry in after.entries.values()}
    for name, entry in before.entries.items():
        # If the resource cannot be identified, only the names of the declarations can be compared.
        identity = before.identify(entry)
        is_still_declared = identity in still_declared if identity else name in after.entries
        if is_still_declared:
            continue
        cls = entry.declaration.cls
        if observation.problem:
            yield DeclaredChange(name, cls, entry.key, "unknown", f"it cannot be checked: {observation.problem}")
        elif identity is None:
            yield DeclaredChange(name, cls, "", "release", "")
        elif identity.id in maintained or _may_exist(after, identity.id, observation):
            record = after.records.get(identity.id) or after.new_record(name)
            is_unlisted = record.is_new and not isinstance(record.origin, Created) and observation.is_gone(identity.id)
            yield replace(collect_release_facts(after, name, cls, identity), is_unlisted=is_unlisted)
        elif name not in after.entries and (key_change := after.record_of(entry).key_change):
            # Its resource exists under a key that no declaration has, so not even `--undefine` removes it.
            yield DeclaredChange(name, cls, entry.key, "skip", f"what it has created stays: {key_change}")


def _may_exist(declared: DeclaredClass, resource_id: str, observation: Observation) -> bool:
    """Return whether a resource exists, or may be about to appear."""
    record = declared.records.get(resource_id)
    is_define_in_flight = record is not None and record.is_being_defined and not record.attempts.failures
    return is_define_in_flight or not observation.is_gone(resource_id) or observation.is_settling(resource_id)


def _text_diffs(entry: Entry, observation: Observation) -> dict[str, list[str]]:
    """Return a diff for each long string that differs, and each structure with too many differences for a note.

    It has no private keys or known secrets. An attribute of the type `content` has none, because its value here is only
    a reference to the bytes.
    """
    if entry.target is None or observation.description is None:
        return {}
    actual = observation.attributes(entry.id) or {}
    diffs = {}
    for name, wanted in entry.target.values.items():
        found = actual.get(name)
        if is_abridged(found, wanted):
            before, after = ("".join(f"{line}\n" for line in list_entries(name, each)) for each in (found, wanted))
            diffs[name] = unified_diff(before, after, MAX_NODE_DIFF_LINES)
        attribute = observation.description.attribute(name)
        if attribute is None or attribute.type != "string" or not isinstance(found, str) or not isinstance(wanted, str):
            continue
        if found != wanted and (is_long_text(found) or is_long_text(wanted)):
            diffs[name] = unified_diff(scrub(hide_private_keys(found)), hide_private_keys(wanted), MAX_NODE_DIFF_LINES)
    return diffs


# --- manual changes ---


def manual_change_warning(declared: DeclaredClass, change: ChangeRequest, outcome: Row | ActionOutcome) -> str:
    """Return the warning for an operator whose completed change conflicts with a declaration, or ""."""
    entry = declared.entry_of(outcome.id)
    if entry is None or entry.declaration.tombstone:
        return ""  # The cluster file does not declare this resource.
    if entry.rival:
        return ""  # Neither declaration is enforced.
    # An entry can be found by its resource's id only after it has been interpreted for the class.
    assert entry.target is not None and declared.description is not None
    if change.what == "undefine":
        subject, consequence = "this resource", "define it again"
    elif names := _touched_attributes(declared.description, entry.target, change, outcome):
        subject, consequence = ", ".join(names), "restore what is declared"
    else:
        return ""
    fact = f"the cluster file declares {subject} in resources/{declared.names_by_id[outcome.id]}"
    if entry.declaration.drift == "report":
        return f"{fact}, so `covey cluster drift` reports the change"
    return f"{fact}, so covey will {consequence}; to keep the change, edit that entry and run `covey cluster apply`"


def _touched_attributes(
    description: ClassDescription, target: Target, change: ChangeRequest, outcome: Row | ActionOutcome
) -> list[str]:
    """Return the declared attributes that a manual `set`, `define` or action has or may have changed."""
    if isinstance(outcome, ActionOutcome):
        # An action returns no attributes, but its class says which ones it may change: its `effects`.
        action = description.action(change.action)
        touched = set(action.effects if action else ())
    else:
        # An attribute that the outcome lacks is taken to be unchanged.
        touched = {name for name, value in target.values.items() if outcome.attributes.get(name, value) != value}
        # A sensitive value, which is one in `target.files`, cannot be compared. It counts as changed if it was set.
        touched |= target.files.keys() & set(map(description.current_name, change.values))
    return [name for name in target.values | target.files if name in touched]
