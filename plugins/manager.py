"""Load and call plugins in isolation, and track their state.

pluggy registers and validates hooks, but stops at the first failure, so loading and calling happen here. A plugin that
raises anything but KeyboardInterrupt is unregistered and not called again in this process.
"""

import inspect
import platform
import typing
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache, partial
from importlib import import_module
from importlib.metadata import EntryPoint
from types import ModuleType
from typing import Any, Literal

import pluggy
from covey.config.hints.suggestions import closest_match
from covey.errors import NotFound

from . import hookspecs
from .discovery import GROUPS, Candidate, find_plugins
from .imported_code import remember_sources
from .timed_import import timed_import
from .tracebacks import PluginRoot, find_plugin_root, format_failure, format_traceback_tail
from .wrappers import Results, attribute_results, call_wrapped, is_wrapper

API = 1
"""The plugin API version. A plugin that declares a different `covey_api` is not loaded."""

State = Literal["found", "running", "blocked", "failed", "shadowed", "incompatible"]
Accept = Callable[[str, Any], None]

_HOOK_GROUPS = {"covey.components": "covey_component", "covey": ""}


@dataclass(frozen=True)
class PluginStatus:
    """A row of `covey plugin ls`. The state `found` means installed but not loaded in this process."""

    name: str
    group: str
    package: str
    version: str
    state: State
    reason: str
    detail: str = ""


@dataclass
class _Plugin:
    candidate: Candidate
    state: State = "found"
    reason: str = ""
    detail: str = ""
    loaded: Any = field(default=None, repr=False)

    @property
    def key(self) -> str:
        return f"{self.candidate.group}:{self.candidate.name}"

    @property
    def root(self) -> PluginRoot:
        return find_plugin_root(self.candidate.value.partition(":")[0])


class _InvalidPlugin(Exception):
    """The plugin was imported but is unusable."""


class _Incompatible(Exception):
    """The plugin requires a different API version."""


class _Hooks(pluggy.PluginManager):
    """Restricts pluggy's inspection of a module to marked functions."""

    def parse_hookimpl_opts(self, plugin: object, name: str) -> Any:
        if isinstance(plugin, ModuleType) and name not in _marked_names(plugin):
            return None
        return super().parse_hookimpl_opts(plugin, name)


@cache
def _marked_names(module: ModuleType) -> frozenset[str]:
    return frozenset(name for name, member in vars(module).items() if hasattr(member, "covey_impl"))


HOOK_NAMES = tuple(name for name in vars(hookspecs) if name.startswith("covey_"))

_SPECS = ModuleType("hooks")  # Only the specifications, because pluggy inspects every name in a module.
vars(_SPECS).update({name: getattr(hookspecs, name) for name in HOOK_NAMES})


@cache
def _result_type(hook_name: str) -> Any:
    return typing.get_type_hints(getattr(hookspecs, hook_name)).get("return")


