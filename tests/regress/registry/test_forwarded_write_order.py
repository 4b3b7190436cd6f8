"""The writes that a client sends without waiting are applied in order, also when its node forwards them."""

import asyncio
from pathlib import Path

from covey.bus.rpc.client import connect
from support.registry.real_nodes import server_and_client


async def test_a_transaction_does_not_overtake_a_batch_of_puts(tmp_path: Path) -> None:
    async with server_and_client(tmp_path) as (server, client, _):
        for node in (server, client):
            await (await node.start()).wait_for("registry.writes")
        async with connect(endpoint=client.broker.endpoint) as bus:
            writes = []
            for number in range(40):
                if number % 4:
                    writes.append(bus.call("registry", "put", key="/app/a", value=number))
                else:
                    writes.append(bus.call("registry", "txn", then=[{"op": "put", "key": "/app/a", "value": number}]))
            revisions = [result["revision"] for result in await asyncio.gather(*writes)]
    assert revisions == sorted(revisions)
