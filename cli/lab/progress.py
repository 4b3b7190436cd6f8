"""The deadline of `covey lab up`, which moves on while nodes make progress, and its progress bar."""

import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING

from covey.cli.core.options import Settings
from covey.cli.core.session import Session, connect_to_node

from .layout import Node

if TYPE_CHECKING:
    from covey.bus.rpc.client import Client

STALL_SECONDS = 60.0
"""How long a lab may make no progress, unless --timeout limits the whole command."""

Show = Callable[[str, int, int], None]
"""Displays a stage's title, its completed steps and their total."""


class Progress:
    """Counts the steps of each stage. Without a `timeout`, every step renews the deadline."""

    def __init__(self, timeout: float | None, show: Show, now: Callable[[], float] = time.monotonic) -> None:
        self.seconds = STALL_SECONDS if timeout is None else timeout
        self._renews = timeout is None
        self._show = show
        self._now = now
        self._deadline = now() + self.seconds
        self._title, self._done, self._total = "", 0, 0

    @property
    def remaining_seconds(self) -> float:
        """Seconds until the deadline."""
        return max(self._deadline - self._now(), 0.0)

    def stage(self, title: str, total: int) -> None:
        """Begin a stage of `total` steps."""
        self._title, self._done, self._total = title, -1, total
        self.reach(0)

    def step(self) -> None:
        """Count one more step."""
        self.reach(self._done + 1)

    def reach(self, done: int) -> None:
        """Set the number of completed steps. Only a new maximum is progress, so flapping nodes still time out."""
        if done > self._done:
            self._done = done
            if self._renews:
                self._deadline = self._now() + self.seconds
            self._show(self._title, done, self._total)

    @asynccontextmanager
    async def session(self, node: Node) -> AsyncIterator[Session]:
        """Open a session on a node whose calls end at this deadline; raises NoDaemon."""
        async with connect_to_node(node.state) as bus:
            yield _ProgressSession(bus, Settings(state=str(node.state)), self)


class _ProgressSession(Session):
    def __init__(self, bus: Client, settings: Settings, progress: Progress) -> None:
        super().__init__(bus, settings, progress.seconds)
        self._progress = progress

    @property
    def remaining_seconds(self) -> float:
        return self._progress.remaining_seconds


@contextmanager
def progress_bar() -> Iterator[Show]:
    """Draw a progress bar below the messages on standard error, if that is a terminal."""
    if not sys.stderr.isatty():
        yield lambda _title, _done, _total: None
        return
    from rich import progress
    from rich.console import Console

    columns = progress.TextColumn("lab: {task.description}"), progress.BarColumn(), progress.MofNCompleteColumn()
    console = Console(stderr=True, soft_wrap=True)
    with progress.Progress(*columns, console=console, transient=True, redirect_stdout=False) as display:
        task = display.add_task("starting", total=None)
        yield lambda title, done, total: display.update(task, description=title, completed=done, total=total)
