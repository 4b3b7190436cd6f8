"""Assignment of requests to the workers of shared services, by free capacity. Pure: no I/O.

A *worker* is a local client that serves a shared name. A request occupies one of the worker's *slots* until the worker
responds. Requests for which there is no free slot wait in this broker's queue, oldest first. If none waits,
a batch of calls is divided among the free slots, and each worker gets its share in one message.

A *balanced* request is addressed to `service@any`, and the service's workers accept requests from the whole cluster.
The caller's broker knows another node's capacity, but not how many slots other brokers have filled there. So:

1. The broker *offers* the request to that node.
2. A node without a free slot declines the offer. No handler has seen the request, so the broker queues it again.
3. When a slot becomes free, that node reserves the slot and *invites* the broker.
4. The broker offers its oldest balanced request. If it has none, it *passes*, which releases the slot.

A node declines with the error `bus.no_service` and the detail `busy`. The control messages `invite` and `pass` have
the service as their destination. Capacities are read from `pools` in `bus.status`, and sent with `bus.set_capacities`.

A request thus waits only on its caller's node, for whichever worker is free first. There are two special cases:

- A node whose last worker *drains* (finishes its work before leaving) reports a capacity of 0. The node keeps inviting
  each broker that has made offers, until that broker passes. Such a broker keeps the requests that were already waiting
  for the draining worker, unless it knows a worker that is not draining. New requests do not wait for a draining node.
- An unresponsive worker (see `responsiveness.py`) counts as having no free slot, so its node declines offers. The
  worker gets a request only if there is no responsive worker, busy or free, that could take the request.
"""

import itertools
import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import msgspec
from covey.bus import codec
from covey.bus.messages import (
    ANY_NODE,
    FIRST_RECEIPT_ID,
    INVITE,
    MAX_CONCURRENT_REQUESTS,
    MAX_NAME_LENGTH,
    PASS,
    ROLE_SHARES,
    Envelope,
    Kind,
    Role,
    WorkerOptions,
)
from covey.bus.peers.endpoints import Connection, Endpoint, LocalClient, Output, broker_message
from covey.bus.server.interface import PoolStatus, WorkerStatus
from covey.errors import CoveyError, Malformed, NoService, Overloaded

from .directory import Directory
from .failures import Failures
from .jobs import JobKey, PoolJob
from .pending import PendingRequests

MAX_QUEUED_REQUESTS = 10_000
"""Requests that may wait for the workers of one service."""

MAX_HELD_BYTES = 64 * 1024 * 1024
"""Size of all requests that are waiting, or that are kept in case another node rejects them."""

INVITATION_WAIT_SECONDS = 5.0
"""How long a node that has promised an invitation gets no further offer. The promise ends with its connection."""

RESERVATION_SECONDS = 0.5
"""How long a slot stays reserved for an invited node that does not respond."""

DRAIN_RESERVATION_SECONDS = 2.0
"""The same for a draining worker. It is longer, because that node's requests may get no other chance."""

MAX_FAILED_SENDS = 2
"""How often a balanced request is sent elsewhere because its node could not be reached."""

_BUILTIN_METHODS = (".ping", ".describe")
"""These need no slot, because a client answers them even while its handlers are busy."""


@dataclass(eq=False, slots=True)
class Worker:
    """A local provider of a shared service. `active` has the expiry time of each request that it has not answered."""

    client: LocalClient
    options: WorkerOptions
    active: dict[JobKey, float] = field(default_factory=dict)
    requests: int = 0
    last_turn: int = 0

    @property
    def capacity(self) -> int:
        """The number of slots."""
        return self.options.concurrency or MAX_CONCURRENT_REQUESTS

    @property
    def is_unresponsive(self) -> bool:
        """Whether the worker has stopped answering the broker."""
        return self.client.is_unresponsive


