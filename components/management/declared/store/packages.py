"""Finds the packages in declarations, describes them, and decides which keep their wheels. Pure: no I/O.

`controllers/packages/manifest.py` defines *package*, *manifest* and *chunk*. A manifest is kept like any content, as
long as the history names it, so every version can be described. Its chunks are *retired* much sooner.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from covey.components.records.declarations import Place, list_places
from covey.controllers.packages.manifest import Manifest
from covey.controllers.schema.content import REFERENCE_PREFIX, is_content_reference

MAX_DECLARED_BYTES = 256 * 1024 * 1024
"""The wheels of all declared packages. Equal wheels count once."""

MAX_KEPT_BYTES = 384 * 1024 * 1024
"""The wheels of the declared and the earlier versions together. In base64, that is half of the default quota."""

KEPT_VERSIONS = 3
"""The versions of one declaration that keep their wheels, including the declared one."""

SHOWN_DIGITS = 8


class PackageVersion(NamedTuple):
    """The manifests that a declaration has had at one time. There are several if it has `per_node` values."""

    declaration: str
    manifests: frozenset[str]


def list_packages(entries: Mapping[str, Any]) -> list[Place]:
    """Return the places of some entries that have the reference of a manifest."""
    return [place for place in list_places(entries) if place.may_have_package and is_content_reference(place.value)]


def list_versions(entries: Mapping[str, Any]) -> list[PackageVersion]:
    """Return the version of each entry that has a package."""
    manifests: dict[str, set[str]] = {}
    for place in list_packages(entries):
        manifests.setdefault(place.name, set()).add(place.value)
    return [PackageVersion(name, frozenset(references)) for name, references in manifests.items()]


def choose_kept_chunks(
    needed: Iterable[PackageVersion],
    history: Iterable[PackageVersion],
    chunks: Mapping[str, Collection[str]],
    sizes: Mapping[str, int],
) -> set[str]:
    """Return the chunks of the `needed` versions, and of each declaration's last versions as far as they fit.

    `history` has the newest version first. `chunks` has those of each manifest, and `sizes` those that are stored.
    """

    def list_chunks(version: PackageVersion) -> set[str]:
        return {chunk for manifest in version.manifests for chunk in chunks[manifest] if chunk in sizes}

    kept = {chunk for version in needed for chunk in list_chunks(version)}
    counts = Counter[str]()
    for version in dict.fromkeys(history):
        counts[version.declaration] += 1
        if counts[version.declaration] > KEPT_VERSIONS:
            continue
        with_version = kept | list_chunks(version)
        if sum(sizes[chunk] for chunk in with_version) <= MAX_KEPT_BYTES:
            kept = with_version
    return kept


def describe_package(manifest: Manifest) -> dict[str, str]:
    """Return the version of a package's project and of each of its libraries, by name.

    The project's version is followed by the start of the reference, since an edit need not change any version.
    """
    digits = manifest.reference.removeprefix(REFERENCE_PREFIX)[:SHOWN_DIGITS]
    versions = {manifest.name: f"{manifest.version} ({digits})"}
    for wheel in manifest.wheels[1:]:
        name, _, rest = wheel.filename.partition("-")
        versions[name.replace("_", "-").lower()] = rest.partition("-")[0]
    return versions
