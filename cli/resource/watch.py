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

LONG_POLL_SECONDS = 10.0
"""Long-poll duration, and the interval between checks for new nodes."""

RETRY_DELAY_SECONDS = 1.0


class Watch:
    """The state of a running watch."""

    def __init__(
        self, session: Session, stream: Stream, cls: str, select: str, count: int | None, node: int | None = None
    ) -> None:
        self.session = session
        self.stream = stream
        self.selection = {"cls": cls, **({"select": select} if select else {})}
        self.node_filter = {} if node is None else {"of_node": node}
        self.remaining = count
        self.ended = asyncio.Event()
        self.error: CoveyError | None = None
        self.last_response_at = asyncio.get_running_loop().time()

    async def run(self) -> int:
        """Print changes until `count` is reached; raises if the request is invalid or no node responds."""
        await self.session.call(
            "resources", "watch", **self.selection, **self.node_filter, wait=0.0
        )  # Validate the request.
        for warning in (await self.session.call("resources", "classes"))["warnings"]:
            if self.selection["cls"] in warning.split():
                self.stream.print_status(f"-- {warning} --")
        tasks: dict[int, asyncio.Task[None]] = {}
        try:
            while not self.ended.is_set():
                for node in await self._nodes_with_class(sorted(tasks)):
                    if node not in tasks:
                        tasks[node] = asyncio.create_task(self._follow(node))
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.ended.wait(), LONG_POLL_SECONDS)
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
        if self.error is not None:
            raise self.error
        return 0

    async def _nodes_with_class(self, known: list[int]) -> list[int]:
        """Return the nodes that have the class, or `known` if the lookup fails."""
        try:
            response = await self.session.call_with_timeout(
                "resources", "class", LONG_POLL_SECONDS, cls=self.selection["cls"], **self.node_filter
            )
            is_cluster_wide = response.get("scope") == "cluster"  # Then one node reports for all.
            return list(response["nodes"] if is_cluster_wide else self.node_filter.values() or response["nodes"])
        except CoveyError:
            if not known:
                raise
            return known

    async def _follow(self, node: int) -> None:
        """Print one node's changes, resuming after restarts."""
        cursor: dict[str, Any] = {}
        failing = False
        while not self.ended.is_set():
            try:
                response = await self.session.call_with_timeout(
                    "resources",
                    "watch_local",
                    2 * LONG_POLL_SECONDS,
                    node=node,
                    **self.selection,
                    **cursor,
                    wait=LONG_POLL_SECONDS,
                )
            except BadExpression as error:
                first_line = error.message.partition("\n")[0]
                self.stream.print_status(
                    f"-- skipping node {node}, whose {self.selection['cls']} class differs: {first_line} --"
                )
                return
            except CoveyError as error:
                if not failing:
                    self.stream.print_status(f"-- node {node}: {error.message}; retrying --")
                failing = True
                self._stop_if_all_silent(error)
                await asyncio.sleep(RETRY_DELAY_SECONDS)
                continue
            failing = False
            self.last_response_at = asyncio.get_running_loop().time()
            if response["missed"]:
                self.stream.print_status(f"-- node {node}: at least {response['missed']} changes were missed --")
            cursor = {"token": response["token"], "since": response["to"]}
            for event in response["events"]:
                self._print(event)

    def _stop_if_all_silent(self, error: CoveyError) -> None:
        """Stop if no node has responded within the command's timeout."""
        if asyncio.get_running_loop().time() - self.last_response_at > LONG_POLL_SECONDS + self.session.timeout:
            self.error = error
            self.ended.set()

    def _print(self, event: dict[str, Any]) -> None:
        if self.ended.is_set() or self.node_filter.get("of_node") not in (None, event["node"]):
            return
        values = {name: value_text(event, name, lambda value: value, last=True) for name in event["changed"]}
        resource = f"{event['class']}/{format_cell(event['key'])}@{event['node']}"
        at = timestamp()
        text = f"{event['type']:<8} {resource}" + (f"  {format_cell(values)}" if values else "")
        if event.get("unreadable"):
            text += f"  unreadable: {format_cell(event['reason'])}"
        self.stream.line({"at": at, **event}, text)
        if self.remaining is not None:
            self.remaining -= 1
            if self.remaining == 0:
                self.ended.set()
