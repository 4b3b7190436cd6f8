"""Compares a resource with its declaration, and finds what may be done about a difference. Pure: no I/O.

A discovery shows an attribute of `type: content` as a content reference, or as a name that its controller has chosen:

- `FOUND_PREFIX` begins the name of any content that the controller has found on the host.
- `OUTDATED_PREFIX` begins it if the controller has made the content itself, as from a template, and the inputs or
  secrets have changed since. That is not drift.
- `EXPOSED_PREFIX` begins it if the controller has made the content, and other users can read its secrets. Setting the
  attribute to that same name protects the content without changing it.
"""

import shlex
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from covey.components.interfaces.fates import TEXTS, Cause
from covey.components.management.declared.model.declaration import Secrets, Target
from covey.components.management.declared.node.state.declared_class import DeclaredClass
from covey.components.management.declared.node.state.entries import (
    OUTSTANDING,
    Assessment,
    Entry,
    Observation,
    Obstacle,
)
from covey.components.management.declared.node.state.record import HALTED
from covey.components.management.declared.node.state.states import Changing
from covey.components.resources.rpc.failover_rules import ManagedResource, is_unit_class, unit_conflict
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.content import EXPOSED_PREFIX, FOUND_PREFIX, OUTDATED_PREFIX, is_content_reference
from covey.controllers.schema.key_notation import names_resource
from covey.controllers.schema.value_changes import MAX_WHOLE_TEXT_CHARACTERS, describe_change, format_visible

from .known_values import has_other_values

KEY_CHANGES = Obstacle("defining it again would create another copy", is_failure=True)
AMBIGUOUS = Obstacle("covey cannot tell which one is meant; remove the others in the backend", is_failure=True)
MAY_BE_NAMESAKE = Obstacle(
    f"{TEXTS[Cause.OTHER_OPTIONS]}; undefine it by hand to have the copy restored", is_failure=True
)
IS_HALTED = Obstacle(HALTED, is_failure=True)
DRIFT_IS_REPORTED = Obstacle("its declaration has `drift: report`")
AWAITS_TURN = Obstacle("a secret file has changed, so it waits for its turn in a rollout")

MATCHES = Assessment("ok")


def assess(declared: DeclaredClass, entry: Entry, observation: Observation) -> Assessment:
    """Compare a resource with its declaration."""
    if entry.invalid:
        return Assessment("invalid", entry.invalid)
    # The target and the description are missing only while the class is unavailable, and `problem` then says why.
    if observation.problem or entry.target is None or declared.description is None:
        return Assessment("unknown", f"cannot be checked: {observation.problem}")
    # A tombstone acts exactly once, since a resource that is defined later is another one.
    if entry.declaration.tombstone and declared.record_of(entry).removed == entry.version:
        return MATCHES
    if observation.is_outstanding(entry.id):
        return Assessment("unknown", f"cannot be checked: {OUTSTANDING}")
    if observation.is_in_doubt(entry.id):
        return Assessment("unknown", "seems to be gone, which is being confirmed for its class's `settle` time")
    if observation.is_duplicate(entry.id):
        return Assessment("different", "exists more than once", obstacle=AMBIGUOUS)
    actual = observation.attributes(entry.id)
    if entry.declaration.tombstone:
        return _assess_removal(declared, entry, actual)
    # Whether data return from a copy depends on the declared values.
    if entry.awaited and (actual is not None or declared.restores_deleted):
        return Assessment("unknown", entry.describe_awaited(), awaits_value=True)
    if declared.record_of(entry).is_restoring:
        return _assess_restoration(declared, entry, is_missing=actual is None)
    if actual is not None:
        return _assess_values(declared, entry, actual, observation)
    return _assess_absence(declared, entry, observation)


