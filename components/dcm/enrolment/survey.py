"""Collects what one round of enrolment decides on: the listed servers, the members that were heard, and etcd."""

import asyncio
from collections.abc import Sequence

from covey.bus.threads import run_detached
from covey.components.dcm.membership.stored_clusters import advice, describe, was_served_by
from covey.components.dcm.network.resolver import lookup_host
from covey.components.dcm.node.state import LocalNode
from covey.components.dcm.settings import BOOTSTRAP_LISTEN_SECONDS, HELLO_GRACE_SECONDS, MAX_HELLO_ADDRESSES
from covey.components.registry.administration import stored_clusters, uses_etcd
from covey.components.system.host_addresses import interface_ips
from covey.config.cluster import ClusterSection, Server
from covey.errors import CoveyError

from .datagrams import Contact, HelloListener, contact_server
from .heard import HeardMembers
from .local_state import LocalState
from .machine import LOCALHOST, UNRESOLVED, ServerProbe, Surveyed, merge_probes

Responses = dict[Server, Contact | str]
"""The contact or the problem at each address."""


class Surveyor:
    """Performs the `Survey` action. `contacts` has the nodes that responded to the latest one, by instance."""

    def __init__(self, local_node: LocalNode, state: LocalState, listener: HelloListener) -> None:
        self._local_node = local_node
        self._state = state
        self._listener = listener
        self._now = asyncio.get_running_loop().time
        self.contacts: dict[str, Contact] = {}
        self.heard = HeardMembers()
        self._first_greeted_at: float | None = None

    def note_greeting(self) -> None:
        """Take note that another node has reached this one, and has proved the secret."""
        if self._first_greeted_at is None:
            self._first_greeted_at = self._now()

    async def survey(self, section: ClusterSection, instance: str) -> Surveyed:
        """Ask all addresses at once. Raises SecretFileError unless this node is a member, which needs no secret."""
        if section.is_standalone:
            stored, abandoned = await self._check_etcd(section.name)
            return Surveyed((), stored=stored, abandoned=abandoned)
        defined = bool(self._state.snapshot(section).defined)
        secrets = self._state.readable_secrets() if defined else self._state.load_secrets()
        servers = section.endpoints(self._local_node.port)
        located = dict(zip(servers, await asyncio.gather(*map(self._locate, servers)), strict=True))
        listed = {Server(host, server.port) for server, (_, hosts) in located.items() for host in hosts}
        announcers = {member.server for member in self.heard.current(self._now()) if member.proved and not defined}
        responses = await self._contact_all(listed | announcers, secrets, section.name)
        probes: list[ServerProbe] = []
        for server, (own, hosts) in located.items():
            by_address = [_to_probe(server, host, responses[Server(host, server.port)], instance) for host in hosts]
            if own:
                by_address.append(ServerProbe(str(server), own=True))
            problem = LOCALHOST if self._state.local_host().is_ambiguous(server) else UNRESOLVED
            probes += merge_probes(by_address or [ServerProbe(str(server), problem=problem)])
        if defined:
            return Surveyed(tuple(probes))
        # etcd matters only to a bootstrap, so it is not contacted when none is possible.
        may_bootstrap = any(probe.own for probe in probes) and not any(p.status and p.status.holds for p in probes)
        stored, abandoned = await self._check_etcd(section.name) if may_bootstrap else ("", False)
        seconds_listening = self._listener.seconds_listening()
        needs_witness = self._needs_witness(section)
        if needs_witness and self._first_greeted_at is not None:
            seconds_listening = min(seconds_listening, self._now() - self._first_greeted_at)
        return Surveyed(
            tuple(probes),
            self._heard_probes(responses, instance),
            listened=seconds_listening >= BOOTSTRAP_LISTEN_SECONDS,
            stored=stored,
            abandoned=abandoned,
            alone=needs_witness and self._first_greeted_at is None,
        )

    def _needs_witness(self, section: ClusterSection) -> bool:
        """Return whether only a greeting from another node can show that this server's network works.

        Without one, a wiped server that is cut off from the members could not tell its start from the first.
        """
        is_only_server = len(section.servers) == 1
        etcd_knows_cluster = uses_etcd(self._local_node.settings.sections.get("registry"))
        return is_only_server and not etcd_knows_cluster and not self._state.local_host().is_on_loopback

    async def _locate(self, server: Server) -> tuple[bool, list[str]]:
        """Return whether an entry leads to this node, and the addresses at which it may lead to another."""
        hosts, local_host = await lookup_host(server.host), self._state.local_host()
        if local_host.is_ambiguous(server):
            return False, []
        if not local_host.is_server(server, hosts):
            return False, hosts[:MAX_HELLO_ADDRESSES]
        return True, local_host.foreign_addresses(hosts, await asyncio.to_thread(interface_ips))[:MAX_HELLO_ADDRESSES]

    async def _contact_all(self, targets: set[Server], secrets: Sequence[str], name: str) -> Responses:
        self.contacts = {}
        tasks = {target: asyncio.ensure_future(self._contact(target, secrets)) for target in targets}
        try:
            for completed in asyncio.as_completed(tasks.values()):
                response = await completed
                if isinstance(response, Contact) and response.status.cluster_id and response.status.name == name:
                    # One member is enough, so wait only briefly for the other servers.
                    await asyncio.wait(tasks.values(), timeout=HELLO_GRACE_SECONDS)
                    break
            return {target: task.result() if task.done() else "has not answered yet" for target, task in tasks.items()}
        finally:
            for task in tasks.values():
                task.cancel()

    async def _contact(self, target: Server, secrets: Sequence[str]) -> Contact | str:
        if not secrets:
            return "was not asked"
        source = self._state.local_host().source_for(target.host)
        # A node listens for datagrams on its peer port + 1, the number of its join port.
        response = await contact_server(target.host, target.port + 1, source, self._local_node.key, secrets)
        if isinstance(response, Contact):
            # A node has a key exactly if it is in mode curve.
            if bool(response.status.key) != self._local_node.curve:
                return "has a different `security.mode`"
            self.contacts.setdefault(response.status.instance, response)
            self.heard.record_response(target, response.status, self._now())
        return response

    def _heard_probes(self, responses: Responses, instance: str) -> tuple[ServerProbe, ...]:
        """Return a probe for every member heard so far, including one that was first heard during this survey."""
        probes = []
        for member in self.heard.current(self._now()):
            response = responses.get(member.server, "has not answered yet")
            response = response if member.proved else "does not prove this node's secret"
            probes.append(_to_probe(member.server, member.server.host, response, instance))
        return tuple(probes)

    async def _check_etcd(self, name: str) -> tuple[str, bool]:
        """Return why etcd forbids a bootstrap, if it does, and whether that is a cluster with no running server.

        A cluster may have been renamed, so one that has lost this host as a server counts under any name.
        """
        local_node = self._local_node
        try:
            clusters = await run_detached(
                lambda: stored_clusters(local_node.settings.sections.get("registry")), "survey"
            )
        except CoveyError as error:
            return str(error), False
        original = await asyncio.to_thread(local_node.host.read_original_id) if clusters else None
        for cluster in sorted(clusters, key=lambda cluster: not cluster.running):
            served = was_served_by(cluster, original or "", local_node.key, local_node.host.endpoints())
            if cluster.id not in local_node.clusters.defined() and (
                cluster.name == name or (served and not cluster.running)
            ):
                return f"{describe(cluster)}; {advice(cluster)}", not cluster.running
        return "", False


def _to_probe(server: Server, address: str, response: Contact | str, instance: str) -> ServerProbe:
    if isinstance(response, str):
        return ServerProbe(str(server), problem=response, address=address)
    # This node answered its own `Hello`, at an address that it did not recognise as its own.
    if response.status.instance == instance:
        return ServerProbe(str(server), own=True)
    return ServerProbe(str(server), status=response.status, address=address)
