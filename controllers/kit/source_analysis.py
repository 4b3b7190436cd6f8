"""Extract a controller's methods, actions and reported attributes from its AST, without importing it."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from ...config.loading.findings import Finding, Position, Source
from .package import Entry, Package
from .typed_module import SUFFIX

DEEPEST = 8
"""Maximum depth of calls and names followed for one value."""

MOST_MODULES = 500
"""Maximum number of files analysed per package."""

_BLOCKING = frozenset(
    {
        "time.sleep",
        "os.system",
        "os.popen",
        "input",
        "urllib.request.urlopen",
        *(f"subprocess.{name}" for name in ("run", "call", "check_call", "check_output", "getoutput")),
        *(f"requests.{name}" for name in ("get", "post", "put", "delete", "head", "patch", "request")),
    }
)
"""Calls known to block the event loop."""

Function = ast.FunctionDef | ast.AsyncFunctionDef
Node = ast.expr | ast.stmt | ast.keyword
"""AST nodes that have a source position."""


@dataclass(frozen=True)
class Module:
    """One parsed file."""

    name: str
    path: Path
    source: Source
    tree: ast.Module

    @property
    def defined(self) -> list[str]:
        """The names that its statements define or import."""
        aliases = [
            each for node in ast.walk(self.tree) if isinstance(node, ast.Import | ast.ImportFrom) for each in node.names
        ]
        made = [node.name for node in self.tree.body if isinstance(node, ast.ClassDef | Function)]
        return [*made, *((each.asname or each.name).partition(".")[0] for each in aliases)]

    def place(self, node: Node) -> Position:
        """Return a node's position, with columns in characters."""
        line = self.source.line(node.lineno).encode()
        column = len(line[: node.col_offset].decode(errors="replace"))
        end = node.end_col_offset if node.end_lineno == node.lineno else None
        return Position(node.lineno, column + 1, max(1, len(line[node.col_offset : end].decode(errors="replace"))))


@dataclass(frozen=True)
class Symbol:
    """A name and its position in the source."""

    text: str
    module: Module
    node: Node

    def finding(self, code: str, message: str, hint: str = "", severity: str = "error") -> Finding:
        """Create a finding at this position."""
        return self.module.source.finding(code, self.module.place(self.node), message, hint, severity)  # type: ignore[arg-type]


@dataclass
class Reported:
    """Reported attribute names. `whole` is false if dynamic code such as `**values` may report others."""

    words: list[Symbol] = field(default_factory=list)
    whole: bool = True

    def add(self, other: Reported) -> None:
        """Merge the names from `other`."""
        self.words += other.words
        self.whole &= other.whole


@dataclass(frozen=True)
class FoundCall:
    """A `Found(…)` call. `class_name` is None unless it is a string literal."""

    class_name: Symbol | None
    key: Reported | None
    attributes: Reported
    call: Symbol


@dataclass(frozen=True)
class Marked:
    """A method marked with `action(class, name)`."""

    class_name: Symbol
    action: Symbol
    method: Method


@dataclass(frozen=True)
class Method:
    """A function of a class, or of a module."""

    module: Module
    node: Function
    owner: ControllerCode | None = None


