"""The `registry` RPC service, which runs on every node, and its boot steps.

Permissions are checked here, on the node that receives a request, because forwarded requests carry the component role.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import msgspec
from covey.bus.counters import LinkLoad, TrafficCounters
from covey.bus.messages import Role
from covey.bus.rpc.calls.byte_semaphore import ByteSemaphore
from covey.bus.rpc.component_context import ComponentContext
from covey.bus.rpc.services.service import Request, Requests, Seconds, checks_caller, verb
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.bus.rpc.typed.results import Maybe
from covey.bus.values import models
from covey.bus.wall_clock import current_timestamp
from covey.components.client.queues.bodies import MAX_STORING_BYTES, MAX_WAITING_BYTES, count_body_bytes
from covey.components.interfaces.hold import Hold
from covey.components.interfaces.queue import NewJob
from covey.components.interfaces.registry import (
    AppendResult,
    BackupTransfer,
    Comparison,
    Consistency,
    GetResult,
    LeaseDetails,
    LeaseResult,
    LeaseSummary,
    ListResult,
    Operation,
    Prefix,
    RegistryStatus,
    RetainedEntries,
    RevokeResult,
    RollbackResult,
    ServersResult,
    TransferResult,
    WatchResult,
    WriteResult,
)
from covey.components.queue.job_keys import JobUsage
from covey.components.records.registry_keys import check_key, check_user_keys, pack_value
from covey.errors import BadArguments, CoveyError, Denied, QuotaExceeded, ReservedKey
from msgspec import UNSET
from msgspec.structs import replace

from . import job_writes, messages
from .admin.backup_download import BackupDownload
from .messages import SERVICE, Caller, Change
from .permissions import Permissions, may_write_unchecked, needs_check
from .runtime.engine_choice import usable_engines
from .runtime.forwarding import RequestRouter
from .runtime.id_scoping import IdScoping
from .runtime.lifecycle import GROUP, ReplicaLifecycle
from .runtime.remote_call import TIMEOUT_MARGIN_SECONDS

MAX_RUNNING_REQUESTS = 2400
"""Even the read-only role's half exceeds the reads and writes that a node forwards, which leaves room for locks."""

MAX_FORWARDED_BATCH_BYTES = 128 * 1024
"""Larger jobs are forwarded one by one, so that a slow line can carry each within its timeout."""


class Put(msgspec.Struct, forbid_unknown_fields=True):
    """Arguments of `put`."""

    key: str
    value: Any
    if_revision: int | None = None
    lease: str | None = None
    ttl: float | None = None


class Delete(msgspec.Struct, forbid_unknown_fields=True):
    """Arguments of `delete`."""

    key: str
    if_revision: int | None = None


def _resolve_caller(request: Request, forwarded: Caller | None = None) -> Caller:
    """Return who made a lease request. Only another node's registry may name somebody else."""
    if forwarded is None:
        return Caller(request.uid, int(request.role), request.node)
    if request.service != SERVICE or request.role < Role.COMPONENT:
        raise Denied("the argument `caller` is reserved for requests that a registry forwards")
    return forwarded


def _gather_results(calls: Sequence[Callable[[], Awaitable[Any]]]) -> Awaitable[list[Any]]:
    """Run the requests of a batch concurrently, and return a result or CoveyError for each.

    All start in the next turn of the event loop, as a lone request does, so that a later one cannot overtake them.
    """

    async def result_of(call: Callable[[], Awaitable[Any]]) -> Any:
        try:
            return await call()
        except CoveyError as error:
            return error

    async def run_alone() -> list[Any]:
        return [await result_of(calls[0])]

    if len(calls) == 1:  # A task would add several turns of the event loop to the latency of a lone write.
        return run_alone()
    return asyncio.gather(*map(result_of, calls))


