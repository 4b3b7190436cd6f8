"""No tap shows a secret of a job, although its queue decodes, forwards and stores it."""

from __future__ import annotations

import base64
from collections.abc import Callable

import pytest
from covey.components.daemon.process.test_harness import HostedCluster
from covey.testing import clock, cluster
from pydantic import SecretStr

__all__ = ["clock", "cluster"]  # fixtures

pytestmark = pytest.mark.slow

SECRET = "hunter2-hunter2"
SPELLINGS = [SECRET, *(base64.b64encode(bytes(offset) + SECRET.encode())[4:-4].decode() for offset in range(3))]


def test_the_secrets_of_bodies_and_results_are_hidden_on_every_node(cluster: Callable[[int], HostedCluster]) -> None:
    first, second = cluster(2)

    async def check(body: dict[str, str]) -> SecretStr:
        return SecretStr(body["password"] + "!")

    async def main() -> None:
        queue = second.bus.queue("logins")
        await queue.subscribe("login")
        async with queue.work(check):
            await second.bus.publish("login", {"password": SecretStr(SECRET)}, durable=True)
            job = await queue.put({"password": SecretStr(SECRET)})
            assert await job.result(timeout=20) == f"{SECRET}!"
        await second.bus.queue("other").put("plain-body")
        for node in (first, second):
            tap = (await node.bus.call("bus", "tap_attach", payload=True, last=600))["tap"]
            shown = ""
            while records := (await node.bus.call("bus", "tap_next", tap=tap, wait=0))["records"]:
                shown += repr(records)
            assert "plain-body" in shown
            assert not [spelling for spelling in SPELLINGS if spelling in shown]

    first.run(main())
