"""Configuration files: YAML parsing with source positions, validation, and JSON Schema.

Every command imports this package, so its modules are imported only when a function is called.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .loading.findings import Finding
    from .node import ClusterControllers, ComponentModels, HostCheck, KeyCheck, NodeConfig, OptionsOf

__all__ = ["check_node", "load_node", "node_schema"]


def load_node(
    path: str | os.PathLike[str],
    *,
    controllers: Collection[str] | None = None,
    components: ComponentModels | None = None,
    identity_sources: Collection[str] | None = None,
    check_key: KeyCheck | None = None,
    options_of: OptionsOf | None = None,
    cluster_controllers: ClusterControllers | None = None,
    env: Mapping[str, str] | None = None,
) -> NodeConfig:
    """Load a node configuration. Raises `InvalidFile` with all findings. See `node.load_node`."""
    from . import node

    return node.load_node(
        path,
        controllers=controllers,
        components=components,
        identity_sources=identity_sources,
        check_key=check_key,
        options_of=options_of,
        cluster_controllers=cluster_controllers,
        env=env,
    )


def check_node(
    path: str | os.PathLike[str],
    *,
    controllers: Collection[str] | None = None,
    components: ComponentModels | None = None,
    identity_sources: Collection[str] | None = None,
    check_key: KeyCheck | None = None,
    options_of: OptionsOf | None = None,
    cluster_controllers: ClusterControllers | None = None,
    env: Mapping[str, str] | None = None,
    host_check: HostCheck | None = None,
) -> list[Finding]:
    """Validate a node configuration and return the findings. See `node.check_node`."""
    from . import node

    return node.check_node(
        path,
        controllers=controllers,
        components=components,
        identity_sources=identity_sources,
        check_key=check_key,
        options_of=options_of,
        cluster_controllers=cluster_controllers,
        env=env,
        host_check=host_check,
    )


def node_schema(
    *,
    controllers: Collection[str] | None = None,
    components: ComponentModels | None = None,
    identity_sources: Collection[str] | None = None,
    options_of: OptionsOf | None = None,
) -> dict[str, Any]:
    """Return the JSON Schema of the node configuration."""
    from . import json_schema

    return json_schema.node_schema(
        controllers=controllers, components=components, identity_sources=identity_sources, options_of=options_of
    )
