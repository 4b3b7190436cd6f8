"""Count what one more node costs each node that is already online, in clusters of several sizes.

The nodes run in this process on a virtual clock, so the counts do not depend on the host's load. The figures are
medians over the nodes without a registry server. Probes and health checks, which run anyway, are left out.
"""

import argparse
import statistics
from collections import Counter, defaultdict
from contextlib import closing
from typing import Any
from unittest.mock import patch

import msgspec
from covey.bus.rpc.client import Client
from covey.cli.lab import layout, ports
from covey.testing import Clock, HostedNode, hosted_cluster

SETTLE_SECONDS = 3.0
COLUMNS = ("local calls", "their bytes", "registry reads", "peer messages", "their bytes ")


def count_received(node: HostedNode) -> Counter[str]:
    rows = node.call("bus", "traffic")
    return Counter(
        {COLUMNS[3]: sum(row["messages_in"] for row in rows), COLUMNS[4]: sum(row["bytes_in"] for row in rows)}
    )


def measure(size: int) -> list[float]:
    """Return the cost of the join of the last of `size` nodes."""
    counts: dict[int, Counter[str]] = defaultdict(Counter)
    call = Client.call

    async def counting_call(self: Client, service: str, method: str, /, **arguments: Any) -> Any:
        result = await call(self, service, method, **arguments)
        if method != "ping" and not arguments.get("node"):
            node_counts = counts[self.node.number]
            node_counts[COLUMNS[0]] += 1
            node_counts[COLUMNS[1]] += len(msgspec.msgpack.encode([arguments, result]))
            node_counts[COLUMNS[2]] += service == "registry" and method in ("get", "ls")
        return result

    numbers = range(1, size + 1)
    adapters, port = [[f"{host}/16" for host in layout.addresses(n)] for n in numbers], ports.choose(numbers)
    with closing(Clock()) as clock, hosted_cluster(clock, adapters, port.port, {"network": {}}) as cluster:
        first, *others, last = cluster
        first.call("dcm", "node_undefine", number=size)
        clock.advance(SETTLE_SECONDS)
        before = {node.number: count_received(node) for node in others}
        with patch.object(Client, "call", counting_call):
            first.call("dcm", "node_define", address=f"{layout.addresses(size)[0]}:{port.port}", number=size)
            clock.advance(SETTLE_SECONDS)
        if last.call("dcm", "cluster_status")["node_state"] != "online":
            raise SystemExit(f"the node did not come online in {SETTLE_SECONDS:g} virtual seconds")
        costs = [counts[node.number] + (count_received(node) - before[node.number]) for node in others]
    port.release()
    return [statistics.median(cost[column] for cost in costs) for column in COLUMNS]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", type=int, nargs="*", default=[16, 32, 64], metavar="NODES", help="3 to 250")
    sizes = parser.parse_args().sizes
    if not all(3 <= size <= layout.MAX_NODES for size in sizes):
        parser.error("a cluster has 3 to 250 nodes")
    print("nodes" + "".join(f"{column:>16}" for column in COLUMNS))
    for size in sizes:
        print(f"{size:5}" + "".join(f"{figure:16.0f}" for figure in measure(size)), flush=True)


if __name__ == "__main__":
    main()
