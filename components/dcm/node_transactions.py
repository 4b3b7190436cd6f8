"""Builds the registry transactions that add, change and remove nodes. Pure: no I/O.

`/nodes/<number>`, `/addresses/<address>` and the index keys for name, id and public key change in one transaction, so
exactly one of two conflicting requests succeeds.

`/index/definition/<definition id>` records a define's outcome: begun, then the node number, and finally the tombstone
that lets the node erase its data. A define commits only at the revision where it began, so an aborted one cannot commit
later. `/index/token/<token id>` records which definition used a join token.
"""

import hashlib
from collections.abc import Iterable
from typing import Any, TypedDict
from urllib.parse import quote

import msgspec
from covey.components.interfaces.nodes import DefinitionState
from covey.components.records.registry_keys import FORMER_NAMES_PREFIX, NODES_PREFIX

from .definitions import NodeDefinition, to_builtins

ADDRESSES_PREFIX = "/addresses/"


class Transaction(TypedDict):
    """The arguments of `registry.txn`."""

    compare: list[dict[str, Any]]
    then: list[dict[str, Any]]


class NodeEntry(msgspec.Struct, frozen=True):
    """A node definition with its revision, for compare-and-set."""

    definition: NodeDefinition
    mod_revision: int


def node_key(number: int) -> str:
    return f"{NODES_PREFIX}{number}"


REVOKED_PREFIX = "/cluster/revoked/"
"""Prefix for the public keys of undefined nodes."""


def decision_key(definition_id: str) -> str:
    """Return the key that records the outcome of a define, and later the definition's tombstone."""
    return f"/index/definition/{definition_id}"


def token_key(token: str) -> str:
    return f"/index/token/{token}"


def definition_state(decision: Any) -> DefinitionState:
    """Return the status that a decision key's value (None: absent) represents."""
    if not isinstance(decision, dict):
        return "unknown"
    if decision.get("undefined"):
        return "gone"
    return "begun" if decision.get("begun") else "defined"


def index_keys(node: NodeDefinition) -> list[str]:
    """Return the keys that make this node's name, id, public key and addresses unique."""
    return list(index_items(node))


def index_items(node: NodeDefinition) -> dict[str, dict[str, Any]]:
    """Return the keys that make this node's name, id, public key and addresses unique, with their values."""
    names = [
        f"/index/node-name/{escape_key_part(node.name)}",
        f"/index/node-id/{escape_key_part(node.id)}",
        *([f"/index/node-key/{escape_key_part(node.key)}"] if node.key else []),
    ]
    return {**{key: {"number": node.number} for key in names}, **address_objects(node)}


def address_objects(node: NodeDefinition) -> dict[str, dict[str, Any]]:
    """Return the node's address objects by key. An address is its own id."""
    hosts = zip(node.hosts(), node.addresses, strict=True)
    return {
        f"{ADDRESSES_PREFIX}{host}": {"id": host, "address": address, "node": node.number} for host, address in hosts
    }


def first_node_items(node: NodeDefinition) -> dict[str, dict[str, Any]]:
    """Return the index keys for a cluster's first node."""
    return {**index_items(node), decision_key(node.definition_id): {"number": node.number}}


def parse_entry(key: str, value: Any, mod_revision: int) -> NodeEntry | None:
    """Parse a registry item as a node entry; return None for other keys."""
    if not key.removeprefix(NODES_PREFIX).isdigit() or not isinstance(value, dict):
        return None
    return NodeEntry(msgspec.convert(value, NodeDefinition, strict=False), mod_revision)


def begin_define(definition_id: str, key: str) -> Transaction:
    """Return the transaction that begins a define of the node with this public key (empty: mode open)."""
    decision = decision_key(definition_id)
    return {
        "compare": [{"key": decision, "mod_revision": 0}],
        "then": [{"op": "put", "key": decision, "value": {"begun": True, "key": key}}],
    }


def abort_define(definition_id: str, begin_revision: int) -> Transaction:
    """Return the transaction that aborts a define begun at revision `begin_revision`."""
    decision = decision_key(definition_id)
    return {
        "compare": [{"key": decision, "mod_revision": begin_revision}],
        "then": [{"op": "delete", "key": decision}],
    }


