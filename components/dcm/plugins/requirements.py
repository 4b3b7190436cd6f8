"""Follows the requirements of an installed package, and finds those that the installed libraries do not meet.

pip and uv check requirements only while they install, and a later installation can break them.
"""

import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.metadata import Distribution, distributions
from typing import TYPE_CHECKING

from covey.config.hints.broken_packages import read_name_and_version
from covey.controllers.packages.platform import NODE_LIBRARIES
from covey.plugins.discovery import OWN_PACKAGE, Candidate

if TYPE_CHECKING:
    from packaging.requirements import Requirement


@dataclass
class Closure:
    """A package, followed by all that it needs, by normalized name. `unmet` describes the unmet requirements."""

    found: dict[str, Distribution] = field(default_factory=dict)
    missing: set[str] = field(default_factory=set)
    unmet: list[str] = field(default_factory=list)


def _follow_requirements(package: str, path: Sequence[str], provided: Collection[str] = ()) -> Closure:
    """Return the closure of a package on an import path. Blocks.

    The packages in `provided` must meet what is required of them, but are not part of it.
    """
    from packaging.utils import canonicalize_name

    closure = Closure()
    own = _find_distribution(package, path)
    if own is None:
        return closure
    closure.found[canonicalize_name(package)] = own
    pending = [(str(canonicalize_name(package)), "")]
    visited = set(pending)
    while pending:
        dependant, extra = pending.pop()
        for requirement in _read_requirements(closure.found[dependant], extra):
            name = str(canonicalize_name(requirement.name))
            library = closure.found.get(name) or _find_distribution(name, path)
            if problem := _describe_unmet(requirement, library):
                closure.unmet.append(f"{dependant} requires {requirement.name}{requirement.specifier}, {problem}")
            if name in provided:
                continue
            if library is None:
                closure.missing.add(name)
                continue
            closure.found[name] = library
            wanted = {(name, each) for each in ("", *requirement.extras)} - visited
            visited |= wanted
            pending += wanted
    closure.unmet = sorted(set(closure.unmet))
    return closure


def has_own_code(plugin: Candidate) -> bool:
    """Return whether a plugin has code that can run and that covey's version does not identify."""
    return not (plugin.is_built_in or plugin.shadowed or plugin.problem)


def find_closure(plugin: Candidate) -> Closure:
    """Return a plugin's package and libraries, without covey and the libraries that it gets from the node. Blocks."""
    path = [plugin.directory, *sys.path] if plugin.directory else sys.path
    return _follow_requirements(plugin.package, path, (OWN_PACKAGE, *NODE_LIBRARIES))


def describe_unmet_requirements(plugins: Iterable[Candidate]) -> list[str]:
    """Return a sentence for each unmet requirement of these plugins. Blocks."""
    sentences = [
        f"the plugin {plugin.name} may fail when it starts: {unmet}"
        for plugin in filter(has_own_code, plugins)
        for unmet in find_closure(plugin).unmet
    ]
    return list(dict.fromkeys(sentences))


def find_own_unmet_requirements() -> list[str]:
    """Return the unmet requirements of covey itself. Blocks."""
    return _follow_requirements(OWN_PACKAGE, sys.path).unmet


def _find_distribution(name: str, path: Sequence[str]) -> Distribution | None:
    return next(iter(distributions(name=name, path=list(path))), None)


def _read_requirements(distribution: Distribution, extra: str) -> Iterator[Requirement]:
    """Yield the requirements that apply to this interpreter with an extra, or with none for ""."""
    from packaging.requirements import Requirement

    try:
        lines = distribution.requires or []
    except Exception:  # Discovery reports unreadable metadata.
        return
    for line in lines:
        try:
            requirement = Requirement(line)
            applies = requirement.marker is None or requirement.marker.evaluate({"extra": extra})
        except ValueError, KeyError:  # Old packages have requirements that no longer parse.
            continue
        if applies:
            yield requirement


def _describe_unmet(requirement: Requirement, library: Distribution | None) -> str:
    if library is None:
        return "which is not installed"
    if not requirement.specifier:
        return ""
    _, version = read_name_and_version(library)
    if requirement.specifier.contains(version, prereleases=True):
        return ""
    return f"but {version or 'an unknown version'} is installed"
