"""Checks that the cluster has the wheels of an apply's packages and room for them, and has the new ones stored."""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from covey.bus.rpc.client import Client
from covey.components.interfaces.registry import call_registry
from covey.components.management.declared.store.content_store import ContentStore, Inventory
from covey.components.management.declared.store.packages import (
    KEPT_VERSIONS,
    MAX_DECLARED_BYTES,
    MAX_KEPT_BYTES,
    list_packages,
)
from covey.components.records.declarations import Place
from covey.components.registry.settings import MIB
from covey.config.loading.findings import Problem
from covey.controllers.packages.manifest import MAX_PACKAGE_BYTES, Manifest
from covey.errors import Failed, KeyNotFound

from .context import Apply

BASE64_GROWTH = 4 / 3

MAX_FREE_QUOTA_SHARE = 3 / 4
"""The part of the registry's free quota that the wheels of one apply may take. The rest is left to the users' keys."""


async def plan_wheels(apply: Apply, contents: ContentStore, packages: Sequence[Place]) -> list[Problem]:
    """Add the new chunks to the plan's contents, and return the problems of the packages.

    `packages` has those of the changed entries. The plan already compares the key that a collection rewrites.
    """
    if not packages:
        return []
    inventory = await contents.take_inventory()
    problems = []
    new_chunks: set[str] = set()
    for place in packages:
        if place.value not in inventory.sizes:
            continue  # `ContentStore.resolve` has reported that.
        try:
            manifest = await contents.read_manifest(place.value)
            _check_wheels(manifest, inventory.sizes, is_rollback=apply.file.is_rollback)
        except Failed as error:
            problems.append(place.problem(f"{place.attribute}: {error.message}", error.hint))
        else:
            new_chunks.update(set(manifest.chunks) - inventory.stored)
    if problems:
        return problems
    apply.plan.contents = sorted(new_chunks.union(apply.plan.contents))
    try:
        await _check_total(apply, contents, inventory)
        await _check_quota(apply.bus, sum(inventory.sizes[chunk] for chunk in new_chunks))
    except Failed as error:
        return [packages[0].problem(error.message, error.hint)]
    return []


def _check_wheels(manifest: Manifest, sizes: Mapping[str, int], *, is_rollback: bool) -> None:
    """Raise Failed unless a package is within the limit, and `sizes` has all of its chunks."""
    package = f"{manifest.name} {manifest.version}"
    if manifest.size > MAX_PACKAGE_BYTES:
        message = f"the wheels of {package} have {_format_size(manifest.size)}"
        raise Failed(f"{message}, and the limit is {MAX_PACKAGE_BYTES // MIB} MiB", "drop a library, or use pip")
    if not sizes.keys() >= set(manifest.chunks):
        raise missing_wheels_error(manifest, is_rollback=is_rollback)
    for wheel in manifest.wheels:
        if wheel.size != sum(sizes[chunk] for chunk in wheel.chunks):
            raise Failed(f"the package {package} has the wrong size for {wheel.filename}", "apply its source again")


def missing_wheels_error(manifest: Manifest, *, is_rollback: bool) -> Failed:
    """Return the error for a package of which some chunks are neither stored nor staged."""
    package = f"{manifest.name} {manifest.version}"
    if not is_rollback:
        hint = "write {source: PATH} or {requirement: TEXT}, or else try again"
        return Failed(f"the cluster does not have the wheels of {package}", hint)
    rule = f"only a package's last {KEPT_VERSIONS} versions keep them, within {MAX_KEPT_BYTES // MIB} MiB for all"
    return Failed(f"the wheels of {package} are no longer kept: {rule}", "apply the source of that version instead")


async def _check_total(apply: Apply, contents: ContentStore, inventory: Inventory) -> None:
    """Raise Failed if the packages that are declared after the apply exceed their common limit."""
    chunks: set[str] = set()
    for reference in {place.value for place in list_packages(apply.entries)}:
        with suppress(Failed, KeyNotFound):  # A damaged package must not keep the others from changing.
            chunks.update((await contents.read_manifest(reference)).chunks)
    total = sum(inventory.sizes.get(chunk, 0) for chunk in chunks)
    if total > MAX_DECLARED_BYTES:
        message = f"the wheels of all packages would have {_format_size(total)}"
        hint = "remove a package, or give packages the same versions of their libraries, which then count once"
        raise Failed(f"{message}, and the limit is {MAX_DECLARED_BYTES // MIB} MiB", hint)


async def _check_quota(bus: Client, new_bytes: int) -> None:
    """Raise Failed if new wheels would crowd out the users' keys. On etcd, the quota is unknown."""
    status = await call_registry(bus).status()
    if not (status.quota_bytes and status.size_bytes):
        return
    needed = new_bytes * BASE64_GROWTH
    free = max(status.quota_bytes - status.size_bytes, 0)
    if needed > free * MAX_FREE_QUOTA_SHARE:
        message = f"the new wheels need {_format_size(needed)} of the registry's quota"
        reason = f"they may take {MAX_FREE_QUOTA_SHARE:.0%} of the {_format_size(free)} that are free"
        raise Failed(f"{message}, but {reason}", "raise the quota with `covey registry quota SIZE`, or delete keys")


def _format_size(size: float) -> str:
    return f"{size / MIB:,.1f} MiB"
