"""Queries to the registry and to other DCMs. Registry reads are linearizable, since stale data would be unsafe."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from operator import attrgetter
from typing import Any

import msgspec

from ....bus.machine import Message
from ....bus.rpc.client import Client
from ....bus.transport.trust import MAX_REVOKED_KEYS
from ....errors import BadArguments, CoveyError, KeyNotFound, Malformed
from ...registry.watch import RegistryBatch
from ..definitions import ClusterDefinition, NetworkTable, NodeDefinition, NodeTable, Replica, ServerList
from ..messages import Define, Resolve, Resolved
from ..model.endpoints import by_join_port, peer_places
from ..model.node_transactions import NODES, REVOKED, DefinitionState, NodeEntry, entry_from
from ..network.transactions import NETWORKS, SUBNETS, table_from
from ..settings import READ_TIME, STATUS_TIME, TELL_TIME
from .state import servers_from

log = logging.getLogger(__name__)

_decoder = msgspec.msgpack.Decoder(Define)


GLOBAL = ("/cluster/", NETWORKS, NODES, SUBNETS)
"""Key prefixes of the global configuration, read at one revision and watched together."""


class GlobalConfig(msgspec.Struct, frozen=True):
    """The global configuration as far as the DCM needs it, as of `revision`."""

    cluster: ClusterDefinition
    servers: ServerList
    entries: tuple[NodeEntry, ...]
    revision: int
    networks: NetworkTable = NetworkTable()
    revoked: tuple[str, ...] = ()

    def table(self) -> NodeTable:
        nodes = {entry.definition.number: entry.definition for entry in self.entries}
        return NodeTable(nodes, self.revision, self.revoked)

    def entry(self, number: int) -> NodeEntry | None:
        return next((entry for entry in self.entries if entry.definition.number == number), None)

    def owner(self, id: str | None) -> NodeDefinition | None:
        """Return the node that has this id."""
        return next((each.definition for each in self.entries if each.definition.id == id), None)

    def renewed(self, old: Replica) -> Replica:
        """Return the local copy with all missed updates."""
        entry = self.entry(old.node.number)
        return old if entry is None else self.replica_for(entry.definition).renewed(old)

    def replica_for(self, node: NodeDefinition) -> Replica:
        return Replica(self.cluster, node, self.servers, self.table(), self.networks)


class GlobalMirror:
    """A copy of the global configuration's keys, which watch events keep up to date without another read.

    `listed` is the result of `registry.ls`. Methods raise Malformed for an invalid definition.
    """

    def __init__(self, cluster_id: str, listed: Mapping[str, Any]) -> None:
        self.cluster_id = cluster_id
        self.revision = int(listed["revision"])
        self._nodes: dict[str, NodeEntry] = {}
        self._others: dict[str, Mapping[str, Any]] = {}
        for item in listed["items"]:
            self._put(item)

    def apply(self, batch: RegistryBatch) -> None:
        """Apply a batch that starts at or before the next revision. A listing replaces everything."""
        if batch.is_listing:
            self.revision, self._nodes, self._others = 0, {}, {}
        for change in batch.changes:
            if change.revision > self.revision:
                self._nodes.pop(change.key, None)
                self._others.pop(change.key, None)
                if change.type == "put":
                    self._put({"key": change.key, "value": change.value, "mod_revision": change.revision})
        self.revision = max(self.revision, batch.revision)

    def config(self) -> GlobalConfig:
        """Return the configuration as of `revision`."""
        others, revision = self._others, self.revision
        with _validated():
            cluster = msgspec.convert(others["/cluster/definition"]["value"], ClusterDefinition)
            entries = sorted(self._nodes.values(), key=attrgetter("definition.number"))
            gone = sorted((item["mod_revision"], key) for key, item in others.items() if key.startswith(REVOKED))
            revoked = tuple(key.removeprefix(REVOKED) for _, key in gone[-MAX_REVOKED_KEYS:])
            servers = servers_from(others["/cluster/servers"]["value"], revision)
            networks = table_from([others[key] for key in sorted(others)], revision)
            return GlobalConfig(cluster, servers, tuple(entries), revision, networks, revoked)

    def _put(self, item: Mapping[str, Any]) -> None:
        with _validated():
            entry = entry_from(item["key"], item["value"], item["mod_revision"])
        if entry:
            self._nodes[item["key"]] = entry
        else:
            self._others[item["key"]] = item


@contextmanager
def _validated() -> Iterator[None]:
    try:
        yield
    except (msgspec.ValidationError, KeyError, TypeError, ValueError) as why:
        raise Malformed(f"invalid definition in the registry: {why}") from why


async def read_mirror(bus: Client, cluster_id: str) -> GlobalMirror:
    """Read the global configuration's keys. Raises registry errors, including WrongCluster."""
    listed = await bus.call("registry", "ls", prefix=GLOBAL, cluster=cluster_id, timeout=READ_TIME)
    return GlobalMirror(cluster_id, listed)


