"""The last listing of one health class. Pure: no I/O."""

from collections.abc import Callable

from covey.components.resources.local.polling import ChangeListener, Poller
from covey.components.resources.local.registry_cache import Resource
from covey.components.resources.local.validation import LocalClass
from covey.components.resources.settings import Settings
from covey.controllers.schema.classes import CLUSTER_SCOPE, ClassDescription, resource_id
from covey.controllers.schema.queries import Row

from .listings import Listing


class HealthTable:
    """Holds the rows in a poller that never reads, and stands in for a controller towards an `AlertTracker`."""

    def __init__(
        self, description: ClassDescription, node: int, listener: ChangeListener, format_time: Callable[[float], str]
    ) -> None:
        """`node` is given to the rows that are about no node."""
        dynamic = tuple(attribute.name for attribute in description.attributes if attribute.kind == "dynamic")
        self.description = description
        self.classes = {description.name: LocalClass(description, 0.0, None, dynamic, {})}
        self.poller = Poller(description.controller, Settings(), str, listener, format_time)
        self.poller.classes = self.classes
        self.listing = Listing.failed("it has not been read yet")
        self._own_node = node
        self._nodes: dict[str, int] = {}

    def has_listed(self, cls: str) -> bool:
        """Whether the last listing succeeded."""
        return not self.listing.failure

    def node_of(self, identity: str) -> int:
        """Return the node that a resource is about."""
        return self._nodes.get(identity, self._own_node)

    def apply(self, now: float, listing: Listing) -> None:
        """Apply a listing. A resource that it says nothing about stays, and is unreadable."""
        self.listing = listing
        read = set()
        for name, node, values in listing.rows:
            key, description = {"Name": name}, self.description
            resource = Resource(description.name, resource_id(CLUSTER_SCOPE, key), key, {}, description.version)
            self._nodes[resource.id] = node or self._own_node
            if values is not None:
                read.add(resource.path)
                self.poller.apply_report(now, resource, values)
            elif resource.path not in self.poller.resources:
                self.poller.apply_report(now, resource, {})
        for path in sorted(self.poller.resources.keys() - read):
            polled = self.poller.resources[path]
            if reason := listing.why_unknown(polled.resource.key["Name"]):
                self.poller.mark_one_unreadable(now, polled, reason)
            else:
                self.poller.remove(now, path)
                del self._nodes[polled.resource.id]

    def rows(self, now: float) -> list[Row]:
        """Return the rows of `resource ls`."""
        return [
            Row(
                cls=polled.resource.cls,
                id=polled.resource.id,
                key=polled.resource.key,
                node=self.node_of(polled.resource.id),
                attributes={**polled.resource.key, **polled.values},
                age_s=round(polled.age(now), 3),
                **polled.unknown_fields(now),
            )
            for polled in self.poller.resources.values()
        ]
