"""`covey config check --deep`: check this host's id, addresses, ports, state directory and OCF agents."""

from __future__ import annotations

import errno
import itertools
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ...components.dcm.health.probes import holder
from ...components.dcm.identity.sources import installed_sources, read_original
from ...components.dcm.node.defined_name import ignored_name
from ...components.dcm.storage.layout import Layout
from ...components.dcm.storage.store import Store
from ...config.host.adapter_selection import AUTO
from ...config.host.host_addresses import non_loopback, scan_addresses
from ...config.loading.error_locator import Problem
from ...config.node import NodeConfig
from ...controllers.builtin.ocf import Ocf
from ...controllers.runtime.options import make
from ...errors import CoveyError, IdentityUnreadable
from ...plugins.manager import PluginManager


def look(values: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield the problems that would prevent the node or one of its OCF resources from working on this host."""
    config = context["config"]
    yield from renamed(values, context)
    yield from _identity(config)
    if (ocf := config.controllers.get("ocf")) is not None and ocf.enabled:
        controller = make(Ocf, ocf.options, config.directory)
        assert isinstance(controller, Ocf)
        for problem in controller.problems():
            yield problem._replace(path=("controllers", "ocf", "options", *problem.path))
    folder = Path(config.node.state_dir).absolute()
    there = next(each for each in (folder, *folder.parents) if each.exists())
    if not there.is_dir() or not os.access(there, os.W_OK | os.X_OK):
        text = f"{there} is not writable by user {os.geteuid()}"
        yield Problem(("node", "state_dir"), "doctor.state_dir", text, "choose another directory or user")
    if holder(Layout(folder).lock):
        return  # the node is running and holds its own ports
    yield from _adapters(config)


def renamed(_values: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    """Warn if the node in the state directory is defined under another name than the file gives."""
    node = context["config"].node
    store = Store(Layout(node.state_dir))
    with suppress(CoveyError, OSError):  # the directory may be another user's
        current = store.clusters().current
        defined = store.node(current) if current else None
        if defined is not None and defined.name != node.name:
            yield Problem(("node", "name"), "doctor.name", *ignored_name(node.name, defined), "warning")


def _identity(config: NodeConfig) -> Iterator[Problem]:
    identity = config.node.identity
    if identity.source == "generated":
        return  # reading it would create it
    try:
        read_original({identity.source: identity.value}, config.node.state_dir, installed_sources(PluginManager()))
    except IdentityUnreadable as why:
        yield Problem(("node", "identity"), why.code, why.message, why.hint)


def _adapters(config: NodeConfig) -> Iterator[Problem]:
    adapters = config.node.adapters
    for position, entry in enumerate([AUTO] if adapters == AUTO else adapters):
        at = ("node", "adapters") if adapters == AUTO else ("node", "adapters", position)
        found = scan_addresses(AUTO if adapters == AUTO else [entry])
        for text in found.missing.values():
            yield Problem(at, "doctor.not_here", text, "list this host's addresses with `ip address`")
        if config.lab or config.security.mode == "open":
            for address in non_loopback(found.present):
                text = f"{address} is not a loopback address, but `mode: open` and `lab: true` require loopback"
                yield Problem(at, "not_loopback", text, "use mode: curve with a key")
        for address, port in itertools.product(found.present, (config.node.port, config.node.port + 1)):
            if why := _not_free(address.partition("/")[0], port):
                text = f"cannot bind port {port} on {address}: {os.strerror(why)}"
                yield Problem(at, "doctor.port_taken", text, "find the process with `ss -ltnp`, or choose another port")


def _not_free(host: str, port: int) -> int:
    """Return the errno from binding the port, or 0 on success."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(family, kind) as tried:
            with suppress(OSError):
                tried.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                tried.bind((host, port))
            except OSError as why:
                return why.errno or errno.EIO
    return 0
