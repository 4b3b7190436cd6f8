"""`covey config check --deep`: check this host's id, addresses, ports, state directory and OCF agents."""

import errno
import itertools
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from covey.components.dcm.identity.sources import installed_sources, read_original_id
from covey.components.dcm.node.cluster_controllers import cached_controllers, with_cluster_controllers
from covey.components.dcm.node.defined_name import ignored_name_warning
from covey.components.dcm.storage.layout import Layout
from covey.components.dcm.storage.lock import lock_holder
from covey.components.dcm.storage.store import Store
from covey.components.system.host_addresses import non_loopback, scan_addresses
from covey.config.adapter_selection import AUTO
from covey.config.loading.findings import Problem
from covey.config.node import NodeConfig
from covey.config.secrets.file_modes import daemon_user
from covey.controllers.builtin.ocf import Ocf
from covey.controllers.runtime.options import create_controller
from covey.errors import CoveyError, IdentityUnreadable, PluginError
from covey.plugins.manager import PluginManager


def check_host(values: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield the problems that would prevent the node or one of its OCF resources from working on this host."""
    config = context["config"]
    yield from check_node_name(values, context)
    yield from _check_identity(config)
    yield from _check_agents(with_cluster_controllers(config, cached_controllers(config.node.state_dir)))
    directory = Path(config.node.state_dir).absolute()
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    user, access = daemon_user(), os.W_OK | os.X_OK
    # For another user, only an existing directory tells anything, because `StateDirectory=` creates it.
    is_denied = user.uid != os.geteuid() and existing == directory and not user.may(access, existing.stat())
    if not existing.is_dir() or not os.access(existing, access) or is_denied:
        message = f"{existing} is not writable by user {user.uid}"
        yield Problem(("node", "state_dir"), "doctor.state_dir", message, "choose another directory or user")
    if lock_holder(Layout(directory).lock):
        return  # The node is running and holds its own ports.
    if not config.needs_no_address:
        yield from _check_adapters(config)


def check_node_name(_values: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    """Warn if the node in the state directory is defined under another name than the file gives."""
    node = context["config"].node
    store = Store(Layout(node.state_dir))
    with suppress(CoveyError, OSError):  # The directory may belong to another user.
        current = store.clusters().current
        defined = store.node(current) if current else None
        if defined and (warning := ignored_name_warning(node.name, context["config"].is_default_name, defined)):
            yield Problem(("node", "name"), "doctor.name", *warning, "warning")


def _check_agents(config: NodeConfig) -> Iterator[Problem]:
    ocf = config.controllers.get("ocf")
    if ocf is None or not ocf.enabled:
        return
    path = ("controllers", "ocf", "options")
    try:
        controller = create_controller(Ocf, ocf.options, config.directory)
    except PluginError as error:  # The file only overrides settings, and the cluster lacks the rest.
        yield Problem(path, "missing", error.message, severity="warning", at_key=True)
        return
    assert isinstance(controller, Ocf)
    controller.describe()
    for problem in controller.option_problems():
        yield problem._replace(path=(*path, *problem.path))


def _check_identity(config: NodeConfig) -> Iterator[Problem]:
    identity = config.node.identity
    if identity.source == "generated":
        return  # Reading the id would create it.
    try:
        read_original_id({identity.source: identity.value}, config.node.state_dir, installed_sources(PluginManager()))
    except IdentityUnreadable as error_number:
        yield Problem(("node", "identity"), error_number.code, error_number.message, error_number.hint)


def _check_adapters(config: NodeConfig) -> Iterator[Problem]:
    adapters = config.node.adapters
    for index, entry in enumerate([AUTO] if adapters == AUTO else adapters):
        path = ("node", "adapters") if adapters == AUTO else ("node", "adapters", index)
        selection = scan_addresses(AUTO if adapters == AUTO else [entry])
        for message in selection.missing.values():
            yield Problem(path, "doctor.not_here", message, "list this host's addresses with `ip address`")
        if config.lab or config.security.mode == "open":
            for address in non_loopback(selection.present):
                message = f"{address} is not a loopback address, but `mode: open` and `lab: true` require loopback"
                yield Problem(path, "not_loopback", message, "use mode: curve with a key")
        for address, port in itertools.product(selection.present, (config.node.port, config.node.port + 1)):
            if error_number := _bind_errno(address.partition("/")[0], port):
                message = f"cannot bind port {port} on {address}: {os.strerror(error_number)}"
                yield Problem(
                    path, "doctor.port_taken", message, "find the process with `ss -ltnp`, or choose another port"
                )


def _bind_errno(host: str, port: int) -> int:
    """Return the errno from binding the port, or 0 on success."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        with socket.socket(family, kind) as probe:
            with suppress(OSError):
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                return error.errno or errno.EIO
    return 0
