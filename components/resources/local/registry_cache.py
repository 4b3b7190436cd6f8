"""Cache this node's stored resources and compute the transactions that bring them up to date.

Missing resources are marked as gone. Beyond a limit, those that have been gone longest are deleted, unless they hold a
value that an operator set. Every write checks the revision of each key, so a stale cache cannot overwrite the registry.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime, timedelta
from itertools import islice
from typing import Any

import msgspec
from covey.components.resources.messages import PREFIX
from covey.config.expressions.evaluators import parse_timestamp
from covey.controllers.schema.classes import is_cluster_id, resource_id, resource_path

MAX_TRANSACTION_KEYS = 64
"""Maximum resources per transaction. Each takes one comparison, and one put or delete."""

MAX_TRANSACTION_BYTES = 512 * 1024
"""Size at which a transaction takes no further resource."""

SET_VALUES_RETENTION = timedelta(days=30)
"""A gone resource with set values is displaced only by one that disappears this much later. An outage can hide any
number of resources at once, and they must return with their values."""


class Resource(msgspec.Struct, frozen=True):
    """A validated resource. `attributes` holds its persistent attributes, excluding the key.

    `set_values` is None if the class has nothing to set; it and `unapplied` are explained in `set_values.py`.
    `units` lets a listing show the values while no node has the class. `discarded` says why each persistent attribute
    is None whose reported value did not match the class. `secrets_hold` has the answers of the controller's
    `secret_check`, with None where it has no value to compare. These two and `deadlines` are not stored.
    """

    cls: str
    id: str
    key: dict[str, Any]
    attributes: dict[str, Any]
    version: int
    controller: str = ""
    set_values: Mapping[str, Any] | None = None
    unapplied: Mapping[str, Any] = {}
    deadlines: Mapping[str, float] = {}
    units: Mapping[str, str] = {}
    discarded: Mapping[str, str] = {}
    secrets_hold: Mapping[str, bool | None] = {}

    @property
    def path(self) -> str:
        """The registry key."""
        return f"{PREFIX}{self.cls}/{self.id}"

    def deadline(self, action: str = "") -> float | None:
        """Return the resource's own timeout for an action or, without one, for a read."""
        return self.deadlines.get(action)

    def value(self, node: int) -> dict[str, Any]:
        """Return the registry value."""
        value = {
            "class": self.cls,
            "id": self.id,
            "key": self.key,
            "node": node,
            "attributes": self.attributes,
            "version": self.version,
            "gone": False,
        }
        if self.controller:
            value["controller"] = self.controller
        if self.set_values is not None:
            value["set"] = self.set_values
        if self.unapplied:
            value["unapplied"] = self.unapplied
        if self.units:
            value["units"] = self.units
        return value


class Transaction(msgspec.Struct, frozen=True):
    """A conditional write. `compare` has the expected revision of each key in `puts` and `deletes` (0 if absent)."""

    compare: tuple[tuple[str, int], ...]
    puts: tuple[tuple[str, dict[str, Any]], ...]
    deletes: tuple[str, ...] = ()


class Backlog:
    """The values that one controller's resources should have in the registry, until they are known to have them."""

    def __init__(self, node: int) -> None:
        self.values: OrderedDict[str, dict[str, Any]] = OrderedDict()
        self.awaited: set[str] = set()
        """The paths in `values` that the last discovery put there."""
        self.pending_sweep: tuple[Collection[str], str] | None = None
        """Classes whose stored resources have yet to be compared with the last discovery, and its time."""
        self._node = node
        self._newly_gone: set[str] = set()  # The removals that `drop_unstored` has not examined.

    def put(self, resource: Resource, gone_since: str = "", first: bool = False) -> None:
        """Queue a resource, or its removal. With `first`, it goes ahead of the others."""
        value = resource.value(self._node)
        self.values[resource.path] = {**value, "gone": True, "since": gone_since} if gone_since else value
        if gone_since:
            self._newly_gone.add(resource.path)
        if first:
            self.values.move_to_end(resource.path, last=False)

    def drop_unstored(self, may_be_stored: Callable[[str], bool]) -> None:
        """Drop the pending writes of resources that appeared and vanished without ever reaching the registry.

        They would otherwise pile up while the registry is down. A resource with values that an operator set is kept.
        """
        while self._newly_gone:
            path = self._newly_gone.pop()
            if path in self.values and _is_gone_without_set_values(self.values[path]) and not may_be_stored(path):
                del self.values[path]
                self.awaited.discard(path)

    def drop_classes(self, classes: Collection[str]) -> None:
        """Write nothing more about some classes."""
        for path in [path for path, value in self.values.items() if value["class"] in classes]:
            del self.values[path]
            self.awaited.discard(path)
        if self.pending_sweep is not None:
            swept, at = self.pending_sweep
            self.pending_sweep = (set(swept).difference(classes), at)


