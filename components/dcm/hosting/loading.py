"""Imports a plugin component, and validates its declaration and options. All of this runs plugin code."""

from __future__ import annotations

import inspect
import re
from collections.abc import Collection, Mapping
from pkgutil import resolve_name
from typing import Any

import msgspec

from ....errors import PluginError
from ....plugins.discovery import CORE, RESERVED, RESERVED_PREFIXES
from ....plugins.hookspecs import Component
from ....plugins.manager import PluginManager
from ....plugins.tracebacks import find_plugin_root, format_failure, format_traceback_tail
from ..settings import LONGEST_PLUGIN_STOP
from .declaration import GROUP, Declaration, Inspection

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_TARGET = re.compile(r"[\w.]+:[\w.]+")


class Request(msgspec.Struct, frozen=True):
    """A plugin to inspect. `settings` is its section of the node file, if any; paths are relative to `folder`.

    `wrappers` names the hook plugins that wrap `covey_component`. No other plugin is imported.
    """

    plugin: str
    settings: dict[str, Any] | None = None
    folder: str = ""
    wrappers: tuple[str, ...] = ()


def inspect_plugin(request: Request) -> Inspection:
    """Load a plugin in this process. Never raises for what the plugin does."""
    found = read_declaration(request.plugin, request.wrappers)
    declaration = found.declaration
    if declaration is None or ((declaration.opt_in or declaration.on_demand) and request.settings is None):
        return found
    try:
        model = options_model(declaration)
    except BaseException as error:
        home = find_plugin_root(declaration.options.partition(":")[0])
        return Inspection(declaration, format_failure("options model", error, home), format_traceback_tail(error, home))
    try:
        validated(model, (request.settings or {}).get("options") or {}, request.folder)
    except PluginError as error:
        return Inspection(declaration, error.message, invalid_options=True)
    except BaseException as error:  # from a validator
        home = find_plugin_root(declaration.options.partition(":")[0])
        return Inspection(
            declaration,
            format_failure("invalid options", error, home),
            format_traceback_tail(error, home),
            invalid_options=True,
        )
    return found


def read_declaration(plugin: str, wrappers: Collection[str] = ()) -> Inspection:
    """Import a plugin and call its hook, inside the wrappers of the named hook plugins."""
    plugins = PluginManager()
    names = [one.name for one in plugins.loadable(GROUP)]
    if plugin not in names:
        return Inspection(problem="it is no longer installed; run `covey reload`")
    plugins.load(GROUP, [name for name in names if name in (*CORE, plugin)])
    plugins.load("covey", [one.name for one in plugins.loadable("covey") if one.name in wrappers])
    results = [result for name, result in plugins.call("covey_component") if name == plugin]
    status = next(one for one in plugins.status(GROUP) if one.name == plugin and one.state != "shadowed")
    if status.state != "running":
        return Inspection(None, status.reason, status.detail, incompatible=status.state == "incompatible")
    if len(results) > 1:
        return Inspection(problem="declaration: an entry point can declare only one component")
    try:
        return Inspection(_declaration(results[0]) if results else None)
    except (TypeError, ValueError, msgspec.ValidationError) as error:
        return Inspection(problem=f"declaration: {error}")


def _declaration(component: Component) -> Declaration:
    fields = {name: getattr(component, name) for name in Declaration.__struct_fields__}
    model = component.options
    fields["options"] = f"{model.__module__}:{model.__qualname__}" if inspect.isclass(model) else model or ""
    found = msgspec.convert(fields, Declaration)
    if not _NAME.fullmatch(found.name):
        raise ValueError(f"the name {found.name!r} must be 1 to 64 letters, digits, '-', '_' or '.'")
    if found.name in RESERVED or found.name.startswith(RESERVED_PREFIXES):
        raise ValueError(f"the name {found.name!r} is reserved for covey")
    if not _TARGET.fullmatch(found.main):
        raise ValueError(f"main must have the form package.module:function, not {found.main!r}")
    if found.options and not _TARGET.fullmatch(found.options):
        raise ValueError(f"options must be a module-level class or package.module:Class, not {found.options!r}")
    if found.start_timeout is not None and not 0 < found.start_timeout <= 86400:
        raise ValueError("start_timeout must be above 0 and at most 86400 seconds")
    if not 0 < found.stop_timeout <= LONGEST_PLUGIN_STOP:
        raise ValueError(f"stop_timeout must be above 0 and at most {LONGEST_PLUGIN_STOP:g} seconds")
    return found


def options_model(declaration: Declaration) -> Any:
    """Import a component's options model; return None if it has none."""
    if not declaration.options:
        return None
    from pydantic import BaseModel

    model = resolve_name(declaration.options)
    if not inspect.isclass(model) or not issubclass(model, BaseModel):
        raise PluginError(f"{declaration.options} is not a pydantic model")
    return model


def validated(model: Any, given: Mapping[str, Any], folder: str) -> Any:
    """Return the options as an instance of `model`, or None without a model. Raises PluginError."""
    if model is None:
        if given:
            raise PluginError("invalid options: the component has none, but the node file sets some", "remove them")
        return None
    from ....controllers.runtime.options import validate_options

    return validate_options(model, given, folder)