async def read_global(bus: Client, cluster_id: str) -> GlobalConfig:
    """Read the global configuration. Raises registry errors, including WrongCluster."""
    return (await read_mirror(bus, cluster_id)).config()


async def read_value(bus: Client, key: str, cluster_id: str = "") -> tuple[Any, int]:
    """Return a key's current value and its modification revision; (None, 0) when there is none."""
    try:
        found = await bus.call("registry", "get", key=key, cluster=cluster_id, timeout=READ_TIME)
    except KeyNotFound:
        return None, 0
    return found["value"], int(found["mod_revision"])


async def online_members(bus: Client) -> dict[int, dict[str, Any]]:
    """Return the members of this node's view by number; empty if Liveness does not respond."""
    try:
        status = await bus.call("liveness", "status", timeout=STATUS_TIME)
    except CoveyError:
        return {}
    return {int(member["number"]): member for member in (status.get("view") or {}).get("members", [])}


# --- other DCMs -----------------------------------------------------------------------------------------------


def decode(body: bytes) -> Define:
    """Decode a define protocol message. Raises BadArguments."""
    try:
        message: Define = _decoder.decode(body)
        return message
    except (msgspec.MsgspecError, UnicodeDecodeError, TypeError) as why:
        raise BadArguments(f"invalid define message: {why}") from why


async def ask_dcm(bus: Client, place: str, message: Message) -> Define:
    """Send a message to the DCM at an endpoint and return the response."""
    body = msgspec.msgpack.encode(message)
    verb = "join_message" if by_join_port(place) else "define_message"
    return decode(await bus.call("dcm", verb, node=place, body=body, timeout=TELL_TIME))


async def ask_outcome(bus: Client, places: Iterable[str], question: Resolve) -> Resolved | None:
    """Ask each endpoint in turn for a define's outcome; return None if none knows."""
    for place in places:
        try:
            answer = await ask_dcm(bus, place, question)
        except CoveyError as why:
            log.info("cannot get the outcome of this node's define from %s: %s", place.partition("#")[0], why)
            continue
        if isinstance(answer, Resolved):
            return answer
    return None


class DefinitionStatus(msgspec.Struct, frozen=True):
    """A definition's status as reported by the member at `place`. "gone" means that a tombstone exists.

    `replaced`: nobody undefined the node, but a host with the same id was defined in its place.
    """

    standing: DefinitionState
    definition_id: str
    key: str = ""
    revision: int = 0
    place: str = ""
    replaced: bool = False

    def proof(self) -> dict[str, Any]:
        """Return the evidence to audit when local data is erased."""
        said_by = self.place or "registry"
        return {"definition_id": self.definition_id, "revision": self.revision, "said_by": said_by}


async def ask_verdict(
    bus: Client,
    places: Iterable[str],
    cluster_id: str,
    node: NodeDefinition,
    problems: dict[str, CoveyError] | None = None,
) -> DefinitionStatus | None:
    """Ask each endpoint in turn whether this node is still defined. Works with a revoked key.

    Only responses for this exact definition and key count, with "unknown" as the fallback. Returns None if there are
    none; `problems` collects the errors by endpoint.
    """
    unknown: DefinitionStatus | None = None
    for place in places:
        where = place.partition("#")[0]
        try:
            answer = await bus.call(
                "dcm", "verdict", node=place, cluster_id=cluster_id, definition_id=node.definition_id, timeout=TELL_TIME
            )
            found = msgspec.convert({**answer, "place": where}, DefinitionStatus)
        except (CoveyError, msgspec.ValidationError, TypeError) as why:
            log.info("cannot get the status of this node's definition from %s: %s", where, why)
            if problems is not None:
                problems[place] = why if isinstance(why, CoveyError) else Malformed(str(why))
            continue
        if found.standing in ("defined", "gone") and (found.definition_id, found.key) == (node.definition_id, node.key):
            return found
        log.info("%s reports an inconclusive status for this node's definition: %s", where, found.standing)
        if (found.standing, found.definition_id) == ("unknown", node.definition_id):
            unknown = found
    return unknown


async def same_node_elsewhere(
    bus: Client, cluster_id: str, node: NodeDefinition, own: Collection[str], boot: str, timeout: float = TELL_TIME
) -> str:
    """Return the endpoint of a running clone of this node, or "".

    Probes the defined addresses that are not this host's `own`. A clone has the same key, so it accepts the call.
    """

    async def ask(place: str) -> str:
        try:
            said = await bus.call("dcm", "local", node=place, timeout=timeout)
        except CoveyError:
            return ""
        same = (said["cluster_id"], said["node"]) == (cluster_id, node.number)
        return place.partition("#")[0] if same and said["boot_id"] not in ("", boot) else ""

    asked = [place for place in peer_places(node) if place.partition("#")[0] not in own]
    answers = await asyncio.gather(*(ask(place) for place in asked))
    return next((answer for answer in answers if answer), "")
