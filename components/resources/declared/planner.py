"""Compares one node's resources of a class with their declarations, and decides what to change. Pure: no I/O.

The planner never removes a resource. It acts only on a complete discovery that began after the declaration changed and
after the back-off from the previous attempt, because an older one may not show what exists now.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from ....config.known_secrets import scrub
from ....config.text_diff import differing_excerpts
from ....controllers.schema.classes import ClassDescription, resource_id
from ....controllers.schema.key_notation import key_text, names_resource
from ....controllers.schema.values import format_value
from ....errors import BadAttribute, CoveyError
from ..messages import ChangeRequest
from ..rpc.failover_rules import ManagedResource
from .declaration import Declaration, Secrets, Target, interpret, resolve

MAX_WHOLE_TEXT_CHARACTERS = 75
"""Of a longer text, a message quotes only the part that differs."""

ATTEMPT_MEMORY_SECONDS = 180.0
"""The back-off starts over after this long without an attempt. A success does not reset it, so that covey does not
fight at full speed with a program that keeps changing the resource."""


@dataclass(frozen=True)
class Observation:
    """What the node knows about a class.

    `problem` says why its resources are unknown, and `listed_at` is when the last successful discovery began.
    `attributes` returns those of a resource by id, without the ones that cannot be read, or None if it does not exist.
    """

    description: ClassDescription | None
    problem: str = ""
    listed_at: float = -math.inf
    attributes: Callable[[str], Mapping[str, Any] | None] = lambda _: None
    secrets: Secrets = field(default_factory=dict)
    managed: Sequence[ManagedResource] = ()


@dataclass(frozen=True)
class Assessment:
    """How a resource compares with its declaration. `action` is what may be done, and `obstacle` why nothing may."""

    state: Literal["ok", "missing", "different", "invalid", "unknown"]
    message: str = ""
    attributes: tuple[str, ...] = ()
    action: Literal["define", "set", ""] = ""
    obstacle: str = ""


@dataclass
class Entry:
    """A declaration, and this node's progress with it.

    `applied` means that the resource has matched it at some time, so that a difference is drift. `sent_secrets` has the
    file contents that the controller last accepted, since a discovery does not show them.
    """

    declaration: Declaration
    declared_at: float
    applied: bool = False
    sent_secrets: Secrets | None = None
    attempts: int = 0
    attempted_at: float = -math.inf
    retry_at: float = -math.inf
    error: CoveyError | None = None
    held: bool = False
    target: Target | None = None
    id: str = ""
    invalid: str = ""

    @property
    def key(self) -> str:
        """The resource's key as text, or "" if it is not known."""
        return key_text(self.target.key) if self.target else ""


@dataclass
class Work:
    """The declarations to act on now, the time after which a discovery must have begun, and when to plan again."""

    due: list[str] = field(default_factory=list)
    discover_since: float | None = None
    next_at: float | None = None


