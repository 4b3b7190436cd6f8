"""Gives each `Package` of a cluster file its manifest: the stored one if nothing has changed, or else a new one."""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey.bus.threads import run_detached
from covey.components.interfaces.cluster_file import ContentSource
from covey.components.interfaces.health import NodeStatus
from covey.components.operations.operation import Operation
from covey.components.records.declarations import RESOURCES_SECTION, Place, attributes_by_node, list_places
from covey.config.labels import matches
from covey.controllers.packages.manifest import PACKAGE_ATTRIBUTE, Manifest, decode_manifest
from covey.controllers.packages.platform import Platform, find_misfits
from covey.controllers.schema.content import content_reference, is_content_reference
from covey.errors import CoveyError, Denied, Failed, KeyNotFound
from msgspec.structs import replace

from .build import build_package
from .dumped import Built
from .origins import Origin, read_requirement, read_source
from .project import Project
from .workspace import hide_credentials

PLATFORM_TIMEOUT_SECONDS = 5.0

Locate = Callable[[str], Path]
"""Returns the path of a source as it is written. Raises Failed."""


def read_origin(place: Place, locate: Locate) -> Origin | Built:
    """Read what the package at a place is built from. This blocks. Raises Failed."""
    if place.requirement is not None:
        return read_requirement(place.requirement)
    return read_source(locate(place.source or ""))


def check_origin(place: Place, locate: Locate) -> ContentSource:
    """Return the problem with what a package is built from, or else a reference that stands in for its manifest."""
    try:
        read_origin(place, locate)
    except Failed as error:
        return _as_problem(error)
    return ContentSource(content_reference(b""))


def _as_problem(error: Failed) -> ContentSource:
    """Return an error in the form in which it is shown at its line of the cluster file."""
    return ContentSource(problem=hide_credentials(error.message), hint=error.hint)


class Builder:
    """Builds the packages of one cluster file, which has the declarations `entries` and lies in `directory`."""

    def __init__(self, operation: Operation, entries: Mapping[str, Any], directory: Path, locate: Locate) -> None:
        self._operation = operation
        self._entries = entries
        self._directory = directory
        self._locate = locate
        self._built: list[tuple[str, Manifest]] = []
        """The digest of each origin that was built, with the result."""
        self._failures: dict[tuple[str, str], Failed] = {}
        """Why an origin cannot be built, by its digest and the platform."""
        self.contents: dict[str, bytes] = {}
        """The new manifests and their chunks, by reference."""

    async def build(self, places: Sequence[Place]) -> dict[str, ContentSource]:
        """Return the reference or the problem of each place, by its `package_key`. Raises Denied."""
        stored = await self._fetch_stored({place.cls for place in places})
        nodes = await self._operation.dcm().node_ls()
        platforms = await self._fetch_platforms(nodes)
        sources = {}
        for place in places:
            selected = [node.name for node in nodes if _concerns(place, self._entries[place.name], node)]
            # If none of its nodes responds, the plan decides whether a package for the others will do.
            targets = [platforms[name] for name in selected if name in platforms] or list(platforms.values())
            try:
                manifest = await self._provide(place, targets, stored)
                sources[place.package_key] = ContentSource(manifest.reference)
            except Failed as error:
                sources[place.package_key] = _as_problem(error)
        return sources

    async def _provide(self, place: Place, targets: list[Platform], stored: Mapping[str, Manifest]) -> Manifest:
        with self._operation.pausing_timeout():
            origin = await run_detached(lambda: read_origin(place, self._locate), "source")
        if isinstance(origin, Built):
            return self._keep(origin)
        own = stored.get(place.package_key)
        # A package stays while one node can run it, so that nodes can be upgraded one at a time.
        if own and own.source_digest == origin.digest and any(_fits(own, target) for target in targets):
            return own
        for digest, manifest in (*self._built, *((each.source_digest, each) for each in stored.values())):
            if digest == origin.digest and all(_fits(manifest, target) for target in targets):
                return manifest
        # The node with the oldest C library has the fewest tags, and the others can run its wheels.
        platform = min(targets, key=lambda target: len(target.tags))
        previous = own if own and _fits(own, platform) else None
        built = await self._build_once(place, origin, platform, previous)
        if isinstance(origin, Project) and previous and _has_same_wheels(built.manifest, previous):
            built = Built(previous, {})  # A change of a test, or of a cluster file in the project, restarts nothing.
        self._built.append((origin.digest, built.manifest))
        return self._keep(built)

    def _keep(self, built: Built) -> Manifest:
        self.contents |= built.chunks | {built.manifest.reference: built.manifest.encode()}
        return built.manifest

    async def _build_once(self, place: Place, origin: Origin, platform: Platform, previous: Manifest | None) -> Built:
        """Build a package, unless that has failed for another place."""
        key = (origin.digest, repr(platform))
        if key in self._failures:
            raise self._failures[key]
        try:
            await self._operation.dcm().package_permit()
        except Denied as error:
            raise Denied(f"only an admin may plan or change the package of {place.name}", error.hint) from None
        self._operation.report_state(f"building the package of {place.name}")
        try:
            with self._operation.pausing_timeout():
                return await build_package(origin, platform, previous, self._directory, self._operation)
        except Failed as error:
            self._failures[key] = error
            raise

    async def _fetch_stored(self, classes: Collection[str]) -> dict[str, Manifest]:
        """Return the manifests of the cluster's declarations of some classes, by `package_key`."""
        entries = (await self._operation.dcm().cluster_dump()).get(RESOURCES_SECTION) or {}
        manifests = {}
        for place in list_places(entries):
            if place.cls in classes and place.attribute == PACKAGE_ATTRIBUTE and is_content_reference(place.value):
                with suppress(KeyNotFound, Failed):  # A new build replaces what cannot be read.
                    data = await self._operation.resources().content(reference=place.value)
                    manifests[place.package_key] = decode_manifest(data)
        return manifests

    async def _fetch_platforms(self, nodes: Sequence[NodeStatus]) -> dict[str, Platform]:
        """Return the platforms of this node and of the others that respond, by name."""
        platforms = {self._operation.bus.node.name: await self._operation.dcm().platform()}

        async def fetch(node: NodeStatus) -> None:
            with suppress(CoveyError):  # The node is down, or runs 0.10.0, which the plan reports.
                dcm = self._operation.dcm(node=node.number, timeout=PLATFORM_TIMEOUT_SECONDS)
                platforms[node.name] = await dcm.platform()

        others = [node for node in nodes if node.name not in platforms and node.describe_state() == "online"]
        await asyncio.gather(*map(fetch, others))
        return platforms


def _has_same_wheels(first: Manifest, second: Manifest) -> bool:
    return replace(first, source_digest=second.source_digest) == second


def _fits(manifest: Manifest, platform: Platform) -> bool:
    return not any(find_misfits(manifest, platform))


def _concerns(place: Place, entry: Mapping[str, Any], node: NodeStatus) -> bool:
    """Return whether a node gets the package at a place. The entry has not been validated yet."""
    if place.node:
        return node.name == place.node
    if place.attribute in attributes_by_node(entry).get(node.name, {}):
        return False
    nodes = entry.get("nodes")
    if isinstance(nodes, dict):
        return matches({key: str(value) for key, value in nodes.items()}, node.labels or {})
    return not isinstance(nodes, list) or node.name in map(str, nodes)