class PluginManager:
    """The plugins of one process, discovered at construction and loaded by group on demand."""

    def __init__(
        self,
        *,
        blocked: Mapping[str, str] | None = None,
        safe: bool = False,
        entry_points: Iterable[EntryPoint] | None = None,
    ) -> None:
        """`blocked` maps names to reasons, `safe` allows only built-ins, and `entry_points` replaces discovery."""
        self._hooks = _Hooks("covey")
        self._hooks.add_hookspecs(_SPECS)
        self._blocked = blocked = dict(blocked or {})
        self._safe = safe
        self._plugins = [self._new_plugin(candidate) for candidate in find_plugins(entry_points)]
        names = sorted({plugin.candidate.name for plugin in self._plugins})
        self.problems = [
            _not_found_message("blocked plugin", name, names) for name in sorted(blocked) if name not in names
        ]
        """A message for each blocked name that matches no installed plugin."""

    # --- finding and loading --------------------------------------------------------------------------------

    def _new_plugin(self, candidate: Candidate) -> _Plugin:
        if candidate.name in self._blocked:
            return _Plugin(candidate, "blocked", self._blocked[candidate.name] or "blocked without a reason")
        if self._safe and not candidate.is_built_in:
            return _Plugin(candidate, "blocked", "safe mode: only built-in plugins are loaded")
        if candidate.problem:
            return _Plugin(candidate, "failed", candidate.problem)
        return _Plugin(candidate, "shadowed", candidate.shadowed) if candidate.shadowed else _Plugin(candidate)

    def update(self, installed: Iterable[Candidate]) -> None:
        """Replace the list of installed plugins. Those that did not change keep their state."""
        known = {plugin.candidate: plugin for plugin in self._plugins}
        self._plugins = [
            known.pop(candidate) if candidate in known else self._new_plugin(candidate) for candidate in installed
        ]
        for plugin in known.values():
            if plugin.state == "running":
                self._unregister(plugin)

    def candidates(self, group: str = "") -> list[Candidate]:
        """List installed plugins in any state, without importing them."""
        return [plugin.candidate for plugin in self._plugins if group in ("", plugin.candidate.group)]

    def loadable(self, group: str) -> list[Candidate]:
        """List the plugins that are not blocked, shadowed, incompatible or failed."""
        return [plugin.candidate for plugin in self._plugins_in_group(group) if plugin.state in ("found", "running")]

    def load(self, group: str, only: Collection[str] | None = None, accept: Accept | None = None) -> dict[str, Any]:
        """Load a group, or the names in `only`, and return the running plugins by name.

        `accept(name, object)` rejects a plugin by raising. Failures appear in `status()`. Each plugin is loaded once.
        Raises NotFound for an unknown name in `only`.
        """
        plugins = self._plugins_in_group(group)
        names = [plugin.candidate.name for plugin in plugins]
        for name in only or ():
            if name not in names:
                raise NotFound(_not_found_message(f"plugin of group {group}:", name, names))
        result = {}
        for plugin in plugins:
            if only is not None and plugin.candidate.name not in only:
                continue
            if plugin.state == "found":
                self._load(plugin, accept)
            if plugin.state == "running":
                result[plugin.candidate.name] = plugin.loaded
        return result

    def _load(self, plugin: _Plugin, accept: Accept | None) -> None:
        step = "import"
        try:
            entry = EntryPoint(plugin.candidate.name, plugin.candidate.value, plugin.candidate.group)
            # Controllers and components need no import timeout, because they have their own processes.
            timed = plugin.candidate.group == "covey" and not plugin.candidate.is_built_in
            loaded = _resolve_attribute((timed_import if timed else import_module)(entry.module), entry)
            if not plugin.candidate.is_built_in:
                remember_sources(entry.module)
            step = "api"
            _check_api(loaded, entry.module)
            step = "hooks"
            if plugin.candidate.group in _HOOK_GROUPS:
                self._register(plugin, loaded)
            step = "check"
            if accept is not None:
                accept(plugin.candidate.name, loaded)
        except KeyboardInterrupt:
            self._unregister(plugin)
            raise
        except (_InvalidPlugin, _Incompatible) as error:
            self._fail(plugin, str(error), "")
            plugin.state = "incompatible" if isinstance(error, _Incompatible) else "failed"
        except BaseException as error:
            self._fail(plugin, format_failure(step, error, plugin.root), format_traceback_tail(error, plugin.root))
        else:
            if plugin.state == "found":  # Otherwise the caller has timed out and marked it as failed.
                plugin.loaded, plugin.state = loaded, "running"

    def _register(self, plugin: _Plugin, loaded: Any) -> None:
        if inspect.isclass(loaded):
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} is a class; name a module or an instance")
        try:
            self._hooks.register(loaded, name=plugin.key)
        except pluggy.PluginValidationError as error:
            raise _InvalidPlugin(f"hooks: {str(error).splitlines()[-1].strip()}") from error
        except ValueError as error:  # pluggy refuses to register an object twice.
            other = self._hooks.get_name(loaded)
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} is already loaded as {other}") from error
        callers = self._hooks.get_hookcallers(loaded) or []
        for caller in callers:
            implementation = next(hook_impl for hook_impl in caller.get_hookimpls() if hook_impl.plugin is loaded)
            if not caller.has_spec() and not implementation.optionalhook:
                raise _InvalidPlugin(f"hooks: {_not_found_message('hook', caller.name, HOOK_NAMES)}")
        if not callers:
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} has no function marked with covey.hookimpl")
        required_hook = _HOOK_GROUPS[plugin.candidate.group]
        if required_hook and required_hook not in [caller.name for caller in callers]:
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} does not implement {required_hook}")

    # --- calling --------------------------------------------------------------------------------------------

    def call(self, hook_name: str, **arguments: Any) -> Results:
        """Call every implementation of a hook and return (plugin name, result) for results other than None.

        Built-in plugins run first, then `tryfirst` ones, then the rest in load order. Wrappers nest in pluggy's order.
        A plugin that raises or returns the wrong type is marked as failed; if it is a wrapper, the results inside it
        stand.
        """
        plugins = {plugin.key: plugin for plugin in self._plugins if plugin.state == "running"}
        implementations = getattr(self._hooks.hook, hook_name).get_hookimpls()
        plain_calls = [
            (plugins[implementation.plugin_name], implementation)
            for implementation in implementations
            if not is_wrapper(implementation)
        ]
        plain_calls.sort(key=lambda pair: (not pair[0].candidate.is_built_in, not pair[1].tryfirst, pair[1].trylast))
        call = partial(self._call_plain, hook_name, plain_calls, arguments)
        for implementation in filter(is_wrapper, implementations):  # pluggy lists the innermost wrapper first.
            call = partial(
                self._call_wrapped, hook_name, plugins[implementation.plugin_name], implementation, arguments, call
            )
        return call()

    def wrappers(self, hook_name: str) -> list[str]:
        """Return the names of the loaded plugins that wrap a hook."""
        implementations = getattr(self._hooks.hook, hook_name).get_hookimpls()
        return [
            implementation.plugin_name.partition(":")[2]
            for implementation in implementations
            if is_wrapper(implementation)
        ]

    def _call_plain(
        self, hook_name: str, plain: list[tuple[_Plugin, pluggy.HookImpl]], arguments: Mapping[str, Any]
    ) -> Results:
        results = []
        for plugin, implementation in plain:
            with self._catching_failure(plugin, hook_name):
                result = implementation.function(*(arguments[name] for name in implementation.argnames))
                if hook_name == "covey_commands" and _is_command(result):
                    result = [result]
                _check_result(hook_name, result)
                if result is not None:
                    results.append((plugin.candidate.name, result))
        return results

    def _call_wrapped(
        self,
        hook_name: str,
        plugin: _Plugin,
        wrapper: pluggy.HookImpl,
        arguments: Mapping[str, Any],
        inner: Callable[[], Results],
    ) -> Results:
        cached_inner = cache(inner)
        with self._catching_failure(plugin, hook_name):
            results = call_wrapped(wrapper, arguments, cached_inner)
            if not isinstance(results, list):
                raise _InvalidPlugin(f"hook {hook_name}: the wrapper returned {type(results).__name__}, not a list")
            for result in results:
                _check_result(hook_name, result)
            return attribute_results(cached_inner(), results, plugin.candidate.name)
        return cached_inner()

    @contextmanager
    def _catching_failure(self, plugin: _Plugin, hook_name: str) -> Iterator[None]:
        try:
            yield
        except KeyboardInterrupt:
            raise
        except _InvalidPlugin as error:
            self._fail(plugin, str(error), "")
        except BaseException as error:
            reason = format_failure(f"hook {hook_name}", error, plugin.root)
            self._fail(plugin, reason, format_traceback_tail(error, plugin.root))

    # --- status ---------------------------------------------------------------------------------------------

    def fail(self, group: str, name: str, reason: str, detail: str = "") -> None:
        """Mark a plugin as failed and unregister its hooks."""
        for plugin in self._plugins_in_group(group):
            if plugin.candidate.name == name and plugin.state in ("found", "running"):
                self._fail(plugin, reason, detail)

    def status(self, group: str = "") -> list[PluginStatus]:
        """Return the status of each plugin, built-in first."""
        return [
            PluginStatus(
                name=plugin.candidate.name,
                group=plugin.candidate.group,
                package=plugin.candidate.package,
                version=plugin.candidate.version,
                state=plugin.state,
                reason=plugin.reason,
                detail=plugin.detail,
            )
            for plugin in self._plugins
            if group in ("", plugin.candidate.group)
        ]

    def why(self, name: str, observed: Iterable[PluginStatus] = ()) -> str:
        """Return a diagnostic report for the named plugin. Raises NotFound.

        `observed` has the status of plugins that run in other processes.
        """
        plugins = [plugin for plugin in self._plugins if plugin.candidate.name == name]
        if not plugins:
            raise NotFound(
                _not_found_message("plugin", name, sorted({plugin.candidate.name for plugin in self._plugins}))
            )
        for status in observed:
            plugins = [_with_observed_status(plugin, status) for plugin in plugins]
        return "\n\n".join(_format_report(plugin) for plugin in plugins)

    def _plugins_in_group(self, group: str) -> list[_Plugin]:
        if group not in GROUPS:
            raise NotFound(_not_found_message("plugin group", group, GROUPS))
        return [plugin for plugin in self._plugins if plugin.candidate.group == group]

    def _fail(self, plugin: _Plugin, reason: str, detail: str) -> None:
        self._unregister(plugin)
        plugin.state, plugin.reason, plugin.detail = "failed", reason, detail

    def _unregister(self, plugin: _Plugin) -> None:
        plugin.loaded = None
        if self._hooks.has_plugin(plugin.key):
            self._hooks.unregister(name=plugin.key)


