"""One node in a network namespace: `netns_node.py DIRECTORY NUMBER PORT`.

It calls the other node continuously and records the calls that it receives. It prints events as JSON lines, and a
summary when its standard input ends.
"""

import asyncio
import json
import sys
from time import monotonic
from typing import Any

import msgspec
from covey.bus.messages import NodeInfo, Peer
from covey.bus.rpc.client import Client, connect
from covey.bus.server.broker import BrokerSettings
from covey.bus.server.broker_service import run_broker
from covey.bus.transport.keys import Keys
from covey.errors import CoveyError
from zmq import curve_public
from zmq.utils import z85


def node_keys(number: int) -> Keys:
    """Return a node's key pair. It is derived from the number, so the nodes need no key exchange."""
    secret = bytes([number]) * 32
    return Keys(z85.decode(curve_public(z85.encode(secret))).hex(), secret.hex())


def report(kind: str, **fields: Any) -> None:
    print(json.dumps({"kind": kind, "at": monotonic(), **fields}), flush=True)


async def report_peer_events(bus: Client) -> None:
    async with bus.subscribe("bus.peer") as events:
        async for event in events:
            if not event.welcome:
                report("peer", **event.body)


async def main(directory: str, number: int, port: int) -> None:
    peer = 3 - number
    received: list[int] = []
    succeeded: list[int] = []
    failed: list[int] = []
    settings = BrokerSettings(f"{directory}/{number}/run", (f"10.77.1.{number}/24",), port, keys=node_keys(number))
    async with run_broker(settings) as (broker, _), connect(f"{directory}/{number}") as bus:
        broker.configure(
            NodeInfo(number, f"n{number}", f"id{number}", "c1", "lab", f"boot{number}"),
            {peer: Peer(f"n{peer}", (f"10.77.1.{peer}:{port}",), node_keys(peer).public)},
        )

        async def call_peer(count: int) -> None:
            try:
                await bus.call("journal", "record", node=peer, count=count, timeout=30.0)
                succeeded.append(count)
                report("succeeded", count=count)
            except CoveyError as error:
                failed.append(count)
                report("failed", count=count, code=error.code, text=str(error))

        async def call_continuously() -> None:
            calls = set()
            for count in range(1_000_000):  # The calls do not wait for each other.
                calls.add(asyncio.create_task(call_peer(count)))
                await asyncio.sleep(0.02)

        def record(count: int) -> None:
            received.append(count)

        async with bus.serve("journal", {"record": record}):
            tasks = [asyncio.create_task(report_peer_events(bus)), asyncio.create_task(call_continuously())]
            await asyncio.to_thread(sys.stdin.read)
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        links = msgspec.to_builtins(broker.peers.links.state())
        report("end", received=received, succeeded=succeeded, failed=failed, links=links)


asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
