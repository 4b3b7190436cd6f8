"""Queries about the unfinished rollout that a new apply replaces. The apply needs them to plan its removals.

A change is *parked* if it has failed and a later apply has left it out. The *companions* of a removal are the
declarations that the same apply has changed. An *owner* is the name, such as a team's, under which a file is applied.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from .....bus.rpc.client import Client
from ....interfaces.rollouts import FAILED_STATES
from ....sections.service import read_stored
from ..model.removals import Removal
from ..model.selectors import bind_selectors
from ..rollouts.state import Change, Progress
from ..rollouts.stored import CHANGES_KEY, PROGRESS_KEY, decode_changes, decode_progress
from .context import Apply, PlacedResource, declared_resources


class OpenRollout(NamedTuple):
    """The present rollout, and the names of the declarations that it has left `unfinished`."""

    progress: Progress
    changes: Mapping[str, Change]
    unfinished: Collection[str]

    @classmethod
    async def read(cls, bus: Client, unfinished: Collection[str]) -> OpenRollout:
        """Return the stored rollout. One that has nothing left to do has no changes."""
        if not unfinished:
            return cls(Progress(), {}, ())
        # Each key is the whole prefix, which leaves "".
        progress = decode_progress((await read_stored(bus, PROGRESS_KEY)).values.get(""))
        changes = decode_changes((await read_stored(bus, CHANGES_KEY)).values.get(""))
        return cls(progress, changes if progress.is_open else {}, unfinished)

    def list_stopped(self) -> set[str]:
        """Return the names of the changes that a failure has stopped.

        Parked changes always count. If the rollout has failed, so do all changes of each owner with unfinished work.
        """
        owners = set()
        if self.progress.state in FAILED_STATES:
            owners = {change.owner for name, change in self.changes.items() if name in self.unfinished}
        return {name for name, change in self.changes.items() if change.parked or change.owner in owners}

    def list_replacements(self, removal: Removal) -> set[str]:
        """Return the unfinished companions of a removal, any of which may take the place of the removed resource."""
        # A rollout lists a removal among its changes, under `tombstone_name`.
        own = self.changes.get(removal.tombstone_name)
        if own is None:  # The removal is not part of this rollout.
            return set()
        companions = own.companions
        if not companions:  # A large apply records no companions, so assume all changes of the same owner.
            companions = tuple(name for name, change in self.changes.items() if change.owner == own.owner)
        return {name for name in companions if name in self.unfinished}

    def find_failed_additions(self, apply: Apply) -> set[PlacedResource]:
        """Return the class, key and node of each resource that a stopped change has added, and an apply replaces.

        A change has *added* a resource if no earlier version of the same declaration had that resource on that node.
        """
        found: set[PlacedResource] = set()
        for name in self.list_stopped() & apply.replaced.keys():
            declaration = apply.before[name]
            change = self.changes[name]
            # `received` has the versions that some nodes have instead of `previous`.
            versions = [change.previous, *(each.declaration for each in change.received)]
            earlier = bind_selectors({str(index): each for index, each in enumerate(versions) if each}, apply.labels)
            for node in declaration.nodes or apply.nodes:  # No `nodes` means all nodes.
                resources = declared_resources({name: declaration}, apply.classes, node).keys()
                added = resources - declared_resources(earlier, apply.classes, node).keys()
                found.update((cls, key, node) for cls, key in added)
        return found
