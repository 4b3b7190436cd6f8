"""Keeps each declared content once in the registry.

A new content is first staged in the memory of the node that plans the file. The DCM has it written once the caller may
make the changes, and before the apply's transaction, which would be too large with it. That transaction compares
`COLLECTED_KEY`, so it fails if a content that it relies on may have been collected since it was planned.

A *content* is the bytes of a value of `type: content`, and its *reference* is `sha256:HEX`. A `Place` is an attribute
of an entry where one may appear. To *collect* a content is to delete it once nothing refers to it. The wheels of
a package are contents too: see `packages.py`.
"""

import asyncio
import base64
import copy
import weakref
from collections.abc import AsyncIterator, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import batched
from typing import Any, NamedTuple

from covey.bus.rpc.client import Client
from covey.components.interfaces.cluster_file import Change
from covey.components.interfaces.registry import Consistency, Operation, call_registry
from covey.components.management.declared.model.declaration import SECTION, Classes
from covey.components.records.declarations import TOO_LARGE, Place, list_places
from covey.components.records.registry_keys import CONTENT_PREFIX
from covey.components.sections.plan import ClusterFile, Plan
from covey.components.sections.service import read_stored, revision_of
from covey.controllers.packages.manifest import Manifest, decode_manifest
from covey.controllers.schema.content import (
    MAX_CONTENT_BYTES,
    MAX_STAGED_BYTES,
    as_text,
    content_reference,
    is_content_reference,
)
from covey.controllers.schema.values import format_value
from covey.errors import BadAttribute, Busy, CoveyError, Failed, KeyNotFound, QuotaExceeded, TooLarge

from .content_values import Resolved, resolve_contents, warn_about_secrets
from .packages import describe_package, list_packages

DATA_PREFIX = CONTENT_PREFIX + "data/"
"""The bytes of each reference, in base64. Only components can write here."""

SIZES_PREFIX = CONTENT_PREFIX + "sizes/"
"""The size of each content, so that they can be listed without their bytes."""

COLLECTED_KEY = "/collected/content"
"""Rewritten whenever contents are deleted. It is outside their prefix, so the quota never refuses that."""

STAGING_SECONDS = 300.0
"""How long the staged contents outlast the last addition."""

STAGING_BYTES = MAX_STAGED_BYTES + 64 * 1024 * 1024
"""The memory for staged contents. An apply of the largest size leaves room for others."""

MIN_STAGED_BYTES = 1024
"""What a small content counts as, which bounds their number."""

CONCURRENT_READS = 4
"""The contents that `prefetched` reads at once. They share the line, and each has its own timeout."""

CONCURRENT_WRITES = 8
CONCURRENT_WRITE_BYTES = MAX_CONTENT_BYTES
"""The contents that are written at once. Lock changes and views wait behind them in the registry's log."""

TRANSFER_TIMEOUT_SECONDS = 60.0
"""Timeout for reading or writing one content, which may share a slow line with many others."""

MAX_SHOWN_BYTES = 1024 * 1024
"""The text that one plan or diff shows. Further contents appear by their size and digest."""


class Inventory(NamedTuple):
    """The size of each content that is stored or staged, and the references of the stored ones."""

    sizes: dict[str, int]
    stored: frozenset[str]


