"""What a node provides to packages, and whether a package fits that."""

from collections.abc import Iterator
from contextlib import suppress

from covey import __version__
from covey.bus.rpc.typed.results import Result

from .manifest import Manifest

NODE_LIBRARIES = (
    *("annotated-types", "lz4", "msgspec", "pluggy", "pydantic", "pydantic-core"),
    *("pyyaml", "pyzmq", "typing-extensions", "typing-inspection", "uvloop"),
)
"""What covey imports in a plugin's process, by normalized name. A package uses the node's versions of these."""


class Platform(Result, frozen=True):
    """A node's interpreter and libraries."""

    tags: list[str]
    """The tags of the wheels that it can run, best first."""
    markers: dict[str, str]
    """The values of the environment markers in requirements."""
    versions: dict[str, str]
    """The versions of `python`, of `covey`, and of those `NODE_LIBRARIES` that it has."""


def read_platform() -> Platform:
    """Return the platform of this process."""
    from importlib.metadata import PackageNotFoundError, version

    from packaging.markers import default_environment
    from packaging.tags import sys_tags

    markers = {name: str(value) for name, value in default_environment().items()}
    versions = {"python": markers["python_full_version"].rstrip("+"), "covey": __version__}
    for library in NODE_LIBRARIES:
        with suppress(PackageNotFoundError):  # Some platforms have no uvloop.
            versions[library] = version(library)
    return Platform([str(tag) for tag in sys_tags()], markers, versions)


def find_misfits(manifest: Manifest, platform: Platform) -> Iterator[str]:
    """Yield each reason why a package cannot run on a node."""
    from packaging.specifiers import SpecifierSet
    from packaging.utils import parse_wheel_filename

    supported = set(platform.tags)
    for wheel in manifest.wheels:
        *_, tags = parse_wheel_filename(wheel.filename)
        if supported.isdisjoint(map(str, tags)):
            yield f"{wheel.filename} is for another platform than the node's {platform.tags[0]}"
    for need in manifest.needs:
        present = platform.versions.get(need.name)
        if present is None:
            yield f"{need.needed_by} requires {need.name}, which the node lacks"
        elif not SpecifierSet(need.specifier).contains(present, prereleases=True):
            yield f"{need.needed_by} requires {need.name}{need.specifier}, and the node has {present}"
