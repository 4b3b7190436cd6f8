"""Serves the section `resources` of a cluster file.

Most nodes never plan an apply, so the modules of this package are imported on first use. That saves about 1 MB a node.
"""

from contextlib import suppress
from typing import Any

from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.typed.interface import OneWay
from covey.components.interfaces.cluster_file import Change
from covey.components.management.declared.model.declaration import PREFIX, SECTION
from covey.components.management.declared.rollouts.driver import RolloutDriver
from covey.components.management.declared.store.actors import fetch_actors, keep_shipped_scopes, with_present_scopes
from covey.components.management.declared.store.content_store import ContentStore
from covey.components.resources.actors.directory import ActorDirectory
from covey.components.resources.rpc.class_variants import ClassVariants
from covey.components.sections.plan import ClusterFile, Plan
from covey.components.sections.section import Section, SectionPlanner
from covey.errors import CoveyError


class _Resources(Section):
    """The section's name, its place in the registry, and the lowest role that may change it."""

    name = SECTION
    prefix = PREFIX
    role = Role.OPERATOR
    omit_if_empty = True


class DeclarationSection(SectionPlanner):
    """Plans the declared resources, and follows up on an apply."""

    def __init__(self, bus: Client, variants: ClassVariants, contents: ContentStore, rollouts: RolloutDriver) -> None:
        super().__init__(_Resources(), bus)
        self._contents = contents
        self._rollouts = rollouts
        self._variants = variants
        self._directory = ActorDirectory(bus, variants.table)

    async def plan(self, file: ClusterFile) -> Plan:
        """Return what applying a file would change. Nothing is stored."""
        from .planner import Planner

        planner = Planner(self._bus, self._variants, self._contents, self._rollouts, self._directory)
        return await planner.plan(file, self)

    async def applied(self, changes: list[Change]) -> list[str]:
        """Follow up on a committed apply: have what has failed retried, and return the warnings for the user.

        An apply with changes has stored the scopes and a new rollout in its own transaction. For one without changes,
        both are done here.
        """
        # An apply without changes passes the names of `Plan.unfinished` as changes that have no values.
        names = [change.name for change in changes if not (change.before or change.after)]
        if len(names) == len(changes):
            # Give the declarations of a class that has `scope: node` again back to the nodes. Only an apply does so,
            # since one node with an outdated controller would otherwise be enough to cause it.
            stored = await fetch_actors(self._bus)
            actors = await keep_shipped_scopes(self._bus, stored, with_present_scopes(stored, self._variants.table))
            if actors != stored:
                await self._rollouts.reassign(actors)
        is_retried = bool(names) and await self._rollouts.retry("halted", "stuck", names=names)
        await self.start_over()
        return ["the rollout had failed, and is retried; see `covey cluster rollout status`"] if is_retried else []

    async def start_over(self) -> None:
        """Make every node compare all its declarations again, and retry the failed ones. No response is awaited.

        The nodes learn of changed declarations by watching the registry, but that does not cover the unchanged ones.
        """
        from .node_preview import call_peer

        for node in self._variants.table.nodes:
            with suppress(CoveyError):
                await call_peer(OneWay(self._bus), node=node).declared_start_over()

    async def dump(self) -> dict[str, dict[str, Any]]:
        """Return the section as a cluster file would have it, or nothing if it is empty."""
        entries = (await super().dump()).get(SECTION)
        if not entries:
            return {}
        from .review import as_written

        return {SECTION: {name: as_written(entry) for name, entry in entries.items()}}
