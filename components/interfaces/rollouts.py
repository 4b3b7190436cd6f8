"""The methods and results of the service `resources` for rollouts."""

from collections.abc import Collection
from typing import Annotated, Any, Protocol

from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from msgspec import UNSET

ROLLOUT_STATES = ("none", "running", "stuck", "halted", "waiting", "complete")
NODE_STATES = ("waiting", "applying", "failing", "done", "failed", "lost", "offline", "late", "unsupported")
FAILED_STATES = ("halted", "stuck")


class RolloutNode(Result, frozen=True):
    """A node's part in a rollout.

    A node that is `failing` retries. One that has `failed`, or was `lost` during its turn, has halted the rollout.
    `declaration` names the one at fault.
    A `late` node was offline when the others took their turns. The `message` of one that is `done` is a warning.
    `other_cluster` is present for a node that is `offline` because it is in that cluster.
    """

    number: int
    name: str
    state: Annotated[str, one_of(*NODE_STATES)]
    declaration: str = ""
    message: str = ""
    other_cluster: Maybe[str] = UNSET


class OwnerFailure(Result, frozen=True):
    """Why the changes of one owner have stopped. `declaration` names the one at fault, if that is known."""

    owner: str | None
    node_name: str
    declaration: str
    message: str


class RolloutStatus(Result, frozen=True):
    """The last rollout, its `declarations`, and the nodes that it concerns.

    It is `stuck` while a node is failing, and `waiting` while only offline nodes could try some declaration, or while
    the `unchecked` ones await the start of their failover services. Each apply and each retry makes a new `id`.
    `revision` is that of the last change of the declarations. The `unfinished` ones have not reached all online nodes.
    """

    state: Annotated[str, one_of(*ROLLOUT_STATES)]
    id: str
    started: Time | None
    revision: int
    declarations: list[str]
    nodes: list[RolloutNode]
    message: str
    hint: str
    unchecked: Maybe[list[str]] = UNSET
    unfinished: Maybe[list[str]] = UNSET
    failures: Maybe[list[OwnerFailure]] = UNSET
    """Present only if some change has an owner."""

    @property
    def is_open(self) -> bool:
        """Whether nodes may still have previous values."""
        return self.state not in ("none", "complete")

    def find_skipped_removals(self, names: Collection[str]) -> list[RolloutNode]:
        """Return the nodes that have finished, but kept a resource that they were to remove.

        Only the declarations in `names` count. A node reports a kept resource in its `message`.
        """
        warned = [row for row in self.nodes if row.state == "done" and row.message]
        return [row for row in warned if any(f"resources/{name} stays: " in row.message for name in names)]


class RolloutMethods(Protocol):
    """The handlers are in `components/management/declared/handlers.py`."""

    async def rollout_status(self) -> RolloutStatus: ...
    async def rollout_retry(self) -> RolloutStatus: ...
    async def rollout_after_hold(self, *, names: list[str], nodes: list[str]) -> dict[str, Any]: ...
