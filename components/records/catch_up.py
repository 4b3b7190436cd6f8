"""How a node tells failover that it has applied the declarations that its labels or a service need."""

import msgspec

CAUGHT_UP_PREFIX = "/declared-caught-up/"
"""A `CaughtUp` under the number of each node that has had labels, or declarations beside a failover service."""

PREREQUISITES_PREFIX = CAUGHT_UP_PREFIX + "services/"
"""`Prerequisites` under the name of a failover service. Only an apply and the end of a hold write them."""

DECLARATIONS_GUARD_KEY = "/guards/resources"
"""Each apply that changes a declaration rewrites this key, so its revision identifies the declarations."""


class Backlog(msgspec.Struct, frozen=True):
    """For each failover service, the first few of its declarations whose newest version is not in place on a node.

    An offline node cannot update this, so it counts only while `DECLARATIONS_GUARD_KEY` has this `revision`.
    """

    revision: int = 0
    services: dict[str, list[str]] = {}


class Prerequisites(msgspec.Struct, frozen=True, omit_defaults=True):
    """The declarations that the nodes which an apply has added to a service must have before they take it."""

    id: str
    """Differs with each write, so that a node's report about earlier prerequisites does not count."""
    nodes: list[str]
    """The ids of their definitions."""
    declarations: list[str]
    """Each node needs only those that concern it."""
    defined: list[str] | None = None
    """After a hold, the ids of all nodes so far. A *latecomer*, which enrols later, waits too."""

    def applies_to(self, definition_id: str) -> bool:
        is_latecomer = self.defined is not None and definition_id not in self.defined
        return is_latecomer or definition_id in self.nodes


class CaughtUp(msgspec.Struct, frozen=True):
    """The `labels` whose declarations a node has applied. It counts only for the node with this `definition_id`.

    A label stays for as long as the node has it, even if the node restarts or a declaration fails later. While the node
    has further labels, `waiting_for` names a declaration that it has yet to apply.
    """

    definition_id: str
    labels: dict[str, str] = {}
    waiting_for: str = ""
    prerequisites: dict[str, str] = {}
    """By the id of each of its `Prerequisites`, a declaration that it has yet to apply, or "" once it has had all."""
    backlog: Backlog = Backlog()