@dataclass(eq=False, slots=True)
class RemoteNode:
    """The balanced workers of one service on another node. `active` has the requests that this broker sent there."""

    number: int
    capacity: int
    active: dict[JobKey, PoolJob] = field(default_factory=dict)
    link: Connection | None = None
    busy_until: float = 0.0
    last_turn: int = 0
    is_draining: bool = False
    """Whether it has no capacity, but still invites requests for its last worker."""
    is_unresponsive: bool = False
    """Whether it has declined the last offer because all of its workers are unresponsive."""


Target = Worker | RemoteNode


@dataclass(eq=False, slots=True)
class Pool:
    """The workers and the waiting requests of one service.

    `declined` has the peers that wait for an invitation, each with the turn at which it began to. `reserved` has the
    invited ones, each with the time at which its slot is released. `last_turn` is that of the queues here.
    `callers` has the peers that have made offers. A *turn* is a number from a counter, which orders the assignments and
    the waiting peers.
    """

    service: str
    workers: list[Worker] = field(default_factory=list)
    nodes: dict[int, RemoteNode] = field(default_factory=dict)
    local_queue: deque[PoolJob] = field(default_factory=deque)
    balanced_queue: deque[PoolJob] = field(default_factory=deque)
    draining: Worker | None = None
    """The last worker to leave. While there is no other, it takes the requests that cannot go elsewhere."""
    declined: dict[Endpoint, int] = field(default_factory=dict)
    reserved: dict[Endpoint, float] = field(default_factory=dict)
    callers: list[Endpoint] = field(default_factory=list)
    last_turn: int = 0

    @property
    def drains_callers(self) -> bool:
        """Whether a draining worker takes the requests that wait on other nodes."""
        return bool(self.draining and self.callers and not self.workers)

    @property
    def responsive_workers(self) -> list[Worker]:
        """The local workers that answer the broker."""
        return [worker for worker in self.workers if not worker.is_unresponsive]

    @property
    def offer_takers(self) -> list[Worker]:
        """The workers that may get another node's request."""
        return [self.draining] if self.draining and self.drains_callers else self.responsive_workers

    @property
    def has_free_slot(self) -> bool:
        """Whether the local workers have a slot that is neither occupied nor reserved."""
        return sum(max(worker.capacity - len(worker.active), 0) for worker in self.offer_takers) > len(self.reserved)

    @property
    def queued(self) -> int:
        """The number of waiting requests."""
        return len(self.local_queue) + len(self.balanced_queue)

    @property
    def balanced_capacity(self) -> int:
        """The slots of the local workers if any of them has opted in to balancing, or else 0."""
        is_balanced = any(worker.options.balanced for worker in self.workers)
        return sum(worker.capacity for worker in self.workers) if is_balanced else 0

    @property
    def available_nodes(self) -> list[RemoteNode]:
        """The other nodes that have workers."""
        return [node for node in self.nodes.values() if node.capacity]

    @property
    def stranded_queues(self) -> list[deque[PoolJob]]:
        """The queues with requests that no other node can take."""
        queues = [self.local_queue]
        awaits_invitation = self.draining is None and any(node.is_draining for node in self.nodes.values())
        if not (self.available_nodes or awaits_invitation):
            queues.append(self.balanced_queue)
        return [queue for queue in queues if queue]

    def may_offer_to(self, node: RemoteNode) -> bool:
        """Whether a node may get a balanced request. A draining one gets those that no other worker can take."""
        if node.is_draining:
            return not (self.workers or self.available_nodes)
        return node.capacity > 0

    def remove(self, worker: Worker) -> None:
        """Give no further request to a worker."""
        if worker in self.workers:
            self.workers.remove(worker)
        if self.draining is worker:
            self.draining = None

    def oldest_queue(self) -> deque[PoolJob]:
        """Return the queue whose first request has waited longest. One of them must not be empty."""
        return min(filter(None, (self.local_queue, self.balanced_queue)), key=lambda queue: queue[0].arrived_at)


class SendJob(Protocol):
    """Sends a request to `target`, or routes it anew. `receipt` is an id for a one-way request. May reject it."""

    def __call__(
        self, job: PoolJob, envelope: Envelope, now: float, target: Endpoint | None = None, receipt: int = 0
    ) -> list[Output]: ...


