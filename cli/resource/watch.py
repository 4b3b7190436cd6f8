"""`covey resource watch`: merge resource changes from all nodes into one stream.

Keeps one `watch_local` long poll open per node and periodically looks for new nodes. Missed changes are reported.
Events from different nodes are printed in arrival order.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from ...errors import BadExpression, CoveyError
from ..core.output import Stream, format_cell, timestamp
from ..core.session import Session
from .unknown_values import value_text

WATCH_SECONDS = 10.0
"""Long-poll duration, and the interval between checks for new nodes."""

PAUSE = 1.0
"""Retry delay in seconds."""


class Watch:
    """The state of a running watch."""

    def __init__(
        self, session: Session, stream: Stream, cls: str, select: str, count: int | None, node: int | None = None
    ) -> None:
        self.session = session
        self.stream = stream
        self.asked = {"cls": cls, **({"select": select} if select else {})}
        self.where = {} if node is None else {"of_node": node}
        self.left = count
        self.ended = asyncio.Event()
        self.problem: CoveyError | None = None
        self.heard = asyncio.get_running_loop().time()

    async def run(self) -> int:
        """Print changes until `count` is reached; raises if the request is invalid or no node responds."""
        await self.session.call("resources", "watch", **self.asked, **self.where, wait=0.0)  # validates the request
        for warning in (await self.session.call("resources", "classes"))["warnings"]:
            if warning.startswith(f"class {self.asked['cls']} "):
                self.stream.remark(f"-- {warning} --")
        tasks: dict[int, asyncio.Task[None]] = {}
        try:
            while not self.ended.is_set():
                for node in await self._nodes(sorted(tasks)):
                    if node not in tasks:
                        tasks[node] = asyncio.create_task(self._follow(node))
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.ended.wait(), WATCH_SECONDS)
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
        if self.problem is not None:
            raise self.problem
        return 0

    async def _nodes(self, known: list[int]) -> list[int]:
        """Return the nodes that have the class, or `known` if the lookup fails."""
        try:
            found = await self.session.call_with_timeout(
                "resources", "class", WATCH_SECONDS, cls=self.asked["cls"], **self.where
            )
            return list(self.where.values() or found["nodes"])
        except CoveyError:
            if not known:
                raise
            return known

    async def _follow(self, node: int) -> None:
        """Print one node's changes, resuming after restarts."""
        cursor: dict[str, Any] = {}
        lost = False
        while not self.ended.is_set():
            try:
                found = await self.session.call_with_timeout(
                    "resources", "watch_local", 2 * WATCH_SECONDS, node=node, **self.asked, **cursor, wait=WATCH_SECONDS
                )
            except BadExpression as problem:
                said = problem.message.partition("\n")[0]
                self.stream.remark(f"-- skipping node {node}, whose {self.asked['cls']} class differs: {said} --")
                return
            except CoveyError as problem:
                if not lost:
                    self.stream.remark(f"-- node {node}: {problem.message}; retrying --")
                lost = True
                self._lost(problem)
                await asyncio.sleep(PAUSE)
                continue
            lost = False
            self.heard = asyncio.get_running_loop().time()
            if found["missed"]:
                self.stream.remark(f"-- node {node}: at least {found['missed']} changes were missed --")
            cursor = {"token": found["token"], "since": found["to"]}
            for event in found["events"]:
                self._print(event)

    def _lost(self, problem: CoveyError) -> None:
        """Stop if no node has responded within the command's timeout."""
        if asyncio.get_running_loop().time() - self.heard > WATCH_SECONDS + self.session.timeout:
            self.problem = problem
            self.ended.set()

    def _print(self, event: dict[str, Any]) -> None:
        if self.ended.is_set():
            return
        shown = {name: value_text(event, name, lambda value: value, last=True) for name in event["changed"]}
        place = f"{event['class']}/{format_cell(event['key'])}@{event['node']}"
        at = timestamp()
        text = f"{event['type']:<8} {place}" + (f"  {format_cell(shown)}" if shown else "")
        if event.get("unreadable"):
            text += f"  unreadable: {format_cell(event['reason'])}"
        self.stream.line({"at": at, **event}, text)
        if self.left is not None:
            self.left -= 1
            if self.left == 0:
                self.ended.set()
