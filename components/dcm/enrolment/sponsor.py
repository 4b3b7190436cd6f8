"""RPC methods of a member: define an applicant that knows the secret, and readmit an undefined node.

`node/crash_points.py` defines the labels e4 and e5, which are logged steps and crash-injection points.
"""

import asyncio
from contextlib import suppress

import msgspec
from covey.bus.codec import DECODE_ERRORS
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.client.registry.listing import read_prefix
from covey.components.dcm.definitions import NodeDefinition
from covey.components.dcm.join_token import Token
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.lifecycle.watcher import Watcher
from covey.components.dcm.membership import exclusions, replacement
from covey.components.dcm.membership.define_driver import DefineDriver
from covey.components.dcm.membership.define_validation import DefineRequest as Wanted
from covey.components.dcm.membership.excluded_hosts import ExcludedHost, find_exclusion, record_excluded_host
from covey.components.dcm.network.resolver import lookup_host
from covey.components.dcm.node.cluster_queries import is_reachable, online_members, read_global, read_value
from covey.components.dcm.node.crash_points import reach_step
from covey.components.dcm.node_transactions import escape_key_part
from covey.components.dcm.settings import (
    MAX_CONCURRENT_ENROLMENTS,
    SERVER_CHANGE_TIMEOUT_SECONDS,
    WRITE_TIMEOUT_SECONDS,
)
from covey.components.interfaces.nodes import ReadmittedNode
from covey.components.interfaces.registry import Operation, call_registry
from covey.components.records.registry_keys import FORMER_NAMES_PREFIX
from covey.config.cluster import ClusterSection
from covey.config.host_port import endpoint
from covey.errors import BadArguments, Busy, CoveyError, EnrolmentRefused, Excluded, NotFound, Refused, SecretFileError

from . import messages, policy
from .local_state import LocalState
from .messages import Application, Intent