def _assess_absence(declared: DeclaredClass, entry: Entry, observation: Observation) -> Assessment:
    """Assess a declared resource that does not exist."""
    # An earlier `define` has created the resource under another key than the declared one.
    if key_change := declared.record_of(entry).key_change:
        return Assessment("missing", f"does not exist ({key_change})", obstacle=KEY_CHANGES)
    if obstacle := _find_obstacle(declared, entry, observation):
        return Assessment("missing", "does not exist", obstacle=obstacle)
    # A resource that covey has removed is declared anew, and has no earlier secrets to keep.
    if not declared.record_of(entry).removed and _must_wait_with_secrets(declared, entry, observation):
        return Assessment("missing", "does not exist", obstacle=AWAITS_TURN)
    return Assessment("missing", "does not exist", action="define")


def _assess_removal(declared: DeclaredClass, entry: Entry, actual: Mapping[str, Any] | None) -> Assessment:
    """Assess a tombstone. A missing resource is still to be "undefined", because its `on_change` must run."""
    is_missing = actual is None
    assessment = Assessment("missing" if is_missing else "different", "is not removed yet", action="undefine")
    if actual is not None and has_other_values(declared, entry, actual):
        return replace(assessment, has_other_values=True)
    step = declared.find_halted_step(entry)
    if step is None or (is_missing and step.has_unknown_outcome and not step.is_restoring):
        return assessment  # In the second case, a discovery has shown the outcome, and no further call is needed.
    return replace(assessment, message=f"is not removed ({step.problem})", action="", obstacle=IS_HALTED)


def _assess_restoration(declared: DeclaredClass, entry: Entry, *, is_missing: bool) -> Assessment:
    """Assess a declared resource whose restoration has not succeeded. Repeating that overwrites what there is."""
    assessment = Assessment("missing" if is_missing else "different", "has not been restored from its copy")
    if step := declared.find_halted_step(entry):
        return replace(assessment, message=f"{assessment.message} ({step.problem})", obstacle=IS_HALTED)
    if not is_missing and declared.has_had_other_options(declared.record_of(entry)):
        return replace(assessment, obstacle=MAY_BE_NAMESAKE)
    return replace(assessment, action="define")


def _assess_values(
    declared: DeclaredClass, entry: Entry, actual: Mapping[str, Any], observation: Observation
) -> Assessment:
    """Assess a resource that exists and has the attributes `actual`."""
    assert entry.target is not None
    # A discovery shows the `visible` differences. It never shows secrets, so those count as different until sent.
    visible = find_differences(declared, entry, actual)
    for name, reason in observation.discarded(entry.id).items():
        if name in entry.target.values:
            visible[name] = f"{name} is unknown ({reason})"
    checked = {name: holds for name, holds in observation.secrets_hold(entry.id).items() if name in entry.target.files}
    visible |= {name: f"{name} does not have the value that was set" for name in checked if checked[name] is False}
    # A restarted controller needs the secrets again in order to check them.
    lost = [name for name in checked if checked[name] is None and entry.declaration.drift != "report"]
    differences = dict(visible)
    for name in [*unsent_secrets(declared, entry, observation.secrets), *lost]:
        differences.setdefault(name, f"{name} is not known to match its file")
    if not differences:
        if unreadable := [name for name in entry.target.values if name not in actual]:
            return Assessment("unknown", f"has no known value of {', '.join(unreadable)}")
        return MATCHES

    writable = tuple(filter(declared.is_writable, differences))
    if not writable:
        return replace(_as_different(differences), obstacle=_explain_unwritable(declared, entry, differences))
    # A new run sends the secrets again. That is no change if the journal shows that their files are the same.
    is_first_sending = not visible and (entry.sent_secrets is None or bool(lost))
    is_resend = is_first_sending and declared.record_of(entry).secrets == entry.stamp(observation)
    is_refresh = all(str(actual.get(name)).startswith(OUTDATED_PREFIX) for name in differences)
    obstacle = _find_obstacle(declared, entry, observation, is_refresh)
    if visible and entry.applied and not (obstacle or is_refresh):
        # Whoever has changed the resource may also have changed the secrets that its controller cannot check.
        unchecked = [name for name in entry.target.files if name not in checked and name not in differences]
        writable += tuple(filter(declared.is_writable, unchecked))
    assessment = replace(
        _as_different(differences),
        attributes=writable,
        action="" if obstacle else "set",
        obstacle=obstacle,
        is_resend=is_resend,
        is_refresh=is_refresh,
    )
    if obstacle or not _must_wait_with_secrets(declared, entry, observation):
        return assessment
    repairable = {name: visible[name] for name in writable if name in visible}
    return _hold_secrets_back(assessment, entry.target, repairable, actual)


