"""A write that arrives before any primary is known must still get a `since` index.

Without one, a retry after thousands of other writes could be applied a second time.
"""

import asyncio
import tempfile
from pathlib import Path

from covey.components.registry.state import entries
from covey.components.registry.storage.layout import registry_directory
from covey.components.registry.storage.loader import load
from covey.errors import NoQuorum, NoService
from support.registry.real_nodes import CLUSTER, Node, server_and_client


async def wait_for_service(node: Node) -> None:
    """Wait until a node's registry service responds, although there is no primary yet."""
    while True:
        try:
            await node.bus.call("registry", "get", key="/app/a", consistency="stale")
        except NoQuorum:
            return
        except NoService:
            await asyncio.sleep(0.01)


async def test_a_write_gets_its_since_index_once_a_primary_is_known() -> None:
    with tempfile.TemporaryDirectory(prefix="cv") as directory:
        async with server_and_client(Path(directory)) as (server_node, client_node, _):
            await client_node.start()
            await wait_for_service(client_node)
            put = {"op": "put", "key": "/app/a", "value": 1}
            pending = asyncio.ensure_future(
                client_node.bus.call("registry", "txn", then=[put], system=True, timeout=10.0)
            )
            await server_node.start()
            assert (await pending)["succeeded"]
            await server_node.stop()
            loaded, _ = load(registry_directory(server_node.directory / CLUSTER), CLUSTER)
            bodies = [entries.decode(record).body for record in loaded.entries]
            (written,) = [body for body in bodies if isinstance(body, entries.Transaction)]
            assert written.since > 0