class SponsorHandlers:
    """Admits applicants through the ordinary define."""

    def __init__(self, rpc: RpcContext, state: LocalState, definer: DefineDriver, watcher: Watcher) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._state = state
        self._definer = definer
        self._watcher = watcher
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_ENROLMENTS)

    @verb(Role.LOOK, anywhere=True)
    async def enrol(self, request: Request, *, body: bytes, proof: bytes) -> None:
        """Define the calling node, which must prove the cluster's shared secret."""
        section, application, intent, token = await self._verify_application(request.key, body, proof)
        local = self._state.snapshot(section)
        if not local.online or local.defined != application.cluster_id:
            raise Busy("the server is not online in the cluster")
        if self._slots.locked():
            raise Busy("the server is admitting other nodes")
        async with self._slots:
            reach_step("e4", self._local_node)
            try:
                await self._admit(section, application, intent, token)
            # The applicant simply tries again, so this is not audited as a rejection.
            except Busy:
                raise
            except CoveyError as error:
                await self._definer.audit_rejection(
                    error.code, application.key, address=application.endpoint.rpartition(":")[0]
                )
                raise

    async def _verify_application(
        self, caller_key: str, body: bytes, proof: bytes
    ) -> tuple[ClusterSection, Application, Intent, Token]:
        """Check an application's proof and keys, and derive its join token. A rejection is audited and raised."""
        try:
            application = msgspec.msgpack.decode(body, type=Application)
            intent = msgspec.msgpack.decode(body, type=Intent)
        except DECODE_ERRORS as error:
            await self._definer.audit_rejection("malformed", caller_key)
            raise BadArguments(f"invalid application: {error}") from None
        section = self._state.section
        try:
            secret = messages.verify_application(self._state.load_secrets(), application, proof)
        except SecretFileError:
            # An unreadable secret file gets the same response as a wrong secret.
            secret = None
        if (
            section is None
            or secret is None
            or (application.key, application.server_key) != (caller_key, self._local_node.key)
        ):
            await self._definer.audit_rejection("enrol_wrong_secret", caller_key)
            raise EnrolmentRefused("wrong secret, or enrolment is switched off")
        return section, application, intent, messages.derive_token(secret, application)

    async def _admit(self, section: ClusterSection, application: Application, intent: Intent, token: Token) -> None:
        """Define the applicant. If its old definition is a registry server, remove that and have it apply again."""
        facts = await self._gather_facts(section, application, intent)
        old = await self._decide(application, facts)
        define_request = Wanted(
            application.endpoint,
            number=old.number if old else None,
            name=facts.granted.name if facts.granted else None,
            id=application.id,
            token=token,
            enrolling=True,
            replaces=old.definition_id if old else "",
            is_replacement=facts.granted is not None,
        )
        try:
            node, _ = await self._definer.define(define_request)
        except Refused as error:
            if old is None or error.details.get("server") != old.number:
                raise
            await self._remove_server(old)
            raise Busy("its earlier registry server was removed, and will be rebuilt") from None
        details = {"number": node.number, "name": node.name, "address": application.endpoint, "key": node.key or None}
        await self._local_node.audit(
            "enrolment", "node_define", "done", None, **details, replaced=old and old.definition_id
        )
        await self._watcher.catch_up()

    async def _decide(self, application: Application, facts: policy.MemberFacts) -> NodeDefinition | None:
        """Return the definition to erase, or raise. An applicant that waits for an administrator is recorded."""
        bus = self._local_node.bus
        if facts.granted is not None:  # The node may have been back since the grant.
            await replacement.require_replaceable(bus, facts.granted)
        try:
            return policy.definition_to_replace(application, facts)
        except Excluded:
            host = ExcludedHost(application.name, application.id, application.key, tuple(sorted(application.endpoints)))
            with suppress(CoveyError):  # The applicant must learn why it is refused, even if writes fail.
                await record_excluded_host(bus, host, application.endpoint)
            raise
        except CoveyError as error:
            if predecessor := error.details.get("predecessor"):
                await replacement.record_waiting(bus, _as_successor(application, predecessor), application.endpoint)
            raise

    async def _gather_facts(
        self, section: ClusterSection, application: Application, intent: Intent
    ) -> policy.MemberFacts:
        """Collect what `policy.definition_to_replace` decides on."""
        bus, servers = self._local_node.bus, section.endpoints(self._local_node.port)
        config, online = await asyncio.gather(read_global(bus, application.cluster_id), online_members(bus))
        excluded = await find_exclusion(bus, application.name, application.id, application.key, application.cluster_id)
        hosts = await asyncio.gather(*(lookup_host(server.host) for server in servers))
        listed = {
            endpoint(host, server.port) for server, addresses in zip(servers, hosts, strict=True) for host in addresses
        }
        nodes = [entry.definition for entry in config.entries]
        local_host, own_number = self._state.local_host(), self._local_node.require_replica().node.number
        # This host's own name may resolve to a loopback address, which its definition does not have.
        if any(map(local_host.is_server, servers, hosts, strict=True)):
            listed |= set(self._local_node.host.endpoints())
        unlisted = {node.number for node in nodes if listed.isdisjoint(node.endpoints())}
        # Only these can be the applicant's predecessor, so an unreachable server does not delay other enrolments.
        namesakes = {node.number for node in nodes if node.name == application.name}
        suspects = (namesakes | unlisted.intersection(config.servers.all)) - {own_number}
        silent = [number for number in suspects if number not in online or not await is_reachable(bus, number)]
        namesake = next((node for node in nodes if node.number in namesakes.intersection(silent)), None)
        former, _ = await read_value(bus, FORMER_NAMES_PREFIX + escape_key_part(application.name))
        grants = await replacement.read_successors(bus, replacement.GRANTS_PREFIX)
        return policy.MemberFacts(
            nodes=nodes,
            online=online,
            excluded=excluded,
            listed=not listed.isdisjoint(application.endpoints),
            servers=len(servers),
            registry_servers=config.servers.all,
            unlisted=unlisted,
            silent=silent,
            lists_itself=intent.server,
            renamed=former["number"] if former else None,
            reserved=namesake if namesake and await replacement.is_name_reserved(bus, namesake) else None,
            granted=next((node for node in nodes if _as_successor(application, node.definition_id) in grants), None),
        )

    async def _remove_server(self, old: NodeDefinition) -> None:
        """Remove a wiped host from the registry servers. The define has verified that its disk is empty."""
        reach_step("e5", self._local_node)
        registry = call_registry(self._local_node.bus, timeout=SERVER_CHANGE_TIMEOUT_SECONDS)
        await registry.undefine_server(server=old.number)
        details = {"number": old.number, "reason": "its host is enrolling with an empty state directory"}
        await self._local_node.audit("enrolment", "registry_undefine_server", "done", None, **details)

    @verb(Role.ADMIN)
    async def node_readmit(self, request: Request, *, name: str) -> ReadmittedNode:
        """Allow a node that was undefined under this name to enrol again."""
        async with self._rpc.audited(request, "node_readmit", name=name):
            self._rpc.require_online("readmit a node")
            bus = self._local_node.bus
            entries = await read_prefix(bus, exclusions.EXCLUDED_PREFIX)
            keys = [item.key for item in entries if item.value["name"] == name]
            if not keys:
                names = sorted({item.value["name"] for item in entries})
                hint = f"excluded nodes: {', '.join(names[:20])}" if names else "no node is excluded"
                raise NotFound(f"no undefined node named {name!r} is excluded", hint)
            for key in keys:
                await call_registry(bus, timeout=WRITE_TIMEOUT_SECONDS).txn(then=(Operation("delete", key),))
            return ReadmittedNode(name)


def _as_successor(application: Application, predecessor: str) -> replacement.Successor:
    # The order of the endpoints depends on the network over which the host has applied.
    return replacement.Successor(predecessor, application.id, application.key, tuple(sorted(application.endpoints)))
