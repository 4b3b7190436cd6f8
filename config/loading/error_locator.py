"""Map pydantic errors to source positions.

Each position gets one finding. A misspelled key suppresses the corresponding missing-key error, and only the
best-matching branches of a union are reported.
"""

from typing import Literal, NamedTuple, get_args, get_origin

from covey.config.hints.suggestions import closest_match
from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from . import error_messages
from .conditional_defaults import ConditionalDefaults
from .expected_types import Expected
from .findings import Finding, Position, Problem, Severity, Source
from .fixes import Fix, Repair, Span
from .model_fields import fields_at, section_allowing
from .yaml_tree import Scalar, Section, Sequence, Tree, child_of, entry_span, subtree


class Part(NamedTuple):
    """A subtree to validate against its own model. A `partial` one may omit required keys."""

    path: error_messages.Path
    model: type[BaseModel]
    partial: bool = False


class _LocatedError(NamedTuple):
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
        self.reported = {(finding.line, finding.column, finding.severity) for finding in findings}
        self.expected: list[Expected] = []
        self._parts: list[Part] = []

    def add(self, errors: list[ErrorDetails]) -> None:
        located_errors = _select_best_branches([self._locate(error) for error in errors])
        unknown = [located for located in located_errors if located.error["type"] == "extra_forbidden"]
        intended_keys = {self._report_unknown_key(located) for located in unknown}
        expected_types: dict[error_messages.Path, list[str]] = {}
        for located in located_errors:
            if located.error["type"] == "missing":
                self._report_missing(located, intended_keys)
            elif located.error["type"] != "extra_forbidden":
                self._report_invalid_value(located, expected_types)

    def add_part(self, part: Part, node: list[ErrorDetails]) -> None:
        """Add the errors of a part's own model."""
        self._parts.append(part)
        self.add([{**error, "loc": (*part.path, *error["loc"])} for error in node])

    def add_problem(self, problem: Problem) -> None:
        """Add a problem unless its position already has a finding that is as severe."""
        node = self._subtree(problem.path)
        if not _is_broken(node):
            position = self._position_of(problem.path, problem.at_key)
            if problem.within is not None and isinstance(node, Scalar):
                position = self._substring_position(node, *problem.within)
            fix = self._to_fix(problem.path, problem.at_key, problem.repair)
            self._report(position, problem.code, problem.message, problem.hint, problem.severity, fix)

    def _substring_position(self, node: Scalar, offset: int, width: int) -> Position:
        """Return the position of a substring, or of the whole value if it is escaped or spans several lines."""
        line = self.source.line(node.position.line)
        begin = line.find(str(node.value), node.position.column - 1)
        return node.position if begin < 0 else Position(node.position.line, begin + 1 + offset, width)

    def _report(
        self,
        position: Position,
        code: str,
        message: str,
        hint: str,
        severity: Severity = "error",
        fix: Fix | None = None,
    ) -> None:
        if self._has_error(position) or (*position[:2], severity) in self.reported:
            return
        self.reported.add((*position[:2], severity))
        self.findings.append(self.source.finding(code, position, message, hint, severity, fix))

    def _has_error(self, position: Position) -> bool:
        return (*position[:2], "error") in self.reported

    def _to_fix(self, path: error_messages.Path, at_key: bool, repair: Repair | None) -> Fix | None:
        """Convert a repair to an edit of the value at a path, or of its key, its mapping or its whole entry."""
        parent, node = self._subtree(path[:-1]), self._subtree(path)
        if repair is None or node is None:
            return None
        key = parent.keys.get(str(path[-1])) if isinstance(parent, Section) and path else None
        if repair.how == "drop":
            span = entry_span(key, node.position) if key is not None else self._item_span(node)
        else:
            span = key.span if key is not None and at_key and repair.how == "write" else node.position.span
        return self.source.fix(repair, span)

    def _item_span(self, node: Tree) -> Span | None:
        """Return the span of a list item, including its dash."""
        if node.position.span is None:
            return None
        start, end = node.position.span
        before = self.source.text[:start].rstrip(" ")
        return (len(before) - 1 if before.endswith("-") else start), end

    def _locate(self, error: ErrorDetails) -> _LocatedError:
        """Convert pydantic's location to a path in the file, separating out the names of union branches."""
        tree: Tree | None = self.root
        path: error_messages.Path = ()
        branches: dict[error_messages.Path, str] = {}
        parts = list(error["loc"])
        at_key = bool(parts) and parts[-1] == "[key]"
        parts = parts[:-1] if at_key else parts
        for index, part in enumerate(parts):
            is_last = index == len(parts) - 1
            child = child_of(tree, part)
            if child is not None or (is_last and error["type"] == "missing"):
                tree = child
                path = (*path, part)
            else:
                branches[path] = str(part)
        inner_path = error.get("ctx", {}).get("at", ())
        return _LocatedError(error, (*path, *inner_path), branches, at_key or bool(error.get("ctx", {}).get("key")))

    def _report_unknown_key(self, located: _LocatedError) -> error_messages.Path | None:
        """Report an unknown key, and return the path of a similar valid key if there is one."""
        key, parent = str(located.path[-1]), located.path[:-1]
        section = self._subtree(parent)
        allowed = self._fields_at(parent)
        present = {name for name in allowed if isinstance(section, Section) and name in section.items}
        text = error_messages.unknown_key(key, parent, allowed, present, section_allowing(key, self.model))
        fix = self._to_fix(located.path, True, text.repair)
        self._report(self._position_of(located.path, at_key=True), text.code, text.message, text.hint, fix=fix)
        similar = closest_match(key, set(allowed) - present)
        return (*parent, similar) if similar else None

    def _fields_at(self, path: error_messages.Path) -> dict[str, FieldInfo]:
        """Return the fields allowed at a path, using the model of the enclosing `Part` if there is one."""
        for part in self._parts:
            if path[: len(part.path)] == part.path:
                return fields_at(part.model, path[len(part.path) :])
        return fields_at(self.model, path)

    def _report_missing(self, located: _LocatedError, intended_keys: set[error_messages.Path | None]) -> None:
        parent = located.path[:-1]
        section = self._subtree(parent)
        if isinstance(located.path[-1], int):
            self._report(
                self._position_of(parent, False),
                "bad_length",
                f"{error_messages.format_path(parent)} has too few items",
                "",
            )
            return
        if located.path in intended_keys or (isinstance(section, Section) and section.incomplete):
            return
        key = str(located.path[-1])
        field = self._fields_at(parent).get(key)
        example = error_messages.as_yaml(field.examples[0]) if field is not None and field.examples else "…"
        hint = f"write {key}: {example}"
        if issubclass(self.model, ConditionalDefaults) and (edit := self.model.suggest_default(located.path)):
            hint = f"{edit}, or {hint}"
        repair = Repair(f"{key}: {example}", sure=field is not None and _is_constant(field), how="add")
        # Several missing keys can share their mapping's position, so it is not marked as reported.
        position = self._position_of(parent, at_key=True)
        message = f"{error_messages.format_path(parent)} is missing '{key}'"
        fix = self._to_fix(parent, False, repair) if "…" not in example else None
        self.findings.append(self.source.finding("missing", position, message, hint, fix=fix))

    def _report_invalid_value(
        self, located: _LocatedError, expected_types: dict[error_messages.Path, list[str]]
    ) -> None:
        node = self._subtree(located.path)
        if _is_broken(node) or _is_long_enough(located.error, node):
            return
        if not located.at_key:
            self.expected.append(Expected(located.path, error_messages.expected_type(located.error)))
        text = error_messages.describe_error(located.error, located.path, node)
        position = self._position_of(located.path, located.at_key)
        if text.expected_type and expected_types.get(located.path):
            # Each branch of a union expects another type. List them all in one finding.
            kinds = expected_types[located.path]
            if text.expected_type not in kinds:
                kinds.append(text.expected_type)
                text = error_messages.wrong_type(error_messages.format_path(located.path), " or ".join(kinds), node)
                self.findings = [old for old in self.findings if (old.line, old.column) != position[:2]]
                self.reported.discard((*position[:2], "error"))
        elif text.expected_type and not self._has_error(position):
            expected_types[located.path] = [text.expected_type]
        if text.repair is None and not located.at_key:
            text = self._with_example(text, located.path)
        fix = self._to_fix(located.path, located.at_key, text.repair)
        self._report(position, text.code, text.message, text.hint, fix=fix)

    def _with_example(self, text: error_messages.ErrorText, path: error_messages.Path) -> error_messages.ErrorText:
        """Suggest the field's example or default, unless the error already has a more specific hint."""
        field = self._fields_at(path[:-1]).get(str(path[-1])) if path else None
        if field is None or not (field.examples or isinstance(field.default, (str, int, float))):
            return text
        if text.hint and not text.hint.startswith("allowed:"):
            return text
        example = error_messages.as_yaml(field.examples[0] if field.examples else field.default)
        return text._replace(hint=text.hint or f"for example {example}", repair=Repair(example))

    def _subtree(self, path: error_messages.Path) -> Tree | None:
        return subtree(self.root, path)

    def _position_of(self, path: error_messages.Path, at_key: bool) -> Position:
        """Return the position of a value or its key. For a missing value, that of its closest ancestor."""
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
        return tree.position


