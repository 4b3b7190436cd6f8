"""Parse YAML into a tree with source positions. Invalid input produces findings, never exceptions.

A file is one document of bounded size and depth with unique string keys. Anchors, aliases and merge keys are
supported; tags are not. An invalid value becomes a null marked `broken`, so that it is reported only once.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from yaml.composer import Composer
from yaml.error import Mark, MarkedYAMLError, YAMLError
from yaml.events import CollectionEndEvent, CollectionStartEvent, MappingStartEvent
from yaml.nodes import CollectionNode, MappingNode, Node, ScalarNode, SequenceNode
from yaml.parser import Parser
from yaml.reader import Reader
from yaml.resolver import BaseResolver
from yaml.scanner import Scanner

from .findings import Finding, Position, Source, quoted
from .fixes import DROP, Repair, Span
from .yaml_errors import syntax_finding
from .yaml_scalars import ScalarValue, resolve, substitute
from .yaml_text import encoding_of, replace_insignificant_tabs

MAX_BYTES = 256 * 1024
MAX_DEPTH = 32
MAX_NODES = 50_000
MAX_EXPANSION = 16 * 1024 * 1024
"""Characters that aliases may add to the largest file."""
MAX_ALIAS_NODES = 100_000
"""Values that aliases may add to the two per character that a file can have without them."""


class Limits(NamedTuple):
    """Limits on the size of a file. The mapping under the top-level key `skipped` reads as null, which is faster."""

    bytes: int = MAX_BYTES
    depth: int = MAX_DEPTH
    nodes: int = MAX_NODES
    skipped: str | None = None


LIMITS = Limits()
CLUSTER_FILE_LIMITS = Limits(bytes=1024 * 1024, nodes=200_000)

_UNPRINTABLE = re.compile(
    "[^\t\n\r\x20-\x7e\x85\xa0-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]",
)
_NOT_LINE_BREAK = re.compile(r"[^\n\r\x85\u2028\u2029]")
_SURROGATE = re.compile("[\ud800-\udfff]")
_COLON = re.compile(r"[ \t]*:")
_TAG = re.compile(r"![^\s,\[\]{}]*[ \t]*")


@dataclass(frozen=True, slots=True)
class Scalar:
    """A scalar value. `written` is its text after variable expansion."""

    position: Position
    value: ScalarValue
    written: str = ""
    quoted: bool = False
    broken: bool = False


@dataclass(frozen=True, slots=True)
class Sequence:
    """A list."""

    position: Position
    items: list[Tree]


@dataclass(frozen=True, slots=True)
class Section:
    """A mapping in file order. `incomplete` means that invalid keys were reported and dropped."""

    position: Position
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
    tree: Tree | None = root
    for part in path:
        tree = child_of(tree, part)
    return tree


def replace_subtree(root: Tree, path: tuple[str | int, ...], new: Tree) -> None:
    """Replace the subtree at a non-empty path."""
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
    bom, encoding = encoding_of(data)
    body = data.removeprefix(bom)
    text, offset = body.decode(encoding, "replace"), 0
    if file:
        offset = source.join(text, file)
    else:
        source.text = text
    if len(data) > limits.bytes:
        message = f"the file is larger than {limits.bytes // 1024} KiB"
        return None, [source.finding("too_large", source.position(offset), message)]
    try:
        body.decode(encoding)
    except UnicodeDecodeError as error:
        position = source.position(offset + len(body[: error.start].decode(encoding, "replace")))
        return None, [source.finding("not_text", position, "the file is not UTF-8 text", "save it as UTF-8")]
    unprintable = _UNPRINTABLE.search(text)
    if unprintable:
        name = f"U+{ord(unprintable.group()):04X}"
        message = f"the character {name} is not allowed in YAML"
        hint = "if the file is UTF-16, save it as UTF-8" if unprintable.group() == "\0" else ""
        return None, [source.finding("not_text", source.position(offset + unprintable.start()), message, hint)]
    padding = _NOT_LINE_BREAK.sub(" ", source.text[:offset])  # Blank padding makes positions refer to the joined text.
    result: tuple[Tree | None, list[Finding]] = (None, [])
    text = replace_insignificant_tabs(text)
    limits = limits._replace(nodes=min(limits.nodes, 2 * len(text) + MAX_ALIAS_NODES))
    for loader in _LOADERS:
        result = _Builder(source, env, limits).build(loader, padding + text)
        if result[0] is not None:
            break
    return result


class _LimitExceeded(Exception):
    """Aborts parsing when a limit is exceeded."""

    def __init__(self, finding: Finding) -> None:
        self.finding = finding


class _Loader(Composer, BaseResolver):
    """A PyYAML composer that limits depth and reports explicit tags."""

    peek_event: Callable[[], Any]
    get_event: Callable[[], Any]

    def __init__(
        self, text: str, limits: Limits, on_tag: Callable[[Mark], None], on_too_deep: Callable[[Mark], None]
    ) -> None:
        self.begin(text)
        Composer.__init__(self)
        BaseResolver.__init__(self)
        self.depth = 0
        self.limits = limits
        self.on_tag = on_tag
        self.on_too_deep = on_too_deep

    def compose_node(self, parent: Node | None, index: Any) -> Any:
        event = self.peek_event()
        is_skipped = self.depth == 1 and isinstance(index, ScalarNode) and index.value == self.limits.skipped
        if is_skipped and isinstance(event, MappingStartEvent):
            return self._skip_mapping()
        if self.depth >= self.limits.depth:
            self.on_too_deep(event.start_mark)
        if getattr(event, "tag", None) is not None:
            self.on_tag(event.start_mark)
        self.depth += 1
        try:
            return super().compose_node(parent, index)
        finally:
            self.depth -= 1

    def _skip_mapping(self) -> Node:
        start, open_collections = self.get_event().start_mark, 1
        while open_collections:
            event = self.get_event()
            open_collections += isinstance(event, CollectionStartEvent) - isinstance(event, CollectionEndEvent)
            if open_collections > self.limits.depth:
                self.on_too_deep(event.start_mark)
        return ScalarNode("", "", start, start)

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
        self.ancestors: list[int] = []
        self.spans: dict[Node, Span | None] = {}

    def build(self, loader_class: type[_Loader], text: str) -> tuple[Tree | None, list[Finding]]:
        loader: _Loader | None = None
        try:
            loader = loader_class(text, self.limits, self._report_tag, self._abort_too_deep)
            documents = _documents(loader)
            root = next(documents, (None, None))[1]
            if root is None:
                self._report("empty", Position(1, 1), "the file is empty")
                return None, self.findings
            if (mark := next(documents, (None, None))[0]) is not None:
                hint = "only one document is allowed: remove this line or what follows"
                message = "a second document begins here"
                self._report("documents", _mark_position(mark), message, hint, DROP, (mark.index, mark.index + 3))
            return self._build_tree(root), self.findings
        except _LimitExceeded as exceeded:
            return None, [*self.findings, exceeded.finding]
        except MarkedYAMLError as error:
            self.findings.append(syntax_finding(error, self.source))
        except (YAMLError, ValueError, OverflowError) as error:
            # PyYAML lets Python's own errors escape for an out-of-range escape or version number.
            self._report(
                "syntax",
                _mark_position(loader.get_mark()) if isinstance(loader, Reader) else Position(1, 1),
                f"invalid YAML: {error}",
            )
        return None, self.findings

    def _report(
        self,
        code: str,
        position: Position,
        message: str,
        hint: str = "",
        repair: Repair | None = None,
        span: Span | None = None,
    ) -> None:
        fix = self.source.fix(repair, span or position.span)
        self.findings.append(self.source.finding(code, position, message, hint, fix=fix))

    def _report_tag(self, mark: Mark) -> None:
        tag = _TAG.match(self.source.text, mark.index)
        fix = self.source.edit(tag.span(), "", sure=True) if tag else None
        message, hint = "tags (`!…`) are not supported", "remove the tag; quote the value if it is a string"
        self.findings.append(self.source.finding("tag", _mark_position(mark), message, hint, fix=fix))

    def _abort_too_deep(self, mark: Mark) -> None:
        message = f"nested deeper than {self.limits.depth} levels"
        raise _LimitExceeded(self.source.finding("too_large", _mark_position(mark), message))

    def _build_tree(self, node: Node) -> Tree:
        self.nodes += 1
        if self.nodes > self.limits.nodes:
            message = f"the file has more than {self.limits.nodes} values after alias expansion"
            raise _LimitExceeded(self.source.finding("too_large", self._position_of(node), message))
        if isinstance(node, ScalarNode):
            return self._build_scalar(node)
        position = self._position_of(node)
        if id(node) in self.ancestors:
            self._report("syntax", position, "an anchored value contains itself", "remove the recursive alias")
            return Scalar(position, None, broken=True)
        if len(self.ancestors) >= self.limits.depth:
            self._abort_too_deep(node.start_mark)
        self.ancestors.append(id(node))
        try:
            if isinstance(node, SequenceNode):
                return Sequence(position, [self._build_tree(item) for item in node.value])
            assert isinstance(node, MappingNode)
            return self._build_section(node, position)
        finally:
            self.ancestors.pop()

    def _build_section(self, node: MappingNode, position: Position) -> Section:
        items: dict[str, Tree] = {}
        keys: dict[str, Position] = {}
        merged: list[Section] = []
        incomplete = False
        for key_node, value_node in node.value:
            self._move_empty_value(value_node, key_node.end_mark)
            if key_node.value == "<<" and not key_node.style:
                merged += self._merge_sources(key_node, value_node, repeated=bool(merged))
                continue
            key_position = self._position_of(key_node)
            key = self._build_key(key_node, key_position)
            value = self._build_tree(value_node)
            if key is None:
                incomplete = True
            elif key in keys:
                first, second = (self.source.origin(position.line)[1] for position in (keys[key], key_position))
                message = f"duplicate key {quoted(key)} in lines {first} and {second}"
                self._report(
                    "duplicate_key",
                    key_position,
                    message,
                    "keep one of them",
                    DROP,
                    entry_span(key_position, value.position),
                )
            else:
                keys[key] = key_position
                items[key] = value
        for section in merged:  # The mapping's own keys take precedence, then those of earlier sources.
            incomplete |= section.incomplete
            for key in section.items:
                items.setdefault(key, section.items[key])
                keys.setdefault(key, section.keys[key])
        inherited = {key: items[key] for section in reversed(merged) for key in section.items}  # First, as in PyYAML.
        return Section(position, inherited | items, keys, incomplete)

    def _merge_sources(self, key: Node, value: Node, repeated: bool) -> list[Section]:
        """Return the mappings of a merge key. They count towards the limits like any other alias."""
        tree, position = self._build_tree(value), self._position_of(key)
        values = tree.items if isinstance(tree, Sequence) else [tree]
        sections = [item for item in values if isinstance(item, Section)]
        hint = "write <<: *NAME, or <<: [*ONE, *OTHER]"
        if repeated:
            self._report("merge_key", position, "a mapping can have only one merge key (`<<`)", hint)
        elif len(sections) < len(values):
            self._report("merge_key", position, "a merge key (`<<`) needs a mapping or a list of mappings", hint)
            return [Section(position, incomplete=True)]
        return sections

    def _move_empty_value(self, node: Node, key: Mark) -> None:
        """Position an omitted value right after its colon. libyaml positions it at the next token."""
        if isinstance(node, ScalarNode) and not node.value and not node.style:
            colon = _COLON.match(self.source.text, key.index)
            if colon:
                distance = colon.end() - key.index
                mark = Mark(key.name, colon.end(), key.line, key.column + distance, None, 0)
                node.start_mark = node.end_mark = mark

    def _build_key(self, node: Node, position: Position) -> str | None:
        if not isinstance(node, ScalarNode):
            self._report("bad_key", position, "a key must be a string", "write KEY: VALUE")
            return None
        key = node.value if node.style else resolve(node.value)
        if not isinstance(key, str):
            message = f"a key must be a string, not {node.value or 'nothing'}"
            repair = Repair(f'"{node.value}"', sure=True) if node.value else None
            hint = f"quote it: {repair.text}" if repair else "write KEY: VALUE"
            self._report("bad_key", position, message, hint, repair)
            return None
        return self._check_text(key, position)

    def _build_scalar(self, node: ScalarNode) -> Scalar:
        position = self._position_of(node)
        text, is_quoted = self._check_text(node.value, position), bool(node.style)
        if text is None:
            return Scalar(position, None, broken=True)
        if self.env is None or "{env:" not in text:
            return Scalar(position, text if is_quoted else resolve(text), text, is_quoted)
        text, problems = substitute(text, self.env)
        for problem in problems:
            within = self._substring_position(position, problem.written)
            repair = Repair(problem.replacement) if problem.replacement else None
            self._report(problem.code, within, problem.message, problem.hint, repair)
        if problems:
            return Scalar(position, None, broken=True)
        return Scalar(position, text if is_quoted or not text else resolve(text), text, is_quoted)

    def _check_text(self, text: str, position: Position) -> str | None:
        """Return a scalar's text with JSON's surrogate pairs joined, or None if half of a pair is missing."""
        self.characters += len(text)
        if self.characters > self.limits.bytes + MAX_EXPANSION:
            message = f"aliases add more than {MAX_EXPANSION >> 20} MiB to the file"
            raise _LimitExceeded(self.source.finding("too_large", position, message))
        if not _SURROGATE.search(text):
            return text
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")
        if half := _SURROGATE.search(text):
            self._report("not_text", position, f"the escape \\u{ord(half[0]):04x} is not a valid character")
            return None
        return text

    def _position_of(self, node: Node) -> Position:
        start, end = node.start_mark, node.end_mark
        span = self._span_of(node)
        if isinstance(node, MappingNode) and not node.flow_style and node.value:
            return self._position_of(node.value[0][0])._replace(span=span)
        if isinstance(node, SequenceNode) and not node.flow_style:
            return _mark_position(start)._replace(span=span)
        line = self.source.line(start.line + 1)
        end_column = end.column if end.line == start.line else len(line.rstrip())
        return Position(start.line + 1, start.column + 1, max(1, end_column - start.column), span)

    def _substring_position(self, position: Position, written: str) -> Position:
        """Return the position of a substring of a scalar, if it is on the scalar's first line."""
        index = self.source.line(position.line).find(written, position.column - 1)
        if index < 0:
            return position
        start = self.source.starts[position.line - 1] + index
        return Position(position.line, index + 1, len(written), (start, start + len(written)))

    def _span_of(self, node: Node) -> Span | None:
        """Return the span of a node. PyYAML's own end mark of a block is at the start of the next token."""
        if node not in self.spans:
            last, last_key_start = node, node.start_mark.index
            for _ in range(self.limits.depth):  # The loop is bounded, because an alias can be recursive.
                if not isinstance(last, CollectionNode) or last.flow_style or not last.value:
                    break
                key, last = last.value[-1] if isinstance(last, MappingNode) else (last, last.value[-1])
                last_key_start = max(last_key_start, key.start_mark.index)
            start, end = last.start_mark.index, last.end_mark.index
            whole = node.start_mark.index, start + len(self.source.text[start:end].rstrip())
            self.spans[node] = whole if start >= last_key_start else None  # An alias has the marks of its anchor.
        return self.spans[node]


def entry_span(key: Position, value: Position) -> Span | None:
    """Return the span of a key and its value, or None for an alias."""
    if key.span is None or value.span is None or value.span[0] < key.span[0]:
        return None
    return key.span[0], value.span[1]


def _mark_position(mark: Mark) -> Position:
    return Position(mark.line + 1, mark.column + 1)
