"""The parts that carry calls, and what becomes of the calls when providers, links and time pass. Pure: no I/O."""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from covey.bus import codec
from covey.bus.capture.traffic_classes import TrafficClasses
from covey.bus.messages import (
    CANCEL,
    CANCEL_METHOD,
    Envelope,
    Hello,
    Kind,
    NodeInfo,
    Peer,
    WorkerOptions,
    count_one_way,
)
from covey.bus.peers.endpoints import (
    Connection,
    Endpoint,
    LinkKey,
    LocalClient,
    Output,
    Pending,
    broker_message,
    node_of,
)
from covey.bus.server.grants import Grants
from covey.errors import (
    Cancelled,
    ServiceDied,
    Unreachable,
    not_run,
)

from .directory import Directory
from .failures import Failures
from .jobs import JobKey
from .latencies import Latencies
from .pending import PendingRequests
from .requests import Requests
from .responses import Responses
from .responsiveness import Responsiveness


class Exchange:
    """Messages go straight to `requests` and `responses`. This class keeps their state in step with everything else."""

    def __init__(self, counters: Counter[str], directory: Directory, grants: Grants) -> None:
        self.clock: Callable[[], float] = lambda: 0.0
        """Returns the monotonic time, for the inputs that do not carry it."""
        self.pending = PendingRequests()
        self.latencies = Latencies(directory.is_provided)
        self.failures = Failures(counters, directory, self.pending, self.latencies)
        self.requests = Requests(counters, directory, self.pending, self.failures, grants)
        self.traffic_classes = TrafficClasses(directory.is_reserved_topic)
        self.responses = Responses(
            counters, self.pending, self.requests, self.failures, self.latencies, self.traffic_classes
        )
        self.locator = self.requests.locator
        self.pools = self.requests.pools
        self.responsiveness = Responsiveness()
        self._counters = counters
        self._directory = directory

    def set_services(self, client: LocalClient, hello: Hello, now: float) -> list[Output]:
        """Replace the services of a client by those in its hello."""
        if not (hello.services or client.services or client.is_draining):
            return []
        options = hello.workers or {}
        workers = {name: options.get(name, WorkerOptions()) for name in hello.shared or () if name in hello.services}
        outputs = self.pools.set_workers(client, workers, hello.draining or (), now)
        client.is_draining = bool(hello.draining)
        client.cancellable = bool(hello.cancellable)
        return outputs + self._update_providers(client, hello.services, tuple(workers), now)

    def _update_providers(
        self, client: LocalClient, services: tuple[str, ...], shared: tuple[str, ...], now: float
    ) -> list[Output]:
        for service in client.services:
            if self.pools.has_workers(service):
                self._directory.services[service] = self.pools.by_service[service].workers[0].client
            else:
                self._directory.services.pop(service, None)
        client.services = services
        client.shared = shared
        client.served = True
        self._directory.services |= dict.fromkeys(services, client)
        self._directory.forget_routes()
        return self.pools.dispatch_all(now)

    def configure(self, node: NodeInfo, peers: dict[int, Peer]) -> None:
        """Apply a new node identity and peer table."""
        # A node number means another node in another cluster, so a change of cluster resets all capacities.
        remaining = peers.keys() if node.cluster_id == self._directory.node.cluster_id else set()
        for number in self._directory.peers.keys() - remaining:
            self.pools.set_capacities(number, {})
        self._directory.configure(node, peers)
        self.locator.reset(sorted(peers.keys() - {node.number}), self._directory.node_names)

    def remove_endpoint(self, endpoint: Endpoint) -> list[Output]:
        """Drop the calls from a closed connection, and fail the requests to it."""
        outputs: list[Output] = []
        endpoint.is_closed = True
        if isinstance(endpoint, LocalClient):
            if unfinished := self.pools.remove_client(endpoint):
                services = ", ".join(endpoint.shared) or endpoint.name
                self.failures.record_lost_sends(unfinished, endpoint.role, services, "the worker disconnected")
            for pending in self.pending.remove_client(endpoint):
                self._record_missed_call(pending)
            if not endpoint.served:
                return []  # It cannot have pending requests. Skipping the search keeps a mass disconnect cheap.
            outputs = self._update_providers(endpoint, (), (), self.clock())
        else:
            for source, number in self.pending.select(lambda pending: pending.origin is endpoint):
                self.pending.pop(source, number)
        unanswered = self.pending.select(lambda pending: pending.target == endpoint.connection)
        return outputs + self.failures.fail(unanswered, self._make_death_error)

    def _make_death_error(self, pending: Pending) -> ServiceDied:
        address = self._directory.node_names.address(pending.destination)
        hint = "the request may have taken effect; check before retrying"
        return ServiceDied(f"{address} died before it responded to '{pending.topic}'", hint)

    def link_down(self, key: LinkKey, reason: str, reached: bool, unsent: Sequence[JobKey]) -> list[Output]:
        """Fail the requests on a broken link. `reached`: the peer may have received them, except the `unsent` ones."""
        hint = "`covey liveness status` shows the live nodes"
        if isinstance(key, str):
            hint = "check the address, and that a daemon was started with it"
        self.locator.node_down(node_of(key))
        connection = Connection("link", key)
        self.pools.handle_failed_sends(connection, unsent, reached=False)
        self.pools.handle_failed_sends(connection, None, reached)
        if (node := node_of(key)) is not None:
            self.pools.set_capacities(node, {})
        details = {} if node is None else {"node": node}

        def make_error(pending: Pending, may_have_run: bool) -> Unreachable:
            message = f"{self._directory.node_names.address(pending.destination)} cannot be reached: {reason}"
            if not may_have_run:
                return not_run(Unreachable(message, hint, **details))
            return Unreachable(message, f"the request may have taken effect, check before retrying; {hint}", **details)

        requests = self.pending.select(lambda pending: pending.target == connection)
        in_doubt = set(requests).difference(unsent) if reached else set()
        outputs = self.failures.fail(
            (request for request in requests if request in in_doubt), partial(make_error, may_have_run=True)
        )
        outputs += self.failures.fail(
            (request for request in requests if request not in in_doubt), partial(make_error, may_have_run=False)
        )
        return outputs + self.pools.dispatch_all(self.clock())

    def record_held_sends_as_lost(self) -> None:
        """Report the one-way requests for which this broker is still responsible, because it stops."""
        reason = "the broker has stopped"
        for job in self.pools.waiting_jobs():
            if not job.envelope.ids:
                self.failures.record_lost_sends(1, job.role, job.envelope.topic, reason)
        for key, (_, node) in self.pools.remote_jobs.items():
            job = node.active[key]
            if not job.envelope.ids:  # Its node may yet decline it, or not have received it.
                self.failures.record_lost_sends(1, job.role, job.envelope.topic, f"{reason} before a receipt arrived")
        for request in self.locator.waiting_requests():
            envelope = request.envelope
            self.failures.record_lost_sends(count_one_way(envelope), request.origin.role, envelope.topic, reason)

    def busy_links(self) -> set[LinkKey]:
        """Return the links with requests in flight."""
        targets = {pending.target for table in self.pending.by_source.values() for pending in table.values()}
        targets |= {node.link for _, node in self.pools.remote_jobs.values() if node.link}
        return {target.key for target in targets if target.port == "link"}

    def sweep(self, now: float) -> list[Output]:
        """Drop requests that have timed out, which their callers report themselves, and retry those that wait."""
        for source, number in self.pending.select(lambda entry: entry.expires_at < now):
            pending = self.pending.pop(source, number)
            self.failures.record_expired(source, (number,), pending.topic, pending.causes, pending.route)
            self._record_missed_call(pending)
        for job in self.pools.expire(now):
            request = job.envelope
            self.failures.record_expired(job.source, request.ids, request.topic, request.causes, job.origin.route)
        self.latencies.sweep(now)
        self.responses.sweep(now)
        outputs = self.locator.sweep(now)
        if any(pool.balanced_queue for pool in self.pools.by_service.values()):
            outputs += self.locator.survey(now)
        return outputs + self.pools.dispatch_all(now)

    def cancel(self, source: str, number: int) -> list[Output]:
        """Drop a call that is still waiting, or tell its provider that the caller has given up."""
        if job := self.pools.cancel((source, number)):
            error = not_run(Cancelled("the caller cancelled the request before it started"))
            return self.failures.make_error(
                job.origin, (number,), source, job.envelope.topic, job.envelope.causes, error
            )
        pending = self.pending.find(source, number)
        if pending is None:
            self.locator.cancel((source, number), self.clock())
            return []
        target, node = pending.target, node_of(pending.target.key) if pending.target.port == "link" else None
        if node is not None:
            envelope = Envelope(
                Kind.REQUEST, (), source, f"bus@{node}", CANCEL_METHOD, cluster=self._directory.node.cluster_id
            )
            return broker_message(Endpoint(target), envelope, codec.encode({"id": number}))
        provider = self._directory.clients.get(target.key) if target.port == "local" else None
        if provider and provider.cancellable:
            return broker_message(provider, Envelope(Kind.CONTROL, (number,), source, topic=CANCEL))
        return []

    def _record_missed_call(self, pending: Pending) -> None:
        """Tell `responsiveness` that a caller has given up on a call, if the call's provider is a local client."""
        if pending.target.port == "local" and (provider := self._directory.clients.get(pending.target.key)):
            self.responsiveness.record_missed_call(provider)