def _explain_unwritable(declared: DeclaredClass, entry: Entry, attributes: Collection[str]) -> Obstacle:
    """Return the obstacle to a difference in attributes that cannot be set, with its cause and the way out."""
    assert declared.description is not None
    parts = ["only a new resource can get that value"]
    referring = declared.assignment.referring.get(declared.names_by_id[entry.id], {})
    parts += [f"{name} follows {referring[name]}" for name in attributes if name in referring]
    command = f"covey resource undefine {entry.declaration.cls} {shlex.quote(entry.key)}"
    if not declared.description.cluster_scoped:
        command += f" --node {declared.node_name}"
    parts.append(f"`{command}` deletes this one with its data, and covey then creates it anew")
    return Obstacle("; ".join(parts), is_failure=True)


def _hold_secrets_back(
    assessment: Assessment, target: Target, visible: Mapping[str, str], actual: Mapping[str, Any]
) -> Assessment:
    """Reduce a change to the repair of drift, because its secrets wait for a turn. `visible` describes the differences.

    An edited content or sensitive value could only be repaired with the new secrets, so it waits for the turn too.
    """
    # An exposed content can be protected as it is, without the new secrets.
    exposed = {name: actual[name] for name in visible if str(actual.get(name)).startswith(EXPOSED_PREFIX)}
    drift = {}
    for name, text in visible.items():
        is_outdated = str(actual.get(name)).startswith(OUTDATED_PREFIX)
        may_need_secrets = is_outdated or name in target.files or is_content_reference(target.values.get(name))
        if name in exposed or not may_need_secrets:
            drift[name] = text
    if not drift:
        return replace(assessment, action="", obstacle=AWAITS_TURN)
    return replace(_as_different(drift), action="set", kept_contents=exposed)


def _as_different(differences: Mapping[str, str]) -> Assessment:
    """Return the assessment of a resource, given a description of each attribute that differs."""
    text = "; ".join(differences.values())
    return Assessment("different", f"differs: {text}", tuple(differences), differences=text)


def find_differences(declared: DeclaredClass, entry: Entry, actual: Mapping[str, Any]) -> dict[str, str]:
    """Describe each attribute that differs, or whose last change has not succeeded.

    A value does not differ if it is the controller's known normal form of the declared one. An attribute that a
    rollback has dropped is compared with the value that it had before it was declared.
    """
    assert entry.target is not None
    record = declared.record_of(entry)
    differences = {}
    for name, wanted in entry.target.values.items():
        if name not in actual or actual[name] == wanted:
            continue
        if not declared.is_normal_form(entry, name, wanted, actual[name]):
            differences[name] = _describe_difference(name, actual[name], wanted)
    for name, earlier in declared.values_to_give_back(entry).items():
        if name not in actual or actual[name] != earlier:
            differences[name] = _describe_giving_back(name, actual.get(name), earlier)
    if isinstance(record.state, Changing):
        for name in record.state.attributes:
            if name in entry.target.values or name in entry.target.files:
                differences.setdefault(name, f"{name} has not been set successfully")
    return differences


def _must_wait_with_secrets(declared: DeclaredClass, entry: Entry, observation: Observation) -> bool:
    """Return whether a declaration with `rollout:` has a changed secret file, and is not part of the node's turn."""
    if entry.declaration.rollout is None:
        return False
    # The present turn includes the declaration, so this is the time to apply its secrets.
    if declared.names_by_id[entry.id] in declared.guarded:
        return False
    if entry.used_secrets is not None:
        return entry.used_secrets != entry.read_secrets(observation)
    # This run has not seen the previous contents, so the modification times in the journal decide.
    recorded_stamp = declared.record_of(entry).secrets
    if not recorded_stamp or not entry.watched_files:
        return False  # The resource has had no secrets so far, or has none now.
    return recorded_stamp != entry.stamp(observation)


