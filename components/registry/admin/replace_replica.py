"""Replaces the replica of a stopped server. The old replica is kept as `registry.damaged`."""

from pathlib import Path

from covey.components.registry.storage import layout

from .generation import NewReplica


def install(cluster_directory: Path, replica: NewReplica) -> None:
    """Durably install `replica` in a cluster's directory. Raises `OSError`.

    A crash leaves the old replica, the new one, or only the quarantined old one, which forced recovery can use.
    """
    directory, store = layout.registry_directory(cluster_directory), replica.store
    staging = layout.create_staging(directory)
    try:
        layout.write_replica(staging, store.cluster_id, store.generation, replica.hard_state, replica.snapshot, ())
    except OSError:
        layout.remove_staging(directory)
        raise
    layout.activate_staging(directory)
