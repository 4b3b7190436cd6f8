"""Parse YAML into a tree with source positions. Invalid input produces findings, never exceptions.

A file is one document of bounded size and depth with unique string keys. Anchors, aliases and merge keys are
supported; tags are not. An invalid value becomes a null marked `broken`, so that it is reported only once.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from yaml.composer import Composer
from yaml.error import Mark, MarkedYAMLError, YAMLError
from yaml.nodes import CollectionNode, MappingNode, Node, ScalarNode, SequenceNode
from yaml.parser import Parser
from yaml.reader import Reader
from yaml.resolver import BaseResolver
from yaml.scanner import Scanner

from .findings import Finding, Position, Source, quoted
from .fixes import DROP, Repair, Span
from .yaml_errors import syntax_finding
from .yaml_scalars import ScalarValue, resolve, substitute
from .yaml_text import encoding_of, without_idle_tabs

MAX_BYTES = 256 * 1024
MAX_DEPTH = 32
MAX_NODES = 50_000
MAX_EXPANSION = 16 * 1024 * 1024
"""Characters that aliases may add to the largest file."""


class Limits(NamedTuple):
    """Limits on the size of a file."""

    bytes: int = MAX_BYTES
    depth: int = MAX_DEPTH
    nodes: int = MAX_NODES


LIMITS = Limits()

_UNPRINTABLE = re.compile(
    "[^\t\n\r\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]",
)
_INK = re.compile(r"[^\n\r\x85\u2028\u2029]")
_SURROGATE = re.compile("[\ud800-\udfff]")
_COLON = re.compile(r"[ \t]*:")
_TAG = re.compile(r"![^\s,\[\]{}]*[ \t]*")


@dataclass(frozen=True, slots=True)
class Scalar:
    """A scalar value. `written` is its text after variable expansion."""

    place: Position
    value: ScalarValue
    written: str = ""
    quoted: bool = False
    broken: bool = False


@dataclass(frozen=True, slots=True)
class Sequence:
    """A list."""

    place: Position
    items: list[Tree]


@dataclass(frozen=True, slots=True)
class Section:
    """A mapping in file order. `incomplete` means that invalid keys were reported and dropped."""

    place: Position
    items: dict[str, Tree] = field(default_factory=dict)
    keys: dict[str, Position] = field(default_factory=dict)
    incomplete: bool = False


Tree = Scalar | Sequence | Section


def plain(tree: Tree) -> Any:
    """Convert a tree to plain Python data."""
    if isinstance(tree, Section):
        return {key: plain(item) for key, item in tree.items.items()}
    if isinstance(tree, Sequence):
        return [plain(item) for item in tree.items]
    return tree.value


def child_of(tree: Tree | None, part: str | int) -> Tree | None:
    """Return the value of a key or the item at a position, or None."""
    if isinstance(tree, Section):
        return tree.items.get(str(part))
    if isinstance(tree, Sequence) and isinstance(part, int) and part < len(tree.items):
        return tree.items[part]
    return None


def subtree(root: Tree, path: tuple[str | int, ...]) -> Tree | None:
    """Return what is at a path, or None."""
    tree: Tree | None = root
    for part in path:
        tree = child_of(tree, part)
    return tree


def put(root: Tree, path: tuple[str | int, ...], new: Tree) -> None:
    """Replace what is at a path below the root."""
    parent = subtree(root, path[:-1])
    if isinstance(parent, Section):
        parent.items[str(path[-1])] = new
    elif isinstance(parent, Sequence):
        parent.items[int(path[-1])] = new


def parse(
    data: bytes, source: Source, env: Mapping[str, str] | None, limits: Limits = LIMITS, file: str = ""
) -> tuple[Tree | None, list[Finding]]:
    """Parse a file and return its tree (None if unparsable) and findings.

    If `env` is None, variables are not expanded. If `file` is given, the text is appended to `source` under that name.
    """
    mark, encoding = encoding_of(data)
    body = data.removeprefix(mark)
    text, at = body.decode(encoding, "replace"), 0
    if file:
        at = source.join(text, file)
    else:
        source.text = text
    if len(data) > limits.bytes:
        message = f"the file is larger than {limits.bytes // 1024} KiB"
        return None, [source.finding("too_large", source.place(at), message)]
    try:
        body.decode(encoding)
    except UnicodeDecodeError as error:
        place = source.place(at + len(body[: error.start].decode(encoding, "replace")))
        return None, [source.finding("not_text", place, "the file is not UTF-8 text", "save it as UTF-8")]
    strange = _UNPRINTABLE.search(text)
    if strange:
        name = f"U+{ord(strange.group()):04X}"
        message = f"the character {name} is not allowed in YAML"
        hint = "if the file is UTF-16, save it as UTF-8" if strange.group() == "\0" else ""
        return None, [source.finding("not_text", source.place(at + strange.start()), message, hint)]
    above = _INK.sub(" ", source.text[:at])  # blanks: so all places are those in the joined text
    found: tuple[Tree | None, list[Finding]] = (None, [])
    text = without_idle_tabs(text)
    for loader in _LOADERS:
        found = _Builder(source, env, limits).build(loader, above + text)
        if found[0] is not None:
            break
    return found


class _LimitExceeded(Exception):
    """Aborts parsing when a limit is exceeded."""

    def __init__(self, finding: Finding) -> None:
        self.finding = finding


class _Loader(Composer, BaseResolver):
    """A PyYAML composer that limits depth and reports explicit tags."""

    peek_event: Callable[[], Any]

    def __init__(
        self, text: str, deepest: int, found_tag: Callable[[Mark], None], too_deep: Callable[[Mark], None]
    ) -> None:
        self.begin(text)
        Composer.__init__(self)
        BaseResolver.__init__(self)
        self.depth = 0
        self.deepest = deepest
        self.found_tag = found_tag
        self.too_deep = too_deep

    def compose_node(self, parent: Node | None, index: Any) -> Any:
        event = self.peek_event()
        if self.depth >= self.deepest:
            self.too_deep(event.start_mark)
        if getattr(event, "tag", None) is not None:
            self.found_tag(event.start_mark)
        self.depth += 1
        try:
            return super().compose_node(parent, index)
        finally:
            self.depth -= 1

    def begin(self, text: str) -> None:
        """Initialize the parser."""
        raise NotImplementedError


class _PythonLoader(_Loader, Reader, Scanner, Parser):
    """The Python parser, which gives more precise errors."""

    def begin(self, text: str) -> None:
        Reader.__init__(self, text)
        Scanner.__init__(self)
        Parser.__init__(self)


_LOADERS: list[type[_Loader]] = [_PythonLoader]
"""Tried in order until one succeeds."""

with suppress(ImportError):  # PyYAML can be built without libyaml
    from yaml.cyaml import CParser  # type: ignore[attr-defined]  # its types leave it out

    class _LibyamlLoader(_Loader, CParser):
        """The libyaml parser, about five times faster."""

        def begin(self, text: str) -> None:
            CParser.__init__(self, text)

    _LOADERS.insert(0, _LibyamlLoader)


def _documents(loader: _Loader) -> Iterator[tuple[Mark, Node | None]]:
    """Yield the start and root of each document, except empty ones such as that after a trailing `---`."""
    while loader.check_node():
        start, root = loader.peek_event().start_mark, loader.get_node()
        if not (isinstance(root, ScalarNode) and not root.value and not root.style):
            yield start, root


class _Builder:
    """Converts PyYAML nodes to a tree and collects findings."""

    def __init__(self, source: Source, env: Mapping[str, str] | None, limits: Limits) -> None:
        self.source = source
        self.env = env
        self.limits = limits
        self.findings: list[Finding] = []
        self.nodes = 0
        self.characters = 0
        self.open: list[int] = []
        self.spans: dict[Node, Span | None] = {}

    def build(self, kind: type[_Loader], text: str) -> tuple[Tree | None, list[Finding]]:
        loader: _Loader | None = None
        try:
            loader = kind(text, self.limits.depth, self._found_tag, self._too_deep)
            documents = _documents(loader)
            root = next(documents, (None, None))[1]
            if root is None:
                self._report("empty", Position(1, 1), "the file is empty")
                return None, self.findings
            if (mark := next(documents, (None, None))[0]) is not None:
                hint = "only one document is allowed: remove this line or what follows"
                message = "a second document begins here"
                self._report("documents", _at(mark), message, hint, DROP, (mark.index, mark.index + 3))
            return self._tree(root), self.findings
        except _LimitExceeded as stop:
            return None, [*self.findings, stop.finding]
        except MarkedYAMLError as error:
            self.findings.append(syntax_finding(error, self.source))
        except (YAMLError, ValueError, OverflowError) as error:
            # PyYAML lets Python's own errors out for an escape or version number beyond all bounds.
            self._report(
                "syntax",
                _at(loader.get_mark()) if isinstance(loader, Reader) else Position(1, 1),
                f"invalid YAML: {error}",
            )
        return None, self.findings

    def _report(
        self,
        code: str,
        place: Position,
        message: str,
        hint: str = "",
        repair: Repair | None = None,
        span: Span | None = None,
    ) -> None:
        fix = self.source.fix(repair, span or place.span)
        self.findings.append(self.source.finding(code, place, message, hint, fix=fix))

    def _found_tag(self, mark: Mark) -> None:
        tag = _TAG.match(self.source.text, mark.index)
        fix = self.source.edit(tag.span(), "", sure=True) if tag else None
        message, hint = "tags (`!…`) are not supported", "remove the tag; quote the value if it is a string"
        self.findings.append(self.source.finding("tag", _at(mark), message, hint, fix=fix))

    def _too_deep(self, mark: Mark) -> None:
        message = f"nested deeper than {self.limits.depth} levels"
        raise _LimitExceeded(self.source.finding("too_large", _at(mark), message))

    def _tree(self, node: Node) -> Tree:
        self.nodes += 1
        if self.nodes > self.limits.nodes:
            message = f"the file has more than {self.limits.nodes} values after alias expansion"
            raise _LimitExceeded(self.source.finding("too_large", self._place(node), message))
        if isinstance(node, ScalarNode):
            return self._scalar(node)
        place = self._place(node)
        if id(node) in self.open:
            self._report("syntax", place, "an anchored value contains itself", "remove the recursive alias")
            return Scalar(place, None, broken=True)
        if len(self.open) >= self.limits.depth:
            self._too_deep(node.start_mark)
        self.open.append(id(node))
        try:
            if isinstance(node, SequenceNode):
                return Sequence(place, [self._tree(item) for item in node.value])
            assert isinstance(node, MappingNode)
            return self._section(node, place)
        finally:
            self.open.pop()

    def _section(self, node: MappingNode, place: Position) -> Section:
        items: dict[str, Tree] = {}
        keys: dict[str, Position] = {}
        merged: list[Section] = []
        incomplete = False
        for key_node, value_node in node.value:
            self._put_empty(value_node, key_node.end_mark)
            if key_node.value == "<<" and not key_node.style:
                merged += self._merged(key_node, value_node, again=bool(merged))
                continue
            key = self._key(key_node)
            value = self._tree(value_node)
            if key is None:
                incomplete = True
            elif key in keys:
                here = self._place(key_node)
                first, second = (self.source.origin(place.line)[1] for place in (keys[key], here))
                message = f"duplicate key {quoted(key)} in lines {first} and {second}"
                self._report("duplicate_key", here, message, "keep one of them", DROP, entry(here, value.place))
            else:
                keys[key] = self._place(key_node)
                items[key] = value
        for section in merged:  # the mapping's own keys win, then the earlier of the merged mappings
            incomplete |= section.incomplete
            for key in section.items:
                items.setdefault(key, section.items[key])
                keys.setdefault(key, section.keys[key])
        return Section(place, items, keys, incomplete)

    def _merged(self, key: Node, value: Node, again: bool) -> list[Section]:
        """Return the mappings of a merge key. They count towards the limits like any other alias."""
        tree, place = self._tree(value), self._place(key)
        found = tree.items if isinstance(tree, Sequence) else [tree]
        sections = [one for one in found if isinstance(one, Section)]
        hint = "write <<: *NAME, or <<: [*ONE, *OTHER]"
        if again:
            self._report("merge_key", place, "a mapping can have only one merge key (`<<`)", hint)
        elif len(sections) < len(found):
            self._report("merge_key", place, "a merge key (`<<`) needs a mapping or a list of mappings", hint)
            return [Section(place, incomplete=True)]
        return sections

    def _put_empty(self, node: Node, key: Mark) -> None:
        """Let a value that is not there stand behind its colon; libyaml has it where the next thing stands."""
        if isinstance(node, ScalarNode) and not node.value and not node.style:
            colon = _COLON.match(self.source.text, key.index)
            if colon:
                behind = colon.end() - key.index
                mark = Mark(key.name, colon.end(), key.line, key.column + behind, None, 0)
                node.start_mark = node.end_mark = mark

    def _key(self, node: Node) -> str | None:
        place = self._place(node)
        if not isinstance(node, ScalarNode):
            self._report("bad_key", place, "a key must be a string", "write KEY: VALUE")
            return None
        key = node.value if node.style else resolve(node.value)
        if not isinstance(key, str):
            message = f"a key must be a string, not {node.value or 'nothing'}"
            repair = Repair(f'"{node.value}"', sure=True) if node.value else None
            hint = f"quote it: {repair.text}" if repair else "write KEY: VALUE"
            self._report("bad_key", place, message, hint, repair)
            return None
        return self._text(key, place)

    def _scalar(self, node: ScalarNode) -> Scalar:
        place = self._place(node)
        text, is_quoted = self._text(node.value, place), bool(node.style)
        if text is None:
            return Scalar(place, None, broken=True)
        if self.env is None or "{env:" not in text:
            return Scalar(place, text if is_quoted else resolve(text), text, is_quoted)
        text, problems = substitute(text, self.env)
        for problem in problems:
            within = self._within(place, problem.written)
            repair = Repair(problem.better) if problem.better else None
            self._report(problem.code, within, problem.message, problem.hint, repair)
        if problems:
            return Scalar(place, None, broken=True)
        return Scalar(place, text if is_quoted or not text else resolve(text), text, is_quoted)

    def _text(self, text: str, place: Position) -> str | None:
        """Return a scalar's text with JSON's surrogate pairs joined, or None if half of a pair is missing."""
        self.characters += len(text)
        if self.characters > self.limits.bytes + MAX_EXPANSION:
            message = f"aliases add more than {MAX_EXPANSION >> 20} MiB to the file"
            raise _LimitExceeded(self.source.finding("too_large", place, message))
        if not _SURROGATE.search(text):
            return text
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
        if half := _SURROGATE.search(text):
            self._report("not_text", place, f"the escape \\u{ord(half[0]):04x} is not a valid character")
            return None
        return text

    def _place(self, node: Node) -> Position:
        start, end = node.start_mark, node.end_mark
        span = self._span(node)
        if isinstance(node, MappingNode) and not node.flow_style and node.value:
            return self._place(node.value[0][0])._replace(span=span)
        if isinstance(node, SequenceNode) and not node.flow_style:
            return _at(start)._replace(span=span)
        line = self.source.line(start.line + 1)
        until = end.column if end.line == start.line else len(line.rstrip())
        return Position(start.line + 1, start.column + 1, max(1, until - start.column), span)

    def _within(self, place: Position, written: str) -> Position:
        """Return where a part of a scalar stands, if that part is on the scalar's first line."""
        found = self.source.line(place.line).find(written, place.column - 1)
        if found < 0:
            return place
        start = self.source.starts[place.line - 1] + found
        return Position(place.line, found + 1, len(written), (start, start + len(written)))

    def _span(self, node: Node) -> Span | None:
        """Return where a node stands; PyYAML puts the end of a block behind what follows it."""
        if node not in self.spans:
            last, begins = node, node.start_mark.index
            for _ in range(self.limits.depth):  # an alias can lead back to where it stands
                if not isinstance(last, CollectionNode) or last.flow_style or not last.value:
                    break
                key, last = last.value[-1] if isinstance(last, MappingNode) else (last, last.value[-1])
                begins = max(begins, key.start_mark.index)
            start, end = last.start_mark.index, last.end_mark.index
            whole = node.start_mark.index, start + len(self.source.text[start:end].rstrip())
            self.spans[node] = whole if start >= begins else None  # an alias: there its anchor stands
        return self.spans[node]


def entry(key: Position, value: Position) -> Span | None:
    """Return the span of a key and its value, or None for an alias."""
    if key.span is None or value.span is None or value.span[0] < key.span[0]:
        return None
    return key.span[0], value.span[1]


def _at(mark: Mark) -> Position:
    return Position(mark.line + 1, mark.column + 1)