def unsent_secrets(declared: DeclaredClass, entry: Entry, secrets: Secrets) -> list[str]:
    """Return the writable attributes whose secret files have contents that the controller may not have."""
    if entry.target is None or not entry.target.files:
        return []
    files = {name: paths for name, paths in entry.target.files.items() if declared.is_writable(name)}
    sent = entry.sent_secrets
    if sent is not None:
        return [name for name, paths in files.items() if any(sent.get(path) != secrets.get(path) for path in paths)]
    # This run has sent nothing yet. With `drift: report`, what an earlier run has applied is not set again.
    if entry.applied and entry.declaration.drift == "report":
        return []
    return list(files)


def _find_obstacle(
    declared: DeclaredClass, entry: Entry, observation: Observation, is_refresh: bool = False
) -> Obstacle | None:
    """Return why a difference must be left alone, if it must.

    The obstacles are `drift: report` once the values have been applied, and a failover service that manages the
    resource and does not run on this node. `is_refresh` means that only outdated contents differ, which is not drift.
    """
    assert entry.target is not None and declared.description is not None
    if entry.applied and entry.declaration.drift == "report" and not is_refresh:
        return DRIFT_IS_REPORTED
    actual = observation.attributes(entry.id)
    # A systemd unit may be changed on any node, except for values that would start or stop one that failover manages.
    if is_unit_class(entry.declaration.cls):
        conflict = unit_conflict({**(actual or {}), **entry.target.key}, entry.target.values, observation.managed)
        return Obstacle(conflict) if conflict else None
    record = declared.record_of(entry)
    # A creation lasts until step 1 has succeeded, even if an interrupted try has left the resource in existence.
    is_being_defined = actual is None or record.is_being_defined
    for resource in observation.managed:
        if not names_resource(resource.key, entry.id, entry.target.key):
            continue
        if is_being_defined and _can_define_anywhere(declared.description, entry.target, resource):
            continue
        if reason := resource.why_not_running_on(declared.node_name):
            return Obstacle(f"the failover service {resource.service} {reason}")
    return None


def _can_define_anywhere(description: ClassDescription, target: Target, resource: ManagedResource) -> bool:
    """Return whether a failover service's resource may be created on a node that does not run the service.

    The service could not start where its resource is missing. But a declared value that the start or stop action also
    changes might start it on every node.
    """
    # A paused service, or one that a failed stop has blocked, is in the hands of an operator.
    if resource.state.paused or resource.state.blocked:
        return False
    actions = map(description.action, (resource.start_action, resource.stop_action))
    effects = {name for action in actions if action for name in action.effects}
    return effects.isdisjoint(target.values)


def _describe_giving_back(name: str, actual: Any, earlier: Any) -> str:
    """Say that a rollback gives an attribute its earlier value, and quote that, without secrets, if it is short."""
    if isinstance(actual, list | dict) and isinstance(earlier, list | dict):
        return f"{name} goes back to what covey has found: {describe_change(name, actual, earlier)}"
    text = format_visible(earlier)
    if str(earlier).startswith(FOUND_PREFIX) or len(text) > MAX_WHOLE_TEXT_CHARACTERS:
        return f"{name} goes back to what covey has found"
    return f"{name} goes back to {text}"


def _describe_difference(name: str, actual: Any, wanted: Any) -> str:
    """Say how an attribute differs, without quoting a content or a private key."""
    if str(actual).startswith(OUTDATED_PREFIX):
        return f"{name} now gives another result"
    if str(actual).startswith(EXPOSED_PREFIX):
        return f"{name} has a secret that all users can read"
    if is_content_reference(wanted) or str(actual).startswith(FOUND_PREFIX):
        return f"{name} is not as declared"
    return describe_change(name, actual, wanted)
