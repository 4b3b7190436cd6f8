"""How the rollout of each version of the settings has ended. Pure: no I/O.

A version's *ending* is the final state of its rollout, such as "complete", "skipped", "replaced" or "rolled_back".

The cluster has only one rollout, which takes over the unfinished declarations of earlier versions. At first, a
version's state is therefore derived from the status of that rollout. A later apply stores the version's ending, once
it finds the version's declarations finished or changes an unfinished one. A source is unfinished while one of
its dependants is, or is still following it on some node.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec
from covey.components.interfaces.cluster_file import VersionSummary
from covey.components.interfaces.rollouts import FAILED_STATES, RolloutStatus

from .declaration import SECTION
from .order import list_successors
from .removals import Removal

ENDINGS_KEY = "/declared-endings"

MAX_SKIPPING_VERSIONS = 5
"""Skipped removals are kept for only this many versions, so that the endings fit in one registry value."""

Sources = Mapping[str, Collection[str]]
"""The sources of each declaration that has references."""


class PresentRollout(NamedTuple):
    """The status of the cluster's rollout, and the dependants that are `following` their `sources` outside of it."""

    status: RolloutStatus
    sources: Sources
    following: Collection[str]

    @property
    def open_names(self) -> set[str]:
        """The declarations that the rollout itself has not finished."""
        return {*(self.status.unfinished or ()), *(self.status.unchecked or ())}

    def find_unfinished(self, names: set[str]) -> set[str]:
        """Return the unfinished ones among some declarations and their dependants."""
        affected = list_successors(self.sources, names)
        found = affected & self.open_names.union(self.following)
        while new := affected.intersection(source for name in found for source in self.sources.get(name, ())) - found:
            found |= new
        return found


class Endings(msgspec.Struct, frozen=True):
    """The stored endings, by the number of the version as text."""

    since: int | None = None
    """The first version whose ending is known. Up to 0.6.0, none were stored."""
    states: dict[str, str] = {}
    skipped: dict[str, list[str]] = {}
    """The former declarations whose removals a controller has declined, or a user has given up."""

    def with_skipped(self, removals: Collection[Removal], is_final: bool) -> Endings:
        """Return a copy that lists each removal as skipped, under the version whose apply has confirmed it.

        With `is_final`, those versions also get the ending "skipped".
        """
        states = dict(self.states)
        skipped = dict(self.skipped)
        for removal in removals:
            if removal.follows is None:
                continue
            version = str(removal.follows + 1)  # `follows` is the version before that apply.
            skipped[version] = sorted({*skipped.get(version, ()), removal.name})
            if is_final:
                states[version] = "skipped"
        latest = sorted(skipped, key=int)[-MAX_SKIPPING_VERSIONS:]
        return Endings(self.since, states, {version: skipped[version] for version in latest})

    def describe(self, summaries: Sequence[VersionSummary], present: PresentRollout) -> dict[int, str]:
        """Return the ending or the present state of each version for which that is known."""
        return {
            version: self.states.get(str(version)) or self._present_state(version, names, present)
            for version, names in self._changed_names_by_version(summaries).items()
        }

    def after_apply(
        self, summaries: Sequence[VersionSummary], present: PresentRollout, changed: Collection[str], is_rollback: bool
    ) -> Endings:
        """Return the endings to store with an apply. `changed` names the declarations that the apply changes.

        A stored ending stays. A version whose unfinished declarations the apply leaves alone gets no ending yet. A
        version that the apply interrupts is "replaced" or "rolled_back". A finished or failed one keeps its state.
        """
        known = self._changed_names_by_version(summaries)
        states = {}
        for version, names in known.items():
            state = self._present_state(version, names, present)
            unfinished = present.find_unfinished(names)
            if str(version) in self.states:
                states[str(version)] = self.states[str(version)]
            elif unfinished and unfinished.isdisjoint(changed):
                continue  # The next rollout takes these declarations over.
            elif unfinished and state not in FAILED_STATES:
                states[str(version)] = "rolled_back" if is_rollback else "replaced"
            else:
                states[str(version)] = state
        return Endings(since=min(known, default=0), states=states, skipped=self.skipped)

    def _present_state(self, version: int, names: set[str], present: PresentRollout) -> str:
        """Derive the state of a version from the rollout's status. `names` are the version's changed declarations."""
        status = present.status
        if unfinished := present.find_unfinished(names):
            is_only_following = unfinished.isdisjoint(present.open_names)
            return "running" if is_only_following else status.state
        return "skipped" if str(version) in self.skipped or status.find_skipped_removals(names) else "complete"

    def _changed_names_by_version(self, summaries: Sequence[VersionSummary]) -> dict[int, set[str]]:
        """Map each version from `since` on to the names of its changed declarations, omitting versions without any.

        If no endings have been stored yet, return only the newest such version.
        """
        changed = {}
        for summary in summaries:
            if names := {change.name for change in summary.changes if change.section == SECTION}:
                changed[summary.version] = names
        since = max(changed, default=0) if self.since is None else self.since
        return {version: names for version, names in changed.items() if version >= since}
