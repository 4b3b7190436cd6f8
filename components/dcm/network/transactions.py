"""Builds the registry transactions for `/networks/<name>` and `/subnets/<id>`. Pure: no I/O.

Every change compares and rewrites the guard key `/cluster/networks`, which serializes concurrent changes.
"""

from collections.abc import Collection, Mapping
from typing import Any
from urllib.parse import quote

import msgspec
from covey.components.dcm.definitions import NetworkDefinition, NetworkTable, SubnetDefinition, to_builtins
from covey.components.dcm.node_transactions import Transaction

NETWORKS_PREFIX = "/networks/"
SUBNETS_PREFIX = "/subnets/"
GUARD_KEY = "/cluster/networks"


def parse_table(items: Collection[Mapping[str, Any]], revision: int) -> NetworkTable:
    """Build the table from registry items, ignoring unrelated keys. Raises ValidationError."""
    networks = [
        msgspec.convert(item["value"], NetworkDefinition) for item in items if item["key"].startswith(NETWORKS_PREFIX)
    ]
    subnets = [
        msgspec.convert(item["value"], SubnetDefinition) for item in items if item["key"].startswith(SUBNETS_PREFIX)
    ]
    return NetworkTable(
        {network.name: network for network in networks}, {subnet.id: subnet for subnet in subnets}, revision
    )


def update_table(old: NetworkTable, new: NetworkTable, guard_revision: int, guard_value: Any) -> Transaction:
    """Return the transaction that changes table `old` into `new`, given the guard key's revision and value."""
    before, after = _table_items(old), _table_items(new)
    count = guard_value.get("changes", 0) + 1 if isinstance(guard_value, dict) else 1
    return {
        "compare": [{"key": GUARD_KEY, "mod_revision": guard_revision}],
        "then": [
            *({"op": "delete", "key": key} for key in sorted(before.keys() - after.keys())),
            *({"op": "put", "key": key, "value": after[key]} for key in sorted(after) if before.get(key) != after[key]),
            {"op": "put", "key": GUARD_KEY, "value": {"changes": count}},
        ],
    }


def _table_items(table: NetworkTable) -> dict[str, Any]:
    networks = {f"{NETWORKS_PREFIX}{name}": to_builtins(network) for name, network in table.networks.items()}
    return networks | {
        f"{SUBNETS_PREFIX}{quote(id, safe=':')}": to_builtins(subnet) for id, subnet in table.subnets.items()
    }
