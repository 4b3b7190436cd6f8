"""List the public interface of the installed covey. Run it with the interpreter of a release to record that release:

    PYTHONPATH=tests .venv/release-COMMIT/bin/python tests/upgrade/interface.py \\
        >tests/upgrade/fixtures/COMMIT/interface.yaml

Each subject, such as a command or a function, has a set of features. A later version can add features, but must keep
the recorded ones. Requirements, which start with `!`, work the other way: they can be dropped, but not added.
"""

import enum
import inspect
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import click
import covey
import covey.testing
import yaml
from covey.cli.core.schemas import schemas
from covey.cli.root import root
from covey.plugins import hookspecs
from support.handlers import handler_classes

Interface = Mapping[str, Iterable[str]]
Entries = Iterator[tuple[str, Iterable[str]]]

COMPONENTS = ("backups", "covey-queue", "dcm", "failover", "groups", "liveness", "registry", "resources")
SERVICES = ("bus", *COMPONENTS)
GLOBAL_OPTIONS = {"output", "state", "timeout", "cluster"}
ENVELOPE = {"schema", "generated_at", "cluster", "node", "warnings"}


def current() -> dict[str, set[str]]:
    """Return the features of each subject."""
    found: dict[str, set[str]] = defaultdict(set)
    for entries in (_commands(root, "covey"), _python(), _methods(), _outputs()):
        for subject, features in entries:
            found[subject].update(features)
    return dict(found)


def breaks(released: Interface, now: Interface) -> Iterator[str]:
    """Describe each difference that could break a program written for `released`."""
    for subject, features in released.items():
        if subject not in now:
            yield f"{subject}: removed"
            continue
        old, new = set(features), set(now[subject])
        yield from (f"{subject}: lost {each}" for each in sorted(old - new) if not each.startswith("!"))
        yield from (f"{subject}: requires {each[1:]}" for each in sorted(new - old) if each.startswith("!"))


def _default(name: str, value: Any) -> str:
    """Append a default, unless it is an object whose text could vary."""
    return f"{name}={value}" if isinstance(value, str | int | float) else name


def _commands(command: click.Command, path: str) -> Entries:
    yield path, _options(command)
    inner = dict(getattr(command, "verbs", {}))
    if isinstance(command, click.Group):
        context = click.Context(command)
        inner = {name: command.get_command(context, name) for name in command.list_commands(context)}
    for name, found in inner.items():
        yield from _commands(found, f"{path} {name}")


def _options(command: click.Command) -> Iterator[str]:
    position = 0
    for parameter in command.params:
        if command is not root and parameter.name in GLOBAL_OPTIONS and not parameter.expose_value:
            continue
        facts = parameter.to_info_dict()
        names = [*parameter.opts, *parameter.secondary_opts]
        if isinstance(parameter, click.Argument):
            position += 1
            names = [f"${position}"]
        yield from (_default(name, facts["default"] or None) for name in names)
        yield from (f"{names[0]} {choice}" for choice in facts["type"].get("choices", ()))
        if parameter.multiple or parameter.nargs == -1:
            yield f"{names[0]} ..."
        if isinstance(parameter, click.Option) and not parameter.is_flag:
            yield f"!{names[0]} VALUE" if parameter.required else f"{names[0]} VALUE"
        elif parameter.required:
            yield f"!{names[0]}"


def _parameters(function: Any) -> Iterator[str]:
    if inspect.iscoroutinefunction(function):
        yield "async"
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    for position, each in enumerate(parameters, 1):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield "*" if each.kind is each.VAR_POSITIONAL else "**"
            continue
        name = each.name if each.kind is each.KEYWORD_ONLY else f"${position} {each.name}"
        yield _default(name, each.default)
        if each.default is each.empty:
            yield f"!{each.name}"


def _python() -> Entries:
    hooks = [name for name in vars(hookspecs) if name.startswith("covey_")]
    yield from ((f"hook {name}", _parameters(getattr(hookspecs, name))) for name in hooks)
    for module in (covey, covey.testing):
        yield module.__name__, module.__all__
        for name in module.__all__:
            yield from _object(f"{module.__name__}.{name}", getattr(module, name))


def _object(path: str, found: Any) -> Entries:
    if inspect.isfunction(found):
        yield path, _parameters(found)
    elif not inspect.isclass(found):
        return
    elif issubclass(found, covey.CoveyError):
        bases = [base.__name__ for base in found.__mro__[1:] if base not in covey.CoveyError.__mro__]
        yield path, [found.code, f"exit {found.exit_code}", *bases]
    elif issubclass(found, Exception):
        yield path, [base.__name__ for base in found.__bases__]
    elif issubclass(found, enum.Enum):
        yield path, [_default(each.name, each.value) for each in found]
    else:
        yield path, _parameters(found)
        for name in dir(found):
            if not name.startswith("_"):
                yield path, [f".{name}"]
                if inspect.isfunction(member := getattr(found, name)):
                    yield f"{path}.{name}", _parameters(member)


def _methods() -> Entries:
    """Yield the RPC methods that programs can call. Their handlers are free to become synchronous or not."""
    for service in SERVICES:
        for cls in handler_classes(service):
            for name, function in list(vars(cls).items()):
                role = getattr(function, "__covey_role__", None)
                if isinstance(role, covey.Role) and role < covey.Role.COMPONENT:
                    arguments = [each for each in _parameters(function) if each[0] != "$"]
                    yield f"method {service} {name}", {*arguments, f"role {role.name}"} - {"async", "!request"}


def _outputs() -> Entries:
    for name, schema in schemas().items():
        yield from _fields(schema, name)


def _fields(schema: Any, path: str) -> Entries:
    """Yield each object of a JSON Schema with the names and types of its fields."""
    if not isinstance(schema, dict):
        return
    for branch in schema.get("anyOf", ()):
        yield from _fields(branch, path)
    for key in ("items", "additionalProperties"):
        yield from _fields(schema.get(key), f"{path}[]")
    fields = schema.get("properties", {})
    for name in fields.keys() - (ENVELOPE if fields.keys() >= ENVELOPE else set()):
        yield path, [f"{name} {kind}" for kind in _types(fields[name])]
        yield from _fields(fields[name], f"{path}.{name}")


def _types(schema: Any) -> Iterator[str]:
    if not isinstance(schema, dict):
        yield "any"
    elif "anyOf" in schema:
        for branch in schema["anyOf"]:
            yield from _types(branch)
    elif "enum" in schema:
        yield from (f"= {value}" for value in schema["enum"])
    else:
        kind = schema.get("type", "any")
        yield kind if isinstance(kind, str) else "|".join(kind)


if __name__ == "__main__":
    recorded = {subject: sorted(features) for subject, features in current().items()}
    yaml.safe_dump(recorded, sys.stdout, default_flow_style=None, width=120)
