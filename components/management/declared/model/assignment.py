"""What a rollout asks of a node."""

from collections.abc import Mapping
from typing import NamedTuple

from .declaration import Declaration
from .halts import Verdict
from .references import Collected, Reference


class Turn(NamedTuple):
    """A node's permission to apply the declarations `names` of a rollout. Each retry has a new `id`.

    The `on_change` of those in `repeated` runs even if nothing differs, because the node has tried another version.
    """

    id: str
    names: frozenset[str]
    repeated: frozenset[str] = frozenset()
    tests_package: bool = False
    """Whether it is an actor's first turn with new code, which is guarded like the change of the package itself."""


class Assignment(NamedTuple):
    """What a rollout asks of one node now. `rollouts/state.py` defines the states of a change."""

    declarations: dict[str, Declaration]
    """What the node enforces, with its own values. Until its turn, these are the previous versions."""
    turn: Turn | None = None
    reserved: frozenset[str] = frozenset()
    """The unchecked changes that may yet be taken back, so the node must remember what they have replaced."""
    lacking: Mapping[str, Declaration] = {}
    """The declarations that the node gets with a later turn, and of which it has no version now."""
    unproved: frozenset[str] = frozenset()
    """During a turn, the changes that no node has succeeded with."""
    outdated: frozenset[str] = frozenset()
    """Those of `declarations` that are previous versions."""
    unselected: Mapping[str, Mapping[str, str]] = {}
    """The selectors of the declarations that the node does not enforce. New labels may give them to it again."""
    owners: Mapping[str, str | None] = {}
    """The owners of the declarations and tombstones, as far as they are known."""
    finishing_token: int | None = None
    """If the last change is a rollback that `--undefine` can still finish, the token that its removals would have."""
    unmatched: tuple[Declaration, ...] = ()
    """The declarations whose selectors match no node. That may be a typo, so their resources keep their records."""
    settings_version: int | None = None
    """The latest version in the history of the settings."""
    verdicts: Mapping[str, Verdict] = {}
    """The users' decisions about halted steps, by the ids of those."""
    normal_forms: Mapping[str, Mapping[str, str]] = {}
    """`Applied.normal_forms`, which outlast the journal. With `drift: report`, no `set` could learn them again."""
    arriving: frozenset[str] = frozenset()
    """During a turn, the classes that the same apply adds to the node, so that it must wait for their controllers."""
    collected: Mapping[Reference, Collected] = {}
    """The values of the references whose sources are on other nodes."""
    reported: frozenset[Reference] = frozenset()
    """The references for which other nodes need this node's readings."""
    referring: Mapping[str, Mapping[str, str]] = {}
    """For each resolved declaration, the `text` of a reference in each attribute that had one."""
