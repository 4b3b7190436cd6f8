"""The order in which nodes get their turns. Pure: no I/O.

A bad change does the least harm on a node that serves nobody. A typical cluster runs a web server on every host, and a
failover service that only moves an address and *relies* on that server: it requires or checks it. Any host can then
prove a change of the server, so the one with the address goes last.

This is only a preference. `turns.py` still lets a node go first if it is the only one that can check a change.
"""

from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum

from .services import Service, services_relying_on
from .state import Node, Rollout


class _Place(IntEnum):
    """Where a node is in the order. Within a place, nodes go by their numbers."""

    RETRYING = 0
    """It has tried a change without success. If it tries again, the change reaches no second host."""
    IDLE = 1
    """It has no failover service."""
    BUSY = 2
    """It has a failover service, but none that is known to rely on its changes."""
    UNFIT = 3
    """It lacks a requirement of a service that relies on its changes, so its turn may show little."""
    RELIED_ON = 4
    """It has a failover service that relies on its changes."""
    FAILING = 5
    """It fails at what others have applied, and must hold nothing up."""


class TurnOrder:
    """Sorts the nodes of a rollout, given the failover services as they are now."""

    def __init__(self, rollout: Rollout, services: Sequence[Service]) -> None:
        self._rollout = rollout
        self._owners = {service.owner for service in services if service.owner}
        self._relying: dict[str, list[Service]] = {}
        """The services that rely on each change that has some."""
        if watching := [service for service in services if service.watched]:
            for name in rollout.changes:
                if found := services_relying_on(rollout.wanted[name], watching):
                    self._relying[name] = found

    def sort(self, nodes: Iterable[Node], untried: Collection[str]) -> list[Node]:
        """Sort nodes that are in the order of their numbers. No node has succeeded with the `untried` changes."""
        return sorted(nodes, key=lambda node: self._place(node, untried))

    def must_await_proof(self, name: str, node: Node) -> bool:
        """Return whether a node must wait while another tries a change, even if the pace would allow both.

        It must if it runs a failover service that relies on the change, unless the user has asked for `at_once: all`.
        """
        policy = self._rollout.wanted[name].rollout
        if policy is not None and policy.at_once == "all":
            return False
        return any(service.owner == node.name for service in self._relying.get(name, ()))

    def _place(self, node: Node, untried: Collection[str]) -> _Place:
        """Return a node's place in the order, from its earlier failures and from the failover services."""
        rank = self._rollout.progress.ranks.get(node.id, 0)
        if rank > 0:  # It has failed in an earlier rollout at what others have applied.
            return _Place.FAILING
        if rank < 0:  # It has tried a change in an earlier rollout, and goes first unless that risks its service.
            is_spared = node.name in self._owners and self._can_leave_trial_to_others(node, untried)
            if not is_spared:
                return _Place.RETRYING
        names = self._rollout.pending(node) & self._relying.keys()
        relying = [service for name in names for service in self._relying[name]]
        if any(service.owner == node.name for service in relying):
            return _Place.RELIED_ON
        if any(node.name in service.unfit for service in relying):
            return _Place.UNFIT
        return _Place.BUSY if node.name in self._owners else _Place.IDLE

    def _can_leave_trial_to_others(self, node: Node, untried: Collection[str]) -> bool:
        """Return whether another node may be the first to try the untried changes at which this node has failed.

        It may if all have a policy, since this node has then undone them, as the other would after a failure.
        Otherwise this node may still be broken, and a second one must not break too.
        """
        names = self._rollout.pending(node).intersection(untried)
        return bool(names) and all(self._rollout.wanted[name].policy for name in names)
