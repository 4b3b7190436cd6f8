"""In-process nodes with the `covey` and `wait` methods of a real `Node`, for tests that need no daemon."""

import asyncio
import os
from collections.abc import Callable
from typing import Any

from covey import testing
from covey.errors import CoveyError
from covey.testing import PATIENCE, Answer, HostedCluster, HostedNode

from . import output_schema  # noqa: F401  (validates all `run_covey` output against its schema)

POLL_SECONDS = 0.25


class CommandNode(HostedNode):
    def covey(self, *words: str) -> Answer:
        """Run `covey WORDS…` in another process. The clock runs at real speed meanwhile."""
        environment = {**os.environ, "COVEY_STATE": str(self.state)}
        return self.run(asyncio.to_thread(testing.run_covey, words, environment))

    def wait(
        self,
        what: str,
        holds: Callable[[Any], bool],
        seconds: float = PATIENCE,
        *,
        ask: tuple[str, str] = ("dcm", "cluster_status"),
        **arguments: Any,
    ) -> Any:
        """Advance the clock until `holds` accepts the result of the method `ask`, and return that result."""
        deadline = self.clock.now + seconds
        while True:
            try:
                result = self.call(*ask, **arguments)
            except CoveyError as error:
                result = f"{error.code}: {error}"
            else:
                if holds(result):
                    return result
            assert self.clock.now < deadline, f"{self.name}: waited for {what}, last saw {result}"
            self.clock.advance(POLL_SECONDS)


def with_commands(cluster: HostedCluster) -> HostedCluster:
    return HostedCluster([CommandNode(node.number, node.state, node.bus, node.clock) for node in cluster])


def three_servers(cluster, controller):
    """Start three registry servers with the fixture `cluster`."""
    nodes = with_commands(cluster(3, controllers={controller: {}}))
    for number in (2, 3):
        nodes[1].call("dcm", "registry_define_server", number=number, timeout=60)
        nodes[1].wait("a vote", lambda status, n=number: status["registry"]["servers"][n - 1]["state"] == "follower")
    return nodes