def _is_constant(field: FieldInfo) -> bool:
    """Whether the field allows exactly one value."""
    return get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1


def _is_broken(node: Tree | None) -> bool:
    return isinstance(node, Scalar) and node.broken


def _is_long_enough(error: ErrorDetails, node: Tree | None) -> bool:
    """Whether a `too_short` error is spurious, because pydantic counts only the valid items."""
    min_length = error.get("ctx", {}).get("min_length", 0)
    return error["type"] == "too_short" and isinstance(node, Sequence) and len(node.items) >= min_length


def _select_best_branches(located_errors: list[_LocatedError]) -> list[_LocatedError]:
    """For each union, keep the branches of a matching type that have the fewest errors, or all if none matches."""
    unions = {union for located in located_errors for union in located.branches}
    for union in sorted(unions, key=lambda path: (-len(path), str(path))):
        error_counts: dict[str, int] = {}
        mismatched: set[str] = set()
        for located in located_errors:
            if union in located.branches:
                branch = located.branches[union]
                error_counts[branch] = error_counts.get(branch, 0) + 1
                if located.path == union and error_messages.is_mismatch(located.error["type"]):
                    mismatched.add(branch)
        matching = {branch: count for branch, count in error_counts.items() if branch not in mismatched}
        if matching:
            best = min(matching.values())
            located_errors = [
                located
                for located in located_errors
                if matching.get(located.branches.get(union, ""), best) == best
                and located.branches.get(union) not in mismatched
            ]
    return located_errors
