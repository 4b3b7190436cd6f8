"""Imports a plugin component, and validates its declaration and options. All of this runs plugin code."""

import inspect
import re
from collections.abc import Collection, Mapping
from functools import cache
from pkgutil import resolve_name
from typing import Any

import msgspec
from covey.components.dcm.settings import MAX_PLUGIN_STOP_SECONDS
from covey.components.sections.plan import BUILT_IN_SECTIONS, FUNCTION
from covey.errors import PluginError
from covey.plugins.discovery import CORE, RESERVED, RESERVED_PREFIXES
from covey.plugins.hookspecs import Component
from covey.plugins.manager import PluginManager
from covey.plugins.tracebacks import find_plugin_root, format_failure, format_traceback_tail

from .declaration import COMPONENTS_GROUP, Declaration, Inspection

_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_FINDING_PATTERN = re.compile(r"doctor\.[\w.-]+")
_SETTING_PATTERN = re.compile(r"[\w-]+(\.[\w*,-]+)*")
_TARGET_PATTERN = re.compile(r"[\w.]+:[\w.]+")


class InspectionRequest(msgspec.Struct, frozen=True):
    """A plugin to inspect. `settings` is its section of the node file, if any; paths are relative to `folder`.

    `wrappers` names the hook plugins that wrap `covey_component`. No other plugin is imported.
    """

    plugin: str
    settings: dict[str, Any] | None = None
    folder: str = ""
    wrappers: tuple[str, ...] = ()


def inspect_plugin(request: InspectionRequest) -> Inspection:
    """Load a plugin in this process. Never raises for what the plugin does."""
    inspection = read_declaration(request.plugin, request.wrappers)
    declaration = inspection.declaration
    # A component that is off until it is listed or needed must not be reported as failed for options that nobody set.
    if declaration is None or ((declaration.opt_in or declaration.on_demand) and request.settings is None):
        return inspection
    try:
        model = load_options_model(declaration)
    except BaseException as error:
        return Inspection(declaration, *_describe_model_error("options model", error, declaration))
    try:
        parse_options(model, (request.settings or {}).get("options") or {}, request.folder)
    except PluginError as error:
        return Inspection(declaration, error.message, invalid_options=True)
    except BaseException as error:
        # A validator has raised.
        problem, detail = _describe_model_error("invalid options", error, declaration)
        return Inspection(declaration, problem, detail, invalid_options=True)
    return inspection


def _describe_model_error(step: str, error: BaseException, declaration: Declaration) -> tuple[str, str]:
    plugin_root = find_plugin_root(declaration.options.partition(":")[0])
    return format_failure(step, error, plugin_root), format_traceback_tail(error, plugin_root)


@cache
def built_in_components() -> tuple[Component, ...]:
    """Return the declarations of covey's own components. No other plugin is imported."""
    plugins = PluginManager(safe=True)
    plugins.load(COMPONENTS_GROUP)
    return tuple(component for _, component in plugins.call("covey_component"))


def read_declaration(plugin: str, wrappers: Collection[str] = ()) -> Inspection:
    """Import a plugin and call its hook, inside the wrappers of the named hook plugins."""
    plugins = PluginManager()
    names = [candidate.name for candidate in plugins.loadable(COMPONENTS_GROUP)]
    if plugin not in names:
        return Inspection(problem="it is no longer installed; run `covey reload`")
    plugins.load(COMPONENTS_GROUP, [name for name in names if name in (*CORE, plugin)])
    plugins.load("covey", [candidate.name for candidate in plugins.loadable("covey") if candidate.name in wrappers])
    results = [result for name, result in plugins.call("covey_component") if name == plugin]
    status = next(
        candidate
        for candidate in plugins.status(COMPONENTS_GROUP)
        if candidate.name == plugin and candidate.state != "shadowed"
    )
    if status.state != "running":
        return Inspection(None, status.reason, status.detail, incompatible=status.state == "incompatible")
    if len(results) > 1:
        return Inspection(problem="declaration: an entry point can declare only one component")
    try:
        declaration = _validate_declaration(results[0]) if results else None
    except (TypeError, ValueError, msgspec.ValidationError) as error:
        return Inspection(problem=f"declaration: {error}")
    # The DCM inspects covey's own components in its own process, which should not grow by their models.
    is_built_in = any(each.is_built_in and each.name == plugin for each in plugins.loadable(COMPONENTS_GROUP))
    return Inspection(_with_public_settings(declaration) if declaration and not is_built_in else declaration)


