"""The interface through which the DCM starts and stops processes.

A process is named after its component, "controllers" (all built-in ones) or "controller:NAME" (third-party).
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Protocol, runtime_checkable

import msgspec


class Exit(msgspec.Struct, frozen=True):
    """An unexpected process exit. A negative `status` is a signal number."""

    name: str
    status: int
    reason: str = ""


class Spawner(Protocol):
    """Starts and stops the processes of one node, or tasks in their place with `isolation: inline`."""

    reload: asyncio.Event
    """Set when the daemon must reload its file."""

    async def start(self, name: str) -> None:
        """Start a process unless it is running, without waiting for readiness. Raises CoveyError."""

    async def stop(self, name: str, deadline: float) -> None:
        """Stop a process gracefully, killing it after `deadline` seconds, and wait until it is gone."""

    def extend_stop(self, name: str, seconds: float) -> None:
        """Keep a stopping process, and the node with it, from being killed for at least `seconds` from now."""

    def configure(self, config: Any) -> None:
        """Set the configuration for processes started from now on."""

    def exits(self) -> AsyncIterator[Exit]:
        """Yield every unexpected exit in order."""


@runtime_checkable
class RestartingSpawner(Protocol):
    """What a spawner can also do if it has a supervisor."""

    find_directory: Callable[[str], str]
    """Returns the directory from which a process imports its shipped plugin, or ""."""

    def restart_daemon(self) -> None:
        """Shut the node down gracefully, and start its daemon again."""
