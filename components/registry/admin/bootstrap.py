"""Bootstraps the registry of a new cluster, atomically. Runs in the DCM during `cluster define`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from covey.components.records.registry_keys import check_key, pack_value
from covey.components.registry.state import entries, records
from covey.components.registry.storage.layout import activate_staging, create_staging, registry_directory, write_replica
from covey.errors import AlreadyDefined, NotImplementedYet

FIRST_EPOCH = 1


def create(
    cluster_directory: Path,
    *,
    cluster_id: str,
    cluster_name: str,
    node: dict[str, Any],
    servers: list[int],
    others: Mapping[str, Any] | None = None,
) -> None:
    """Durably create a registry in `cluster_directory` (`<state>/<cluster id>`).

    `node` is the first node's definition, `servers` must list only its number, and `others` are extra initial keys.
    Raises `AlreadyDefined`, `NotImplementedYet` for any other server list, or `OSError`.
    """
    if servers != [node["number"]]:
        raise NotImplementedYet(
            f"a new cluster must have node {node['number']} as its only registry server, not {servers}"
        )
    directory = registry_directory(cluster_directory)
    if directory.exists():
        raise AlreadyDefined(
            f"{directory} already contains a registry", "nothing was changed; undefine the cluster first"
        )
    body = first_entry(cluster_id, cluster_name, node, others or {})
    first = entries.encode(entries.Entry(FIRST_EPOCH, 1, 0, body), records.INITIAL_DIGEST)
    log = [first, records.encode_commit_hint(1)]
    write_replica(
        create_staging(directory), cluster_id, body.generation, records.encode_hard_state(FIRST_EPOCH), None, log
    )
    activate_staging(directory)


def first_entry(
    cluster_id: str, cluster_name: str, node: dict[str, Any], others: Mapping[str, Any]
) -> entries.Bootstrap:
    """Return the entry that creates a cluster with `node` as its only server."""
    keys = {
        "/cluster/definition": {"name": cluster_name, "id": cluster_id},
        "/cluster/servers": {"servers": [node["number"]], "primary": node["number"]},
        f"/nodes/{node['number']}": node,
        **others,
    }
    then = tuple((check_key(key), pack_value(key, value)) for key, value in sorted(keys.items()))
    return entries.Bootstrap(cluster_id, 0, then)