class Code:
    """A cache of a package's parsed modules. `findings` collects parse errors."""

    def __init__(self, package: Package) -> None:
        self._package = package
        self._modules: dict[Path, Module | None] = {}
        self.findings: list[Finding] = []

    def module(self, name: str) -> Module | None:
        """Return a module by its dotted name; None if it is not in the package, or cannot be parsed."""
        path = self._package.module(name)
        return None if path is None else self._parsed(name, path)

    def around(self, name: str) -> list[Module]:
        """Return all modules of the top-level package that a module belongs to."""
        top = name.partition(".")[0]
        path = self._package.module(top)
        if path is None or path.name != "__init__.py":
            found = self.module(top)
            return [found] if found else []
        base = path.parent.parent
        files = sorted(path.parent.rglob("*.py"))[:MOST_MODULES]
        parts = [(each, each.relative_to(base).with_suffix("").parts) for each in files]
        names = [(each, ".".join(part[:-1] if part[-1] == "__init__" else part)) for each, part in parts]
        return [found for each, dotted in names if (found := self._parsed(dotted, each))]

    def controller(self, entry: Entry) -> ControllerCode | None:
        """Return the class that an entry point refers to, or None."""
        module = self.module(entry.module)
        found = self.find(module, entry.attribute) if module else None
        return ControllerCode(self, found[0], found[1]) if found and isinstance(found[1], ast.ClassDef) else None

    def find(self, module: Module, name: str, depth: int = 0) -> tuple[Module, ast.ClassDef | Function] | None:
        """Resolve a class or function name, following imports within the package."""
        for node in module.tree.body:
            if isinstance(node, ast.ClassDef | Function) and node.name == name:
                return module, node
            if isinstance(node, ast.ImportFrom) and depth < DEEPEST:
                for alias in node.names:
                    if name == (alias.asname or alias.name):
                        other = self.module(_absolute(module, node))
                        return self.find(other, alias.name, depth + 1) if other else None
        return None

    def _parsed(self, name: str, path: Path) -> Module | None:
        if path not in self._modules:
            self._modules[path] = None
            source = Source(str(path), prefix="plugin.")
            try:
                data = path.read_bytes()
                source = Source(str(path), data.decode("utf-8", "replace"), prefix="plugin.")
                self._modules[path] = Module(name, path, source, ast.parse(data))
            except SyntaxError as error:
                place = Position(error.lineno or 1, max(error.offset or 1, 1))
                self.findings.append(source.finding("syntax", place, f"invalid Python: {error.msg}"))
            except (OSError, ValueError, RecursionError, MemoryError) as error:
                text = f"the file cannot be read: {getattr(error, 'strerror', None) or error}"
                self.findings.append(source.finding("syntax", Position(1, 1), text))
        return self._modules[path]


class ControllerCode:
    """A controller class with its base classes from the same package."""

    def __init__(self, code: Code, module: Module, node: ast.ClassDef) -> None:
        self.module = module
        self.node = node
        self._code = code
        self._bases = [(module, node), *self._above(module, node, 0)]

    @property
    def name(self) -> Symbol:
        """The name of the class, where it is defined."""
        return Symbol(self.node.name, self.module, self.node)

    @cached_property
    def methods(self) -> dict[str, Method]:
        """Methods by name, including inherited ones."""
        found: dict[str, Method] = {}
        for module, node in self._bases:
            for each in node.body:
                if isinstance(each, Function):
                    found.setdefault(each.name, Method(module, each, self))
        return found

    @cached_property
    def foreign(self) -> bool:
        """Whether it has an external base class other than `covey.Controller`, whose methods are unknown."""
        return any(
            last_name(base) != "Controller" and not self._inside(*each, base)
            for each in self._bases
            for base in each[1].bases
        )

    @property
    def description(self) -> Symbol | None:
        """The text of `description = "…"`."""
        for module, node in self._bases:
            for each in node.body:
                value = each.value if isinstance(each, ast.Assign | ast.AnnAssign) else None
                targets = each.targets if isinstance(each, ast.Assign) else [getattr(each, "target", None)]
                if value and any(isinstance(one, ast.Name) and one.id == "description" for one in targets):
                    text = value.value if isinstance(value, ast.Constant) else ""
                    return Symbol(str(text), module, value)
        return None

    @cached_property
    def marked(self) -> list[Marked]:
        """Its methods marked as actions."""
        found = []
        for method in self.methods.values():
            for each in method.node.decorator_list:
                if isinstance(each, ast.Call) and last_name(each.func) == "action":
                    given = [*each.args, *(keyword.value for keyword in each.keywords)]
                    texts = [Symbol(_text(one), method.module, one) for one in given if _text(one)]
                    if len(texts) == len(given) == 2:
                        found.append(Marked(texts[0], texts[1], method))
        return found

    def decorated(self, name: str) -> bool:
        """Whether the class or one of its bases has a decorator of that name."""
        return any(last_name(mark) == name for _, node in self._bases for mark in node.decorator_list)

    def returned(self, name: str) -> Reported:
        """Return the keys of the mappings that a method returns, if the method exists."""
        method = self.methods.get(name)
        return _returned(self._code, method, 0) if method else Reported()

    def _above(self, module: Module, node: ast.ClassDef, depth: int) -> Iterator[tuple[Module, ast.ClassDef]]:
        for base in node.bases:
            found = self._inside(module, node, base)
            if found and depth < DEEPEST:
                yield found
                yield from self._above(*found, depth + 1)

    def _inside(self, module: Module, node: ast.ClassDef, base: ast.expr) -> tuple[Module, ast.ClassDef] | None:
        found = self._code.find(module, base.id) if isinstance(base, ast.Name) and base.id != node.name else None
        return (found[0], found[1]) if found and isinstance(found[1], ast.ClassDef) else None


