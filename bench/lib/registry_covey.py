"""A covey cluster and its client, for the registry benchmarks."""

import os
import pwd
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from typing import Any

from covey.bus.rpc.client import connect
from covey.testing import Cluster

from lib.registry_common import VALUE, Store, key_name, serve_client

SERVER_JOIN_TIMEOUT_SECONDS = 60.0


def start_cluster(stack: ExitStack, servers: int, direct_links: bool = True, python: str | None = None) -> Cluster:
    """Start a cluster in which every node is a registry server, with process isolation and CURVE."""
    cluster = Cluster(servers, isolation="process", mode="curve")
    stack.callback(cluster.close)
    for node in cluster:
        node.python = python
    cluster.up()
    if not direct_links:  # The brokers have loaded their keys, and a registry that cannot load its own uses them.
        for node in cluster:
            node.key.unlink()
    for server in range(2, servers + 1):
        cluster[1].call("registry", "define_server", server=server, timeout=SERVER_JOIN_TIMEOUT_SECONDS)

    def all_servers_vote(status: Any) -> bool:
        states = [server["state"] for server in status["servers"]]
        return status["writable"] and states.count("primary") == 1 and states.count("follower") == servers - 1

    cluster[1].wait(f"writes to be open with {servers} servers", all_servers_vote, ask=("registry", "status"))
    assert direct_links or not cluster[1].call("registry", "status")["direct"]
    return cluster


class CoveyStore(Store):
    """The benchmark keys in covey's registry. With `user`, the process becomes that user."""

    def __init__(self, state: str, user: str | None = None) -> None:
        self._state = state
        self._user = user

    def connect(self) -> AbstractAsyncContextManager[Any]:
        return self._connected()

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[None]:
        if self._user:
            async with connect(self._state):  # This loads the modules while they are readable.
                os.setuid(pwd.getpwnam(self._user).pw_uid)
        async with connect(self._state) as self._bus:
            yield

    async def put(self, number: int) -> None:
        await self._bus.call("registry", "put", key=key_name(number, self.keys), value=VALUE)

    async def get_linearizable(self, number: int) -> None:
        self._check_value(await self._bus.call("registry", "get", key=key_name(number, self.keys)))

    async def get_stale(self, number: int) -> None:
        self._check_value(await self._bus.call("registry", "get", key=key_name(number, self.keys), consistency="stale"))

    @staticmethod
    def _check_value(entry: dict[str, Any]) -> None:
        assert len(entry["value"]) == len(VALUE)


if __name__ == "__main__":
    serve_client(lambda options: CoveyStore(options["state"], options.get("user")))
