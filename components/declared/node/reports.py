"""Describes declared resources for `cluster drift`, for a plan, and for manual changes. Pure: no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import UNSET
from msgspec.structs import replace

from ....config.known_secrets import scrub
from ....config.secret_text import hide_private_keys
from ....config.text_diff import is_long_text, unified_diff
from ....controllers.schema.key_notation import key_text
from ....controllers.schema.queries import Row
from ....controllers.schema.values import format_value
from ...interfaces.resources import (
    NOT_REMOVED,
    REMOVING,
    ActionOutcome,
    DeclaredChange,
    DeclaredCorrection,
    DeclaredDifference,
)
from ...resources.messages import ChangeRequest
from ..model.declaration import Declaration, source_name
from .entries import Entry, Observation
from .planner import KEEPS_CHANGING, NOT_WRITABLE, ClassPlanner
from .record import Record

HINTS = {
    "invalid": "change the declaration, or install the same plugin version on all nodes",
    "unknown": "see `covey plugin ls` on that node",
}

GIVEN_UP_HINT = "it is tried again when the declaration or the resource changes, or after `covey cluster apply`"

MAX_NODE_DIFF_LINES = 50


def status_item(
    name: str, entry: Entry, state: str, message: str, hint: str, attributes: tuple[str, ...] = ()
) -> DeclaredDifference:
    """Return an item of `resources.declared`."""
    subject = f"{entry.declaration.cls} '{entry.key}'" if entry.key else f"the declared {entry.declaration.cls}"
    return DeclaredDifference(
        name, entry.declaration.cls, entry.key, state, list(attributes), f"{subject} {message}", hint
    )


def differences(now: float, planner: ClassPlanner, observation: Observation) -> Iterator[DeclaredDifference]:
    """Yield an item for each resource that is not known to match its declaration."""
    for name, entry in planner.entries.items():
        if entry.declaration.tombstone:
            continue
        found = planner.assess(entry, observation)
        state, message, hint = str(found.state), found.message, HINTS.get(found.state, "covey is correcting it")
        record = planner.record_of(entry)
        if record.has_failed:
            state, message, hint = "failed", f"was given up: {record.describe_failure()}", GIVEN_UP_HINT
        elif record.error and not record.is_pending:
            state, message, hint = "failed", f"was changed, but {record.error}", "it will be retried"
        elif found.state == "ok" and (record.owed or record.check or record.is_unseen):
            step = "on_change" if record.owed else "check" if record.check else "next discovery"
            state, message = "unknown", f"awaits its {step}"
        elif found.state == "ok":
            continue
        elif found.action and entry.wait:
            hint = f"it {entry.wait}"
        elif found.obstacle:
            hint = f"it is not corrected, because {found.obstacle}"
        elif found.action and entry.error is not None:
            state, message = "failed", f"{message}; {found.action} failed: {entry.error.message}"
            hint = "; ".join(filter(None, [entry.error.hint, f"attempt {entry.attempts + 1} will follow"]))
        elif record.error or entry.fights_until > now:
            state, message = "failed", f"{message}; {record.error or KEEPS_CHANGING}"
        item = status_item(name, entry, state, message, hint, found.attributes)
        is_left = state != "failed" and found.obstacle not in ("", NOT_WRITABLE)
        yield replace(item, is_left=True) if is_left else item


def adjustments(planner: ClassPlanner) -> Iterator[DeclaredCorrection]:
    """Yield the declared values that a controller has replaced by others. It may have ignored or limited them."""
    for name, entry in planner.entries.items():
        record = planner.record_of(entry)
        for message in _adjustments(entry, record):
            item = status_item(name, entry, "", message, "")
            yield DeclaredCorrection(name, item.cls, item.key, item.message, record.normal_at)


def _adjustments(entry: Entry, record: Record) -> Iterator[str]:
    for attribute, (declared, normal) in record.normal.items():
        if entry.target and entry.target.values.get(attribute) == declared:
            text = f"{attribute} is {format_value(normal)}, not the declared {format_value(declared)}"
            yield f"was adjusted by its controller: {text}"


def turn_warnings(name: str, entry: Entry, record: Record) -> list[str]:
    """Return how a resource that has passed its turn is not quite as declared."""
    messages = [record.note] if entry.declaration.tombstone else list(_adjustments(entry, record))
    return [f"resources/{source_name(name)} {message}" for message in messages if message]


def removal_item(
    name: str, tombstone: Declaration, entry: Entry | None, record: Record | None, obstacle: str
) -> DeclaredDifference:
    """Describe a pending removal. `obstacle` says why the rollout does not go on, if it does not."""
    cls, key, summary, error = tombstone.cls, key_text(tombstone.values), "is not removed yet", obstacle
    if entry and record and record.has_failed:
        error = record.describe_failure() if record.error or (record.phase == "given_up" and not record.owed) else ""
    elif entry and record and record.removed == entry.version and record.error:
        summary, error = "is removed, but on_change failed", record.error.removeprefix("on_change failed: ")
    elif entry and entry.wait and entry.wait.standing in ("failed", "unknown"):
        error = f"it {entry.wait}"
    elif entry and entry.standing in ("failed", "unknown"):
        error = entry.error.message if entry.error else entry.reason
    state, message = (NOT_REMOVED, f"{summary}: {error}") if error else (REMOVING, "is being removed")
    hint = f"see `covey cluster rollout status`; `covey resource keep {cls} {key}` gives up"
    return DeclaredDifference(source_name(name), cls, key, state, [], f"{cls} '{key}' {message}", hint)


def preview(before: ClassPlanner, after: ClassPlanner, observation: Observation) -> Iterator[DeclaredChange]:
    """Yield what the node would do if the declarations of `after` replaced those of `before`."""

    def row(name: str, entry: Entry, action: str, note: str) -> DeclaredChange:
        diffs = _text_diffs(entry, observation) if action in ("set", "skip") else {}
        return DeclaredChange(name, entry.declaration.cls, entry.key, action, note, diffs or UNSET)

    for name, entry in after.entries.items():
        found = after.assess(entry, observation)
        if found.action:
            unusable = after.secret_problem(entry, observation.secrets)
            note = "" if found.action == "define" else found.message.removeprefix("differs: ")
            yield row(name, entry, found.action, f"will fail: {unusable.message}" if unusable else note)
        elif found.state != "ok":
            note = f"{found.message}, but {found.obstacle}" if found.obstacle else found.message
            yield row(name, entry, "unknown" if found.state == "unknown" else "skip", f"it {note}")
    for name, entry in before.entries.items():
        if entry.target is not None and entry.id in after.names_by_id:
            continue
        if observation.problem and (entry.target is not None or name not in after.entries):
            yield row(name, entry, "unknown", f"it cannot be checked: {observation.problem}")
        elif entry.target is not None and observation.attributes(entry.id) is not None:
            record = after.records.get(entry.id)
            is_failed = record is not None and record.is_new and record.has_failed
            is_adopted = not (record and (record.is_created or record.is_new))
            yield replace(row(name, entry, "release", ""), is_failed=is_failed or UNSET, is_adopted=is_adopted or UNSET)


def _text_diffs(entry: Entry, observation: Observation) -> dict[str, list[str]]:
    """Return a diff for each long text that differs. A content is only a reference here, so it has none."""
    if entry.target is None or observation.description is None:
        return {}
    actual, diffs = observation.attributes(entry.id) or {}, {}
    for name, wanted in entry.target.values.items():
        found, attribute = actual.get(name), observation.description.attribute(name)
        is_text = isinstance(found, str) and attribute is not None and attribute.type == "string"
        if is_text and isinstance(wanted, str) and found != wanted and (is_long_text(found) or is_long_text(wanted)):
            diffs[name] = unified_diff(scrub(hide_private_keys(found)), hide_private_keys(wanted), MAX_NODE_DIFF_LINES)
    return diffs


def manual_change_warning(
    planner: ClassPlanner, observation: Observation, change: ChangeRequest, outcome: Row | ActionOutcome
) -> str:
    """Return the warning for an operator whose completed change conflicts with a declaration, or ""."""
    name = planner.names_by_id.get(outcome.id)
    if name is None or (target := (entry := planner.entries[name]).target) is None or not observation.description:
        return ""
    if entry.declaration.tombstone:
        return ""
    declared = [*target.values, *target.files]
    if change.what == "undefine":
        subject, consequence = "this resource", "define it again"
    else:
        if isinstance(outcome, ActionOutcome):
            action = observation.description.action(change.action)
            touched = set(action.effects if action else ())
        else:
            touched = {name for name, value in target.values.items() if outcome.attributes.get(name, value) != value}
            touched |= target.files.keys() & set(map(observation.description.current_name, change.values))
        if not (names := [name for name in dict.fromkeys(declared) if name in touched]):
            return ""
        subject, consequence = ", ".join(names), "restore what is declared"
    if entry.declaration.drift == "report":
        return f"the cluster file declares {subject} in resources/{name}, so `covey cluster drift` reports the change"
    return (
        f"the cluster file declares {subject} in resources/{name}, so covey will {consequence}; "
        "to keep the change, edit that entry and run `covey cluster apply`"
    )
