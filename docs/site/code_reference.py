"""Generate the reference for the Python API, hooks, services and messages from their Markdown docstrings."""

import ast
import enum
import inspect
import pkgutil
import re
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from typing import Any, Protocol, get_origin, is_typeddict

import covey
from covey.bus.messages import Role
from covey.bus.rpc.calls.long_polls import PollingIterator
from covey.bus.rpc.services.service import Verb
from covey.components import SERVICE_PACKAGES
from covey.components.client.blocking.methods import Forwarded
from covey.plugins import hookspecs
from covey.plugins.manager import PluginManager
from markup import code, prose, table
from readers import READERS, Reader, group_by_reader, public_names


def pages() -> Iterator[tuple[str, str]]:
    """Yield the name of each page and its text."""
    for generate in (hooks, services):
        yield generate.__name__, "\n".join(generate())


# --- Python API ----------------------------------------------------------------------------------------------


def python_pages() -> Iterator[tuple[str, Iterator[str]]]:
    """Yield the name and lines of each page of the public API. Each kind of reader has one."""
    for reader, names in group_by_reader(public_names()).items():
        yield reader.page, _python_page(reader, names)


def _python_page(reader: Reader, names: list[str]) -> Iterator[str]:
    yield from (f"# Python API for {reader.subject}", "", reader.introduction, "")
    yield "Import each name as its heading shows, from `covey` or `covey.testing`. All other modules are private."
    others = ", ".join(f"[{other.subject}]({other.page}.md)" for other in READERS if other is not reader)
    yield from (f"Other pages have the [exception classes](codes.md), and the names for {others}.", "")
    yield from (", ".join(f"[`{name.removeprefix('testing.')}`]({_anchor(name)})" for name in names), "")
    for name in names:
        yield from _describe_public(name)


def _anchor(name: str) -> str:
    return f"#covey{name.replace('.', '').lower()}"


def _link_to(name: str) -> str:
    """Return a link to the entry of a public name, which works from any page of the API."""
    [page] = [reader.page for reader, names in group_by_reader(public_names()).items() if name in names]
    return f"[`covey.{name}`]({page}.md{_anchor(name)})"


def _describe_public(name: str) -> Iterator[str]:
    """Yield the entry of a name such as `App` or `testing.FakeNode`."""
    value = attrgetter(name)(covey)
    if get_origin(value) is not None:  # This is a type alias.
        yield from (f"## covey.{name}", "", prose(_attribute_docstring(name)), "")
    elif value is covey.hookimpl:  # Its own docstring is pluggy's.
        yield from (f"## covey.{name}", "", "Mark a function of a plugin as the implementation of a hook.", "")
    else:
        yield from describe(f"covey.{name}", value)


def _attribute_docstring(name: str) -> str:
    """Return the docstring that follows the assignment of a public name."""
    module = import_module(f"covey.{covey._HOMES[name]}")
    body = ast.parse(inspect.getsource(module)).body
    index = next(
        position for position, node in enumerate(body) if isinstance(node, ast.Assign) and node.targets[0].id == name
    )
    return str(body[index + 1].value.value)


def describe(name: str, value: Any, level: str = "##") -> Iterator[str]:
    """Yield the signature and docstring of a function, or of a class and its public methods."""
    yield from (f"{level} {name}", "")
    # The tests run a page's `python` blocks. `py` is highlighted alike, and is not run.
    yield from code(format_signature(name.rpartition(".")[2], value), "py")
    if inspect.isclass(value):
        yield from (prose(value.__doc__ or ""), "")
        yield from _link_public_bases(value)
        yield from _describe_members(name.removeprefix("covey."), value, f"{level}#")
    else:  # A method without a docstring has that of the method that it overrides.
        yield from (prose(value.__doc__ or inspect.getdoc(value) or ""), "")


def _link_public_bases(cls: type) -> Iterator[str]:
    """Yield a link to each base class that has an entry of its own, where the inherited members are described."""
    for base in cls.__bases__:
        if base.__name__ in covey._HOMES and getattr(covey, base.__name__) is base:
            yield from (f"It also has the members of {_link_to(base.__name__)}.", "")


def _describe_members(title: str, cls: type, level: str) -> Iterator[str]:
    """Yield a class's properties and methods. Only name those that a blocking class derives from its async form."""
    bases = [base for base in reversed(cls.__mro__) if base.__module__ == cls.__module__ or base is PollingIterator]
    members = {name: member for base in bases for name, member in vars(base).items() if not name.startswith("_")}
    members = {name: each.__func__ if isinstance(each, classmethod) else each for name, each in members.items()}
    functions = {name: member for name, member in members.items() if inspect.isfunction(member)}
    functions = {name: each for name, each in functions.items() if each.__module__ != "typing"}  # Only overloads.
    own_modules = {base.__module__ for base in bases}
    methods = {name: function for name, function in functions.items() if function.__module__ in own_modules}
    forwarded = [name for name, member in members.items() if isinstance(member, Forwarded)]
    if derived := sorted([*forwarded, *(functions.keys() - methods.keys())]):
        yield from ("As in the async form: " + ", ".join(f"`{name}`" for name in derived) + ".", "")
    properties = {name: each.__doc__ for name, each in members.items() if isinstance(each, property) and each.__doc__}
    if properties:
        yield from table(("Property", "Description"), ((f"`{name}`", prose(text)) for name, text in properties.items()))
    for name, function in methods.items():
        yield from describe(f"{title}.{name}", function, level)


class _SourceText(str):
    """Source text that `inspect` prints without quotes."""

    __repr__ = str.__str__