def _resolve_attribute(loaded: Any, entry: EntryPoint) -> Any:
    path = entry.module
    for name in entry.attr.split(".") if entry.attr else ():
        if not hasattr(loaded, name):
            raise _InvalidPlugin(f"import: {_not_found_message(f'name in {path}:', name, dir(loaded))}")
        loaded, path = getattr(loaded, name), f"{path}.{name}"
    return loaded


def _with_observed_status(plugin: _Plugin, status: PluginStatus) -> _Plugin:
    candidate = plugin.candidate
    if (candidate.group, candidate.package) != (status.group, status.package) or candidate.shadowed:
        return plugin
    return replace(plugin, state=status.state, reason=status.reason, detail=status.detail)


def _is_command(result: object) -> bool:
    import click  # Only commands call that hook, and a daemon's processes need not load click.

    return isinstance(result, click.Command)


def _check_result(hook_name: str, result: Any) -> None:
    mismatch = _describe_type_mismatch(result, _result_type(hook_name))
    if inspect.iscoroutine(result):
        result.close()
    if mismatch:
        raise _InvalidPlugin(f"hook {hook_name}: returned {mismatch}")


def _describe_type_mismatch(result: Any, expected: Any) -> str:
    """Describe how a hook's result differs from its declared type, a class or a list of one. Return "" if it fits."""
    kind = typing.get_origin(expected) or expected
    if result is None or not inspect.isclass(kind):
        return ""
    if not isinstance(result, kind):
        return f"{type(result).__name__}, not {kind.__name__}"
    for item_type in typing.get_args(expected) if kind is list else ():
        wrong_types = [
            type(element).__name__ for element in typing.cast("list[Any]", result) if not isinstance(element, item_type)
        ]
        if wrong_types:
            return f"a list containing {wrong_types[0]}, not {item_type.__name__}"
    return ""