class Pools:
    """The pools of all shared services. `is_surveying(now)` tells that other nodes are about to report capacities."""

    def __init__(
        self,
        send_job: SendJob,
        directory: Directory,
        pending: PendingRequests,
        failures: Failures,
        is_surveying: Callable[[float], bool],
    ) -> None:
        self.by_service: dict[str, Pool] = {}
        self.remote_jobs: dict[JobKey, tuple[Pool, RemoteNode]] = {}
        self._send_job = send_job
        self._directory = directory
        self._pending = pending
        self._failures = failures
        self._is_surveying = is_surveying
        self._workers: dict[LocalClient, dict[str, Worker]] = {}
        self._held_calls: dict[JobKey, PoolJob] = {}
        self._held_bytes = 0
        self._turns = itertools.count(1)

    # --- workers and nodes ----------------------------------------------------------------------------------

    def set_workers(
        self, client: LocalClient, services: Mapping[str, WorkerOptions], draining: Container[str], now: float
    ) -> list[Output]:
        """Replace the shared services of a connected client. Call `dispatch_all` once the routes are up to date."""
        outputs: list[Output] = []
        workers = self._workers.setdefault(client, {})
        for service in workers.keys() - services.keys():
            pool, worker = self._pool(service), workers[service]
            was_draining = pool.draining is worker
            is_last = pool.workers == [worker] or was_draining
            pool.remove(worker)
            if service not in draining:
                del workers[service]
            if is_last and service in draining:
                pool.draining = worker
                if not was_draining:
                    self._recall_callers(pool)
            elif is_last and not client.is_draining:  # It expects all of its requests before the welcome.
                for job in self._take_stranded(pool):
                    outputs += self._assign_locally(job, worker, now)
        for service, options in services.items():
            if service not in workers:
                workers[service] = Worker(client, options)
            if workers[service] not in (pool := self._pool(service)).workers:
                pool.remove(workers[service])  # It may have been draining.
                pool.workers.append(workers[service])
            workers[service].options = options
        if not workers:
            del self._workers[client]
        return outputs

    def remove_client(self, client: LocalClient) -> int:
        """Drop the workers of a closed connection, and return how many one-way requests they had not finished."""
        unfinished = 0
        for service, worker in self._workers.pop(client, {}).items():
            self._pool(service).remove(worker)
            # An odd receipt was issued by another broker, which gets an error instead of this count.
            unfinished += sum(number >= FIRST_RECEIPT_ID and number % 2 == 0 for _, number in worker.active)
        return unfinished

    def set_capacities(self, number: int, capacities: Mapping[str, int]) -> None:
        """Record the capacity of each balanced service on another node. A capacity of 0 means that it drains."""
        for service in capacities:
            self._pool(service).nodes.setdefault(number, RemoteNode(number, 0))
        for service, pool in self.by_service.items():
            node, capacity = pool.nodes.get(number), max(capacities.get(service, 0), 0)
            if node is None:
                continue
            node.is_draining = capacities.get(service) == 0
            if node.capacity != capacity:
                node.capacity, node.busy_until = capacity, 0.0

    def waiting_jobs(self) -> list[PoolJob]:
        """Return the requests that wait here for a worker."""
        return [job for pool in self.by_service.values() for job in (*pool.local_queue, *pool.balanced_queue)]

    def capacities(self) -> dict[str, int]:
        """Return the capacity of each balanced service on this node, which is 0 while it drains."""
        pools = (pool for pool in self.by_service.values() if pool.balanced_capacity or pool.drains_callers)
        return {pool.service: pool.balanced_capacity for pool in pools}

    def awaited_services(self, client: LocalClient) -> tuple[str, ...]:
        """Return the draining services of a client for which other nodes may still have requests."""
        services = []
        for service, worker in self._workers.get(client, {}).items():
            pool = self._pool(service)
            peers_may_have_requests = pool.drains_callers and (pool.declined or pool.reserved)
            if pool.draining is worker and peers_may_have_requests:
                services.append(service)
        return tuple(services)

    def has_workers(self, service: str) -> bool:
        """Whether a service is shared on this node."""
        return service in self.by_service and bool(self.by_service[service].workers)

    def has_responsive_workers(self, service: str) -> bool:
        """Whether a service has a worker on this node that answers the broker."""
        return service in self.by_service and bool(self.by_service[service].responsive_workers)

    def is_balanced(self, service: str) -> bool:
        """Whether requests for `service@any` are balanced. The local workers decide, if there are any."""
        pool = self.by_service.get(service)
        return pool is not None and bool(pool.balanced_capacity if pool.workers else pool.available_nodes)

    def state(self) -> list[PoolStatus]:
        """Return the pools that have workers on this node, for `bus.status`."""
        return [
            PoolStatus(
                service=service,
                balanced=bool(pool.balanced_capacity) or pool.drains_callers,
                capacity=sum(worker.capacity for worker in pool.workers),
                queued=pool.queued,
                workers=[
                    WorkerStatus(
                        party=worker.client.name,
                        concurrency=worker.options.concurrency or None,
                        active=len(worker.active),
                        requests=worker.requests,
                    )
                    for worker in pool.workers
                ],
            )
            for service, pool in sorted(self.by_service.items())
            if pool.workers or pool.drains_callers
        ]

    # --- requests -------------------------------------------------------------------------------------------

    def submit(self, service: str, message: PoolJob, now: float, is_balanced: bool = False) -> list[Output]:
        """Assign a message's requests, or queue them. The service must have local workers or be balanced."""
        pool = self.by_service[service]
        must_take_turns = pool.queued or pool.declined or pool.reserved or (is_balanced and self._is_surveying(now))
        shares = {} if must_take_turns else _share_batch(pool, message.envelope, is_balanced)
        try:
            jobs = message.split(list(shares.values()))
        except Malformed as error:
            return self._failures.reject_job(message, error)
        outputs: list[Output] = []
        for job, worker in itertools.zip_longest(jobs, shares):
            outputs += self._assign_locally(job, worker, now) if worker else self._enqueue(pool, job, is_balanced, now)
        return outputs

    def _enqueue(self, pool: Pool, job: PoolJob, is_balanced: bool, now: float) -> list[Output]:
        if job.envelope.topic.endswith(_BUILTIN_METHODS):
            targets: list[Target] = list(pool.workers)
            if is_balanced:
                targets += pool.available_nodes
            return self._assign(job, pool, min(targets, key=_rank_for_builtin), now)
        share = ROLE_SHARES[min(job.role, Role.COMPONENT)]
        if pool.queued >= MAX_QUEUED_REQUESTS * share or self._held_bytes + job.size > MAX_HELD_BYTES * share:
            error = Overloaded(f"too many requests are waiting for a worker of '{pool.service}'", "try again later")
            return self._failures.reject_job(job, error)
        self._hold(job)
        (pool.balanced_queue if is_balanced else pool.local_queue).append(job)
        return self._dispatch(pool, now)

    def offer(self, service: str, message: PoolJob, now: float) -> list[Output]:
        """Accept each of another node's requests that a worker can start now; raises Malformed."""
        return [output for job in message.split() for output in self._answer_offer(service, job, now)]

    def _answer_offer(self, service: str, job: PoolJob, now: float) -> list[Output]:
        pool = self.by_service.get(service)
        if pool is None or not (pool.balanced_capacity or pool.drains_callers):
            return self._failures.reject_job(job, NoService(f"no balanced workers of '{service}' on this node"))
        if job.origin not in pool.callers:
            pool.callers.append(job.origin)
        pool.reserved.pop(job.origin, None)
        if pool.has_free_slot:
            outputs = self._assign_locally(job, min(pool.offer_takers, key=_load), now)
            if pool.drains_callers:  # The peer makes no further offer without an invitation.
                pool.declined.setdefault(job.origin, next(self._turns))
                outputs += self._dispatch(pool, now)
            return outputs
        pool.declined.setdefault(job.origin, next(self._turns))
        error = NoService(f"all workers of '{service}' are busy", busy=True)
        if not pool.offer_takers:
            error.details["unresponsive"] = True
        return self._failures.reject_job(job, error)

    def handle_invitation(self, service: str, number: int, link: Connection, now: float) -> list[Output]:
        """Offer the oldest balanced request to a node that has reserved a slot, or else give the slot back."""
        outputs: list[Output] = []
        pool = self.by_service.get(service)
        if pool and (node := pool.nodes.get(number)):
            node.busy_until = 0.0
            node.is_unresponsive = False
            while pool.balanced_queue and pool.may_offer_to(node):
                offer = self._assign_remotely(self._unhold(pool.balanced_queue.popleft()), pool, node, True, now)
                outputs += offer
                if _was_sent(offer):
                    return outputs + self._dispatch(pool, now)
        return outputs + _slot_message(Endpoint(link), PASS, service[:MAX_NAME_LENGTH])

    def handle_pass(self, service: str, peer: Endpoint, now: float) -> list[Output]:
        """Release the slot that was reserved for a peer."""
        pool = self.by_service.get(service)
        if pool is None:
            return []
        pool.reserved.pop(peer, None)
        return self._dispatch(pool, now)

    def handle_worker_response(self, client: LocalClient, envelope: Envelope, now: float) -> list[Output]:
        """Free the slots of the requests that a client has answered."""
        outputs: list[Output] = []
        for service, worker in self._workers.get(client, {}).items():
            pool, was_active = self._pool(service), len(worker.active)
            for number in envelope.ids:
                worker.active.pop((envelope.destination, number), None)
            if pool.draining is worker and len(worker.active) < was_active:
                self._recall_callers(pool)  # The worker for which a peer has passed may have left since.
            outputs += self._dispatch(pool, now)
        return outputs

    def handle_node_response(self, link: Connection, envelope: Envelope, body: Any, now: float) -> bool:
        """Free the slots of the requests that another node has answered. Call `dispatch_all` next.

        Returns False if the response is a rejection and not for the caller, because the request is waiting again.
        """
        for number in envelope.ids:
            key = envelope.destination, number
            pool, node = self.remote_jobs.get(key, (None, None))
            if pool is None or node is None or node.link != link:
                continue
            job = self._release(key)
            rejection = _decode_rejection(envelope, body)
            node.is_unresponsive = rejection is not None and bool(rejection.details.get("unresponsive"))
            if rejection is None:
                node.busy_until = 0.0
                continue
            # A node that rejects a request without being busy no longer has workers of this service. A built-in method
            # proves that only as an offer, because a draining node rejects everything else.
            if rejection.details.get("busy"):
                node.busy_until = now + INVITATION_WAIT_SECONDS
            elif job.is_offer or not job.envelope.topic.endswith(_BUILTIN_METHODS):
                node.capacity, node.is_draining = 0, False
            self._requeue(pool, key, job)
            return False
        return True

    def handle_failed_sends(self, link: Connection, keys: Iterable[JobKey] | None, reached: bool) -> None:
        """Stop using a node after sending these requests (None: all) failed. Requeue those that cannot have arrived."""
        for key in list(self.remote_jobs if keys is None else keys):
            pool, node = self.remote_jobs.get(key, (None, None))
            if pool is None or node is None or node.link != link:
                continue
            node.capacity, node.is_draining = 0, False
            job = self._release(key)
            if not reached and job.failed_sends < MAX_FAILED_SENDS and (pool.workers or pool.available_nodes):
                job.failed_sends += 1
                self._requeue(pool, key, job)
            elif not job.envelope.ids:
                reason = "the link to its worker's node failed before a receipt arrived"
                self._failures.record_lost_sends(1, job.role, job.envelope.topic, reason)

    def handle_withdrawal(self, key: JobKey) -> None:
        """Free the slot of a call that will never reach the node to which it was assigned."""
        if key in self.remote_jobs:
            self._release(key)

    def cancel(self, key: JobKey) -> PoolJob | None:
        """Ensure that a call is not sent again. Return it if it was waiting here."""
        job = self._held_calls.get(key)
        if job is None or job.is_cancelled:
            return None
        job.is_cancelled = True
        return None if key in self.remote_jobs else job

    def expire(self, now: float) -> list[PoolJob]:
        """Drop what is no longer wanted, and return the requests that have timed out while waiting."""
        dropped: list[PoolJob] = []
        for pool in self.by_service.values():
            for queue in (pool.local_queue, pool.balanced_queue):
                for _ in range(len(queue)):
                    (queue if queue[0].is_wanted(now) else dropped).append(queue.popleft())
        for job in dropped:
            self._unhold(job)
        for key in [key for key, (_, node) in self.remote_jobs.items() if node.active[key].expires_at < now]:
            self._release(key)
        for service, pool in list(self.by_service.items()):
            for worker in pool.workers:
                if not worker.options.concurrency:  # Only a worker that states a limit promises to answer everything.
                    worker.active = {key: expiry for key, expiry in worker.active.items() if expiry >= now}
            pool.declined = {peer: turn for peer, turn in pool.declined.items() if not peer.is_closed}
            if pool.drains_callers:  # Forget peers that ignored an invitation, or they would reserve slots forever.
                pool.callers = [peer for peer in pool.callers if pool.reserved.get(peer, math.inf) > now]
            pool.callers = [peer for peer in pool.callers if not peer.is_closed]
            pool.reserved = {peer: until for peer, until in pool.reserved.items() if until > now}
            pool.nodes = {
                number: node for number, node in pool.nodes.items() if node.capacity or node.active or node.is_draining
            }
            if not (pool.workers or pool.draining or pool.nodes or pool.queued):
                del self.by_service[service]
        return [job for job in dropped if not job.is_abandoned]

    def dispatch_all(self, now: float) -> list[Output]:
        """Assign as many waiting requests as possible."""
        return [output for pool in list(self.by_service.values()) for output in self._dispatch(pool, now)]

    # --- helpers --------------------------------------------------------------------------------------------

    def _pool(self, service: str) -> Pool:
        return self.by_service.get(service) or self.by_service.setdefault(service, Pool(service))

    def _dispatch(self, pool: Pool, now: float) -> list[Output]:
        """Assign a pool's waiting requests while there are free slots."""
        outputs: list[Output] = []
        if not pool.workers and pool.queued:
            outputs += self._dispatch_stranded(pool, now)
        while pool.queued:
            outputs += self._invite(pool, before_turn=pool.last_turn, now=now)
            queue = pool.oldest_queue()
            # Until the other nodes have reported, a burst must not all go to the workers that are already known.
            limit = 1 if queue is pool.balanced_queue and self._is_surveying(now) else None
            targets: list[Target] = []
            if pool.has_free_slot:
                targets += [worker for worker in pool.responsive_workers if _is_free(worker, limit)]
            # With no free local worker, only a balanced request can proceed, even if a local one is older.
            if not targets:
                queue = pool.balanced_queue
            if queue and queue is pool.balanced_queue:
                targets += [node for node in pool.nodes.values() if _is_free(node, limit) and node.busy_until <= now]
            if not targets:
                break
            job = self._unhold(queue.popleft())
            target = min(targets, key=_load)
            if isinstance(target, Worker):
                pool.last_turn = next(self._turns)
                outputs += self._assign_locally(job, target, now)
            else:
                outputs += self._assign_remotely(job, pool, target, True, now)
        if pool.queued and not pool.responsive_workers:
            outputs += self._dispatch_to_unresponsive(pool, now)
        return outputs + self._invite(pool, before_turn=math.inf, now=now)

    def _dispatch_to_unresponsive(self, pool: Pool, now: float) -> list[Output]:
        """Assign waiting requests to unresponsive workers, as a last resort when no local worker is responsive.

        Balanced requests keep waiting if another node is responsive, or if nodes are about to report their capacities.
        """
        outputs = self._fill_slots(pool, pool.local_queue, pool.workers, now)
        nodes = pool.available_nodes
        awaits_capacities = self._is_surveying(now)
        if awaits_capacities or any(not node.is_unresponsive for node in nodes):
            return outputs
        return outputs + self._fill_slots(pool, pool.balanced_queue, [*pool.workers, *nodes], now)

    def _fill_slots(self, pool: Pool, queue: deque[PoolJob], targets: Sequence[Target], now: float) -> list[Output]:
        """Assign each request in `queue` to the least loaded of `targets`, until no target has a free slot."""
        outputs: list[Output] = []
        while queue and (free := [target for target in targets if _is_free(target, limit=None)]):
            outputs += self._assign(self._unhold(queue.popleft()), pool, min(free, key=_load), now)
        return outputs

    def _invite(self, pool: Pool, before_turn: float, now: float) -> list[Output]:
        """Reserve free slots for the peers that were declined before a turn, so that they alternate with the queues."""
        outputs: list[Output] = []
        while pool.declined and pool.has_free_slot:
            peer = next(iter(pool.declined))
            if pool.declined[peer] > before_turn:
                break
            del pool.declined[peer]
            if not peer.is_closed:
                pool.reserved[peer] = now + (RESERVATION_SECONDS if pool.workers else DRAIN_RESERVATION_SECONDS)
                outputs += _slot_message(peer, INVITE, pool.service)
        return outputs

    def _recall_callers(self, pool: Pool) -> None:
        """Put every peer that may have waiting requests in line for an invitation by the draining worker."""
        if pool.drains_callers:
            for peer in pool.callers:
                if peer not in pool.reserved:
                    pool.declined.setdefault(peer, next(self._turns))

    def _dispatch_stranded(self, pool: Pool, now: float) -> list[Output]:
        """Fill the draining worker's free slots. Without one, route the requests anew, which may reject them."""
        outputs: list[Output] = []
        worker = pool.draining
        if worker is None:
            for job in self._take_stranded(pool):
                outputs += self._send_job(job, job.envelope_at(now), now) if job.is_wanted(now) else []
            return outputs
        while len(worker.active) < worker.capacity and (queues := pool.stranded_queues):
            oldest = min(queues, key=lambda queue: queue[0].arrived_at)
            outputs += self._assign_locally(self._unhold(oldest.popleft()), worker, now)
        return outputs

    def _assign(self, job: PoolJob, pool: Pool, target: Target, now: float) -> list[Output]:
        """Give a request to a local worker, or put it into the queue of another node."""
        if isinstance(target, Worker):
            return self._assign_locally(job, target, now)
        return self._assign_remotely(job, pool, target, False, now)

    def _assign_locally(self, job: PoolJob, worker: Worker, now: float) -> list[Output]:
        if not job.is_wanted(now):
            return []
        worker.last_turn = next(self._turns)
        # A receipt is an id for a one-way request, which makes the worker respond and so frees its slot.
        # Receipts for workers are even and those for nodes odd, so that two brokers never choose the same one.
        gives_receipts = worker.options.concurrency or worker.options.receipts
        receipt = FIRST_RECEIPT_ID + 2 * worker.last_turn if gives_receipts and not job.envelope.ids else 0
        outputs = self._send_job(job, job.envelope_at(now), now, worker.client, receipt)
        if _was_sent(outputs) and not job.envelope.topic.endswith(_BUILTIN_METHODS):
            worker.requests += job.envelope.count
            for number in (receipt,) if receipt else job.envelope.ids:
                worker.active[job.source, number] = job.expires_at
        return outputs

    def _assign_remotely(self, job: PoolJob, pool: Pool, node: RemoteNode, is_offer: bool, now: float) -> list[Output]:
        if not job.is_wanted(now):
            return []
        node.last_turn = next(self._turns)
        job.is_offer = is_offer
        receipt = 0 if job.envelope.ids else FIRST_RECEIPT_ID + 2 * node.last_turn + 1
        # A one-way request gets a timeout too, so that the other broker waits for its receipt.
        envelope = msgspec.structs.replace(
            job.envelope,
            destination=f"{pool.service}@{ANY_NODE if is_offer else node.number}",
            budget=job.expires_at - now,
        )
        link = Connection("link", self._directory.link_for(node.number, pool.service))
        outputs = self._send_job(job, envelope, now, Endpoint(link), receipt)
        if _was_sent(outputs):
            key = job.source, receipt or job.envelope.ids[0]
            if key in self.remote_jobs:  # The caller has reconnected and reused an id.
                self._release(key)
            node.link, node.active[key], self.remote_jobs[key] = link, job, (pool, node)
            self._hold(job)
        return outputs

    def _hold(self, job: PoolJob) -> None:
        self._held_bytes += job.size
        if job.envelope.ids:
            self._held_calls[job.source, job.envelope.ids[0]] = job

    def _unhold(self, job: PoolJob) -> PoolJob:
        self._held_bytes -= job.size
        if job.envelope.ids:
            self._held_calls.pop((job.source, job.envelope.ids[0]), None)
        return job

    def _release(self, key: JobKey) -> PoolJob:
        """Free the slot of a request that was sent to another node."""
        _, node = self.remote_jobs.pop(key)
        return self._unhold(node.active.pop(key))

    def _requeue(self, pool: Pool, key: JobKey, job: PoolJob) -> None:
        self._pending.withdraw(key)
        self._hold(job)
        pool.balanced_queue.appendleft(job)

    def _take_stranded(self, pool: Pool) -> list[PoolJob]:
        """Remove and return the waiting requests that no other node can take, oldest first."""
        jobs: list[PoolJob] = []
        for queue in pool.stranded_queues:
            jobs += map(self._unhold, queue)
            queue.clear()
        return sorted(jobs, key=lambda job: job.arrived_at)


