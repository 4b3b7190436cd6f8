"""Names the plugins that have the name of another. Without a check, the first package by name would take over."""

from collections.abc import Iterable, Sequence

from covey.errors import Refused
from covey.plugins.discovery import Candidate, is_same_package


def describe_clashes(installed: Sequence[Candidate]) -> list[str]:
    """Return a sentence for each plugin that is not used because of its name."""
    shipped = {plugin.name: plugin for plugin in installed if plugin.directory}
    sentences = []
    for plugin in installed:
        owner = shipped.get(plugin.name)
        if not plugin.shadowed or (owner and is_same_package(plugin, owner)):
            continue
        both = f"both {owner.package} and {plugin.package} have a plugin {plugin.name!r}; " if owner else ""
        sentences.append(both + plugin.shadowed)
    return list(dict.fromkeys(sentences))


def describe_takeovers(known: Iterable[Candidate], installed: Sequence[Candidate]) -> list[str]:
    """Return a sentence for each of the `known` plugins that is still installed, but has lost its name."""
    in_use = {
        (plugin.group, plugin.name, plugin.package) for plugin in known if not (plugin.shadowed or plugin.directory)
    }
    owners = {(plugin.group, plugin.name): plugin for plugin in installed if not (plugin.shadowed or plugin.problem)}
    sentences = []
    for plugin in installed:
        if not plugin.shadowed or (plugin.group, plugin.name, plugin.package) not in in_use:
            continue
        owner = owners.get((plugin.group, plugin.name), plugin)
        if owner.package != plugin.package:
            sentences.append(
                f"{owner.package} has a plugin {plugin.name!r} that would replace that of {plugin.package}"
            )
    return list(dict.fromkeys(sentences))


def refuse_takeovers(known: Iterable[Candidate], installed: Sequence[Candidate]) -> None:
    """Raise Refused if another package would replace one of the `known` plugins."""
    if takeovers := describe_takeovers(known, installed):
        raise Refused("; ".join(takeovers), "uninstall one of the packages; nothing was changed")
