"""Picks, from the wheels that a tool has collected, those that a node needs.

This chooses no versions. It follows the requirements with the node's markers, which may differ from the tool's.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from covey.controllers.packages.manifest import Need
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from .provided import PROVIDED
from .wheels import WheelFile


@dataclass
class Selection:
    """The wheels to ship by name, what they need of the node, and the requirements that no wheel meets."""

    wheels: dict[str, WheelFile] = field(default_factory=dict)
    needs: set[Need] = field(default_factory=set)
    unmet: list[str] = field(default_factory=list)


def select_wheels(
    project: WheelFile, extras: Collection[str], collected: Mapping[str, WheelFile], markers: Mapping[str, str]
) -> Selection:
    """Follow the requirements of a project with some of its extras. `collected` has the wheels by name."""
    selection = Selection()
    pending = [(project, extra) for extra in ("", *extras)]
    visited = set()
    while pending:
        wheel, extra = pending.pop()
        if (wheel.name, extra) in visited:
            continue
        visited.add((wheel.name, extra))
        if wheel.name not in PROVIDED:
            selection.wheels[wheel.name] = wheel
        if wheel.requires_python:
            selection.needs.add(Need("python", str(wheel.requires_python), wheel.name))
        for requirement in _list_active(wheel, extra, markers):
            name = canonicalize_name(requirement.name)
            if name in PROVIDED:
                selection.needs.add(Need(name, str(requirement.specifier), wheel.name))
            elif not _is_met(requirement, collected.get(name)):
                selection.unmet.append(f"{wheel.name} requires {name}{requirement.specifier}")
            if name in collected:
                pending += [(collected[name], each) for each in ("", *requirement.extras)]
    return selection


def _is_met(requirement: Requirement, wheel: WheelFile | None) -> bool:
    return wheel is not None and requirement.specifier.contains(wheel.version, prereleases=True)


def _list_active(wheel: WheelFile, extra: str, markers: Mapping[str, str]) -> Iterator[Requirement]:
    for requirement in wheel.requires:
        if requirement.marker is None or requirement.marker.evaluate({**markers, "extra": extra}):
            yield requirement
