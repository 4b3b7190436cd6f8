"""The optional abilities of a controller whose resources are declared: `Restorable` and `Previewable`.

A controller gets an ability by also inheriting from its class. Each method may be plain or async.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

from .base import Resource

SavePoint = Literal["original", "removal"]
"""The moment at which a resource is saved. A controller keeps one copy of a resource for each.

`original` is before covey first changes or creates the resource. `covey cluster rollback --undefine` restores it.
`removal` is before covey removes the resource or restores its original. It is restored if that turn fails
and the resource is gone, or if a deleted resource is declared again with values that it has had.
"""


class Restorable(ABC):
    """A controller that can save a resource and bring it back, so that covey can undo its removal.

    It must also implement `define` and `undefine`. The copies must outlast a restart, and either call may be repeated.
    Each gets five minutes, or the class's `change_deadline` if that is longer.
    """

    has_shared_copies: ClassVar[bool] = False
    """Whether every node can read the copies. Otherwise no cluster-scoped class is restorable: its actor may change."""

    @abstractmethod
    def save(self, resource: Resource, point: SavePoint) -> Awaitable[None] | None:
        """Replace the copy for `point`. If the resource does not exist, remember that instead.

        A save that fails must leave the earlier copy intact.
        """

    @abstractmethod
    def restore(
        self, resource: Resource, point: SavePoint
    ) -> Awaitable[Mapping[str, Any] | None] | Mapping[str, Any] | None:
        """Make the resource what it was at `point`. Return its persistent attributes, or None if it no longer exists.

        It must be safe to repeat, because a user may confirm another attempt after a failure or a crash. So keep the
        copy, and expect a resource that is partly or fully restored already. Calls for other resources may run at the
        same time, so lock what they share, such as one file that holds them all.

        Raise `ResourceStays` if the restoration can never succeed.
        """

    def has_removal_copy(self, resource: Resource) -> Awaitable[bool | None] | bool | None:
        """Return whether the copy for `removal` holds a resource, even if it has been restored. Change nothing.

        A plan asks before a deletion replaces that copy. By default this returns None, which means that the controller
        cannot tell, and so each deletion is marked as irreversible.
        """
        return None

    @classmethod
    def can_restore(cls, class_name: str) -> bool:
        """Return whether `save` and `restore` support one of the controller's classes. By default, all are."""
        return True


@dataclass(frozen=True, kw_only=True)
class Proposal:
    """What a plan is about to do with a resource, and what it wants to know.

    `declared` has all resources of the class that this node would have afterwards, as from `Node.declared`.
    `wants_attributes` is true if the last discovery did not list the resource, or if it is not declared yet.
    `wants_diffs` is true only for an admin.
    """

    is_removal: bool = False
    declared: Sequence[Resource] = ()
    wants_attributes: bool = False
    wants_diffs: bool = False


@dataclass(frozen=True, kw_only=True)
class Preview:
    """What a controller expects of a proposal on its host.

    `attributes` are those that `discover` would report if the resource were declared. They are None if it does not
    exist, and empty if they are not known. `diffs` has the lines of a unified diff for some attributes, without the
    header. `warnings` are printed with the plan. `loss` says which data the step would destroy for good, and makes it
    irreversible.

    For a removal, `stays` says why `undefine` would raise `ResourceStays`. `is_created` says whether restoring the
    original would delete the resource. With None, the node's own record counts.
    """

    attributes: Mapping[str, Any] | None = field(default_factory=dict)
    diffs: Mapping[str, Sequence[str]] = field(default_factory=dict)
    warnings: Sequence[str] = ()
    stays: str = ""
    is_created: bool | None = None
    loss: str = ""


class Previewable(ABC):
    """A controller that tells a plan what a declaration would do on its host."""

    @abstractmethod
    def preview(self, resource: Resource, proposal: Proposal) -> Awaitable[Preview] | Preview:
        """Examine a resource whose `attributes` are the declared values, and change nothing.

        Raise `Failed` if the change would fail.
        """