def _share_batch(pool: Pool, batch: Envelope, is_balanced: bool) -> dict[Worker, int]:
    """Return how many calls of a batch each worker gets in one message: as many as it would get one by one."""
    has_only_calls = batch.ids and all(batch.ids)  # A one-way request needs a receipt of its own.
    if batch.count == 1 or not has_only_calls or any(topic.endswith(_BUILTIN_METHODS) for topic in batch.topics()):
        return {}
    nodes = pool.available_nodes if is_balanced else []
    targets: list[Target] = sorted([*pool.responsive_workers, *nodes], key=lambda target: target.last_turn)
    used = {target: len(target.active) for target in targets}
    for _ in range(batch.count):
        target = min(used, key=lambda each: used[each] / each.capacity, default=None)
        if target is None or used[target] >= target.capacity:
            break
        used[target] = used.pop(target) + 1  # It moves to the end, so equally loaded targets take turns.
    workers = [target for target in used if isinstance(target, Worker) and target.options.batches]
    return {worker: share for worker in workers if (share := used[worker] - len(worker.active))}


def _is_free(target: Target, limit: int | None) -> bool:
    return len(target.active) < min(target.capacity, limit or target.capacity)


def _load(target: Target) -> tuple[float, int]:
    """Order by the fraction of occupied slots. Equally loaded targets take turns."""
    return len(target.active) / target.capacity, target.last_turn


def _rank_for_builtin(target: Target) -> tuple[bool, bool, tuple[float, int]]:
    """Order the targets for `ping` or `describe`: responsive ones first, then local before remote, then by load."""
    is_remote = isinstance(target, RemoteNode)
    return target.is_unresponsive, is_remote, _load(target)


def _slot_message(peer: Endpoint, topic: str, service: str) -> list[Output]:
    return broker_message(peer, Envelope(Kind.CONTROL, destination=service, topic=topic))


def _was_sent(outputs: list[Output]) -> bool:
    return bool(outputs) and outputs[0].kind is Kind.REQUEST


def _decode_rejection(envelope: Envelope, body: Any) -> CoveyError | None:
    """Return the error if a broker has answered with NoService. A handler's own NoService proves nothing."""
    if envelope.kind is not Kind.ERROR or envelope.count != 1 or not envelope.source.startswith("bus@"):
        return None
    try:
        error = codec.decode_error(codec.unpack_body(body, envelope.compressed))
    except Malformed:
        return None
    return error if isinstance(error, NoService) else None