def define(
    node: NodeDefinition, erased: Iterable[NodeEntry] = (), begin_revision: int = 0, token: str = ""
) -> Transaction:
    """Return the transaction that writes a node and erases older definitions of the same host.

    `begin_revision` is the revision at which the define began, and `token` the id of the join token that it consumes.
    """
    decision = decision_key(node.definition_id)
    new_keys = [node_key(node.number), *index_keys(node)]
    compare: list[dict[str, Any]] = [{"key": decision, "mod_revision": begin_revision}]
    then: list[dict[str, Any]] = []
    freed_keys: set[str] = set()
    for old in erased:
        key = node_key(old.definition.number)
        compare.append({"key": key, "mod_revision": old.mod_revision})
        # A node's index keys change only together with its entry, so comparing the entry covers them.
        freed_keys |= {key, *index_keys(old.definition)}
        then += _tombstone_operations(old.definition, replaced=True)
        then.append(record_former_name(old.definition.name))
    compare += [{"key": key, "mod_revision": 0} for key in new_keys if key not in freed_keys]
    then += [{"op": "delete", "key": key} for key in sorted(freed_keys - set(new_keys))]
    then.append({"op": "put", "key": new_keys[0], "value": to_builtins(node)})
    then += [{"op": "put", "key": key, "value": value} for key, value in index_items(node).items()]
    then.append({"op": "put", "key": decision, "value": {"number": node.number}})
    if token:
        compare.append({"key": token_key(token), "mod_revision": 0})
        then.append({"op": "put", "key": token_key(token), "value": {"definition_id": node.definition_id}})
    return {"compare": compare, "then": then}


def undefine(entry: NodeEntry, token: str = "") -> Transaction:
    """Return the transaction that replaces a node with a tombstone. A rollback passes `token` to release it."""
    node = entry.definition
    deleted_keys = [node_key(node.number), *index_keys(node), *([token_key(token)] if token else [])]
    return {
        "compare": [{"key": node_key(node.number), "mod_revision": entry.mod_revision}],
        "then": [*({"op": "delete", "key": key} for key in deleted_keys), *_tombstone_operations(node)],
    }


def modify(entry: NodeEntry, **changes: Any) -> Transaction:
    """Return the transaction that changes a node's entry and its index keys, if the entry is still unchanged."""
    old = entry.definition
    node = msgspec.structs.replace(old, **changes)
    before, after = set(index_keys(old)), set(index_keys(node))
    return {
        "compare": [
            {"key": node_key(old.number), "mod_revision": entry.mod_revision},
            *({"key": key, "mod_revision": 0} for key in sorted(after - before)),
        ],
        "then": [
            *({"op": "delete", "key": key} for key in sorted(before - after)),
            {"op": "put", "key": node_key(old.number), "value": to_builtins(node)},
            *({"op": "put", "key": key, "value": value} for key, value in sorted(index_items(node).items())),
            *([record_former_name(old.name, old.number)] if node.name != old.name else []),
        ],
    }


def record_former_name(name: str, number: int | None = None) -> dict[str, Any]:
    """Return the write that lets settings go on using a name. `number` is the node that has another name now."""
    return {"op": "put", "key": FORMER_NAMES_PREFIX + name, "value": {"number": number}}


def _tombstone_operations(node: NodeDefinition, replaced: bool = False) -> list[dict[str, Any]]:
    """Return the writes that mark a definition as gone and revoke its key.

    `replaced` tells the old host that another took its place, so that it quarantines its data.
    """
    value = {"undefined": True, "number": node.number, "key": node.key, **({"replaced": True} if replaced else {})}
    revoked = (
        [{"op": "put", "key": f"{REVOKED_PREFIX}{node.key}", "value": {"number": node.number}}] if node.key else []
    )
    return [{"op": "put", "key": decision_key(node.definition_id), "value": value}, *revoked]


def escape_key_part(text: str) -> str:
    """Escape text for use as one segment of a key. Long text is hashed, because key length is limited."""
    part = quote(text, safe=":@[]")
    return part if len(part) <= 160 else "blake2b:" + hashlib.blake2b(text.encode(), digest_size=16).hexdigest()