def found_calls(code: Code, module: Module) -> Iterator[FoundCall]:
    """Yield every `Found(…)` of a module's functions and methods, and every generated `GpuResource.found(…)`."""
    for method in _functions(code, module):
        for node in ast.walk(method.node):
            if isinstance(node, ast.Call) and last_name(node.func) == "Found":
                yield _found(code, method, node, _class_name(method, node))
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "found":
                owner = last_name(node.func.value)
                if owner.endswith(SUFFIX):
                    yield _found(code, method, node, Symbol(owner.removesuffix(SUFFIX), method.module, node))


def pushed_calls(code: Code, module: Module) -> Iterator[FoundCall]:
    """Yield every `reporter.changed("Class", key, …)` and `reporter.gone("Class", key)`."""
    for method in _functions(code, module):
        for node in ast.walk(method.node):
            match node:
                case ast.Call(func=ast.Attribute(value=owner, attr="changed" | "gone"), args=[_, key]):
                    if "reporter" in last_name(owner).lower():
                        call = _found(code, method, node, _class_name(method, node))
                        yield replace(call, key=_mapping(code, method, key, 0))


def blocking_calls(module: Module) -> Iterator[Symbol]:
    """Yield blocking calls inside coroutines."""
    for function in ast.walk(module.tree):
        if isinstance(function, ast.AsyncFunctionDef):
            for node in own_nodes(function):
                if isinstance(node, ast.Call) and (text := ast.unparse(node.func)) in _BLOCKING:
                    yield Symbol(text, module, node)


def imports_inside(module: Module) -> Iterator[Symbol]:
    """Yield imports of covey's internal modules."""
    for node in ast.walk(module.tree):
        names = [node.module or ""] if isinstance(node, ast.ImportFrom) and not node.level else []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        for name in names:
            if name.startswith("covey.") and name not in ("covey.errors", "covey.testing"):
                yield Symbol(name, module, node)  # type: ignore[arg-type]  # only imports have names here


def _functions(code: Code, module: Module) -> Iterator[Method]:
    for node in module.tree.body:
        if isinstance(node, Function):
            yield Method(module, node)
        elif isinstance(node, ast.ClassDef):
            owner = ControllerCode(code, module, node)
            yield from (Method(module, each, owner) for each in node.body if isinstance(each, Function))


def _class_name(method: Method, call: ast.Call) -> Symbol | None:
    first = call.args[0] if call.args else None
    return Symbol(_text(first), method.module, first) if first is not None and _text(first) else None


def _found(code: Code, method: Method, call: ast.Call, word: Symbol | None) -> FoundCall:
    key = None
    attributes = Reported()
    for each in call.keywords:
        if each.arg is None:
            attributes.add(_mapping(code, method, each.value, 0))
        elif each.arg == "key":
            key = _mapping(code, method, each.value, 0)
        else:
            attributes.words.append(Symbol(each.arg, method.module, each))
    return FoundCall(word, key, attributes, Symbol("Found", method.module, call))


def _returned(code: Code, method: Method, depth: int) -> Reported:
    found = Reported()
    for node in own_nodes(method.node):
        if isinstance(node, ast.Return) and node.value is not None:
            found.add(_mapping(code, method, node.value, depth))
    return found


