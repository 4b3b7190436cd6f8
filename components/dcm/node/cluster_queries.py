"""Queries to the registry and to other DCMs. Registry reads are linearizable, since stale data would be unsafe."""

import logging
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from operator import attrgetter
from typing import Any, Unpack

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.bus.machine import Message
from covey.bus.rpc.calls.fan_out import call_each, without_errors
from covey.bus.rpc.client import Client
from covey.bus.rpc.typed.interface import CallOptions, ping
from covey.bus.transport.trust import MAX_REVOKED_KEYS
from covey.components.client.registry.mirror import RegistryMirror
from covey.components.client.registry.watch import RegistryBatch, read_listing
from covey.components.dcm.definitions import (
    ClusterDefinition,
    NetworkTable,
    NodeDefinition,
    NodeTable,
    Replica,
    ServerList,
)
from covey.components.dcm.endpoints import is_join_port, peer_endpoints
from covey.components.dcm.messages import DefineMessage, Resolve, Resolved
from covey.components.dcm.network.transactions import NETWORKS_PREFIX, SUBNETS_PREFIX, parse_table
from covey.components.dcm.node_transactions import REVOKED_PREFIX, NodeEntry, Transaction
from covey.components.dcm.settings import (
    PEER_TIMEOUT_SECONDS,
    READ_TIMEOUT_SECONDS,
    STATUS_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
)
from covey.components.interfaces.dcm import call_dcm
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.liveness import ViewMember, call_liveness
from covey.components.interfaces.nodes import MAX_CLAIMED_ENDPOINTS, DefinitionStatus, HostClaim
from covey.components.interfaces.registry import Comparison, Operation, RegistryEntry, WriteResult, call_registry
from covey.components.records.hold import HOLD_KEY
from covey.components.records.registry_keys import APPLICATIONS_PREFIX, NODES_PREFIX
from covey.errors import BadArguments, CoveyError, KeyNotFound, Malformed

from .applications import ApplicationEntries
from .cluster_controllers import CONTROLLERS_PREFIX, ControllerEntries
from .state import parse_server_list

log = logging.getLogger(__name__)

_decoder = msgspec.msgpack.Decoder(DefineMessage)


GLOBAL_PREFIXES = ("/cluster/", NETWORKS_PREFIX, NODES_PREFIX, SUBNETS_PREFIX)
"""Key prefixes of the global configuration, read at one revision and watched together."""


class GlobalConfig(msgspec.Struct, frozen=True):
    """The global configuration as far as the DCM needs it, as of `revision`."""

    cluster: ClusterDefinition
    servers: ServerList
    entries: tuple[NodeEntry, ...]
    revision: int
    networks: NetworkTable = NetworkTable()
    revoked: tuple[str, ...] = ()
    controllers: ControllerEntries = {}
    applications: ApplicationEntries = {}

    def node_table(self) -> NodeTable:
        nodes = {entry.definition.number: entry.definition for entry in self.entries}
        return NodeTable(nodes, self.revision, self.revoked)

    def entry(self, number: int) -> NodeEntry | None:
        return next((entry for entry in self.entries if entry.definition.number == number), None)

    def entry_for_definition(self, definition_id: str) -> NodeEntry | None:
        return next((entry for entry in self.entries if entry.definition.definition_id == definition_id), None)

    def node_with_id(self, id: str | None) -> NodeDefinition | None:
        return next((entry.definition for entry in self.entries if entry.definition.id == id), None)

    def updated_replica(self, old: Replica) -> Replica:
        """Return the local copy with all missed updates."""
        entry = self.entry(old.node.number)
        return old if entry is None else self.replica_for(entry.definition).merged_with(old)

    def replica_for(self, node: NodeDefinition) -> Replica:
        return Replica(self.cluster, node, self.servers, self.node_table(), self.networks)


