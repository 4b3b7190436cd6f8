"""Load and call plugins in isolation, and track their state.

pluggy registers and validates hooks, but stops at the first failure, so loading and calling happen here. A plugin that
raises anything but KeyboardInterrupt is unregistered and not called again in this process.
"""

from __future__ import annotations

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

from ..config.suggestions import closest_match
from ..errors import NotFound
from . import hookspecs
from .discovery import GROUPS, Candidate, find_plugins
from .timed_import import timed_import
from .tracebacks import PluginRoot, find_plugin_root, format_failure, format_traceback_tail
from .wrappers import Results, attributed, is_wrapper, wrap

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
    def home(self) -> PluginRoot:
        """The plugin's source location."""
        return find_plugin_root(self.candidate.value.partition(":")[0])


class _InvalidPlugin(Exception):
    """The plugin was imported but is unusable."""


class _Incompatible(Exception):
    """The plugin requires a different API version."""


class _Hooks(pluggy.PluginManager):
    """Restricts pluggy's inspection of a module to marked functions."""

    def parse_hookimpl_opts(self, plugin: object, name: str) -> Any:
        if isinstance(plugin, ModuleType) and name not in _marked(plugin):
            return None
        return super().parse_hookimpl_opts(plugin, name)


@cache
def _marked(module: ModuleType) -> frozenset[str]:
    return frozenset(name for name, each in vars(module).items() if hasattr(each, "covey_impl"))


_SPECS = ModuleType("hooks")  # without what their module needs: pluggy looks at everything in it
vars(_SPECS).update({name: each for name, each in vars(hookspecs).items() if name.startswith("covey_")})