def _validate_declaration(component: Component) -> Declaration:
    fields = {name: getattr(component, name) for name in Declaration.__struct_fields__}
    model = component.options
    fields["options"] = f"{model.__module__}:{model.__qualname__}" if inspect.isclass(model) else model or ""
    declaration = msgspec.convert(fields, Declaration)
    if not _NAME_PATTERN.fullmatch(declaration.name):
        raise ValueError(f"the name {declaration.name!r} must be 1 to 64 letters, digits, '-', '_' or '.'")
    if declaration.name in RESERVED or declaration.name.startswith(RESERVED_PREFIXES):
        raise ValueError(f"the name {declaration.name!r} is reserved for covey")
    if not _TARGET_PATTERN.fullmatch(declaration.main):
        raise ValueError(f"main must have the form package.module:function, not {declaration.main!r}")
    if declaration.options and not _TARGET_PATTERN.fullmatch(declaration.options):
        raise ValueError(f"options must be a module-level class or package.module:Class, not {declaration.options!r}")
    if declaration.start_timeout is not None and not 0 < declaration.start_timeout <= 86400:
        raise ValueError("start_timeout must be above 0 and at most 86400 seconds")
    if not 0 < declaration.stop_timeout <= MAX_PLUGIN_STOP_SECONDS:
        raise ValueError(f"stop_timeout must be above 0 and at most {MAX_PLUGIN_STOP_SECONDS:g} seconds")
    _validate_contributions(declaration)
    return declaration


def public_section_paths(component: Component | Declaration) -> list[str]:
    """Return the public settings in the models of a component's own sections. This imports them."""
    from covey.config.fields.setting_marks import public_paths

    sections = [
        section for section in map(resolve_name, component.sections) if _is_own_section(component, section.name)
    ]
    return [path for section in sections for path in public_paths(section.entry, f"{section.name}.*")]


def _is_own_section(component: Component | Declaration, section: str) -> bool:
    return FUNCTION + section in component.offers and section not in BUILT_IN_SECTIONS


def _with_public_settings(declaration: Declaration) -> Declaration:
    try:
        paths = (*declaration.public_settings, *public_section_paths(declaration))
    except Exception:  # The settings stay withheld. `covey cluster check` reports a section that cannot be loaded.
        return declaration
    return msgspec.structs.replace(declaration, public_settings=paths)


def _validate_contributions(declaration: Declaration) -> None:
    """A component must not claim another's feature, or reveal another's settings."""
    name = declaration.name
    for feature in declaration.features:
        if feature != name and not feature.startswith(f"{name}."):
            raise ValueError(f"the feature {feature!r} must be {name!r} or start with '{name}.'")
    for code, text in declaration.findings.items():
        if not _FINDING_PATTERN.fullmatch(code) or not text.strip():
            raise ValueError(f"the finding {code!r} needs a code of the form doctor.NAME, and a text")
    for prefix in declaration.in_use:
        if not prefix.startswith("/"):
            raise ValueError(f"in_use must list registry prefixes, which start with '/', not {prefix!r}")
    for path in declaration.public_settings:
        if not _is_own_section(declaration, path.partition(".")[0]) or not _SETTING_PATTERN.fullmatch(path):
            raise ValueError(f"the public setting {path!r} must be a path in a section that the component offers")


def load_options_model(declaration: Declaration) -> Any:
    """Import a component's options model; return None if it has none."""
    if not declaration.options:
        return None
    from pydantic import BaseModel

    model = resolve_name(declaration.options)
    if not inspect.isclass(model) or not issubclass(model, BaseModel):
        raise PluginError(f"{declaration.options} is not a pydantic model")
    return model


def parse_options(model: Any, options: Mapping[str, Any], directory: str) -> Any:
    """Return the options as an instance of `model`, or None without a model. Raises PluginError."""
    if model is None:
        if options:
            raise PluginError("invalid options: the component has none, but the node file sets some", "remove them")
        return None
    from covey.controllers.runtime.options import validate_options

    return validate_options(model, options, directory)
