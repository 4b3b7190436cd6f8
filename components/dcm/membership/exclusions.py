"""The registry keys that keep an undefined node from enrolling again. Pure: no I/O.

A reinstall changes a host's key and possibly its id, so `/index/excluded/` has one key each for the node's name, id and
public key. Each holds the name, by which `covey node readmit` finds them.
"""

from typing import Any

from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.node_transactions import NodeEntry, Transaction, escape_key_part, record_former_name, undefine

EXCLUDED_PREFIX = "/index/excluded/"


def exclusion_keys(name: str, id: str, key: str) -> list[str]:
    """Return the keys, any of which excludes a node with this name, id and public key."""
    parts = {"name": name, "id": id, "key": key}
    return [f"{EXCLUDED_PREFIX}{kind}/{escape_key_part(text)}" for kind, text in parts.items() if text]


def undefine_and_exclude(entry: NodeEntry) -> Transaction:
    """Return the transaction of an administrator's undefine. A rollback excludes nothing."""
    node, base = entry.definition, undefine(entry)
    puts = [*_exclude(node, _keys_of(node)), record_former_name(node.name)]
    return {"compare": base["compare"], "then": [*base["then"], *puts]}


def excluding_predecessor(define: Transaction, old: NodeDefinition, node: NodeDefinition) -> Transaction:
    """Make a define keep out the host that it replaces, which may return. What the two have in common stays free."""
    keys = [key for key in _keys_of(old) if key not in _keys_of(node)]
    return {"compare": define["compare"], "then": [*define["then"], *_exclude(old, keys)]}


def unless_excluded(define: Transaction, node: NodeDefinition) -> Transaction:
    """Make an enrolment's define fail if the node is excluded."""
    absent = [{"key": key, "mod_revision": 0} for key in _keys_of(node)]
    return {"compare": [*define["compare"], *absent], "then": define["then"]}


def with_readmission(define: Transaction, node: NodeDefinition) -> Transaction:
    """Make an administrator's define also readmit the node."""
    deletes = [{"op": "delete", "key": key} for key in _keys_of(node)]
    return {"compare": define["compare"], "then": [*define["then"], *deletes]}


def _exclude(node: NodeDefinition, keys: list[str]) -> list[dict[str, Any]]:
    return [{"op": "put", "key": key, "value": {"name": node.name}} for key in keys]


def _keys_of(node: NodeDefinition) -> list[str]:
    return exclusion_keys(node.name, node.id, node.key)
