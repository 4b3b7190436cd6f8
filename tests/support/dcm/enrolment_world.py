"""Enrolment in virtual time, with lost messages, crashes and wiped disks. Checks INV-40 to INV-44.

The applicant, the proofs, the admission policy, the define's decision and the registry transactions are production
code. Each activity is a generator, and each `yield` is a point at which its host can crash. A define is reduced to its
durable steps (`define_world.py` runs its messages), and Raft to a set of voters of which a majority must be up.
"""

import heapq
import itertools
import random
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any

from covey.components.dcm import node_transactions
from covey.components.dcm.definitions import NodeDefinition, ServerList
from covey.components.dcm.enrolment import machine, messages, policy
from covey.components.dcm.enrolment.machine import Applicant, LocalSnapshot, ServerProbe
from covey.components.dcm.enrolment.messages import Application, Greeting
from covey.components.dcm.join_token import Token
from covey.components.dcm.membership import exclusions
from covey.components.dcm.membership.define_validation import DefineRequest, RegistryState, validate_define
from covey.components.dcm.messages import Prepared
from covey.errors import Busy, CoveyError, EnrolmentRefused, NoQuorum, Refused, Timeout

from .define_world import Registry

Activity = Generator[float, None, Any]
SECRET = "the shared secret"
SERVERS = ("db1", "db2", "db3")


@dataclass(eq=False)
class Cluster:
    id: str
    registry: Registry
    voters: set[int]
    learners: set[int] = field(default_factory=set)

    def nodes(self) -> list[NodeDefinition]:
        return [entry.definition for entry in self.registry.nodes()]


@dataclass
class Disk:
    key: str
    id: str
    cluster: Cluster | None = None
    node: NodeDefinition | None = None
    pending: tuple[Cluster, str] | None = None
    recorded: str = ""
    promoted: str = ""
    replica: bool = False


@dataclass(eq=False)
class Host:
    name: str
    address: str
    disk: Disk
    secret: str = SECRET
    applicant: Applicant | None = None  # None: the daemon is not running
    expected: Token | None = None
    query_at: float = 0.0
    servers: tuple[str, ...] = SERVERS  # the list in its file

    @property
    def is_standalone(self) -> bool:
        return self.servers == ("localhost",)

    @property
    def endpoint(self) -> str:
        return f"{self.address}:7400"


