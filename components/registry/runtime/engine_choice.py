"""Opens the engine that stores a cluster's registry.

A cluster keeps the engine on which it was bootstrapped or restored, whatever a node file says later. A server knows it
from its files, and a new server asks the others.
"""

import asyncio
import importlib
import logging
from collections.abc import Callable
from pathlib import Path

from covey.bus.rpc.client import Client
from covey.bus.rpc.component_context import Local
from covey.components.interfaces.registry import call_registry
from covey.components.registry.etcd import progress
from covey.components.registry.etcd.faults import Fault
from covey.components.registry.etcd.options import Options, parse_options
from covey.components.registry.messages import Leading
from covey.errors import CoveyError

from .engine import Engine
from .server import EmbeddedEngine

log = logging.getLogger(__name__)

PROBE_TIMEOUT_SECONDS = 2.0


def usable_engines(local: Local) -> list[str]:
    """Return the engines on which this node can be a registry server."""
    return ["embedded", "etcd"] if _etcd_options(local) else ["embedded"]


async def open_engine(bus: Client, directory: Path, local: Local, on_leading: Callable[[Leading], None]) -> Engine:
    """Open this server's engine. Raises Fault if it is etcd and the node file does not say how to reach it."""
    options = _etcd_options(local)
    if not progress.exists(directory) and (
        options is None or directory.exists() or await _others_are_embedded(bus, local)
    ):
        if options is not None:
            log.warning("this cluster uses the embedded engine; only a backup and restore moves it to etcd")
        is_new = local.node in local.learners
        return await EmbeddedEngine.open(
            bus, directory, local.cluster_id, local.node, on_leading=on_leading, is_new=is_new, local=local
        )
    if options is None:
        raise Fault("unconfigured", "this cluster's registry is in etcd, but the node file has no `engine: etcd`")
    module = await asyncio.to_thread(importlib.import_module, "..etcd.server", __package__)  # gRPC loads slowly.
    engine: Engine = module.EtcdEngine(bus, directory, local.cluster_id, local.node, options, on_leading)
    return engine


def _etcd_options(local: Local) -> Options | None:
    return parse_options(local.settings.get("registry"))


async def _others_are_embedded(bus: Client, local: Local) -> bool:
    for server in set(local.servers) - {local.node}:
        try:
            status = await call_registry(
                bus, node=server, timeout=PROBE_TIMEOUT_SECONDS, cluster=local.cluster_id
            ).status()
        except CoveyError:
            continue
        return (status.engine or "embedded") == "embedded"
    return False
