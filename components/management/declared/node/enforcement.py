"""All that this node enforces: its own declarations, and those of each controller for which it is the actor.

The resources of a cluster-scoped class exist once for the whole cluster. One node at a time, the *actor*, changes them.
A *term* is the time for which a node holds the controller's lock and so is its actor. Rollouts treat an actor as one
more node, with a name of its own and a negative number.
"""

import asyncio
import logging
from functools import partial
from pathlib import Path

from covey.components.interfaces.registry import Comparison
from covey.components.interfaces.resources import DeclaredDifference, DeclaredStatus
from covey.components.management.declared.model.actors import actor_name, actor_number
from covey.components.management.declared.model.declaration import source_name
from covey.components.management.declared.model.removals import Removal
from covey.components.management.declared.rollouts.driver import CATCH_UP_SECONDS
from covey.components.management.declared.store.actors import fetch_actors, keep_shipped_scopes, store_actors
from covey.components.management.declared.store.content_store import ContentStore
from covey.components.management.declared.store.removals import drop_removals
from covey.components.resources.actors.directory import ActorDirectory
from covey.components.resources.host import ResourcesHost
from covey.components.resources.messages import ClassesDeclared, Term
from covey.errors import Retry

from .execution.journal import FileJournal, RegistryJournal
from .manager import DeclaredResources, Identity

log = logging.getLogger(__name__)

NO_ACTOR_HINT = "see `covey plugin why {}`; if the class has `scope: node` again, apply the cluster file"


class Enforcement:
    """Passes each request and event to the `DeclaredResources` that it concerns."""

    def __init__(self, host: ResourcesHost, contents: ContentStore) -> None:
        local = host.context.local
        self._host = host
        self._directory = ActorDirectory(host.context.bus, host.machine.versions)
        self._new = partial(DeclaredResources, host, contents, self._announce_classes)
        self.own = self._new(Identity(local.node, local.definition_id), FileJournal(Path(local.folder)))
        self._as_actor: dict[str, DeclaredResources] = {}
        host.runner.on("class_observed", self._on_class_observed)

    @property
    def _all(self) -> list[DeclaredResources]:
        """The node's own declarations, and those of each actor that it plays now."""
        return [self.own, *self._as_actor.values()]

    def _announce_classes(self) -> None:
        """Tell the Resource Manager which classes have declarations or records here, so that it reports on them."""
        classes = frozenset(cls for each in self._all for cls in each.workload.classes_in_use())
        self._host.runner.feed(ClassesDeclared(classes))

    def _on_class_observed(self, cls: str) -> None:
        """Pass on that a class was discovered, or that its resources or its controller's state have changed."""
        for each in self._all:
            each.on_class_observed(cls)

    # --- terms ---

    async def prepare_term(self, term: Term) -> None:
        """Move the declarations of a term's classes from the real nodes to the actor. Raises CoveyError.

        A class may have been node-scoped so far. This drops the pending removals that real nodes have for it, and
        stores its controller in the registry, from which every node learns that the actor is responsible.
        """
        bus = self._host.context.bus
        before = await fetch_actors(bus)
        after = await keep_shipped_scopes(bus, before, before | dict.fromkeys(term.classes, term.controller))
        classes = term.classes.intersection(after)

        def is_of_real_node(removal: Removal, node: int) -> bool:
            """Such a removal meant one node's resource, which is now the one that the whole cluster uses."""
            return removal.cls in classes and node > 0  # An actor's number is negative.

        await drop_removals(bus, is_of_real_node)
        await store_actors(bus, before, after)

    async def serve_term(self, term: Term) -> None:
        """Enforce the declarations of a controller's actor, until cancelled."""
        name = term.controller
        identity = Identity(actor_number(name), actor_name(name), name, (Comparison(*term.guard),))
        journal = RegistryJournal(self._host.context.bus, term)
        declared = self._as_actor[name] = self._new(identity, journal, self.own.workload)
        try:
            await declared.run()
        finally:
            del self._as_actor[name]

    # --- requests ---

    def as_actor(self, controller: str) -> DeclaredResources:
        """Return what this node enforces for a controller, or its own for "". Raises Retry unless it acts for it."""
        if not controller:
            return self.own
        if controller not in self._as_actor:
            raise Retry(f"this node is not the actor of the controller {controller}")
        return self._as_actor[controller]

    async def has_retired(self, controller: str) -> bool:
        """Return whether a former actor has nothing left to do, and no node has its classes. Raises CoveyError.

        That is so once a shipped plugin has been removed together with its resources.
        """
        mirror = self.own.mirror
        running = self._host.machine.versions.cluster_classes.values()
        if controller in running or controller not in mirror.actors.values():
            return False
        await mirror.catch_up_within(CATCH_UP_SECONDS, "the current declarations")
        return not any(actor_name(controller) in each.nodes for each in mirror.rollout.wanted.values())

    def for_class(self, cls: str) -> DeclaredResources:
        """Return the actor's declarations if this node is the actor for a class, and otherwise the node's own."""
        return self._as_actor.get(self._host.machine.versions.controller_with_actor(cls), self.own)

    async def status(self, fresh: bool, wait: float) -> DeclaredStatus:
        """Compare the resources with their declarations. Raises CoveyError if these are not known to be current.

        With `fresh`, new discoveries are made first. `wait` limits the waiting, in seconds.
        """
        parts = await asyncio.gather(*(each.status(fresh, wait) for each in self._all))
        items = [item for part in parts for item in part.items] + await self._list_without_actor()
        corrected = [correction for part in parts for correction in part.corrected]
        return DeclaredStatus(sum(part.count for part in parts), items, corrected)

    async def list_following(self) -> list[str]:
        """Return the declarations that are following their sources here. Raises CoveyError."""
        parts = await asyncio.gather(*(each.list_following() for each in self._all))
        return sorted(name for part in parts for name in part)

    async def _list_without_actor(self) -> list[DeclaredDifference]:
        """Return an item for each declaration that cannot be checked, because no node is the actor for its class.

        Only the online node with the lowest number returns them, so that the cluster reports each once.
        """
        number = self._host.context.local.node
        online_numbers = self._host.machine.versions.nodes
        if number != min(online_numbers, default=number):
            return []
        items: list[DeclaredDifference] = []
        all_wanted = self.own.mirror.rollout.wanted  # The newest declarations and tombstones of the whole cluster.
        controllers_by_class = self.own.mirror.actors  # It has only the cluster-scoped classes.
        for controller in sorted(set(controllers_by_class.values())):
            wanted = {name: each.cls for name, each in all_wanted.items() if actor_name(controller) in each.nodes}
            if not wanted:
                continue
            actor = await self._directory.describe(controller)
            if actor.node is not None:
                continue
            hint = NO_ACTOR_HINT.format(controller)
            for name, cls in wanted.items():
                message = f"the declared {cls} cannot be checked: no node acts for it, because {actor.reason}"
                items.append(DeclaredDifference(source_name(name), cls, "", "unknown", [], message, hint))
        return items

    def start_over(self) -> None:
        """Compare all declarations with a new discovery, and retry failed changes now."""
        for each in self._all:
            each.start_over()