class World:
    """Three listed servers and two other hosts. `faults` maps the number of a step to `crash` or `wipe`."""

    def __init__(self, seed: int = 0, loss: float = 0.0, faults: dict[int, str] | None = None) -> None:
        self.random = random.Random(seed)
        self.loss, self.faults = loss, faults or {}
        self.now, self.steps = 0.0, 0
        self.reached: set[str] = set()
        self.clusters: list[Cluster] = []
        self.hosts: list[Host] = []
        self.undefined: set[Host] = set()
        self.demoted: set[str] = set()  # definitions that an administrator took off the server list
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self.named = {name: self.add(name) for name in (*SERVERS, "web1", "web2")}

    def add(self, name: str) -> Host:
        self.hosts.append(Host(name, f"10.0.0.{len(self.hosts) + 1}", self._empty_disk()))
        return self.hosts[-1]

    def _empty_disk(self) -> Disk:
        return Disk(self._hex(32), self._hex(16))

    def _hex(self, size: int) -> str:
        return self.random.randbytes(size).hex()

    # --- time and faults ----------------------------------------------------------------------------------------

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._agenda, (self.now + seconds, next(self._order), action))

    def run(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        end = self.now + seconds
        while self._agenda and self._agenda[0][0] <= end and not until():
            self.now, _, action = heapq.heappop(self._agenda)
            action()

    def start_all(self, within: float = 0.5) -> None:
        for host in self.hosts:
            self.after(self.random.uniform(0, within), lambda host=host: self.start(host))

    def start(self, host: Host) -> None:
        if host.applicant is None:
            host.applicant, host.query_at = Applicant(self._hex(16)), self.now
            self._spawn(host, self._enrol(host), crashable=True)
            self._spawn(host, self._lifecycle(host), crashable=False)

    def stop(self, host: Host, wipe: bool = False) -> None:
        host.applicant = host.expected = None
        if wipe:
            host.disk = self._empty_disk()

    def _spawn(self, host: Host, activity: Activity, crashable: bool) -> None:
        run = host.applicant

        def resume() -> None:
            if host.applicant is not run:
                return
            self.steps += crashable
            if crashable and (fault := self.faults.get(self.steps)):
                self.stop(host, wipe=fault == "wipe")
                self.after(self.random.uniform(0.1, 2), lambda: self.start(host))
            elif (seconds := next(activity, None)) is not None:
                self.after(seconds, resume)
                self.check()

        self.after(0, resume)

    def _latency(self) -> float:
        return self.random.uniform(0.001, 0.03)

    def _lost(self) -> bool:
        return self.random.random() < self.loss

    # --- the registry -------------------------------------------------------------------------------------------

    def members(self, cluster: Cluster) -> list[Host]:
        """Return the hosts, running or not, whose disks hold a current definition."""
        nodes = cluster.nodes()
        return [host for host in self.hosts if host.disk.cluster is cluster and host.disk.node in nodes]

    def online(self, cluster: Cluster | None) -> dict[int, Host]:
        if cluster is None:
            return {}
        up = {host.disk.node.number: host for host in self.members(cluster) if host.applicant and host.disk.node}
        return up if 2 * len(cluster.voters & up.keys()) > len(cluster.voters) else {}

    def _registry(self, cluster: Cluster) -> Registry:
        if not self.online(cluster):
            raise NoQuorum("no majority")
        return cluster.registry

    def _lifecycle(self, host: Host) -> Activity:
        """What a daemon does besides enrolment: resolve a define, complete an undefine, and catch up as a learner."""
        while True:
            disk = host.disk
            if disk.pending and self.now >= host.query_at and self.online(disk.pending[0]):
                cluster, definition_id = disk.pending
                replica = cluster.registry.resolve(definition_id)
                disk.pending = None
                if replica:
                    disk.cluster, disk.node = cluster, replica.node
            elif disk.cluster and disk.node and self.online(disk.cluster):
                if disk.cluster.registry.definition_state(disk.node.definition_id) == "gone":
                    disk.cluster, disk.node, disk.replica = None, None, False
                elif disk.node.number in disk.cluster.learners:
                    disk.replica = True
                    disk.cluster.learners.remove(disk.node.number)
                    disk.cluster.voters.add(disk.node.number)
            yield 0.5

    # --- the applicant ------------------------------------------------------------------------------------------

    def local(self, host: Host) -> LocalSnapshot:
        disk = host.disk
        cluster, node = disk.cluster, disk.node
        return LocalSnapshot(
            "prod",
            defined=cluster.id if cluster else "",
            recorded=disk.recorded,
            pending=disk.pending is not None,
            online=host in self.online(cluster).values(),
            server=bool(cluster and node and node.number in cluster.voters | cluster.learners),
            promoted=bool(node and disk.promoted == node.definition_id),
            standalone=host.is_standalone,
        )

    def _enrol(self, host: Host) -> Activity:
        input: machine.Input = machine.Woken()
        while host.applicant:
            *effects, action = host.applicant.step(self.local(host), input)
            self.reached |= {effect.step for effect in effects if isinstance(effect, machine.StepReached)}
            yield action.seconds if isinstance(action, machine.Sleep) else self._latency()
            try:
                input = yield from self._perform(host, action)
            except CoveyError as error:
                input = machine.Finished(error)

    def _perform(self, host: Host, action: Any) -> Activity:
        disk = host.disk
        if isinstance(action, machine.Sleep):
            return machine.Woken()
        if isinstance(action, machine.Survey) and host.is_standalone:
            return machine.Surveyed(())
        if isinstance(action, machine.Survey):
            probes = tuple(self._probe_server(host, name) for name in host.servers)
            hears = host.name in SERVERS and not disk.node
            announcers = [name for name, other in self.named.items() if hears and other.applicant and other.disk.node]
            heard = tuple(self._probe_server(host, name) for name in announcers if name not in host.servers)
            yield self._latency()
            return machine.Surveyed(probes, heard)
        if isinstance(action, machine.Bootstrap):
            self._bootstrap(host)
        elif isinstance(action, machine.Record):
            disk.recorded = action.cluster_id
            disk.promoted = disk.node.definition_id if action.promoted and disk.node else ""
        elif isinstance(action, machine.Apply):
            yield from self._apply(host, action)
        elif disk.cluster and disk.node:
            self._registry(disk.cluster)
            assert disk.node.definition_id not in self.demoted, "INV-42: a removed server has promoted itself"
            disk.cluster.learners |= {disk.node.number} - disk.cluster.voters
        yield self._latency()
        return machine.Finished()

    def _probe_server(self, host: Host, name: str) -> ServerProbe:
        server = self.named[name]
        if host.name == name:
            return ServerProbe(name, own=True)
        if server.applicant is None or server.is_standalone or self._lost():
            return ServerProbe(name, problem="does not answer")
        hello = messages.make_hello([host.secret], host.disk.key, self.random.randbytes(16))
        response = messages.respond_to_hello(
            [server.secret], hello, server.applicant.status(self.local(server), server.disk.key)
        )
        if isinstance(response, Greeting) and messages.verify_greeting([host.secret], hello, response):
            return ServerProbe(name, status=response.status)
        return ServerProbe(name, problem="refused the secret")

    def _bootstrap(self, host: Host) -> None:
        holders = [other.name for other in self.hosts if other.disk.cluster or other.disk.pending]
        if host.is_standalone:  # It shares its new cluster with nobody.
            holders = [name for name in holders if name == host.name]
        assert not holders, f"INV-40: {host.name} bootstraps a second cluster; {holders} have the first"
        assert host not in self.undefined, f"INV-42: {host.name} bootstraps after its cluster was undefined"
        disk = host.disk
        disk.node = NodeDefinition(1, host.name, disk.id, self._hex(16), (f"{host.address}/24",), 7400, disk.key)
        disk.cluster, disk.replica = Cluster(self._hex(16), Registry(disk.node), {1}), True
        self.clusters.append(disk.cluster)

    def _apply(self, host: Host, action: machine.Apply) -> Activity:
        disk, status, server = host.disk, action.status, self.named[action.server]
        nonce = self.random.randbytes(16)
        application = Application(status.cluster_id, status.key, disk.key, nonce, disk.id, host.name, (host.endpoint,))
        results: list[CoveyError | None] = []

        def sponsor() -> Activity:
            try:
                yield from self._sponsor(server, host, application, messages.sign_application(host.secret, application))
                results.append(None)
            except CoveyError as error:
                results.append(error)

        host.expected = messages.derive_token(host.secret, application)
        if server.applicant and not self._lost():
            self._spawn(server, sponsor(), crashable=True)
        for pause in (0.1, 0.2, 0.4, 3.0):
            if not results:
                yield pause
        host.expected = None
        if not results or self._lost():
            raise Timeout("no response")
        if results[0]:
            raise results[0]

    # --- the member ---------------------------------------------------------------------------------------------

    def _sponsor(self, server: Host, host: Host, application: Application, proof: bytes) -> Activity:
        cluster, secret = server.disk.cluster, messages.verify_application([server.secret], application, proof)
        if secret is None or server.is_standalone or application.server_key != server.disk.key:
            raise EnrolmentRefused("wrong secret")
        if cluster is None or cluster.id != application.cluster_id:
            raise Busy("not online")
        self.reached.add("e4")
        stored = self._registry(cluster).data
        keys = exclusions.exclusion_keys(application.name, application.id, application.key)
        excluded = next((stored[key][0]["name"] for key in keys if key in stored), "")
        listed = host in [self.named[name] for name in SERVERS]
        old = policy.definition_to_replace(
            application, policy.MemberFacts(cluster.nodes(), self.online(cluster), excluded, listed, 3)
        )
        token, replaces = messages.derive_token(secret, application), old.definition_id if old else ""
        request = DefineRequest(host.endpoint, old.number if old else None, None, application.id, token, True, replaces)
        try:
            yield from self._define(cluster, host, request)
        except Refused as error:
            if old is None or error.details.get("server") != old.number:
                raise
            self.reached.add("e5")
            yield self._latency()
            self._registry(cluster)
            cluster.voters.discard(old.number)
            cluster.learners.discard(old.number)
            raise Busy("the old server was removed") from None

    def _define(self, cluster: Cluster, host: Host, request: DefineRequest) -> Activity:
        assert request.token is not None
        definition_id, token = self._hex(16), request.token
        yield self._latency()
        _, begun = self._registry(cluster).txn(node_transactions.begin_define(definition_id, token.key))
        yield self._latency()
        disk, run, pending = host.disk, host.applicant, (cluster, definition_id)
        try:
            if host.expected != token or disk.pending or disk.node or self._lost():
                raise Timeout("the new node does not accept the define")
            disk.pending, host.query_at = pending, self.now + 30
            yield self._latency()
            prepared = Prepared("", disk.id, host.name, (f"{host.address}/24",), 7400, disk.key)
            servers = ServerList(tuple(cluster.voters), learners=tuple(cluster.learners))
            registry_state = RegistryState(self._registry(cluster).nodes(), frozenset(self.online(cluster)), servers)
            decision = validate_define(request, prepared, registry_state, definition_id)
            yield self._latency()
            transaction = node_transactions.define(decision.node, decision.erase, begun, token.id)
            before = set(self.members(cluster))
            if not self._registry(cluster).txn(exclusions.unless_excluded(transaction, decision.node))[0]:
                raise Busy("a concurrent change")
            assert host.secret == SECRET, f"INV-43: {host.name} is defined without the secret"
            assert before <= set(self.members(cluster)), f"INV-43: {host.name} has erased another host's definition"
            assert host not in self.undefined, f"INV-42: {host.name} has enrolled after it was undefined"
            yield self._latency()
            if host.applicant is not run or disk.pending != pending:
                raise Timeout("the new node has restarted")
            disk.cluster, disk.node, disk.pending = cluster, decision.node, None
            yield self._latency()
            if self._lost():
                raise Timeout("its confirmation was lost")
        except CoveyError:
            if self.online(cluster) and not self._serves(cluster, definition_id):
                cluster.registry.undo(definition_id, token.id)
                if host.applicant is run and disk.pending == pending and not self._lost():
                    disk.pending = None
            raise

    @staticmethod
    def _serves(cluster: Cluster, definition_id: str) -> bool:
        entry = cluster.registry.entry(definition_id)
        return entry is not None and entry.definition.number in cluster.voters | cluster.learners

    # --- the administrator --------------------------------------------------------------------------------------

    def undefine(self, host: Host) -> None:
        assert host.disk.cluster and host.disk.node
        registry = host.disk.cluster.registry
        entry = registry.entry(host.disk.node.definition_id)
        assert entry and registry.txn(exclusions.undefine_and_exclude(entry))[0]
        self.undefined.add(host)

    def readmit(self, host: Host) -> None:
        stored = self.clusters[-1].registry.data
        for key in [key for key in stored if key.startswith(exclusions.EXCLUDED_PREFIX)]:
            if stored[key][0]["name"] == host.name:
                del stored[key]
        self.undefined.remove(host)

    def undefine_server(self, host: Host) -> None:
        assert host.disk.cluster and host.disk.node
        host.disk.cluster.voters.remove(host.disk.node.number)
        self.demoted.add(host.disk.node.definition_id)

    def undefine_cluster(self) -> None:
        for host in self.hosts:
            host.disk.cluster, host.disk.node, host.disk.replica = None, None, False
            self.undefined.add(host)

    # --- invariants ---------------------------------------------------------------------------------------------

    def check(self) -> None:
        for host in self.hosts:
            disk = host.disk
            if disk.cluster and disk.node and disk.node.number in disk.cluster.voters and not disk.replica:
                assert host not in self.members(disk.cluster), f"INV-41: {host.name} votes without a replica"

    def formed(self) -> bool:
        """Whether all five hosts are online, and exactly the listed ones vote and have recorded that."""
        servers = [self.named[name].disk for name in SERVERS]
        if not all(disk.node and disk.promoted == disk.node.definition_id for disk in servers):
            return False
        cluster = self.clusters[-1]
        all_online = set(self.online(cluster).values()) == set(self.named.values()) and len(cluster.nodes()) == 5
        return all_online and cluster.voters == {disk.node.number for disk in servers if disk.node}

    def settle(self) -> None:
        self.run(300, self.formed)
        waiting = {host.name: host.applicant and host.applicant.waiting_for for host in self.hosts}
        assert self.formed(), f"INV-44: the cluster has not formed: {waiting}"
        self.clusters[-1].registry.check()