class ContentStore:
    """The contents in the registry, and those that are staged on this node."""

    def __init__(self, bus: Client) -> None:
        self._bus = bus
        self.staged: dict[str, bytes] = {}
        """The contents that are staged on this node, by reference and oldest first."""
        self._reads: dict[str, asyncio.Task[bytes]] = {}
        """The transfers that are in flight, or whose result no caller has taken yet, by reference."""
        self._prefetched: dict[str, bytes] = {}
        self._expiry: asyncio.TimerHandle | None = None

    def stage(self, contents: Collection[bytes]) -> None:
        """Keep contents for a plan or an apply, in place of the oldest ones if necessary. Raises TooLarge."""
        if any(len(data) > MAX_CONTENT_BYTES for data in contents):
            raise TooLarge(f"a content {TOO_LARGE}")
        for data in contents:
            reference = content_reference(data)
            self.staged.pop(reference, None)  # A content that is staged again becomes the newest.
            self.staged[reference] = data
        room = STAGING_BYTES
        for reference in reversed(list(self.staged)):
            room -= max(len(self.staged[reference]), MIN_STAGED_BYTES)
            if room < 0:
                del self.staged[reference]
        self._postpone_expiry()

    def _postpone_expiry(self) -> None:
        """Keep all staged contents for another `STAGING_SECONDS`."""
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = asyncio.get_running_loop().call_later(STAGING_SECONDS, self.staged.clear)

    async def missing(self, references: Sequence[str]) -> list[str]:
        """Return the references that are neither stored nor staged, and keep the staged ones for longer."""
        self._postpone_expiry()
        available = (await self.take_inventory()).sizes
        return [reference for reference in references if reference not in available]

    async def take_inventory(self) -> Inventory:
        """Return what is staged and what is stored."""
        # The staged contents are listed first, since a concurrent commit forgets them once they are stored.
        staged = {reference: len(data) for reference, data in self.staged.items()}
        stored = (await read_stored(self._bus, SIZES_PREFIX)).values
        return Inventory(staged | stored, frozenset(stored))

    async def resolve(
        self, file: ClusterFile, entries: Mapping[str, Any], stored: Mapping[str, Any], classes: Classes
    ) -> tuple[Resolved, Plan]:
        """Replace the contents in a file's entries by references, and stage the inline ones that are not stored.

        Return the entries, and the part of the plan that has the new contents stored. `stored` has the cluster's
        present entries. A content that is neither stored nor staged is added to the result's `problems`.
        """
        changed = {entry["class"] for name, entry in entries.items() if entry != stored.get(name)}
        # The version that the file's controller settings bring is the last, and that of this node the first.
        descriptions = {cls: classes[cls][-1 if cls in file.classes else 0] for cls in changed if classes[cls]}
        resolved = await asyncio.to_thread(resolve_contents, entries, descriptions, file.sources, stored)
        if not resolved.places:  # No changed entry has a content.
            return resolved, Plan()
        plan = Plan(compare={COLLECTED_KEY: await revision_of(self._bus, COLLECTED_KEY)})
        inventory = await self.take_inventory()
        self.stage([data for reference, data in resolved.texts.items() if reference not in inventory.stored])
        new = [place for place in resolved.places if place.value not in inventory.stored]
        plan.contents = sorted({place.value for place in new})
        for place in new:
            if place.value not in inventory.sizes and place.value not in self.staged:
                message = f"{place.attribute}: the cluster does not have the content {place.value}"
                hint = "write its text or {source: PATH}, as `covey cluster dump --files` does, or else try again"
                resolved.problems.append(place.problem(message, hint))
        resolved.problems += warn_about_secrets(resolved, file.sources)
        return resolved, plan

    async def read_manifest(self, reference: str) -> Manifest:
        """Return the manifest of a staged or stored package. Raises as `read`, or Failed for another content."""
        return decode_manifest(await self.read(reference))

    async def commit(self, references: Sequence[str]) -> None:
        """Move staged contents to the registry, each in its own transaction. Raises CoveyError, as QuotaExceeded."""
        try:
            for batch in self._split_writes(references):
                self._postpone_expiry()
                await asyncio.gather(*map(self._write, batch))
        except QuotaExceeded as error:
            message = "the registry's quota has no room for the new contents; the settings were not changed"
            raise QuotaExceeded(message, error.hint, **error.details) from None

    def _split_writes(self, references: Sequence[str]) -> Iterator[list[str]]:
        """Yield the references in batches that may be written at once."""
        batch: list[str] = []
        batch_bytes = 0
        for reference in references:
            size = len(self.staged.get(reference, b""))
            if len(batch) == CONCURRENT_WRITES or batch_bytes + size > CONCURRENT_WRITE_BYTES:
                yield batch
                batch = []
                batch_bytes = 0
            batch.append(reference)
            batch_bytes += size
        yield batch

    async def show(self, changes: Sequence[Change]) -> list[Change]:
        """Return a copy of the changes for display, with each changed reference replaced by its content's text.

        A content that is binary or unreadable, or that exceeds what is left of `MAX_SHOWN_BYTES`, appears as its
        reference and size instead. A deleted entry keeps its references. A package always appears as its versions.
        """
        sizes = (await self.take_inventory()).sizes
        shown = copy.deepcopy(list(changes))
        remaining = MAX_SHOWN_BYTES
        for change in shown:
            if change.section != SECTION:
                continue
            await self._show_packages(change)
            if change.action == "delete":
                continue
            places = [place for place in _changed_references(change) if place.value in sizes]
            needed = sum(sizes[place.value] for place in places)
            fits = needed <= remaining
            if fits:
                remaining -= needed
            for place in places:
                text = None
                with suppress(CoveyError):
                    text = as_text(await self.read(place.value)) if fits else None
                summary = f"{place.value} ({sizes[place.value]} bytes)"
                place.holder[place.attribute] = summary if text is None else text
        return shown

    async def _show_packages(self, change: Change) -> None:
        """Replace each reference of a manifest in a change by the versions in that package."""
        for entry in (change.before, change.after):
            for place in list_packages({change.name: entry}):
                with suppress(CoveyError):
                    place.holder[place.attribute] = describe_package(await self.read_manifest(place.value))

    async def read(self, reference: str) -> bytes:
        """Return a staged or stored content. Raises as `read_content`.

        A read outlasts a caller that times out, so that its next attempt need not start the transfer again.
        """
        if reference in self.staged:
            return self.staged[reference]
        if reference in self._prefetched:
            return self._prefetched[reference]
        if reference not in self._reads:
            self._reads[reference] = asyncio.create_task(read_content(self._bus, reference))
            self._reads[reference].add_done_callback(partial(self._on_read_done, reference))
        data = await asyncio.shield(self._reads[reference])
        self._reads.pop(reference, None)
        return data

    @asynccontextmanager
    async def prefetched(self, references: Sequence[str]) -> AsyncIterator[None]:
        """Transfer contents, so that `read` returns them at once within the context. Errors are left to that `read`."""
        try:
            with suppress(CoveyError):
                for batch in batched(references, CONCURRENT_READS, strict=False):
                    contents = await asyncio.gather(*map(self.read, batch))
                    self._prefetched.update(zip(batch, contents, strict=True))
            yield
        finally:
            for reference in references:
                self._prefetched.pop(reference, None)

    def _on_read_done(self, reference: str, read: asyncio.Task[bytes]) -> None:
        """Forget a failed read at once. Keep a result for a while, in case its caller has timed out and tries again."""
        if read.cancelled() or read.exception():
            self._reads.pop(reference, None)
        else:
            # A weak reference keeps the timer from holding the content in memory after a caller has taken it.
            asyncio.get_running_loop().call_later(STAGING_SECONDS, self._expire_read, reference, weakref.ref(read))

    def _expire_read(self, reference: str, read: weakref.ref[asyncio.Task[bytes]]) -> None:
        """Forget a finished read that no caller has taken. A later read of the same content is left alone."""
        if reference in self._reads and self._reads[reference] is read():
            del self._reads[reference]

    async def _write(self, reference: str) -> None:
        """Store a staged content together with its size. Raises Busy if it has expired or been displaced."""
        if (data := self.staged.get(reference)) is None:
            raise Busy("this node no longer has the new contents; nothing was changed", "try again")
        operations = (
            Operation("put", DATA_PREFIX + reference, base64.b64encode(data).decode()),
            Operation("put", SIZES_PREFIX + reference, len(data)),
        )
        await call_registry(self._bus, timeout=TRANSFER_TIMEOUT_SECONDS).txn(then=operations)
        self.staged.pop(reference, None)