class GlobalMirror:
    """A copy of the global configuration's keys, which watch events keep up to date without another read.

    Methods raise Malformed for an invalid definition.
    """

    def __init__(self, cluster_id: str, items: Iterable[RegistryEntry] = (), revision: int = 0) -> None:
        self.cluster_id = cluster_id
        self.revision = 0
        self._nodes = RegistryMirror[NodeDefinition](NODES_PREFIX, NodeDefinition)
        self._others = RegistryMirror[Any](tuple(prefix for prefix in GLOBAL_PREFIXES if prefix != NODES_PREFIX))
        self.apply(RegistryBatch.of_entries(items, revision))

    def apply(self, batch: RegistryBatch) -> None:
        """Apply a batch that starts at or before the next revision. A listing replaces everything."""
        self._nodes.apply(batch)
        self._others.apply(batch)
        self.revision = batch.revision if batch.is_listing else max(self.revision, batch.revision)

    def config(self) -> GlobalConfig:
        """Return the configuration as of `revision`."""
        self._nodes.require_decoded()
        others, revision = self._others.values, self.revision
        with _malformed_on_error():
            cluster = msgspec.convert(others["/cluster/definition"], ClusterDefinition)
            entries = [NodeEntry(node, self._nodes.revisions[name]) for name, node in self._nodes.values.items()]
            entries.sort(key=attrgetter("definition.number"))
            revocations = sorted((self._others.revisions[key], key) for key in others if key.startswith(REVOKED_PREFIX))
            # The broker holds a limited number of revoked keys, so the newest are chosen.
            revoked = tuple(key.removeprefix(REVOKED_PREFIX) for _, key in revocations[-MAX_REVOKED_KEYS:])
            servers = parse_server_list(others["/cluster/servers"], revision)
            networks = parse_table([{"key": key, "value": others[key]} for key in sorted(others)], revision)
            sections = self._section(CONTROLLERS_PREFIX), self._section(APPLICATIONS_PREFIX)
            return GlobalConfig(cluster, servers, tuple(entries), revision, networks, revoked, *sections)

    def _section(self, prefix: str) -> dict[str, dict[str, Any]]:
        return {key.removeprefix(prefix): value for key, value in self._others.values.items() if key.startswith(prefix)}


@contextmanager
def _malformed_on_error() -> Iterator[None]:
    try:
        yield
    except (msgspec.ValidationError, KeyError, TypeError, ValueError) as error:
        raise Malformed(f"invalid definition in the registry: {error}") from error


async def read_mirror(bus: Client, cluster_id: str) -> GlobalMirror:
    """Read the global configuration's keys. Raises registry errors, including WrongCluster."""
    registry = call_registry(bus, cluster=cluster_id, timeout=READ_TIMEOUT_SECONDS)
    # Each undefined node leaves a revoked key, so in time one response may not hold them all.
    return GlobalMirror(cluster_id, *await read_listing(registry, GLOBAL_PREFIXES))


async def read_global(bus: Client, cluster_id: str) -> GlobalConfig:
    """Read the global configuration. Raises registry errors, including WrongCluster."""
    return (await read_mirror(bus, cluster_id)).config()


async def read_value(bus: Client, key: str, cluster_id: str = "") -> tuple[Any, int]:
    """Return a key's current value and its modification revision; (None, 0) when there is none."""
    try:
        item = await call_registry(bus, cluster=cluster_id, timeout=READ_TIMEOUT_SECONDS).get(key=key)
    except KeyNotFound:
        return None, 0
    return item.value, item.mod_revision


async def read_hold(bus: Client) -> Hold | None:
    """Return the hold, if there is one. A `get` would fail in the normal case, and a tap shows every error."""
    listing = await call_registry(bus, timeout=READ_TIMEOUT_SECONDS).ls(prefix=HOLD_KEY)
    return next((item.value_as(Hold) for item in listing.items if item.key == HOLD_KEY), None)


async def run_transaction(
    bus: Client, transaction: Transaction, *, system: bool = False, **options: Unpack[CallOptions]
) -> WriteResult:
    """Submit a transaction to the registry. `system` is as in `registry.txn`."""
    options.setdefault("timeout", WRITE_TIMEOUT_SECONDS)
    compare = msgspec.convert(transaction["compare"], tuple[Comparison, ...])
    then = msgspec.convert(transaction["then"], tuple[Operation, ...])
    return await call_registry(bus, **options).txn(compare=compare, then=then, system=system)


async def online_members(bus: Client) -> dict[int, ViewMember]:
    """Return the members of this node's view by number; empty if Liveness does not respond."""
    try:
        status = await call_liveness(bus, timeout=STATUS_TIMEOUT_SECONDS).status()
    except CoveyError:
        return {}
    return {member.number: member for member in status.view.members} if status.view else {}


