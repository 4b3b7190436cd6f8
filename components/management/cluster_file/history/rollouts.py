"""Connects the versions of the history with the endings of their rollouts.

An *ending* is the stored final state of one version's rollout. See `components/management/declared/model/endings.py`.
"""

import asyncio

import msgspec
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import VersionSummary
from covey.components.interfaces.resources import call_resources
from covey.components.management.declared.model.declaration import PREFIX, SECTION
from covey.components.management.declared.model.endings import ENDINGS_KEY, PresentRollout
from covey.components.management.declared.rollouts.followers import fetch_following
from covey.components.management.declared.store.removals import read_endings
from covey.components.sections.plan import ClusterFile, Plan
from covey.errors import CoveyError
from msgspec.structs import replace

from .recorder import SettingsHistory


async def plan_endings(bus: Client, history: SettingsHistory, file: ClusterFile, plan: Plan) -> None:
    """If `plan` changes declarations, make it also record how the earlier versions' rollouts have ended."""
    changed = {change.name for change in plan.changes if change.section == SECTION}
    if not changed:
        return
    # Read concurrently to keep planning short: if a running rollout advances before the commit, the apply starts over.
    (endings, revision), summaries, present = await asyncio.gather(
        read_endings(bus), history.summaries(), _fetch_present(bus)
    )
    plan.compare[ENDINGS_KEY] = revision
    endings = endings.after_apply(summaries, present, changed, file.is_rollback)
    plan.put[ENDINGS_KEY] = msgspec.to_builtins(endings)


async def _fetch_present(bus: Client) -> PresentRollout:
    """Return how far the declarations are. The nodes are asked only if some have references. Raises CoveyError."""
    status, entries = await asyncio.gather(call_resources(bus).rollout_status(), read_prefix(bus, PREFIX))
    sources = {each.key.removeprefix(PREFIX): each.value["sources"] for each in entries if "sources" in each.value}
    return PresentRollout(status, sources, await fetch_following(bus) if sources else ())


async def with_rollouts(bus: Client, summaries: list[VersionSummary]) -> list[VersionSummary]:
    """Return the summaries, with the rollout state and skipped removals of each version that changed declarations."""
    if not any(change.section == SECTION for summary in summaries for change in summary.changes):
        return summaries
    try:
        present = await _fetch_present(bus)
    except CoveyError:
        return summaries  # The history must stay readable without the Resource Manager.
    endings, _ = await read_endings(bus)
    states = endings.describe(summaries, present)
    return [
        replace(
            each,
            rollout=states.get(each.version, msgspec.UNSET),
            skipped_removals=endings.skipped.get(str(each.version), msgspec.UNSET),
        )
        for each in summaries
    ]