def _check_api(loaded: Any, module: str) -> None:
    """Check the API version that a plugin may declare on its entry point's object or in its module."""
    declared = getattr(loaded, "covey_api", getattr(import_module(module), "covey_api", API))
    if declared != API:
        raise _Incompatible(f"api: {module} needs covey api {declared!r}, this covey has {API}")


def _not_found_message(kind: str, name: str, known: Collection[str]) -> str:
    match = closest_match(name, known)
    return f"there is no {kind} {name!r}" + (f"; did you mean {match!r}?" if match else "")


def _format_report(plugin: _Plugin) -> str:
    candidate = plugin.candidate
    origin = (
        f"found by entry point {candidate.name!r} = {candidate.value} of group {candidate.group}"
        if candidate.value
        else "found"
    )
    lines = [
        f"{candidate.name}: {plugin.state}" + (f": {plugin.reason}" if plugin.reason else ""),
        f"  {origin} in {candidate.package} {candidate.version}".rstrip(),
        f"  this covey has plugin api {API}, python is {platform.python_version()}",
    ]
    if plugin.detail:
        lines += ["", *(f"  {line}" for line in plugin.detail.splitlines())]
    if plugin.state == "failed":
        lines += ["", "  Plugins that do not depend on it are not affected."]
    return "\n".join(lines)
