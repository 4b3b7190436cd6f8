"""What a rollout asks of a node, and how the node responds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from .declaration import Declaration

NEW_AND_STAYING = "the resource was newly defined, and stays"


class Turn(NamedTuple):
    """A node's permission to apply the declarations `names` of a rollout. Each retry has a new `id`.

    The `on_change` of those in `repeated` runs even if nothing differs, because the node has tried another version.
    """

    id: str
    names: frozenset[str]
    repeated: frozenset[str] = frozenset()


class Assignment(NamedTuple):
    """The declarations that a node enforces now, with its own values.

    Until its turn, a node has the previous version of each declaration that a rollout changes, and lacks the new ones.
    It must remember what the `reserved` declarations have replaced, because they are not checked yet.
    It gets the `lacking` ones with a later turn, and has no version of them now. No node has checked the `unproved`.
    """

    declarations: dict[str, Declaration]
    turn: Turn | None = None
    reserved: frozenset[str] = frozenset()
    lacking: Mapping[str, Declaration] = {}
    unproved: frozenset[str] = frozenset()


class Outcome(NamedTuple):
    """How a turn went on this node. `failed` names the declaration at fault, or is empty after a success.

    The `message` of a success names the resources that are not quite as declared.

    `absent` names those of the turn whose class the node lacks, or that it must leave alone, as a standby does. They
    prove nothing, so another node must still go first with them. A failure that `is_final` is not retried, and the
    node has returned to the values that it found; otherwise a later outcome of the same turn replaces it.
    """

    failed: str = ""
    message: str = ""
    is_final: bool = False
    absent: frozenset[str] = frozenset()