@cache
def _expected(hook_name: str) -> Any:
    """Return the type that a hook's results have."""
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
        self._plugins = [self._found(one) for one in find_plugins(entry_points)]
        names = sorted({plugin.candidate.name for plugin in self._plugins})
        self.problems = [_unknown("blocked plugin", name, names) for name in sorted(blocked) if name not in names]
        """A message for each blocked name that matches no installed plugin."""

    # --- finding and loading --------------------------------------------------------------------------------

    def _found(self, one: Candidate) -> _Plugin:
        if one.name in self._blocked:
            return _Plugin(one, "blocked", self._blocked[one.name] or "blocked without a reason")
        if self._safe and not one.shipped:
            return _Plugin(one, "blocked", "safe mode: only built-in plugins are loaded")
        if one.problem:
            return _Plugin(one, "failed", one.problem)
        return _Plugin(one, "shadowed", one.shadowed) if one.shadowed else _Plugin(one)

    def update(self, installed: Iterable[Candidate]) -> None:
        """Replace the list of installed plugins. Those that did not change keep their state."""
        known = {plugin.candidate: plugin for plugin in self._plugins}
        self._plugins = [known.pop(one) if one in known else self._found(one) for one in installed]
        for plugin in known.values():
            if plugin.state == "running":
                self._take_back(plugin)

    def candidates(self, group: str = "") -> list[Candidate]:
        """List installed plugins in any state, without importing them."""
        return [one.candidate for one in self._plugins if group in ("", one.candidate.group)]

    def loadable(self, group: str) -> list[Candidate]:
        """List the plugins that are not blocked, shadowed, incompatible or failed."""
        return [one.candidate for one in self._in(group) if one.state in ("found", "running")]

    def load(self, group: str, only: Collection[str] | None = None, accept: Accept | None = None) -> dict[str, Any]:
        """Load a group, or the names in `only`, and return the running plugins by name.

        `accept(name, object)` rejects a plugin by raising. Failures appear in `status()`. Each plugin is loaded once.
        Raises NotFound for an unknown name in `only`.
        """
        plugins = self._in(group)
        names = [one.candidate.name for one in plugins]
        for name in only or ():
            if name not in names:
                raise NotFound(_unknown(f"plugin of group {group}:", name, names))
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
            timed = plugin.candidate.group == "covey" and not plugin.candidate.shipped  # others have their own process
            loaded = _attribute((timed_import if timed else import_module)(entry.module), entry)
            step = "api"
            _check_api(loaded, entry.module)
            step = "hooks"
            if plugin.candidate.group in _HOOK_GROUPS:
                self._register(plugin, loaded)
            step = "check"
            if accept is not None:
                accept(plugin.candidate.name, loaded)
        except KeyboardInterrupt:
            self._take_back(plugin)
            raise
        except (_InvalidPlugin, _Incompatible) as error:
            self._fail(plugin, str(error), "")
            plugin.state = "incompatible" if isinstance(error, _Incompatible) else "failed"
        except BaseException as error:
            self._fail(plugin, format_failure(step, error, plugin.home), format_traceback_tail(error, plugin.home))
        else:
            if plugin.state == "found":  # else its loader lost patience meanwhile
                plugin.loaded, plugin.state = loaded, "running"

    def _register(self, plugin: _Plugin, loaded: Any) -> None:
        if inspect.isclass(loaded):
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} is a class; name a module or an instance")
        try:
            self._hooks.register(loaded, name=plugin.key)
        except pluggy.PluginValidationError as error:
            raise _InvalidPlugin(f"hooks: {str(error).splitlines()[-1].strip()}") from error
        except ValueError as error:  # pluggy knows an object once
            other = self._hooks.get_name(loaded)
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} is already loaded as {other}") from error
        callers = self._hooks.get_hookcallers(loaded) or []
        known = [name for name in vars(hookspecs) if name.startswith("covey_")]
        for caller in callers:
            implementation = next(one for one in caller.get_hookimpls() if one.plugin is loaded)
            if not caller.has_spec() and not implementation.optionalhook:
                raise _InvalidPlugin(f"hooks: {_unknown('hook', caller.name, known)}")
        if not callers:
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} has no function marked with covey.hookimpl")
        needed = _HOOK_GROUPS[plugin.candidate.group]
        if needed and needed not in [caller.name for caller in callers]:
            raise _InvalidPlugin(f"hooks: {plugin.candidate.value} does not implement {needed}")

    # --- calling --------------------------------------------------------------------------------------------

    def call(self, hook_name: str, **arguments: Any) -> Results:
        """Call every implementation of a hook and return (plugin name, result) for results other than None.

        Built-in plugins run first, then `tryfirst` ones, then the rest in load order. Wrappers nest in pluggy's order.
        A plugin that raises or returns the wrong type is marked as failed; if it is a wrapper, the results inside it
        stand.
        """
        plugins = {plugin.key: plugin for plugin in self._plugins if plugin.state == "running"}
        found = getattr(self._hooks.hook, hook_name).get_hookimpls()
        plain = [(plugins[one.plugin_name], one) for one in found if not is_wrapper(one)]
        plain.sort(key=lambda pair: (not pair[0].candidate.shipped, not pair[1].tryfirst, pair[1].trylast))
        call = partial(self._call_plain, hook_name, plain, arguments)
        for one in filter(is_wrapper, found):  # pluggy lists the innermost first
            call = partial(self._call_wrapped, hook_name, plugins[one.plugin_name], one, arguments, call)
        return call()

    def wrappers(self, hook_name: str) -> list[str]:
        """Return the names of the loaded plugins that wrap a hook."""
        found = getattr(self._hooks.hook, hook_name).get_hookimpls()
        return [one.plugin_name.partition(":")[2] for one in found if is_wrapper(one)]

    def _call_plain(
        self, hook_name: str, plain: list[tuple[_Plugin, pluggy.HookImpl]], arguments: Mapping[str, Any]
    ) -> Results:
        results = []
        for plugin, one in plain:
            with self._contained(plugin, hook_name):
                result = one.function(*(arguments[name] for name in one.argnames))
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
        once = cache(inner)
        with self._contained(plugin, hook_name):
            results = wrap(wrapper, arguments, once)
            if not isinstance(results, list):
                raise _InvalidPlugin(f"hook {hook_name}: the wrapper returned {type(results).__name__}, not a list")
            for result in results:
                _check_result(hook_name, result)
            return attributed(once(), results, plugin.candidate.name)
        return once()

    @contextmanager
    def _contained(self, plugin: _Plugin, hook_name: str) -> Iterator[None]:
        """Turn an exception into the failure of a plugin."""
        try:
            yield
        except KeyboardInterrupt:
            raise
        except _InvalidPlugin as error:
            self._fail(plugin, str(error), "")
        except BaseException as error:
            self._fail(
                plugin,
                format_failure(f"hook {hook_name}", error, plugin.home),
                format_traceback_tail(error, plugin.home),
            )

    # --- what became of each --------------------------------------------------------------------------------

    def fail(self, group: str, name: str, why: str, detail: str = "") -> None:
        """Mark a plugin as failed and unregister its hooks."""
        for plugin in self._in(group):
            if plugin.candidate.name == name and plugin.state in ("found", "running"):
                self._fail(plugin, why, detail)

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
        found = [plugin for plugin in self._plugins if plugin.candidate.name == name]
        if not found:
            raise NotFound(_unknown("plugin", name, sorted({one.candidate.name for one in self._plugins})))
        for status in observed:
            found = [_as_observed(plugin, status) for plugin in found]
        return "\n\n".join(_story(plugin) for plugin in found)

    def _in(self, group: str) -> list[_Plugin]:
        if group not in GROUPS:
            raise NotFound(_unknown("plugin group", group, GROUPS))
        return [plugin for plugin in self._plugins if plugin.candidate.group == group]

    def _fail(self, plugin: _Plugin, why: str, detail: str) -> None:
        self._take_back(plugin)
        plugin.state, plugin.reason, plugin.detail = "failed", why, detail

    def _take_back(self, plugin: _Plugin) -> None:
        plugin.loaded = None
        if self._hooks.has_plugin(plugin.key):
            self._hooks.unregister(name=plugin.key)