class ClassPlanner:
    """The declarations of one class that concern this node."""

    def __init__(self, node: int, node_name: str, backoff: Callable[[int], float]) -> None:
        self.entries: dict[str, Entry] = {}
        self.names_by_id: dict[str, str] = {}
        self._node = node
        self.node_name = node_name
        self._backoff = backoff
        self._description: ClassDescription | None = None

    def declare(self, now: float, declarations: Mapping[str, Declaration], applied: Mapping[str, str]) -> None:
        """Replace the declarations. `applied` has the digests of those that were applied in an earlier run."""
        before, self.entries = self.entries, {}
        for name, declaration in sorted(declarations.items()):
            if (entry := before.get(name)) is not None and entry.declaration.values == declaration.values:
                entry.declaration = declaration
            else:
                entry = Entry(declaration, now, applied=name in applied and applied[name] == declaration.digest)
            self.entries[name] = entry
        self._index()

    def start_over(self, now: float) -> None:
        """Ask for a new discovery, and end the back-off."""
        for entry in self.entries.values():
            entry.declared_at, entry.retry_at, entry.attempts = now, -math.inf, 0

    def describe(self, description: ClassDescription | None) -> None:
        """Interpret the declarations for this version of the class."""
        if description is not self._description:
            self._description = description
            for entry in self.entries.values():
                entry.target = None
            self._index()

    def secret_files(self) -> set[str]:
        """Return the paths that an observation must have in `secrets`."""
        return {path for entry in self.entries.values() for path in _paths(entry)}

    def plan(self, now: float, observation: Observation) -> Work:
        """Decide what to do next."""
        work = Work()
        if observation.problem:
            return work
        for name, entry in self.entries.items():
            assessment = self.assess(entry, observation)
            if entry.held and assessment.action:  # Failover may have started the resource since the last discovery.
                entry.retry_at = max(entry.retry_at, now)
            entry.held = bool(assessment.obstacle)
            not_before = max(entry.declared_at, entry.retry_at) if assessment.action else entry.declared_at
            if not_before > now:
                work.next_at = not_before if work.next_at is None else min(work.next_at, not_before)
            elif observation.listed_at < not_before:
                work.discover_since = max(not_before, -math.inf if work.discover_since is None else work.discover_since)
            elif assessment.action:
                work.due.append(name)
            elif assessment.state == "ok":
                entry.applied, entry.error = True, None
        return work

    def assess(self, entry: Entry, observation: Observation) -> Assessment:
        """Compare a resource with its declaration."""
        if entry.invalid:
            return Assessment("invalid", entry.invalid)
        if observation.problem or entry.target is None or self._description is None:
            return Assessment("unknown", f"cannot be checked: {observation.problem}")
        actual = observation.attributes(entry.id)
        if actual is None:
            obstacle = self._obstacle(entry, observation)
            return Assessment("missing", "does not exist", (), "" if obstacle else "define", obstacle)
        wanted = entry.target.values
        differences = {
            name: _describe_difference(name, actual[name], value)
            for name, value in wanted.items()
            if name in actual and actual[name] != value
        }
        for name in self._unsent_secrets(entry, observation.secrets):
            differences.setdefault(name, f"{name} has not been set from its file")
        if not differences:
            unreadable = ", ".join(name for name in wanted if name not in actual)
            return Assessment("unknown", f"has no known value of {unreadable}") if unreadable else Assessment("ok")
        message = "differs: " + "; ".join(differences.values())
        writable = tuple(name for name in differences if self._is_writable(name))
        if not writable:
            return Assessment("different", message, tuple(differences), "", "only a new resource can get that value")
        obstacle = self._obstacle(entry, observation)
        return Assessment("different", message, writable, "" if obstacle else "set", obstacle)

    def change(self, entry: Entry, assessment: Assessment, secrets: Secrets) -> ChangeRequest:
        """Return the request for an assessment's action. Raises CoveyError if a secret file cannot be used."""
        assert self._description is not None
        cls, values = entry.declaration.cls, resolve(self._description, entry.declaration.values, secrets)
        if assessment.action == "define":
            return ChangeRequest("define", cls, "", values)
        return ChangeRequest("set", cls, entry.id, {name: values[name] for name in assessment.attributes})

    def record_attempt(self, now: float, entry: Entry, secrets: Secrets, error: CoveyError | None) -> None:
        """Note the outcome of a change. Retries fall on whole seconds, so that many share one discovery."""
        entry.attempts = entry.attempts + 1 if now - entry.attempted_at < ATTEMPT_MEMORY_SECONDS else 1
        entry.attempted_at, entry.error = now, error
        entry.retry_at = math.ceil(now + self._backoff(entry.attempts))
        if error is None:
            entry.applied, entry.sent_secrets = True, {path: secrets.get(path, "") for path in _paths(entry)}

    def secret_problem(self, entry: Entry, secrets: Secrets) -> str:
        """Return why a secret file of a declaration cannot be used, or ""."""
        try:
            if self._description is not None and _paths(entry):
                resolve(self._description, entry.declaration.values, secrets)
        except CoveyError as error:
            return error.message
        return ""

    def forget_secrets(self, resource_id: str) -> None:
        """Note that somebody else may have replaced the sensitive values of a resource."""
        self.entries[self.names_by_id[resource_id]].sent_secrets = {}

    def applied_digests(self) -> dict[str, str]:
        """Return what must outlast this run: the applied declarations whose drift is only reported."""
        return {
            name: entry.declaration.digest
            for name, entry in self.entries.items()
            if entry.applied and entry.declaration.drift == "report"
        }

    def _index(self) -> None:
        self.names_by_id = {}
        for name, entry in self.entries.items():
            entry.invalid = ""
            if self._description is None:
                continue
            try:
                if entry.target is None:
                    entry.target = interpret(self._description, entry.declaration.values)
                    entry.id = resource_id(self._node, entry.target.key)
            except BadAttribute as error:
                entry.invalid = f"does not fit this node's class: {error.message}"
                continue
            if (first := self.names_by_id.setdefault(entry.id, name)) != name:
                entry.invalid = f"is also declared as {first}"

    def _is_writable(self, name: str) -> bool:
        attribute = self._description.attribute(name) if self._description else None
        return attribute is not None and attribute.writable

    def _unsent_secrets(self, entry: Entry, secrets: Secrets) -> list[str]:
        """Return the writable attributes whose files have contents that the controller may not have."""
        sent = entry.sent_secrets
        if entry.target is None or (sent is None and entry.applied and entry.declaration.drift == "report"):
            return []
        return [
            name
            for name, paths in entry.target.files.items()
            if self._is_writable(name) and (sent is None or any(sent.get(path) != secrets.get(path) for path in paths))
        ]

    def _obstacle(self, entry: Entry, observation: Observation) -> str:
        """Return why a difference must be left alone, or ""."""
        assert entry.target is not None
        if entry.applied and entry.declaration.drift == "report":
            return "its declaration has `drift: report`"
        for resource in observation.managed:
            if names_resource(resource.key, entry.id, entry.target.key) and (
                reason := resource.why_not_running_on(self.node_name)
            ):
                return f"the failover service {resource.service} {reason}"
        return ""


def _paths(entry: Entry) -> list[str]:
    return [path for paths in entry.target.files.values() for path in paths] if entry.target else []


def _describe_difference(name: str, actual: Any, wanted: Any) -> str:
    if isinstance(wanted, list | dict):
        return f"{name} is not as declared"
    if (
        isinstance(actual, str)
        and isinstance(wanted, str)
        and max(len(actual), len(wanted)) > MAX_WHOLE_TEXT_CHARACTERS
    ):
        return "{} has {!r}, not {!r}".format(name, *differing_excerpts(scrub(actual), wanted))
    return f"{name} is {format_value(actual)}, not {format_value(wanted)}"
