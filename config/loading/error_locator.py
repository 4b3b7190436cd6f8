"""Map pydantic errors to source positions.

Each position gets one finding. A misspelled key suppresses the corresponding missing-key error, and only the
best-matching branches of a union are reported.
"""

from __future__ import annotations

from typing import Literal, NamedTuple, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from ..suggestions import closest_match
from . import error_messages
from .expected_types import Expected
from .findings import Finding, Position, Severity, Source
from .fixes import Fix, Repair, Span
from .model_fields import fields_at, home_of
from .yaml_tree import Scalar, Section, Sequence, Tree, child_of, entry, subtree


class Problem(NamedTuple):
    """An error from a cross-field check. `within` narrows it to an (offset, length) inside a string."""

    path: error_messages.Path
    code: str
    message: str
    hint: str = ""
    severity: Severity = "error"
    at_key: bool = False
    repair: Repair | None = None
    within: tuple[int, int] | None = None


class Part(NamedTuple):
    """A subtree to validate against its own model."""

    path: error_messages.Path
    model: type[BaseModel]


class _Step(NamedTuple):
    """A pydantic error with its path in the file and the union branches taken."""

    error: ErrorDetails
    path: error_messages.Path
    branches: dict[error_messages.Path, str]
    at_key: bool


class ErrorLocator:
    """Collects the findings of one file."""

    def __init__(self, source: Source, model: type[BaseModel], root: Tree, findings: list[Finding]) -> None:
        self.source = source
        self.model = model
        self.root = root
        self.findings = findings
        self.taken = {(finding.line, finding.column) for finding in findings}
        self.expected: list[Expected] = []
        self._parts: list[Part] = []

    def add(self, found: list[ErrorDetails]) -> None:
        steps = _best_branches([self._step(error) for error in found])
        unknown = [step for step in steps if step.error["type"] == "extra_forbidden"]
        meant = {self._unknown_key(step) for step in unknown}
        wanted: dict[error_messages.Path, list[str]] = {}
        for step in steps:
            if step.error["type"] == "missing":
                self._missing(step, meant)
            elif step.error["type"] != "extra_forbidden":
                self._value(step, wanted)

    def part(self, part: Part, found: list[ErrorDetails]) -> None:
        """Add the errors of a part's own model."""
        self._parts.append(part)
        self.add([{**error, "loc": (*part.path, *error["loc"])} for error in found])

    def problem(self, problem: Problem) -> None:
        """Add a problem unless its position already has a finding."""
        found = self._tree(problem.path)
        if not _is_broken(found):
            place = self._place(problem.path, problem.at_key)
            if problem.within is not None and isinstance(found, Scalar):
                place = self._part_of(found, *problem.within)
            fix = self._fix(problem.path, problem.at_key, problem.repair)
            self._report(place, problem.code, problem.message, problem.hint, problem.severity, fix)

    def _part_of(self, found: Scalar, at: int, width: int) -> Position:
        """Return the place of a part of a text; of all of it, where the file writes it otherwise or on more lines."""
        line = self.source.line(found.place.line)
        begin = line.find(str(found.value), found.place.column - 1)
        return found.place if begin < 0 else Position(found.place.line, begin + 1 + at, width)

    def _report(
        self,
        place: Position,
        code: str,
        message: str,
        hint: str,
        severity: Severity = "error",
        fix: Fix | None = None,
    ) -> None:
        if place[:2] in self.taken:
            return
        self.taken.add(place[:2])
        self.findings.append(self.source.finding(code, place, message, hint, severity, fix))

    def _fix(self, path: error_messages.Path, at_key: bool, repair: Repair | None) -> Fix | None:
        """Return the edit that a repair means for the value at a path, its key, its section or its whole entry."""
        around, found = self._tree(path[:-1]), self._tree(path)
        if repair is None or found is None:
            return None
        key = around.keys.get(str(path[-1])) if isinstance(around, Section) and path else None
        if repair.how == "drop":
            span = entry(key, found.place) if key is not None else self._item(found)
        else:
            span = key.span if key is not None and at_key and repair.how == "write" else found.place.span
        return self.source.fix(repair, span)

    def _item(self, found: Tree) -> Span | None:
        """Return the span of an item of a list, with the dash that stands before it."""
        if found.place.span is None:
            return None
        start, end = found.place.span
        before = self.source.text[:start].rstrip(" ")
        return (len(before) - 1 if before.endswith("-") else start), end

    def _step(self, error: ErrorDetails) -> _Step:
        """Resolve pydantic's path: keys and positions that are in the tree stay, names of branches go."""
        tree: Tree | None = self.root
        path: error_messages.Path = ()
        branches: dict[error_messages.Path, str] = {}
        parts = list(error["loc"])
        at_key = bool(parts) and parts[-1] == "[key]"
        parts = parts[:-1] if at_key else parts
        for position, part in enumerate(parts):
            last = position == len(parts) - 1
            child = child_of(tree, part)
            if child is not None or (last and error["type"] == "missing"):
                tree = child
                path = (*path, part)
            else:
                branches[path] = str(part)
        at = error.get("ctx", {}).get("at", ())
        return _Step(error, (*path, *at), branches, at_key or bool(error.get("ctx", {}).get("key")))

    def _unknown_key(self, step: _Step) -> error_messages.Path | None:
        """Report an unknown key; return the path of the key that was meant, if one is near."""
        key, parent = str(step.path[-1]), step.path[:-1]
        section = self._tree(parent)
        allowed = set(self._fields(parent))
        present = set(section.items) if isinstance(section, Section) else set()
        words = error_messages.unknown_key(key, parent, allowed, present, home_of(key, self.model))
        fix = self._fix(step.path, True, words.repair)
        self._report(self._place(step.path, at_key=True), words.code, words.message, words.hint, fix=fix)
        near = closest_match(key, allowed - present)
        return (*parent, near) if near else None

    def _fields(self, path: error_messages.Path) -> dict[str, FieldInfo]:
        """Return the fields allowed at a path, by the model of the part that it is in."""
        for part in self._parts:
            if path[: len(part.path)] == part.path:
                return fields_at(part.model, path[len(part.path) :])
        return fields_at(self.model, path)

    def _missing(self, step: _Step, meant: set[error_messages.Path | None]) -> None:
        parent = step.path[:-1]
        section = self._tree(parent)
        if isinstance(step.path[-1], int):
            self._report(
                self._place(parent, False), "bad_length", f"{error_messages.where(parent)} has too few items", ""
            )
            return
        if step.path in meant or (isinstance(section, Section) and section.incomplete):
            return
        key = str(step.path[-1])
        field = self._fields(parent).get(key)
        example = error_messages.as_yaml(field.examples[0]) if field is not None and field.examples else "…"
        hint = f"write {key}: {example}"
        repair = Repair(f"{key}: {example}", sure=field is not None and _is_constant(field), how="add")
        # Several keys may be missing in one section and share its place, so it does not count as taken.
        place = self._place(parent, at_key=True)
        message = f"{error_messages.where(parent)} is missing '{key}'"
        fix = self._fix(parent, False, repair) if "…" not in example else None
        self.findings.append(self.source.finding("missing", place, message, hint, fix=fix))

    def _value(self, step: _Step, wanted: dict[error_messages.Path, list[str]]) -> None:
        found = self._tree(step.path)
        if _is_broken(found) or _only_seems_short(step.error, found):
            return
        if not step.at_key:
            self.expected.append(Expected(step.path, error_messages.wanted_kind(step.error)))
        words = error_messages.in_words(step.error, step.path, found)
        place = self._place(step.path, step.at_key)
        if words.wanted and wanted.get(step.path):
            # The branches of a union want different things of one value: say them all in one finding.
            kinds = wanted[step.path]
            if words.wanted not in kinds:
                kinds.append(words.wanted)
                words = error_messages.wrong_type(error_messages.where(step.path), " or ".join(kinds), found)
                self.findings = [old for old in self.findings if (old.line, old.column) != place[:2]]
                self.taken.discard(place[:2])
        elif words.wanted and place[:2] not in self.taken:
            wanted[step.path] = [words.wanted]
        if words.repair is None and not step.at_key:
            words = self._exemplified(words, step.path)
        fix = self._fix(step.path, step.at_key, words.repair)
        self._report(place, words.code, words.message, words.hint, fix=fix)

    def _exemplified(self, words: error_messages.ErrorText, path: error_messages.Path) -> error_messages.ErrorText:
        """Propose the example of the field, or what holds without it, where nothing better is known."""
        field = self._fields(path[:-1]).get(str(path[-1])) if path else None
        if field is None or not (field.examples or isinstance(field.default, (str, int, float))):
            return words
        if words.hint and not words.hint.startswith("allowed:"):
            return words
        example = error_messages.as_yaml(field.examples[0] if field.examples else field.default)
        return words._replace(hint=words.hint or f"for example {example}", repair=Repair(example))

    def _tree(self, path: error_messages.Path) -> Tree | None:
        return subtree(self.root, path)

    def _place(self, path: error_messages.Path, at_key: bool) -> Position:
        """Return the place of a value, or of its key; of the nearest thing around it if it is not there."""
        tree: Tree = self.root
        key: Position | None = None
        for part in path:
            child = child_of(tree, part)
            if child is None:
                break
            key = tree.keys.get(str(part)) if isinstance(tree, Section) else None
            tree = child
        if at_key and key is not None:
            return key
        return tree.place