def _attribute(loaded: Any, entry: EntryPoint) -> Any:
    path = entry.module
    for name in entry.attr.split(".") if entry.attr else ():
        if not hasattr(loaded, name):
            raise _InvalidPlugin(f"import: {_unknown(f'name in {path}:', name, dir(loaded))}")
        loaded, path = getattr(loaded, name), f"{path}.{name}"
    return loaded


def _as_observed(plugin: _Plugin, status: PluginStatus) -> _Plugin:
    one = plugin.candidate
    if (one.group, one.package) != (status.group, status.package) or one.shadowed:
        return plugin
    return replace(plugin, state=status.state, reason=status.reason, detail=status.detail)


def _check_result(hook_name: str, result: Any) -> None:
    wrong = _misfit(result, _expected(hook_name))
    if inspect.iscoroutine(result):
        result.close()
    if wrong:
        raise _InvalidPlugin(f"hook {hook_name}: returned {wrong}")


def _misfit(result: Any, expected: Any) -> str:
    """Say how a hook's result is not of the type its hookspec gives (a class, or a list of one); "" when it is."""
    kind = typing.get_origin(expected) or expected
    if result is None or not inspect.isclass(kind):
        return ""
    if not isinstance(result, kind):
        return f"{type(result).__name__}, not {kind.__name__}"
    for item in typing.get_args(expected):
        strange = [type(each).__name__ for each in typing.cast("list[Any]", result) if not isinstance(each, item)]
        if strange:
            return f"a list containing {strange[0]}, not {item.__name__}"
    return ""


def _check_api(loaded: Any, module: str) -> None:
    """A plugin may say which version it was written for: on what it loads, or in its module."""
    declared = getattr(loaded, "covey_api", getattr(import_module(module), "covey_api", API))
    if declared != API:
        raise _Incompatible(f"api: {module} needs covey api {declared!r}, this covey has {API}")


def _unknown(what: str, name: str, known: Collection[str]) -> str:
    near = closest_match(name, known)
    return f"there is no {what} {name!r}" + (f"; did you mean {near!r}?" if near else "")


def _story(plugin: _Plugin) -> str:
    one = plugin.candidate
    where = f"found by entry point {one.name!r} = {one.value} of group {one.group}" if one.value else "found"
    lines = [
        f"{one.name}: {plugin.state}" + (f": {plugin.reason}" if plugin.reason else ""),
        f"  {where} in {one.package} {one.version}".rstrip(),
        f"  this covey has plugin api {API}, python is {platform.python_version()}",
    ]
    if plugin.detail:
        lines += ["", *(f"  {line}" for line in plugin.detail.splitlines())]
    if plugin.state == "failed":
        lines += ["", "  Plugins that do not depend on it are not affected."]
    return "\n".join(lines)