def _mapping(code: Code, method: Method, value: ast.expr, depth: int) -> Reported:
    """Return the names in what should be a mapping."""
    if depth > DEEPEST:
        return Reported(whole=False)
    found = Reported()
    match value:
        case ast.Constant(value=None):
            pass
        case ast.Dict(keys=keys, values=values):
            for key, inner in zip(keys, values, strict=True):
                found.add(_mapping(code, method, inner, depth + 1) if key is None else _key(method, key))
        case ast.Call(func=ast.Name(id="dict"), args=args, keywords=keywords):
            return _made(code, method, args, keywords, depth)
        case ast.BinOp(left=left, op=ast.BitOr(), right=right) | ast.IfExp(body=left, orelse=right):
            found.add(_mapping(code, method, left, depth + 1))
            found.add(_mapping(code, method, right, depth + 1))
        case ast.Await(value=inner):
            return _mapping(code, method, inner, depth + 1)
        case ast.Name(id=name):
            return _variable(code, method, name, depth)
        case ast.Call(func=function):
            called = _called(code, method, function)
            return _returned(code, called, depth + 1) if called else Reported(whole=False)
        case _:
            found.whole = False
    return found


def _made(code: Code, method: Method, args: list[ast.expr], keywords: list[ast.keyword], depth: int) -> Reported:
    """Return the names in `dict(…)`, and in what `x.update(…)` is given."""
    found = Reported()
    for inner in args:
        found.add(_mapping(code, method, inner, depth + 1))
    for each in keywords:
        if each.arg is None:
            found.add(_mapping(code, method, each.value, depth + 1))
        else:
            found.words.append(Symbol(each.arg, method.module, each))
    return found


def _key(method: Method, key: ast.expr) -> Reported:
    return Reported([Symbol(_text(key), method.module, key)]) if _text(key) else Reported(whole=False)


def _variable(code: Code, method: Method, name: str, depth: int) -> Reported:
    """Return what a function puts into a mapping of its own: `x = {…}`, `x["Name"] = …`, `x |= {…}`, `x.update(…)`."""
    found, made = Reported(), False
    for node in own_nodes(method.node):
        match node:
            case ast.Assign(targets=[ast.Name(id=given)], value=value) if given == name:
                made = True
                found.add(_mapping(code, method, value, depth + 1))
            case ast.AnnAssign(target=ast.Name(id=given), value=ast.expr() as value) if given == name:
                made = True
                found.add(_mapping(code, method, value, depth + 1))
            case ast.AugAssign(target=ast.Name(id=given), op=ast.BitOr(), value=value) if given == name:
                found.add(_mapping(code, method, value, depth + 1))
            case ast.Assign(targets=[ast.Subscript(value=ast.Name(id=given), slice=key)]) if given == name:
                found.add(_key(method, key))
            case ast.Call(func=ast.Attribute(value=ast.Name(id=given), attr="update")) if given == name:
                found.add(_made(code, method, node.args, node.keywords, depth))
    found.whole &= made
    return found


def _called(code: Code, method: Method, function: ast.expr) -> Method | None:
    if isinstance(function, ast.Attribute) and isinstance(function.value, ast.Name) and function.value.id == "self":
        return method.owner.methods.get(function.attr) if method.owner else None
    if isinstance(function, ast.Name):
        found = code.find(method.module, function.id)
        if found and not isinstance(found[1], ast.ClassDef):
            return Method(found[0], found[1])
    return None


def own_nodes(function: Function) -> Iterator[ast.AST]:
    """Yield the nodes of a function in their order, without those of functions in it."""
    waiting: list[ast.AST] = list(reversed(function.body))
    while waiting:
        node = waiting.pop()
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda | ast.ClassDef):
            waiting += reversed(list(ast.iter_child_nodes(node)))


def last_name(node: ast.expr) -> str:
    """Return the last name of `a.b.c`."""
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _text(node: ast.expr | None) -> str:
    """Return what a plain text says; empty for all else."""
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def _absolute(module: Module, node: ast.ImportFrom) -> str:
    if not node.level:
        return node.module or ""
    parts = module.name.split(".")
    if module.path.name != "__init__.py":
        parts = parts[:-1]
    return ".".join([*parts[: len(parts) - node.level + 1], *([node.module] if node.module else [])])
