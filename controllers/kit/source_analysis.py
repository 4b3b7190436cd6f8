"""Extract a controller's methods, actions and reported attributes from its AST, without importing it."""

import ast
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from covey.config.loading.findings import Finding, Position, Source

from .package import DeclaredEntryPoint, Package
from .typed_module import RESOURCE_SUFFIX

MAX_DEPTH = 8
"""Maximum depth of calls and names followed for one value."""

MAX_MODULES = 500
"""Maximum number of files analysed per package."""

_BLOCKING_CALLS = frozenset(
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
    def defined_names(self) -> list[str]:
        """The names that its statements define or import."""
        aliases = [
            name for node in ast.walk(self.tree) if isinstance(node, ast.Import | ast.ImportFrom) for name in node.names
        ]
        definitions = [node.name for node in self.tree.body if isinstance(node, ast.ClassDef | Function)]
        return [*definitions, *((alias.asname or alias.name).partition(".")[0] for alias in aliases)]

    def position(self, node: Node) -> Position:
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
        return self.module.source.finding(code, self.module.position(self.node), message, hint, severity)  # type: ignore[arg-type]


@dataclass
class ReportedNames:
    """Reported attribute names. `complete` is false if dynamic code such as `**values` may report others."""

    symbols: list[Symbol] = field(default_factory=list)
    complete: bool = True

    def add(self, other: ReportedNames) -> None:
        """Merge the names from `other`."""
        self.symbols += other.symbols
        self.complete &= other.complete


@dataclass(frozen=True)
class FoundCall:
    """A `Found(…)` call. `class_name` is None unless it is a string literal."""

    class_name: Symbol | None
    key: ReportedNames | None
    attributes: ReportedNames
    call: Symbol


@dataclass(frozen=True)
class ActionMethod:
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
        return None if path is None else self._parse(name, path)

    def package_modules(self, name: str) -> list[Module]:
        """Return all modules of the top-level package that a module belongs to."""
        top = name.partition(".")[0]
        path = self._package.module(top)
        if path is None or path.name != "__init__.py":
            module = self.module(top)
            return [module] if module else []
        base = path.parent.parent
        files = sorted(path.parent.rglob("*.py"))[:MAX_MODULES]
        parts = [(file, file.relative_to(base).with_suffix("").parts) for file in files]
        names = [(file, ".".join(part[:-1] if part[-1] == "__init__" else part)) for file, part in parts]
        return [module for file, dotted in names if (module := self._parse(dotted, file))]

    def controller(self, entry: DeclaredEntryPoint) -> ControllerCode | None:
        """Return the class that an entry point refers to, or None."""
        module = self.module(entry.module)
        definition = self.find_class(module, entry.attribute) if module else None
        return ControllerCode(self, *definition) if definition else None

    def find_class(self, module: Module, name: str) -> tuple[Module, ast.ClassDef] | None:
        definition = self.find(module, name)
        return (definition[0], definition[1]) if definition and isinstance(definition[1], ast.ClassDef) else None

    def find(self, module: Module, name: str, depth: int = 0) -> tuple[Module, ast.ClassDef | Function] | None:
        """Resolve a class or function name, following imports within the package."""
        for node in module.tree.body:
            if isinstance(node, ast.ClassDef | Function) and node.name == name:
                return module, node
            if isinstance(node, ast.ImportFrom) and depth < MAX_DEPTH:
                for alias in node.names:
                    if name == (alias.asname or alias.name):
                        other = self.module(_absolute_module_name(module, node))
                        return self.find(other, alias.name, depth + 1) if other else None
        return None

    def _parse(self, name: str, path: Path) -> Module | None:
        if path not in self._modules:
            self._modules[path] = None
            source = Source(str(path), prefix="plugin.")
            try:
                data = path.read_bytes()
                source = Source(str(path), data.decode("utf-8", "replace"), prefix="plugin.")
                self._modules[path] = Module(name, path, source, ast.parse(data))
            except SyntaxError as error:
                position = Position(error.lineno or 1, max(error.offset or 1, 1))
                self.findings.append(source.finding("syntax", position, f"invalid Python: {error.msg}"))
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
        self._bases = [(module, node), *self._iter_bases(module, node, 0)]

    @property
    def name(self) -> Symbol:
        """The name of the class, where it is defined."""
        return Symbol(self.node.name, self.module, self.node)

    @cached_property
    def methods(self) -> dict[str, Method]:
        """Methods by name, including inherited ones."""
        methods: dict[str, Method] = {}
        for module, node in self._bases:
            for statement in node.body:
                if isinstance(statement, Function):
                    methods.setdefault(statement.name, Method(module, statement, self))
        return methods

    @cached_property
    def has_external_base(self) -> bool:
        """Whether it has an external base class other than `covey.Controller`, whose methods are unknown."""
        return any(
            last_name(base) != "Controller" and not self._resolve_base(*owner, base)
            for owner in self._bases
            for base in owner[1].bases
        )

    @property
    def description(self) -> Symbol | None:
        """The text of `description = "…"`."""
        for module, node in self._bases:
            for statement in node.body:
                value = statement.value if isinstance(statement, ast.Assign | ast.AnnAssign) else None
                targets = (
                    statement.targets if isinstance(statement, ast.Assign) else [getattr(statement, "target", None)]
                )
                if value and any(isinstance(target, ast.Name) and target.id == "description" for target in targets):
                    text = value.value if isinstance(value, ast.Constant) else ""
                    return Symbol(str(text), module, value)
        return None

    @cached_property
    def action_methods(self) -> list[ActionMethod]:
        """Its methods marked as actions."""
        result = []
        for method in self.methods.values():
            for decorator in method.node.decorator_list:
                if isinstance(decorator, ast.Call) and last_name(decorator.func) == "action":
                    arguments = [*decorator.args, *(keyword.value for keyword in decorator.keywords)]
                    texts = [text for argument in arguments if (text := _string_literal(method.module, argument))]
                    if len(texts) == len(arguments) == 2:
                        result.append(ActionMethod(texts[0], texts[1], method))
        return result

    def has_decorator(self, name: str) -> bool:
        """Whether the class or one of its bases has a decorator of that name."""
        return any(last_name(decorator) == name for _, node in self._bases for decorator in node.decorator_list)

    def returned_names(self, name: str) -> ReportedNames:
        """Return the keys of the mappings that a method returns, if the method exists."""
        method = self.methods.get(name)
        return _returned_names(self._code, method, 0) if method else ReportedNames()

    def _iter_bases(self, module: Module, node: ast.ClassDef, depth: int) -> Iterator[tuple[Module, ast.ClassDef]]:
        for base in node.bases:
            definition = self._resolve_base(module, node, base)
            if definition and depth < MAX_DEPTH:
                yield definition
                yield from self._iter_bases(*definition, depth + 1)

    def _resolve_base(self, module: Module, node: ast.ClassDef, base: ast.expr) -> tuple[Module, ast.ClassDef] | None:
        return self._code.find_class(module, base.id) if isinstance(base, ast.Name) and base.id != node.name else None


def found_calls(code: Code, module: Module) -> Iterator[FoundCall]:
    """Yield every `Found(…)` of a module's functions and methods, and every generated `GpuResource.found(…)`."""
    for method in _iter_functions(code, module):
        for node in ast.walk(method.node):
            if isinstance(node, ast.Call) and last_name(node.func) == "Found":
                yield _parse_found_call(code, method, node, _class_name(method, node))
            elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "found":
                owner = last_name(node.func.value)
                if owner.endswith(RESOURCE_SUFFIX):
                    class_name = Symbol(owner.removesuffix(RESOURCE_SUFFIX), method.module, node)
                    yield _parse_found_call(code, method, node, class_name)


def pushed_calls(code: Code, module: Module) -> Iterator[FoundCall]:
    """Yield every `reporter.changed("Class", key, …)` and `reporter.gone("Class", key)`."""
    for method in _iter_functions(code, module):
        for node in ast.walk(method.node):
            match node:
                case ast.Call(func=ast.Attribute(value=owner, attr="changed" | "gone"), args=[_, key]):
                    if "reporter" in last_name(owner).lower():
                        call = _parse_found_call(code, method, node, _class_name(method, node))
                        yield replace(call, key=_names_in_mapping(code, method, key, 0))


def blocking_calls(module: Module) -> Iterator[Symbol]:
    """Yield blocking calls inside coroutines."""
    for function in ast.walk(module.tree):
        if isinstance(function, ast.AsyncFunctionDef):
            for node in own_nodes(function):
                if isinstance(node, ast.Call) and (text := ast.unparse(node.func)) in _BLOCKING_CALLS:
                    yield Symbol(text, module, node)


def internal_imports(module: Module) -> Iterator[Symbol]:
    """Yield imports of covey's internal modules."""
    for node in ast.walk(module.tree):
        names = [node.module or ""] if isinstance(node, ast.ImportFrom) and not node.level else []
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        for name in names:
            if name.startswith("covey.") and name not in ("covey.errors", "covey.testing"):
                yield Symbol(name, module, node)  # type: ignore[arg-type]  # only imports have names here


def _iter_functions(code: Code, module: Module) -> Iterator[Method]:
    for node in module.tree.body:
        if isinstance(node, Function):
            yield Method(module, node)
        elif isinstance(node, ast.ClassDef):
            owner = ControllerCode(code, module, node)
            yield from (Method(module, statement, owner) for statement in node.body if isinstance(statement, Function))


def _class_name(method: Method, call: ast.Call) -> Symbol | None:
    return _string_literal(method.module, call.args[0]) if call.args else None


def _parse_found_call(code: Code, method: Method, call: ast.Call, class_name: Symbol | None) -> FoundCall:
    key = None
    attributes = ReportedNames()
    for keyword in call.keywords:
        if keyword.arg is None:
            attributes.add(_names_in_mapping(code, method, keyword.value, 0))
        elif keyword.arg == "key":
            key = _names_in_mapping(code, method, keyword.value, 0)
        else:
            attributes.symbols.append(Symbol(keyword.arg, method.module, keyword))
    return FoundCall(class_name, key, attributes, Symbol("Found", method.module, call))


def _returned_names(code: Code, method: Method, depth: int) -> ReportedNames:
    names = ReportedNames()
    for node in own_nodes(method.node):
        if isinstance(node, ast.Return) and node.value is not None:
            names.add(_names_in_mapping(code, method, node.value, depth))
    return names


def _names_in_mapping(code: Code, method: Method, value: ast.expr, depth: int) -> ReportedNames:
    if depth > MAX_DEPTH:
        return ReportedNames(complete=False)
    names = ReportedNames()
    match value:
        case ast.Constant(value=None):
            pass
        case ast.Dict(keys=keys, values=values):
            for key, inner in zip(keys, values, strict=True):
                names.add(
                    _names_in_mapping(code, method, inner, depth + 1) if key is None else _name_of_key(method, key)
                )
        case ast.Call(func=ast.Name(id="dict"), args=args, keywords=keywords):
            return _names_in_dict_call(code, method, args, keywords, depth)
        case ast.BinOp(left=left, op=ast.BitOr(), right=right) | ast.IfExp(body=left, orelse=right):
            names.add(_names_in_mapping(code, method, left, depth + 1))
            names.add(_names_in_mapping(code, method, right, depth + 1))
        case ast.Await(value=inner):
            return _names_in_mapping(code, method, inner, depth + 1)
        case ast.Name(id=name):
            return _names_in_variable(code, method, name, depth)
        case ast.Call(func=function):
            called = _resolve_call(code, method, function)
            return _returned_names(code, called, depth + 1) if called else ReportedNames(complete=False)
        case _:
            names.complete = False
    return names


def _names_in_dict_call(
    code: Code, method: Method, args: list[ast.expr], keywords: list[ast.keyword], depth: int
) -> ReportedNames:
    """Return the keys in the arguments of `dict(…)` or `x.update(…)`."""
    names = ReportedNames()
    for inner in args:
        names.add(_names_in_mapping(code, method, inner, depth + 1))
    for keyword in keywords:
        if keyword.arg is None:
            names.add(_names_in_mapping(code, method, keyword.value, depth + 1))
        else:
            names.symbols.append(Symbol(keyword.arg, method.module, keyword))
    return names


def _name_of_key(method: Method, key: ast.expr) -> ReportedNames:
    name = _string_literal(method.module, key)
    return ReportedNames([name]) if name else ReportedNames(complete=False)


def _names_in_variable(code: Code, method: Method, name: str, depth: int) -> ReportedNames:
    """Return the keys put into a local mapping by `x = {…}`, `x["Name"] = …`, `x |= {…}`, `x.update(…)`."""
    names, assigned = ReportedNames(), False
    for node in own_nodes(method.node):
        match node:
            case ast.Assign(targets=[ast.Name(id=target)], value=value) if target == name:
                assigned = True
                names.add(_names_in_mapping(code, method, value, depth + 1))
            case ast.AnnAssign(target=ast.Name(id=target), value=ast.expr() as value) if target == name:
                assigned = True
                names.add(_names_in_mapping(code, method, value, depth + 1))
            case ast.AugAssign(target=ast.Name(id=target), op=ast.BitOr(), value=value) if target == name:
                names.add(_names_in_mapping(code, method, value, depth + 1))
            case ast.Assign(targets=[ast.Subscript(value=ast.Name(id=target), slice=key)]) if target == name:
                names.add(_name_of_key(method, key))
            case ast.Call(func=ast.Attribute(value=ast.Name(id=target), attr="update")) if target == name:
                names.add(_names_in_dict_call(code, method, node.args, node.keywords, depth))
    names.complete &= assigned
    return names


def _resolve_call(code: Code, method: Method, function: ast.expr) -> Method | None:
    if isinstance(function, ast.Attribute) and isinstance(function.value, ast.Name) and function.value.id == "self":
        return method.owner.methods.get(function.attr) if method.owner else None
    if isinstance(function, ast.Name):
        definition = code.find(method.module, function.id)
        if definition and not isinstance(definition[1], ast.ClassDef):
            return Method(definition[0], definition[1])
    return None


def own_nodes(function: Function) -> Iterator[ast.AST]:
    """Yield the nodes of a function in source order, without those of nested functions."""
    stack: list[ast.AST] = list(reversed(function.body))
    while stack:
        node = stack.pop()
        yield node
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda | ast.ClassDef):
            stack += reversed(list(ast.iter_child_nodes(node)))


def last_name(node: ast.expr) -> str:
    """Return the last name of `a.b.c`."""
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _string_literal(module: Module, node: ast.expr) -> Symbol | None:
    if isinstance(node, ast.Constant) and isinstance(node.value, str) and node.value:
        return Symbol(node.value, module, node)
    return None


def _absolute_module_name(module: Module, node: ast.ImportFrom) -> str:
    if not node.level:
        return node.module or ""
    parts = module.name.split(".")
    if module.path.name != "__init__.py":
        parts = parts[:-1]
    return ".".join([*parts[: len(parts) - node.level + 1], *([node.module] if node.module else [])])
