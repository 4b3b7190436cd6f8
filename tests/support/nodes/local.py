"""A node's local configuration, for components that run without a DCM."""

from typing import Any

from covey.bus.rpc.component_context import Local


def make_local(number: int, **fields: Any) -> Local:
    """Return the configuration of a node in the cluster `blue`, whose only registry server is node 1."""
    defaults = {
        "state_dir": "",
        "folder": "",
        "cluster_id": "c1",
        "cluster_name": "blue",
        "node": number,
        "node_name": f"n{number}",
        "node_id": f"id{number}",
        "boot_id": "boot",
        "servers": (1,),
    }
    return Local(**defaults | fields)
