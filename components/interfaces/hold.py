"""The hold after a restore, and the method of `dcm` that ends it."""

from typing import Annotated, Protocol

from covey.bus.rpc.typed.results import Maybe, Result, Time, one_of
from msgspec import UNSET

from .cluster_file import Effect, NodeChange


class Hold(Result, frozen=True):
    """When the registry was restored or recovered, by the clock of the host that did it."""

    since: Time


class ServiceStep(Result, frozen=True):
    """What happens to a failover service when the hold ends. To *adopt* it is to supervise it where it is active."""

    name: str
    action: Annotated[str, one_of("start", "adopt", "stop", "none")]
    node: str | None
    note: str = ""


class Resumed(Result, frozen=True, kw_only=True):
    """What the end of the hold does, or would do. `digest` identifies that. `hold` is None if there was none.

    `subscriptions` has the topics of each subscribed queue. It is absent if queues are unused, or cannot be read.
    """

    plan: bool
    hold: Hold | None
    node_changes: list[NodeChange]
    services: list[ServiceStep]
    digest: str
    effects: list[Effect] = []
    subscriptions: Maybe[dict[str, list[str]]] = UNSET
    warnings: Maybe[list[str]] = UNSET


class HoldMethods(Protocol):
    """The handler is in `components/management/cluster_file/hold.py`."""

    async def cluster_resume(
        self, *, plan: bool = ..., confirmed: str | None = ..., if_reversible: bool = ...
    ) -> Resumed: ...