# --- other DCMs -----------------------------------------------------------------------------------------------


async def is_reachable(bus: Client, number: int) -> bool:
    """Return whether a node responds now. The view still lists a dead node for a few seconds."""
    try:
        await ping(bus, "bus", node=number, timeout=PEER_TIMEOUT_SECONDS)
    except CoveyError:
        return False
    return True


def decode_define_message(body: bytes) -> DefineMessage:
    """Decode a define protocol message. Raises BadArguments."""
    try:
        message: DefineMessage = _decoder.decode(body)
        return message
    except DECODE_ERRORS as error:
        raise BadArguments(f"invalid define message: {error}") from error


async def send_define_message(bus: Client, target: str, message: Message) -> DefineMessage:
    """Send a message to the DCM at an endpoint and return the response."""
    body = msgspec.msgpack.encode(message)
    dcm = call_dcm(bus, node=target, timeout=PEER_TIMEOUT_SECONDS)
    send = dcm.join_message if is_join_port(target) else dcm.define_message
    return decode_define_message(await send(body=body))


async def query_define_outcome(bus: Client, targets: Iterable[str], request: Resolve) -> Resolved | None:
    """Ask each endpoint in turn for a define's outcome; return None if none knows."""
    for target in targets:
        try:
            response = await send_define_message(bus, target, request)
        except CoveyError as error:
            log.info("cannot get the outcome of this node's define from %s: %s", target.partition("#")[0], error)
            continue
        if isinstance(response, Resolved):
            return response
    return None


async def query_definition_status(
    bus: Client,
    targets: Iterable[str],
    cluster_id: str,
    node: NodeDefinition,
    problems: dict[str, CoveyError] | None = None,
) -> DefinitionStatus | None:
    """Ask each endpoint in turn whether this node is still defined. Works with a revoked key.

    Only responses for this exact definition and key count, with "unknown" as the fallback. Returns None if there are
    none; `problems` collects the errors by endpoint. A node without a quorum repeats this for as long as that lasts, so
    the failures are logged only for debugging.
    """
    unknown: DefinitionStatus | None = None
    for target in targets:
        endpoint = target.partition("#")[0]
        try:
            status = await _call_verdict(bus, target, cluster_id, node)
        except CoveyError as error:
            log.debug("cannot get the status of this node's definition from %s: %s", endpoint, error)
            if problems is not None:
                problems[target] = error
            continue
        status = msgspec.structs.replace(status, reported_by=endpoint)
        if status.state in ("defined", "gone") and (status.definition_id, status.key) == (node.definition_id, node.key):
            return status
        log.debug("%s reports an inconclusive status for this node's definition: %s", endpoint, status.state)
        if (status.state, status.definition_id) == ("unknown", node.definition_id):
            unknown = status
    return unknown


async def _call_verdict(bus: Client, target: str, cluster_id: str, node: NodeDefinition) -> DefinitionStatus:
    """Ask one member for a definition's status. The claim lets its `doctor` name a node that it does not know."""
    dcm = call_dcm(bus, node=target, timeout=PEER_TIMEOUT_SECONDS)
    claim = HostClaim(node.name, tuple(node.endpoints()[:MAX_CLAIMED_ENDPOINTS]))
    return await dcm.verdict(cluster_id=cluster_id, definition_id=node.definition_id, claim=claim)


async def find_running_clone(
    bus: Client,
    cluster_id: str,
    node: NodeDefinition,
    own_endpoints: Collection[str],
    boot_id: str,
    timeout: float = PEER_TIMEOUT_SECONDS,
) -> str:
    """Return the endpoint of a running clone of this node, or "".

    Probes the defined addresses that are not this host's `own_endpoints`. A clone has the same key, so it accepts the
    call.
    """

    async def probe(target: str) -> str:
        local = await call_dcm(bus, node=target, timeout=timeout).local()
        same = (local.cluster_id, local.node) == (cluster_id, node.number)
        return target.partition("#")[0] if same and local.boot_id not in ("", boot_id) else ""

    candidates = [target for target in peer_endpoints(node) if target.partition("#")[0] not in own_endpoints]
    endpoints = without_errors(await call_each(candidates, probe)).values()
    return next((endpoint for endpoint in endpoints if endpoint), "")