class StoredResources:
    """The registry's copy of this node's resources, as last read or written."""

    def __init__(self, node: int, items: Iterable[tuple[str, Any, int]] = ()) -> None:
        self.node = node
        self._items: dict[str, tuple[dict[str, Any], int]] = {}
        self._foreign_revisions: dict[str, int] = {}
        self._deletable_by_controller: defaultdict[str, OrderedDict[str, None]] = defaultdict(OrderedDict)
        # When each gone resource with set values has disappeared, by controller and path, oldest first.
        self._gone_with_values: defaultdict[str, OrderedDict[str, datetime]] = defaultdict(OrderedDict)
        self._cluster_values: dict[str, dict[str, Any]] = {}  # Those with set values, by the path that this node has.
        for key, value, revision in sorted(items, key=lambda item: item[2]):
            if isinstance(value, dict) and is_cluster_id(value.get("id", "")) and value.get("set"):
                self._cluster_values[resource_path(value["class"], resource_id(node, value["key"]))] = value
            if isinstance(value, dict) and value.get("node") == node:
                self._add(key, value, revision)
            else:
                self._foreign_revisions[key] = revision

    def next_transaction(
        self, backlog: Backlog, present: Collection[str], surplus: Iterable[str] = ()
    ) -> Transaction | None:
        """Drop from the backlog what is stored, and return the next transaction, or None if nothing is left.

        `present` has the paths of the resources that exist. The others in swept classes are marked as gone. The
        paths in `surplus` are deleted. They get up to half of a transaction, which keeps pace with any backlog.
        """
        if backlog.pending_sweep is not None:
            (classes, at), backlog.pending_sweep = backlog.pending_sweep, None
            for path, (value, _) in self._items.items():
                if value.get("class") in classes and path not in present and not value.get("gone"):
                    backlog.values.setdefault(path, {**value, "gone": True, "since": at})
                    backlog.awaited.add(path)
        unchanged = (
            path for path in surplus if path not in backlog.values or self._is_up_to_date(path, backlog.values[path])
        )
        deletes = tuple(islice(unchanged, MAX_TRANSACTION_KEYS // 2))
        puts: list[tuple[str, dict[str, Any]]] = []
        stored_paths = []
        size = 0
        for path, value in backlog.values.items():
            if self._is_up_to_date(path, value):
                stored_paths.append(path)
                continue
            if len(puts) + len(deletes) >= MAX_TRANSACTION_KEYS or size >= MAX_TRANSACTION_BYTES:
                break
            puts.append((path, value))
            size += len(msgspec.msgpack.encode(value))
        for path in stored_paths:
            del backlog.values[path]
            backlog.awaited.discard(path)
        if not puts and not deletes:
            return None
        compare = tuple((path, self._revision(path)) for path in (*(path for path, _ in puts), *deletes))
        return Transaction(compare, tuple(puts), deletes)

    def surplus(self, controller: str, max_gone: int) -> list[str]:
        """Return the oldest of a controller's gone resources beyond the limit, enough for one transaction."""
        paths = self._deletable_by_controller[controller]
        return _oldest_beyond(paths, max_gone) + self._surplus_with_values(controller, max_gone)

    def _surplus_with_values(self, controller: str, max_gone: int) -> list[str]:
        """Return the paths to delete among a controller's gone resources that have values set by an operator.

        The `max_gone` most recently vanished ones are never deleted. An older one is deleted only if more than
        `SET_VALUES_RETENTION` lies between its own disappearance and the most recent disappearance.
        """
        gone_at = self._gone_with_values[controller]
        if len(gone_at) <= max_gone:
            return []
        latest_gone_at = next(reversed(gone_at.values()))
        cutoff = latest_gone_at - SET_VALUES_RETENTION
        return [path for path in _oldest_beyond(gone_at, max_gone) if gone_at[path] < cutoff]

    def value(self, path: str) -> Mapping[str, Any]:
        """Return a resource's stored value, even if it is gone. Empty if it is unknown."""
        return self._items[path][0] if path in self._items else {}

    def cluster_value(self, path: str) -> Mapping[str, Any]:
        """Return what an actor has stored about the same resource while its class was cluster-scoped, or nothing."""
        return self._cluster_values.get(path, {})

    def resources(self, controller: str) -> list[Resource]:
        """Return the resources of a controller, except those that are gone."""
        return [
            Resource(value["class"], value["id"], value["key"], value["attributes"], value["version"], controller)
            for value, _ in self._items.values()
            if value.get("controller") == controller and not value.get("gone")
        ]

    def apply_committed(self, transaction: Transaction, revision: int) -> None:
        for path, value in transaction.puts:
            self._remove(path)
            self._add(path, value, revision)
        for path in transaction.deletes:
            self._remove(path)

    def adopt(self, classes: Collection[str], items: Iterable[tuple[str, dict[str, Any], int]]) -> None:
        """Replace the resources of `classes` by `items`, which have become this node's.

        The adoption has deleted this node's entries from before a change of scope. A sweep must not write them again.
        """
        for path in [path for path, (value, _) in self._items.items() if value.get("class") in classes]:
            self._remove(path)
        for path, value, revision in items:
            self._remove(path)
            self._add(path, value, revision)

    def _add(self, path: str, value: dict[str, Any], revision: int) -> None:
        self._items[path] = (value, revision)
        # Release 0.1.0 recorded neither the controller nor what was set, so any of its values may be an operator's.
        if not value.get("gone") or not value.get("controller"):
            return
        if not value.get("set"):
            self._deletable_by_controller[value["controller"]][path] = None
        elif gone_at := parse_timestamp(value.get("since", "")):
            self._gone_with_values[value["controller"]][path] = gone_at

    def _remove(self, path: str) -> None:
        controller = self.value(path).get("controller", "")
        self._deletable_by_controller[controller].pop(path, None)
        self._gone_with_values[controller].pop(path, None)
        self._items.pop(path, None)
        self._foreign_revisions.pop(path, None)

    def _is_up_to_date(self, path: str, value: Mapping[str, Any]) -> bool:
        """Whether nothing needs to be written. A resource that came and went before it was stored leaves no trace."""
        return self.value(path) == value or (path not in self._items and _is_gone_without_set_values(value))

    def _revision(self, path: str) -> int:
        # If another node's value is under this node's key, it comes from a hash collision or an old store. Comparing
        # its revision lets this node overwrite it.
        return self._items[path][1] if path in self._items else self._foreign_revisions.get(path, 0)


def _is_gone_without_set_values(value: Mapping[str, Any]) -> bool:
    """Return whether a stored resource is marked as gone, and has no values that an operator set."""
    return bool(value["gone"]) and not value.get("set")


def _oldest_beyond(paths: Collection[str], limit: int) -> list[str]:
    """Return the oldest paths in excess of `limit`, but no more than fit in a transaction. `paths` is oldest first."""
    excess = max(len(paths) - limit, 0)
    return list(islice(paths, min(excess, MAX_TRANSACTION_KEYS)))