class RegistryService:
    """The cluster's replicated key-value store."""

    def __init__(
        self,
        engine: RequestRouter,
        lifecycle: ReplicaLifecycle,
        permissions: Permissions,
        writes: IdScoping,
        node: int,
        engines: Sequence[str],
    ) -> None:
        self._lifecycle = lifecycle
        self._permissions = permissions
        self._writes = writes
        self._engines = list(engines)
        self._engine = engine
        self._node = node
        self._backup_download = BackupDownload()
        self._job_format = 0
        self._storing_jobs = ByteSemaphore(MAX_STORING_BYTES, MAX_WAITING_BYTES)

    @verb(Role.LOOK, read_only=True, routine="checks")
    def get(self, request: Request, *, key: str, consistency: Consistency = "linear") -> Awaitable[GetResult]:
        """Return a key's value and mod_revision, and the current revision."""
        return self._permissions.read(request, messages.Get(key, consistency))

    @verb(Role.LOOK, read_only=True, routine="checks")
    def ls(
        self,
        request: Request,
        *,
        prefix: Prefix,
        consistency: Consistency = "linear",
        after: str = "",
        limit: int = 0,
    ) -> Awaitable[ListResult]:
        """List the keys under one or more prefixes at one revision. Paginate with `after` and `limit` (0 for all)."""
        return self._permissions.read(request, messages.List(prefix, consistency, after, limit))

    @verb(Role.LOOK, long_poll=True, read_only=True)
    def watch(
        self, request: Request, *, prefix: Prefix, from_revision: int = 0, wait: Seconds = 0.0
    ) -> Awaitable[WatchResult]:
        """Wait for changes under one or more prefixes. Returns a contiguous batch; resume at its `to` + 1."""
        if request.budget:  # Return an empty batch before the caller times out.
            wait = clamp_wait(wait, max(request.budget - TIMEOUT_MARGIN_SECONDS, 0.0))
        return self._permissions.watch(request, messages.Watch(prefix, from_revision, wait))

    @verb(Role.LOOK, read_only=True, routine="checks")
    def status(self, request: Request) -> Awaitable[RegistryStatus]:
        """Return the phase, the primary, each server's log position and lag, and any faults."""
        return self._engine.execute(messages.Status(), request)

    @verb(Role.OPERATOR, read_only=True)
    def system(self, request: Request, *, kind: str, since_index: int = 0) -> Awaitable[RetainedEntries]:
        """List the retained system entries of one kind, in index order."""
        return self._engine.execute(messages.ListSystem(kind, since_index), request)

    @verb(Role.LOOK, read_only=True, routine="checks")
    def links(self, *, peer: int = 0) -> list[LinkLoad]:
        """Return the load of this node's direct links to other registry servers. See also `bus.links`."""
        return self._engine.link_loads(peer)

    @verb(Role.LOOK, read_only=True, routine="checks")
    def traffic(self) -> list[TrafficCounters]:
        """Return the traffic on direct links between registry servers, by network. See also `bus.traffic`."""
        return self._engine.traffic()

    @verb(Role.OPERATOR, together=Put)
    @checks_caller
    def put(self, requests: Requests[Put]) -> Any:
        """Write a key. With `if_revision`, write only if its mod_revision matches (0 for a missing key).

        The key is deleted when `lease` ends, or after `ttl` seconds. Without either, it is permanent.
        """
        puts = requests.arguments
        if any(put.lease is not None or put.ttl is not None for put in puts):
            return _gather_results(
                [partial(self._put_one, requests.request(position), put) for position, put in enumerate(puts)]
            )
        return self._write_batch(requests, [Operation("put", put.key, put.value) for put in puts])

    async def _put_one(self, request: Request, put: Put) -> WriteResult:
        """Execute one put, which may have a lease or a time to live."""
        compare = () if put.if_revision is None else (Comparison(put.key, put.if_revision),)
        if put.ttl is None:
            return await self.txn(request, compare=compare, then=(Operation("put", put.key, put.value, put.lease),))
        if put.lease is not None:
            raise BadArguments("a put cannot have both a lease and a time to live")
        # Validate first, so that no lease is granted for a put that must fail.
        request_id = request.request_id
        if needs_check(request.role, (put.key,)):
            request_id = await self._permissions.check_keys(request, (put.key,))
        pack_value(check_key(put.key), put.value)
        if request.role < Role.COMPONENT:
            check_user_keys([put.key])
        caller = _resolve_caller(request)
        grant = messages.GrantLease(request_id and f"{request_id}/lease", put.ttl, caller, True)
        granted = await self._writes.execute(grant, request, put.key)
        lease = models.convert(granted, LeaseResult, "the result of 'lease_grant'").lease

        async def revoke_unused_lease() -> None:
            with contextlib.suppress(CoveyError):  # If this fails, the lease expires by itself.
                await self._engine.execute(messages.RevokeLease("", lease, caller), request)

        # If the write is declined, the put can be repeated: the lease has no key, and expires by itself.
        try:
            response = await self.txn(request, compare=compare, then=(Operation("put", put.key, put.value, lease),))
        except QuotaExceeded:
            await revoke_unused_lease()
            raise
        written = models.convert(response, WriteResult, "the result of 'txn'")  # It may come from another node.
        if written.succeeded:
            return WriteResult(written.revision, True, lease)
        await revoke_unused_lease()
        return written

    @verb(Role.OPERATOR, together=Delete)
    @checks_caller
    def delete(self, requests: Requests[Delete]) -> Any:
        """Delete a key. With `if_revision`, delete only if its mod_revision matches."""
        return self._write_batch(requests, [Operation("delete", delete.key) for delete in requests.arguments])

    @verb(Role.OPERATOR)
    @checks_caller
    def txn(
        self,
        request: Request,
        *,
        compare: tuple[Comparison, ...] = (),
        then: tuple[Operation, ...] = (),
        otherwise: tuple[Operation, ...] = (),
        system: bool = False,
        since: int = 0,
        caller: Caller | None = None,
        follow_up: bool | None = None,
    ) -> Awaitable[WriteResult]:
        """Atomically apply `then` if all comparisons match, else `otherwise`.

        For components only: `system` allows the transaction before user writes are enabled, and `since` is an index
        committed before the request id was first used. `caller` is the origin of a forwarded request, and a forwarded
        `add_job` has `follow_up`.
        """
        if (system or since or follow_up is not None) and request.role < Role.COMPONENT:
            raise ReservedKey("a transaction with system=True or since= is reserved for covey's components")
        keys = [operation.key for operation in (*then, *otherwise)]
        fields = (request.request_id, compare, then, otherwise, system, since)
        if follow_up is not None:
            return self._engine.execute(messages.AddJob(*fields, follow_up), request)
        if any(operation.lease is not None for operation in (*then, *otherwise)):
            return self._transact(request, messages.LeasedTransact(*fields, _resolve_caller(request, caller)), keys)
        return self._transact(request, messages.Transact(*fields), keys)

    def _write_batch(self, requests: Requests[Put] | Requests[Delete], operations: list[Operation]) -> Any:
        """Execute each operation as its own transaction, in one batch if all are allowed and this node leads."""
        arguments: Sequence[Put | Delete] = requests.arguments
        ids = requests.ids or [""] * len(operations)
        transactions = [
            messages.Transact(
                request_id,
                () if argument.if_revision is None else (Comparison(argument.key, argument.if_revision),),
                (operation,),
            )
            for request_id, argument, operation in zip(ids, arguments, operations, strict=True)
        ]
        if may_write_unchecked(requests.role, operations):
            results = self._writes.write_batch(transactions, requests.request)
            if results is not None:
                return results
        return self._write_separately(transactions, requests.request)

    def _write_separately(
        self, transactions: list[messages.Transact], request_at: Callable[[int], Request]
    ) -> Awaitable[list[Any]]:
        """Check and route each transaction by itself."""

        def write(position: int, transaction: messages.Transact) -> Any:
            return self._transact(request_at(position), transaction, [transaction.then[0].key])

        return _gather_results(
            [partial(write, position, transaction) for position, transaction in enumerate(transactions)]
        )

    def _transact(self, request: Request, transaction: messages.Transact, keys: list[str]) -> Awaitable[WriteResult]:
        if needs_check(request.role, keys):
            return self._transact_if_allowed(request, transaction, keys)
        if request.role < Role.COMPONENT:
            check_user_keys(keys)
        return self._writes.execute(transaction, request)

    async def _transact_if_allowed(self, request: Request, transaction: messages.Transact, keys: list[str]) -> Any:
        compared = [comparison.key for comparison in transaction.compare]
        request_id = await self._permissions.check_keys(request, keys, compared)
        check_user_keys(keys)
        return await self._writes.execute(replace(transaction, id=request_id), request)

    def _execute_on_lease(self, request: Request, message: messages.RegistryRequest[Any]) -> Awaitable[Any]:
        async def execute_if_allowed() -> Any:
            lease = message.lease if isinstance(message, messages.RenewLease | messages.RevokeLease) else ""
            request_id = await self._permissions.check_lease(request, lease)
            if isinstance(message, messages.Write):
                return await self._writes.execute(replace(message, id=request_id), request)
            return await self._engine.execute(message, request)

        if needs_check(request.role):
            return execute_if_allowed()
        if isinstance(message, messages.Write):
            return self._writes.execute(message, request)
        return self._engine.execute(message, request)

    @verb(Role.OPERATOR, read_only=True)
    async def backup(self, request: Request, *, consistency: Consistency = "linear") -> BackupTransfer:
        """Take a snapshot on the primary, or a stale one on any server. Returns `{node, token, size, parts}`."""
        self._backup_download.check_idle()
        snapshot = await self._engine.execute(messages.Backup(consistency), request)
        if isinstance(snapshot, dict):  # The request was forwarded, and the other node holds the snapshot.
            return models.convert(snapshot, BackupTransfer, "the result of 'backup'")
        return self._backup_download.start(self._node, snapshot)

    @verb(Role.OPERATOR, read_only=True)
    def backup_part(self, *, token: str, part: int) -> bytes:
        """Return one part of a backup, numbered from 0."""
        return self._backup_download.read_chunk(token, part)

    @verb(Role.COMPONENT)
    def append_system(
        self, request: Request, *, epoch: int, kind: str, body: bytes, slot: str = "", keep: int = 1
    ) -> Awaitable[AppendResult]:
        """Commit a component's entry if `epoch` is still current. Valid only on the primary's node."""
        registry_request = messages.AppendSystem(request.request_id, epoch, kind, slot, body, keep)
        return self._engine.execute(registry_request, request)

    # --- jobs ---

    @verb(Role.OPERATOR, together=NewJob, routine="never")
    @checks_caller
    async def add_job(self, requests: Requests[NewJob]) -> list[bool | CoveyError | None]:
        """Create a job's key, and return whether its id was free. After None, call `covey-queue.put` instead."""
        caller = requests.request(0).source  # A batch has only one.
        async with self._storing_jobs.hold(caller, count_body_bytes(requests.arguments)):
            return await self._add_permitted_jobs(requests)

    async def _add_permitted_jobs(self, requests: Requests[NewJob]) -> list[bool | CoveyError | None]:
        first = requests.request(0)
        grant = await self._permissions.fetch_write_grant(first)
        if self._job_format < max(map(job_writes.choose_format, requests.arguments)):
            self._job_format = await job_writes.fetch_format(self._engine, first)
        results: list[bool | CoveyError | None] = [None] * len(requests.arguments)
        transactions: dict[int, messages.AddJob] = {}
        for position, job in enumerate(requests.arguments):
            try:
                if grant is not None:
                    grant.require("queues", job.queue)
                if self._job_format >= job_writes.choose_format(job):
                    transactions[position] = job_writes.build_transaction(job, requests.request(position))
            except CoveyError as error:
                results[position] = error
        for position, written in zip(transactions, await self._write_jobs(requests, transactions), strict=True):
            results[position] = job_writes.read_result(written)
        return results

    async def _write_jobs(self, requests: Requests[NewJob], transactions: dict[int, messages.AddJob]) -> list[Any]:
        if not transactions:
            return []
        positions = list(transactions)

        def request_at(index: int) -> Request:
            return requests.request(positions[index])

        batch = self._engine.write_batch(list(transactions.values()), request_at)
        if batch is not None:
            return list(await batch)
        if len(transactions) > 1 and count_body_bytes(requests.arguments) <= MAX_FORWARDED_BATCH_BYTES:
            results = await self._engine.forward_jobs(list(transactions.values()), request_at)
            if results is not None:
                return results
        pairs = zip(transactions.values(), map(requests.request, positions), strict=True)
        return await _gather_results([partial(self._engine.execute, *pair) for pair in pairs])

    @verb(Role.COMPONENT, routine="never")
    async def add_jobs(self, *, jobs: list[messages.AddJob]) -> list[bool | messages.JobRefusal]:
        """Add the jobs that another node's `add_job` has checked. Returns whether each id was free, or its error."""
        return await self._engine.execute_forwarded_jobs(jobs)

    @verb(Role.COMPONENT, routine="checks")
    def job_usage(self, request: Request) -> Awaitable[JobUsage]:
        """Return how much of their shares of the quota the jobs take."""
        return self._engine.execute(messages.ReadJobUsage(), request)

    # --- leases ---

    @verb(Role.OPERATOR)
    @checks_caller
    def lease_grant(
        self, request: Request, *, ttl: float, single_use: bool = False, caller: Caller | None = None
    ) -> Awaitable[LeaseResult]:
        """Create a lease that expires unless it is renewed within `ttl` seconds. Returns its id as `lease`.

        A `single_use` lease also ends when its last key is deleted or overwritten.
        """
        registry_request = messages.GrantLease(request.request_id, ttl, _resolve_caller(request, caller), single_use)
        return self._execute_on_lease(request, registry_request)

    @verb(Role.OPERATOR, routine=True)
    @checks_caller
    def lease_renew(self, request: Request, *, lease: str, caller: Caller | None = None) -> Awaitable[LeaseResult]:
        """Restart a lease's time to live. Only its owner and administrators may."""
        return self._execute_on_lease(request, messages.RenewLease(lease, _resolve_caller(request, caller)))

    @verb(Role.OPERATOR)
    @checks_caller
    def lease_revoke(self, request: Request, *, lease: str, caller: Caller | None = None) -> Awaitable[RevokeResult]:
        """End a lease and delete its keys in one revision. Only its owner and administrators may."""
        return self._execute_on_lease(
            request, messages.RevokeLease(request.request_id, lease, _resolve_caller(request, caller))
        )

    @verb(Role.OPERATOR)
    @checks_caller
    async def enqueue(self, request: Request, *, key: str, value: Any, lease: str) -> ListResult:
        """Write a key under a lease unless it exists, and then list the keys beside it, as a lock's contender does."""
        await self._put_one(request, Put(key, value, 0, lease))
        return await self.ls(request, prefix=key[: key.rfind("/") + 1])

    @verb(Role.LOOK, read_only=True)
    async def lease_ttl(self, request: Request, *, lease: str) -> LeaseDetails:
        """Return a lease's time to live, its remaining seconds, its owner and its keys."""
        details = await self._engine.fetch(messages.ShowLease(lease), request, LeaseDetails)
        await self._permissions.check_lease_details(request, details)
        return replace(details, node_name=self._engine.names.get(details.node, UNSET))

    @verb(Role.OPERATOR, read_only=True)
    async def leases(self, request: Request) -> list[LeaseSummary]:
        """List all leases, oldest first."""
        leases = await self._engine.fetch(messages.ListLeases(), request, list[LeaseSummary])
        return [replace(lease, node_name=self._engine.names.get(lease.node, UNSET)) for lease in leases]

    # --- the servers ---

    @verb(Role.ADMIN)
    def define_server(self, request: Request, *, server: int) -> Awaitable[ServersResult]:
        """Add a node as a registry server. It becomes a voter once it has caught up."""
        return self._change_servers(request, "define", server)

    @verb(Role.ADMIN)
    def undefine_server(self, request: Request, *, server: int, forced: bool = False) -> Awaitable[ServersResult]:
        """Remove a registry server, except the last one. A primary transfers leadership first."""
        return self._change_servers(request, "undefine", server, forced)

    @verb(Role.ADMIN)
    def server_online(self, request: Request, *, server: int) -> Awaitable[ServersResult]:
        """Start a registry server that was taken offline."""
        return self._change_servers(request, "start", server)

    @verb(Role.ADMIN)
    def server_offline(self, request: Request, *, server: int, forced: bool = False) -> Awaitable[ServersResult]:
        """Stop a registry server. Refused if quorum would be lost, unless `forced`."""
        return self._change_servers(request, "stop", server, forced)

    @verb(Role.ADMIN)
    def hand_over(self, request: Request, *, to: int = 0) -> Awaitable[TransferResult]:
        """Transfer leadership to node `to`, or to the most up-to-date voter if 0."""
        return self._engine.execute(messages.TransferLeadership(to), request)

    @verb(Role.COMPONENT)
    async def avoid_leadership(self, *, reason: str, avoid: bool = True) -> None:
        """Have this node's server lead only while no other can, until every `reason` is withdrawn or it restarts.

        A primary hands over, and waits a few seconds at most for its successor. The server remains a voter.
        """
        await self._lifecycle.avoid_leadership(reason, avoid)

    @verb(Role.ADMIN)
    async def accept_rollback(self, *, hold: Maybe[Hold | None] = UNSET) -> RollbackResult:
        """Continue after etcd was restored from an older snapshot. The writes since that snapshot are lost.

        The cluster is then held, unless `hold` is None.
        """
        if hold is UNSET:
            hold = Hold(current_timestamp())
        return await self._engine.accept_rollback(hold)

    def _change_servers(
        self, request: Request, change: Change, server: int, forced: bool = False
    ) -> Awaitable[ServersResult]:
        return self._engine.execute(messages.ChangeServers(request.request_id, change, server, forced), request)

    # --- between the registries of nodes ---

    @verb(Role.COMPONENT)
    def avoids_leadership(self) -> bool:
        """Return whether this node has a reason not to lead. On etcd, the primary asks before it hands over."""
        return bool(self._lifecycle.reasons_not_to_lead)

    @verb(Role.COMPONENT)
    def engines(self) -> list[str]:
        """Return the engines on which this node can be a registry server."""
        return self._engines

    @verb(Role.COMPONENT)
    def change_servers(
        self, request: Request, *, change: Change, server: int, forced: bool = False
    ) -> Awaitable[ServersResult]:
        """Apply a membership change forwarded by another node's registry."""
        return self._change_servers(request, change, server, forced)

    @verb(Role.COMPONENT, routine=True)
    def message(self, request: Request, *, body: bytes) -> bytes | None:
        """Deliver a protocol message from another node's registry."""
        if request.service != SERVICE:
            raise Denied(f"only a node's registry may call this method, not '{request.source}'")
        return self._engine.handle_message(body, request)


