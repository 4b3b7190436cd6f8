"""What the DCM may ask of `ComponentHost`, which runs the plugin components of a node."""

from collections.abc import Collection
from typing import Protocol


class HostedComponents(Protocol):
    """The plugin components of this node."""

    def runs(self, name: str) -> bool:
        """Return whether a process belongs to a plugin component."""

    def exited(self, name: str, status: int, reason: str) -> bool:
        """Handle the unexpected exit of a process. Return False if it is not a plugin component's."""

    async def settled(self, seconds: float) -> None:
        """Wait up to `seconds` until none is starting."""

    async def stopped(self) -> None:
        """Wait until the node has handed over the registry's leadership, and all have stopped."""

    def hold(self, is_held: bool) -> None:
        """Keep all stopped although the node is online, because it is about to move; or let them run again."""

    def ready_functions(self) -> Collection[str]:
        """Return the functions that the running components have reported as ready."""
