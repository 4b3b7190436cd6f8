"""Finds the middleware that plugins supply through `covey_middleware`, and creates it by name.

Finding runs only the hooks. A middleware's own code is imported and run only by the process that creates it.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pkgutil import resolve_name
from typing import Any

from covey.config.hints.broken_packages import explain_broken_plugins, find_broken_packages
from covey.config.hints.install_hints import install_hint, requirements_of
from covey.config.hints.suggestions import closest_match, format_some
from covey.errors import CoveyError, NotFound, PluginError, UsageError

from .discovery import NAME_PATTERN, Candidate
from .manager import PluginManager
from .tracebacks import find_plugin_root, format_failure

_GROUP = "covey"
_TARGET_PATTERN = re.compile(r"[\w.]+:[\w.]+")
_EXTRAS = {"opentelemetry": "otel"}
"""The extra that each built-in middleware needs."""


@dataclass(frozen=True)
class Offer:
    """A middleware that a plugin supplies. `factory` returns an instance, or names what does."""

    name: str
    plugin: Candidate
    factory: str | Callable[[], object]


class InstalledMiddleware:
    """The offers of all hook plugins. A plugin with an invalid offer is marked as failed in `plugins`."""

    def __init__(self, plugins: PluginManager) -> None:
        self._plugins = plugins
        self.offers: list[Offer] = []
        plugins.load(_GROUP)
        candidates = {candidate.name: candidate for candidate in plugins.loadable(_GROUP)}
        for plugin, factories in plugins.call("covey_middleware"):
            if problem := _describe_invalid_offer(factories):
                plugins.fail(_GROUP, plugin, f"hook covey_middleware: {problem}")
            elif plugin in candidates:
                self.offers += [Offer(name, candidates[plugin], factory) for name, factory in factories.items()]

    def find(self, name: str) -> Offer:
        """Return the offer of a name. Raises NotFound, or PluginError if its plugin has failed or there are several."""
        offers = [offer for offer in self.offers if offer.name == name]
        if not offers:
            raise self._explain_missing(name)
        # If the first one won, installing a package could silently replace a middleware that is in use.
        if len(offers) > 1 and not offers[0].plugin.is_built_in:
            plugins = " and ".join(f"{offer.plugin.name} ({offer.plugin.package})" for offer in offers)
            raise PluginError(f"middleware {name!r} is supplied by the plugins {plugins}", "keep only one of them")
        return offers[0]

    def problem_with(self, name: str) -> CoveyError | None:
        """Return the error that `find` raises for a name, if any."""
        try:
            self.find(name)
        except CoveyError as error:
            return error
        return None

    def _explain_missing(self, name: str) -> CoveyError:
        broken = [status for status in self._plugins.status(_GROUP) if status.state in ("failed", "incompatible")]
        for status in broken:
            if status.name == name:
                return PluginError(f"middleware {name!r}: {status.reason}", f"repair the package {status.package}")
        names = sorted({offer.name for offer in self.offers})
        match = closest_match(name, names)
        hints = [f"did you mean {match!r}?" if match else f"installed: {format_some(names) or 'none'}"]
        # The names that a broken plugin would supply are unknown.
        hints += [f"(the plugin {status.name} could not be loaded: {status.reason})" for status in broken]
        if broken_packages := explain_broken_plugins():
            hints.append(f"({broken_packages})")
        return NotFound(f"no middleware {name!r} is installed", " ".join(hints))


def resolve_middleware[T](entries: Sequence[T | str], base: type[T]) -> list[T]:
    """Replace each name with a new instance of that middleware, which must be a `base`. Blocks while it imports.

    Raises UsageError for a repeated name, NotFound for an unknown one, and PluginError if a plugin is at fault.
    """
    names = [entry for entry in entries if isinstance(entry, str)]
    for name in names:
        if names.count(name) > 1:
            raise UsageError(f"middleware {name!r} is listed twice", "keep one of them")
    offers = _find_offers(names) if names else {}
    return [_create(offers[entry], base) if isinstance(entry, str) else entry for entry in entries]


def _find_offers(names: list[str]) -> dict[str, Offer]:
    installed = InstalledMiddleware(PluginManager())
    return {name: installed.find(name) for name in names}


def _create[T](offer: Offer, base: type[T]) -> T:
    step = f"middleware {offer.name!r}"
    try:
        factory = resolve_name(offer.factory) if isinstance(offer.factory, str) else offer.factory
        instance = factory()
    except (Exception, SystemExit) as error:
        root = find_plugin_root(offer.plugin.value.partition(":")[0])
        raise PluginError(format_failure(step, error, root), _hint_for(offer, error)) from error
    if not isinstance(instance, base):
        message = f"{step}: {type(instance).__name__} is not a subclass of covey.Middleware"
        raise PluginError(message, f"repair the package {offer.plugin.package}")
    return instance


def _hint_for(offer: Offer, error: BaseException) -> str:
    if isinstance(error, ImportError) and offer.name in _EXTRAS:
        extra = _EXTRAS[offer.name]
        return f"it needs the extra `{extra}`; {install_hint(*requirements_of(extra))}"
    if offer.name == "opentelemetry":
        if broken := find_broken_packages():  # With some settings, the library parses every package's entry points.
            return f"reinstall the package {broken[0].name}: {broken[0].problem}"
        return "check the OTEL_* variables in the environment"
    return f"it comes from the package {offer.plugin.package}"


def _describe_invalid_offer(factories: dict[Any, Any]) -> str:
    """Return the first problem in the result of a plugin's `covey_middleware` hook, or "" if the result is valid."""
    for name, factory in factories.items():
        if not isinstance(name, str) or not NAME_PATTERN.fullmatch(name):
            return f"the name {name!r} must be 1 to 64 letters, digits, '-' or '_'"
        is_target = isinstance(factory, str) and _TARGET_PATTERN.fullmatch(factory)
        if not is_target and not callable(factory):
            return f"the value for {name!r} must be a class, a function or 'package.module:name'"
    return ""