async def main(context: ComponentContext) -> None:
    """Serve until cancelled, running a replica while this node is a registry server."""
    local = context.local
    engine = RequestRouter(context.bus, local.node, local.registry_servers, local.cluster_id)
    engines = usable_engines(local)
    engine.engine_name = engines[-1]
    permissions = Permissions(context.bus, engine)
    lifecycle = ReplicaLifecycle(context, engine)
    await lifecycle.start()
    # Once requests are served, the primary may rebuild a damaged replica before the boot step is reported.
    replica = engine.local_engine
    startup_fault = replica.read_only_reason if replica is not None and replica.damage else lifecycle.startup_error
    handlers = RegistryService(engine, lifecycle, permissions, IdScoping(context, engine), local.node, engines)
    try:
        async with context.bus.serve(SERVICE, handlers) as service, asyncio.TaskGroup() as tasks:
            service.cluster_id = local.cluster_id
            service.max_concurrent = MAX_RUNNING_REQUESTS
            tasks.create_task(permissions.grants.follow())
            tasks.create_task(engine.run())
            tasks.create_task(lifecycle.run())
            tasks.create_task(_report_boot_steps(context, engine, lifecycle, startup_fault))
            try:
                await asyncio.Event().wait()
            finally:  # A primary transfers leadership before it stops serving, while the others can still reach it.
                await lifecycle.resign()
    finally:
        await lifecycle.close()