def _format_annotation(annotation: Any) -> Any:
    """Return an annotation as source text, without module prefixes."""
    if annotation is inspect.Parameter.empty:
        return annotation
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    text = re.sub(r"""ForwardRef\((['"])(.+?)\1(?:, module='.+?')?\)""", r"\2", text)
    return _SourceText(re.sub(r"\bcovey\.[a-z_.]+\.|\btyping\.", "", text))


def format_signature(name: str, function: Any) -> str:
    """Return a signature on one line or, if it is long, with one parameter per line."""
    if inspect.isclass(function) and issubclass(function, enum.Enum):
        return f"{name}: {', '.join(member.name for member in function)}"
    if inspect.isclass(function) and (issubclass(function, Exception) or Protocol in function.__bases__):
        return name
    if is_typeddict(function):
        annotations = get_annotations(function, format=Format.STRING)
        fields = (f"    {key}: {_format_annotation(annotation)},\n" for key, annotation in annotations.items())
        return f"{name}(\n{''.join(fields)})"
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parts: list[str] = []
    previous_kind = None
    for parameter in signature.parameters.values():
        if previous_kind is parameter.POSITIONAL_ONLY and parameter.kind is not previous_kind:
            parts.append("/")
        if parameter.kind is parameter.KEYWORD_ONLY and previous_kind not in (
            parameter.KEYWORD_ONLY,
            parameter.VAR_POSITIONAL,
        ):
            parts.append("*")
        previous_kind = parameter.kind
        if parameter.name != "self":
            has_factory = repr(parameter.default) == "<factory>"  # This is how msgspec shows a default factory.
            default = _SourceText("...") if has_factory or inspect.isfunction(parameter.default) else parameter.default
            parts.append(str(parameter.replace(annotation=_format_annotation(parameter.annotation), default=default)))
    result = signature.return_annotation
    returns = "" if result is signature.empty or inspect.isclass(function) else f" -> {_format_annotation(result)}"
    prefix = "async " if inspect.iscoroutinefunction(function) else ""
    line = f"{prefix}{name}({', '.join(parts)}){returns}"
    return (
        line if len(line) < 90 else f"{prefix}{name}(\n" + "".join(f"    {part},\n" for part in parts) + f"){returns}"
    )


def hooks() -> Iterator[str]:
    """Yield the plugin hooks."""
    yield from ("# Hooks", "", prose(hookspecs.__doc__ or ""), "")
    for name, function in vars(hookspecs).items():
        if name.startswith("covey_"):
            yield from describe(name, function)


# --- services and messages -----------------------------------------------------------------------------------


def services() -> Iterator[str]:
    """Yield the RPC methods of the bus and the components, except those reserved for components."""
    yield from ("# Services", "", "Call these RPC methods with `bus.call(SERVICE, METHOD, ...)`.", "")
    by_service = {component.name: packages_of(component) for component in installed_components()}
    for service, packages in (by_service | {"bus": ["covey.bus"]}).items():
        yield from (f"## {service}", "")
        verbs = [verb for verb in _verbs(packages) if verb.role < Role.COMPONENT]
        rows = ((f"`{verb.usage()}`", verb.role.name.lower(), prose(verb.summary)) for verb in verbs)
        yield from table(("Method", "Required role", "Description"), rows)


def installed_components() -> list[covey.Component]:
    """Return the declarations of all installed components."""
    plugins = PluginManager()
    plugins.load("covey.components")
    return [component for _, component in plugins.call("covey_component")]


COMPONENT_PARENTS = ("covey.components", "covey.components.management")


def packages_of(component: covey.Component) -> list[str]:
    """Return the packages that have a component's code."""
    module = import_module(component.main.partition(":")[0])
    if component.name not in SERVICE_PACKAGES:
        return [module.__package__ or module.__name__]
    names = [f"{parent}.{name}" for parent in COMPONENT_PARENTS for name in SERVICE_PACKAGES[component.name]]
    return list(filter(find_spec, names))


def classes_in(packages: list[str]) -> Iterator[type]:
    """Yield the classes that some packages and their modules define."""
    names = list(packages)
    for package in packages:
        modules = pkgutil.walk_packages(getattr(import_module(package), "__path__", ()), f"{package}.")
        names += [name for _, name, _ in modules if not name.endswith("__main__")]
    for name in names:
        yield from (
            cls for cls in vars(import_module(name)).values() if inspect.isclass(cls) and cls.__module__ == name
        )


def _verbs(packages: list[str]) -> Iterator[Verb]:
    for cls in classes_in(packages):
        for name, function in list(vars(cls).items()):
            if hasattr(function, "__covey_role__"):
                yield Verb(name, getattr(object.__new__(cls), name), function.__covey_role__)


def messages(module_name: str, level: str = "##") -> str:
    """Return the documentation of a module and its message classes."""
    module = import_module(module_name)
    lines = [f"{level} Messages", "", prose(module.__doc__ or ""), ""]
    for name, value in vars(module).items():
        if inspect.isclass(value) and value.__module__ == module_name and not name.startswith("_"):
            lines += describe(name, value, f"{level}#")
    return "\n".join(lines)


def wire() -> str:
    """Return the page of bus message types and constants."""
    module = "covey.bus.messages"
    rows = ((f"`{name}`", f"`{value}`", prose(text)) for name, value, text in _constants(module))
    lines = ["", "### Constants", "", *table(("Name", "Value", "Description"), rows)]
    return "# Bus message types\n\n" + messages(module) + "\n".join(lines)


def _constants(module_name: str) -> Iterator[tuple[str, Any, str]]:
    """Yield the name, value and docstring of each constant in a module."""
    module = import_module(module_name)
    body = ast.parse(inspect.getsource(module)).body
    for statement, following in zip(body, [*body[1:], None], strict=True):
        if isinstance(statement, ast.Assign) and isinstance(statement.targets[0], ast.Name):
            name = statement.targets[0].id
            docstring = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
            yield name, getattr(module, name), docstring