def _changed_references(change: Change) -> list[Place]:
    """Return the places, before and after a change, that have a reference which the other side does not have."""
    before = {change.name: change.before}
    after = {change.name: change.after}
    places = [place for place in list_places(before) if place.value != place.find_in(after)]
    places += [place for place in list_places(after) if place.value != place.find_in(before)]
    return [place for place in places if is_content_reference(place.value)]


async def read_content(bus: Client, reference: str) -> bytes:
    """Return a stored content. Raises KeyNotFound, or Failed if it does not match its reference."""
    if not is_content_reference(reference):
        raise BadAttribute(f"{format_value(reference)} is not a reference to a content")
    with suppress(CoveyError):  # A content never changes, so any replica that has it will do.
        return await _read_verified(bus, reference, "stale")
    try:
        return await _read_verified(bus, reference, "linear")
    except KeyNotFound:
        raise KeyNotFound(f"the cluster does not have the content {reference}", "apply its text or source") from None


async def _read_verified(bus: Client, reference: str, consistency: Consistency) -> bytes:
    """Read a content from the registry. Raises Failed unless its digest is the one in its reference."""
    registry = call_registry(bus, timeout=TRANSFER_TIMEOUT_SECONDS)
    stored = await registry.get(key=DATA_PREFIX + reference, consistency=consistency)
    with suppress(TypeError, ValueError):
        if content_reference(data := base64.b64decode(stored.value)) == reference:
            return data
    raise Failed(f"the stored content {reference} does not match its digest")