async def _report_boot_steps(
    context: ComponentContext, engine: RequestRouter, lifecycle: ReplicaLifecycle, startup_fault: str
) -> None:
    """Report boot steps 5, 15 and 16. On a node without a replica, they follow the primary's phase."""
    if startup_fault:
        await context.step(5, startup_fault, "failed")
    await engine.wait_for_phase("reads", "writes")
    outcome, location = _describe_step(engine)
    await context.step(5, f"phase 1 complete: reads are open {location}", outcome)
    await context.ready("registry.log", "registry.reads")
    if outcome == "done":
        await lifecycle.wait_joined()
        await context.step(15, f"the group {GROUP} is formed, replicas are caught up", outcome)
    else:
        await context.need("groups")  # Step 14 precedes step 15 on every node.
        primary = engine.names[engine.leading.primary]
        await context.step(15, f"replicas are caught up, reported by node {primary}", outcome)
    await engine.wait_for_phase("writes")
    outcome, location = _describe_step(engine)
    await context.step(16, f"writes are open {location}", outcome)
    await context.ready("registry.writes")


def _describe_step(engine: RequestRouter) -> tuple[str, str]:
    """Return whether a boot step was completed locally or remotely, and a description of the primary."""
    location = f"at primary {engine.names[engine.leading.primary]} in epoch {engine.leading.epoch}"
    return ("remote" if engine.local_engine is None else "done"), location
