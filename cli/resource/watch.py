"""`covey resource watch`: merge resource changes from all nodes into one stream.

Keeps one `watch_local` long poll open per node and periodically looks for new nodes. Missed changes are reported.
Events from different nodes are printed in arrival order.
"""

import asyncio
from typing import TYPE_CHECKING

from covey.bus.rpc.timing.wakeups import wait_for_event
from covey.cli.core.output import Stream, fields_of, format_cell, timestamp
from covey.cli.core.session import Session
from covey.errors import BadExpression, CoveyError, Denied

from .named_nodes import fetch_names
from .unknown_values import value_text

if TYPE_CHECKING:
    from covey.components.interfaces.resources import LocalChange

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
        self.cls = cls
        self.select = select
        self.of_node = node
        self.names: dict[int, str] = {}
        self.remaining = count
        self.ended = asyncio.Event()
        self.error: CoveyError | None = None
        self.last_response_at = asyncio.get_running_loop().time()

    async def run(self) -> int:
        """Print changes until `count` is reached; raises if the request is invalid or no node responds."""
        resources = self.session.resources()
        # This call validates the request.
        await resources.watch(cls=self.cls, select=self.select, wait=0.0, of_node=self.of_node)
        for warning in (await resources.classes()).warnings:
            if self.cls in warning.split():
                self.stream.print_status(f"-- {warning} --")
        tasks: dict[int, asyncio.Task[None]] = {}
        try:
            while not self.ended.is_set():
                for node in await self._nodes_with_class(sorted(tasks)):
                    if node not in tasks:
                        tasks[node] = asyncio.create_task(self._follow(node))
                await wait_for_event(self.ended, LONG_POLL_SECONDS)
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
        if self.error is not None:
            raise self.error
        return 0

    async def _nodes_with_class(self, known: list[int]) -> list[int]:
        """Return the nodes that have the class, or `known` if the lookup fails."""
        resources = self.session.resources(timeout=LONG_POLL_SECONDS)
        try:
            details = await resources.class_(cls=self.cls, of_node=self.of_node)
            if details.cluster_scoped:  # The connected node relays the changes of whichever node acts.
                return [self.session.bus.node.number]
            if self.of_node is None:
                return details.nodes
            return details.nodes if details.scope == "cluster" else [self.of_node]  # One node may report for all.
        except CoveyError:
            if not known:
                raise
            return known

    async def _follow(self, node: int) -> None:
        """Print one node's changes, resuming after restarts."""
        name = await self._node_name(node)
        resources = self.session.resources(node=node, timeout=2 * LONG_POLL_SECONDS)
        token, since = "", 0
        failing = False
        while not self.ended.is_set():
            try:
                response = await resources.watch_local(
                    cls=self.cls, select=self.select, token=token, since=since, wait=LONG_POLL_SECONDS
                )
            except BadExpression as error:
                first_line = error.message.partition("\n")[0]
                self.stream.print_status(f"-- skipping node {name}, whose {self.cls} class differs: {first_line} --")
                return
            except Denied as error:  # The role was withdrawn.
                self.error = error
                self.ended.set()
                return
            except CoveyError as error:
                if not failing:
                    self.stream.print_status(f"-- node {name}: {error.message}; retrying --")
                failing = True
                self._stop_if_all_silent(error)
                await asyncio.sleep(RETRY_DELAY_SECONDS)
                continue
            failing = False
            self.last_response_at = asyncio.get_running_loop().time()
            if response.missed:
                self.stream.print_status(f"-- node {name}: at least {response.missed} changes were missed --")
            token, since = response.token, response.to
            for event in response.events:
                self._print(event, await self._node_name(event.node))

    async def _node_name(self, node: int) -> str:
        if node not in self.names:
            self.names.update(await fetch_names(self.session, [node]))
        return self.names[node]

    def _stop_if_all_silent(self, error: CoveyError) -> None:
        """Stop if no node has responded within the command's timeout."""
        if asyncio.get_running_loop().time() - self.last_response_at > LONG_POLL_SECONDS + self.session.timeout:
            self.error = error
            self.ended.set()

    def _print(self, event: LocalChange, node_name: str) -> None:
        if self.ended.is_set() or self.of_node not in (None, event.node):
            return
        values = {name: value_text(event, name, lambda value: value, last=True) for name in event.changed}
        resource = f"{event.cls}/{format_cell(event.key)}@{node_name}"
        at = timestamp()
        text = f"{event.type:<8} {resource}" + (f"  {format_cell(values)}" if values else "")
        if event.unreadable:
            text += f"  unreadable: {format_cell(event.reason)}"
        self.stream.line({"at": at, **fields_of(event), "node_name": node_name}, text)
        if self.remaining is not None:
            self.remaining -= 1
            if self.remaining == 0:
                self.ended.set()