def _is_constant(field: FieldInfo) -> bool:
    """Say whether only one value is allowed."""
    return get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1


def _is_broken(found: Tree | None) -> bool:
    return isinstance(found, Scalar) and found.broken


def _only_seems_short(error: ErrorDetails, found: Tree | None) -> bool:
    """Say whether a list is long enough after all: pydantic counts only the items that are right."""
    least = error.get("ctx", {}).get("min_length", 0)
    return error["type"] == "too_short" and isinstance(found, Sequence) and len(found.items) >= least


def _best_branches(steps: list[_Step]) -> list[_Step]:
    """Of each union keep the branches of the right kind with the fewest errors; all, if none is of the right kind."""
    points = {point for step in steps for point in step.branches}
    for point in sorted(points, key=lambda path: (-len(path), str(path))):
        errors: dict[str, int] = {}
        unfit: set[str] = set()
        for step in steps:
            if point in step.branches:
                branch = step.branches[point]
                errors[branch] = errors.get(branch, 0) + 1
                if step.path == point and error_messages.is_mismatch(step.error["type"]):
                    unfit.add(branch)
        fit = {branch: number for branch, number in errors.items() if branch not in unfit}
        if fit:
            best = min(fit.values())
            steps = [
                step
                for step in steps
                if fit.get(step.branches.get(point, ""), best) == best and step.branches.get(point) not in unfit
            ]
    return steps
