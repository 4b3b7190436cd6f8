"""The Resource Manager's RPC service and entry point.

The node filter is named `of_node` because the bus reserves `node` for routing.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from datetime import timedelta
from typing import Any

import msgspec

from ....bus import wall_clock
from ....bus.machine import Address, Received
from ....bus.messages import Role
from ....bus.rpc.client import Client
from ....bus.rpc.component_context import ComponentContext
from ....bus.rpc.deadlines import clamp_wait
from ....bus.rpc.driver import Background
from ....bus.rpc.large_results import LargeResults
from ....bus.rpc.retry_delay import jittered
from ....bus.rpc.service import Request, Seconds, verb
from ....controllers.api.base import Node
from ....controllers.schema.classes import for_peer, to_wire
from ....controllers.schema.key_notation import Key, to_key_text
from ....controllers.schema.queries import (
    AssignedResources,
    ClassDetails,
    ClusterMember,
    ControllerSummary,
    LocalSelection,
    Row,
    RowListing,
)
from ....controllers.schema.selection import compile_selection
from ....errors import UsageError
from ....plugins import debugger
from ...alerts.conditions.responses import Responder, log_transition
from ...alerts.conditions.transitions import AlertTracker
from ...alerts.health.classes import HealthClasses, load_descriptions
from ...alerts.health.monitor import HealthMonitor
from ...alerts.health.sources import DOCTOR_TIMEOUT_SECONDS
from ...alerts.rpc.condition_rpc import ConditionHandlers
from ...alerts.rpc.condition_status import ConditionStatus
from ...alerts.rpc.health_queries import HealthQueries
from ...declared.content_store import ContentStore, read_content
from ...declared.controller_view import list_members
from ...declared.declaration import SECTION, Declaration
from ...declared.manager import DeclaredResources
from ...declared.removals import give_up_removal
from ...declared.review import Review
from ...declared.section import DeclarationSection
from ...interfaces.cluster_file import Change
from ...interfaces.health import Finding
from ...interfaces.resources import (
    ANY_CHANGE,
    ActionOutcome,
    ClassListing,
    DeclaredChange,
    DeclaredStatus,
    DeclaredValues,
    DiscoveryOutcome,
    KeptResource,
    LocalChanges,
    StoredEvents,
)
from ...interfaces.rollouts import RolloutStatus
from ...resources.change_roles import require_role
from ...resources.effects import EffectRunner
from ...resources.machine import ResourcesMachine
from ...resources.messages import (
    SERVICE,
    ChangeRequest,
    ClassVersions,
    DescribeClass,
    DiscoverAll,
    ListControllers,
    LocalDeadline,
    ReadLocal,
    RequestVersions,
    SelectLocal,
    WatchLocal,
)
from ...resources.model.health_classes import NODE_HEALTH
from ...resources.model.rows import DynamicValues
from ...resources.rpc.action_rpc import ActionHandlers
from ...resources.rpc.change_router import ChangeRouter, audit
from ...resources.rpc.cluster_queries import MAX_POLL_SECONDS, ClusterQueries
from ...resources.settings import Settings, settings_from_node_config
from ...resources.timestamps import format_timestamp
from ...sections.plan import SERVICE as SECTION_SERVICE
from ...sections.plan import ClusterFile
from ...sections.service import OwnerService
from .resources_boot import Boot

log = logging.getLogger(__name__)
_peer_message_decoder = msgspec.msgpack.Decoder(RequestVersions | ClassVersions)


class ResourcesService(ActionHandlers, ConditionHandlers):
    """Query and change resources, conditions and responses across the cluster."""

    def __init__(
        self,
        bus: Client,
        runner: EffectRunner,
        cluster: ClusterQueries,
        changes: ChangeRouter,
        settings: Settings,
        responder: Responder,
        alerts: AlertTracker,
        declared: DeclaredResources,
        health: HealthQueries,
        contents: ContentStore,
        section: DeclarationSection,
    ) -> None:
        self._section = section
        self._health = health
        self._contents = contents
        self._declared = declared
        self._bus = bus
        self._responder = responder
        self._alerts = alerts
        self._status = ConditionStatus(bus, cluster.variants, cluster.orphans, health, settings)
        self._runner = runner
        self._cluster = cluster
        self._changes = changes
        self._settings = settings
        self._large_results = LargeResults()

    @verb()
    async def classes(self) -> ClassListing:
        """List the classes of the cluster: `items` of `{class, version, controller, nodes}`, and `warnings`.

        The classes for the cluster's own health also have a `scope`, which is `cluster` or `node`.
        """
        result = await self._cluster.classes()
        items = sorted([*result.items, *await self._health.classes()], key=lambda item: item.cls)
        return msgspec.structs.replace(result, items=items)

    async def describe_class(self, *, cls: str, here: bool = False, of_node: int | None = None) -> ClassDetails:
        """Return a class description and the `nodes` that have it. `of_node` picks that node's version.

        `here` searches only this node.
        """
        if here:
            return msgspec.convert(for_peer(to_wire(await self._runner.request(DescribeClass(cls)))), ClassDetails)
        if await self._health.includes(cls):
            return self._health.describe(cls)
        nodes = self._cluster.variants.require_nodes(cls)
        return ClassDetails(**msgspec.structs.asdict(await self._cluster.variants.describe(cls, of_node)), nodes=nodes)

    @verb()
    async def ls(
        self, *, cls: str, of_node: int | None = None, fresh: bool = False, select: str = "", gone: bool = False
    ) -> RowListing:
        """List a class on all nodes: `items` of `{class, id, key, node, attributes, age_s}`, and `warnings`.

        `fresh` bypasses cached dynamic attributes, `gone` includes removed resources, and `select` is a filter
        expression evaluated on each node. A listing above 15 MiB fails with `bus.too_large`; see `part`.
        """
        if select and gone:
            raise UsageError("gone resources cannot be selected by an expression", "remove one of them")
        if await self._health.includes(cls):
            return self._large_results.return_or_store(await self._health.ls(cls, of_node, fresh, select))
        if select:
            return self._large_results.return_or_store(await self._cluster.select(cls, select, of_node, fresh))
        return self._large_results.return_or_store(await self._cluster.ls(cls, of_node, fresh, gone))

    @verb()
    async def part(self, *, token: str, index: int) -> bytes:
        """Return a part of a listing that was too large. The error's details have `token` and the number of `parts`.

        Fetch them in order from 0, within a minute. Joined, they are the listing in msgpack.
        """
        return self._large_results.part(token, index)

    @verb()
    async def deadline(self, *, cls: str = "", key: Key = "", of_node: int | None = None, action: str = "") -> float:
        """Return the seconds that an action or a fresh read may take, or without `cls`, a discovery on this node.

        The action `*change` stands for `set`, `define` and `undefine`, on any node.
        """
        if not cls:
            return float(await self._runner.request(LocalDeadline()))
        if await self._health.includes(cls):
            return DOCTOR_TIMEOUT_SECONDS
        if action == ANY_CHANGE:
            variants = await self._cluster.variants.fetch_variants(cls)
            return max([self._settings.change_deadline, *(each.description.change_deadline or 0 for each in variants)])
        return await self._cluster.deadline(cls, to_key_text(cls, key), of_node, action)

    @verb()
    async def show(self, *, cls: str, key: Key, of_node: int | None = None, fresh: bool = False) -> Row:
        """Return one resource by id or key. Give a composite key as a mapping, VALUE,… or NAME=VALUE,…"""
        queries = self._health if await self._health.includes(cls) else self._cluster
        return await queries.show(cls, to_key_text(cls, key), of_node, fresh)

    @verb(long_poll=True)
    async def watch(
        self,
        *,
        cls: str = "",
        from_revision: int | None = None,
        wait: Seconds = 10.0,
        select: str = "",
        of_node: int | None = None,
    ) -> StoredEvents:
        """Wait for changes to a class (default: all) and return `{from, to, events}`. Resume from `to + 1`.

        An event is `{type: changed|gone|deleted, class, id, key, node, attributes, revision}`.
        """
        if await self._health.includes(cls):  # These are not stored, so only `watch_local` has events for them.
            compile_selection(self._health.descriptions[cls], select or "true")
            select = ""
        return await self._cluster.watch(cls, from_revision, wait, select, of_node)

    @verb()
    async def controllers(self) -> list[ControllerSummary]:
        """Return `{name, state, reason, classes, resources}` for each controller on this node."""
        statuses: list[ControllerSummary] = await self._runner.request(ListControllers())
        return statuses

    @verb()
    async def declared(self, *, fresh: bool = False, wait: Seconds = 5.0) -> DeclaredStatus:
        """Compare this node's resources with the cluster file's declarations: `{count, items, corrected}`.

        `items` has `{name, class, key, state, attributes, message, hint}` for each one that is missing, different,
        failed, invalid, unknown, or pending in a rollout. `fresh` first runs a discovery, for up to `wait` seconds.
        """
        return await self._declared.status(fresh, clamp_wait(wait, MAX_POLL_SECONDS))

    @verb()
    async def declaration(self, *, cls: str, resource: str) -> DeclaredValues | None:
        """Return `{name, values, difference}` for the id of a resource on this node, or None if it is not declared."""
        return await self._declared.describe(cls, resource, 5.0)

    @verb(Role.COMPONENT)
    async def rollout_after_hold(self, *, names: list[str], nodes: list[str]) -> dict[str, Any]:
        """Return the registry values with which the end of a hold rolls these declarations out, from one of `nodes`."""
        return await self._declared.rollouts.plan_after_hold(names, nodes)

    @verb()
    async def rollout_status(self) -> RolloutStatus:
        """Describe the last rollout of declarations: `{state, id, started, revision, declarations, nodes, message}`."""
        return await self._declared.rollouts.status()

    @verb()
    async def findings(self) -> list[Finding]:
        """Check conditions, responses, orphans, class versions and the rollout for `covey doctor`."""
        return [*await self._check_conditions_and_classes(), *await self.rollout_findings()]

    @verb(Role.COMPONENT)
    async def rollout_findings(self) -> list[Finding]:
        """Check only the rollout, which takes no request to the other nodes."""
        return await self._declared.rollouts.findings()

    @verb(Role.OPERATOR)
    async def rollout_retry(self, request: Request) -> RolloutStatus:
        """Continue a rollout that cannot go on by itself, and make all nodes retry their failed declarations."""
        is_retried = await self._declared.rollouts.retry("halted", "stuck", "waiting")
        await self._section.start_over()
        await audit(self._bus, request.source, request.uid, "rollout_retry", "done", {"new_rollout": is_retried})
        return await self._declared.rollouts.status()

    @verb(Role.COMPONENT)
    async def declared_preview(
        self, *, before: dict[str, Declaration], after: dict[str, Declaration]
    ) -> list[DeclaredChange]:
        """Return what this node would do under the declarations `after`, which replace or remove those in `before`."""
        return await self._declared.preview(before, after)

    @verb(Role.COMPONENT)
    async def declared_start_over(self) -> None:
        """Compare this node's declared resources with a new discovery, and retry failed changes now."""
        self._declared.start_over()

    @verb(Role.COMPONENT)
    async def declared_local(self, *, cls: str, known: str = "") -> AssignedResources:
        """Return this node's declared resources of a class as `{version, items}`. A `known` version has no items."""
        return await self._declared.view.listing(await self._runner.request(DescribeClass(cls)), known)

    @verb(Role.COMPONENT)
    async def members(self) -> list[ClusterMember]:
        """Return `{name, address, online, number}` for each node. Raises NoQuorum."""
        return await list_members(self._bus)

    @verb()
    async def content(self, request: Request, *, reference: str) -> bytes:
        """Return the bytes of a declared value `sha256:HEX` of `type: content`."""
        if request.role >= Role.COMPONENT:  # A controller also validates the contents that are only staged.
            return await self._contents.read(reference)
        return await read_content(self._bus, reference)

    @verb(Role.OPERATOR)
    async def content_missing(self, *, references: list[str]) -> list[str]:
        """Return those of the contents that must be staged before a plan or an apply can use them."""
        return await self._contents.missing(references)

    @verb(Role.OPERATOR)
    async def content_stage(self, *, contents: list[bytes]) -> None:
        """Keep contents in this node's memory for a few minutes. An apply stores those that it uses."""
        self._contents.stage(contents)

    @verb(Role.COMPONENT)
    async def content_commit(self, *, references: list[str]) -> None:
        """Write staged contents to the registry."""
        await self._contents.commit(references)

    @verb(Role.COMPONENT)
    async def content_show(self, *, changes: list[Change]) -> list[Change]:
        """Return changes of the settings with the text of the changed contents, or else their size."""
        return await self._contents.show(changes)

    @verb(Role.OPERATOR)
    async def refresh(self, request: Request, *, wait: Seconds = 0.0) -> list[DiscoveryOutcome]:
        """Rerun discovery on this node and return a list of `{name, state: done|failed|late, reason}`."""
        max_wait = await self._runner.request(LocalDeadline()) + 1.0
        return await self._discover(
            DiscoverAll(min(wait or max_wait, max_wait), rediscover=True, extend_on_progress=not wait), request
        )

    @verb(Role.COMPONENT)
    async def discover(self, request: Request, *, wait: Seconds | None = None) -> list[DiscoveryOutcome]:
        """Wait up to `wait` seconds for the initial discovery to be stored. Called by the DCM during a join.

        Returns a list of `{name, state: done|failed|late, reason}`. Late results are stored when they arrive.
        """
        return await self._discover(DiscoverAll(self._settings.join_wait if wait is None else wait), request)

    @verb(Role.OPERATOR)
    async def set(
        self,
        request: Request,
        *,
        cls: str,
        key: Key,
        values: dict[str, Any],
        of_node: int | None = None,
        as_text: bool = False,
    ) -> Row:
        """Set writable attributes, and return the row with `warnings` once the registry is updated.

        With `as_text`, string values are parsed according to the attribute types.
        """
        row = await self._find_changeable(cls, key, of_node)
        change = ChangeRequest("set", cls, row.id, values, "", as_text)
        return await self._with_class_version(cls, await self._changes.route(request, row.node, change, Row))

    @verb(Role.OPERATOR)
    async def define(
        self,
        request: Request,
        *,
        cls: str,
        values: dict[str, Any],
        of_node: int | None = None,
        as_text: bool = False,
    ) -> Row:
        """Define a resource on a node (default: this node) and return its row."""
        await self._health.refuse_change(cls)
        change = ChangeRequest("define", cls, "", values, "", as_text)
        return await self._with_class_version(cls, await self._changes.route(request, of_node, change, Row))

    @verb(Role.OPERATOR)
    async def undefine(
        self, request: Request, *, cls: str, key: Key, of_node: int | None = None, force: bool = False
    ) -> Row:
        """Remove a resource and return its last row. One that a failover service manages needs `force`."""
        row = await self._find_changeable(cls, key, of_node)
        return await self._changes.route(request, row.node, ChangeRequest("undefine", cls, row.id, force=force), Row)

    @verb(Role.OPERATOR)
    async def keep(self, request: Request, *, cls: str, key: str, of_node: int | None = None) -> KeptResource:
        """Give up the pending removal of a resource that is no longer declared: `{class, key, nodes}`."""
        for variant in await self._cluster.variants.fetch_variants(cls):
            require_role(ChangeRequest("undefine", cls, role=request.role), variant.description)
        kept = await give_up_removal(self._bus, cls, key, of_node)
        await audit(self._bus, request.source, request.uid, "resource_keep", "done", msgspec.to_builtins(kept))
        return kept

    @verb(Role.COMPONENT)
    async def spell_out_units(self, *, entries: dict[str, Any]) -> dict[str, Any]:
        """Return declarations with the unit of each number that its class would take for another by now."""
        review = await Review.load(self._bus, self._cluster.variants, ClusterFile(""), entries)
        return {name: review.spell_out_units(entry) for name, entry in entries.items()}

    @verb(Role.OPERATOR)
    async def run(
        self,
        request: Request,
        *,
        cls: str,
        key: Key,
        action: str,
        arguments: dict[str, Any] = {},  # noqa: B006  (the bus copies it for each call)
        of_node: int | None = None,
        as_text: bool = False,
        detach: bool = False,
        force: bool = False,
    ) -> ActionOutcome:
        """Run an action of a resource: `{class, id, key, node, action, result, warnings}`.

        With `detach`, return its item as in `actions` without waiting. A request id of 8 to 64 letters, digits and
        dashes becomes the id of the run, which lets the caller follow it with `action_wait`. An action that could
        disrupt a failover service fails with `resource.managed`, unless `force` is set.
        """
        run = self._changes.new_run(request)
        row = await self._find_changeable(cls, key, of_node)
        change = ChangeRequest("run", cls, row.id, arguments, action, as_text, run, force)
        if detach:
            return await self._changes.route_detached(request, row.node, change)
        return await self._changes.route(request, row.node, change, ActionOutcome)

    @verb()
    async def read_local(
        self, *, cls: str, ids: tuple[str, ...] = (), fresh: bool = False, wait: Seconds = 2.0
    ) -> list[DynamicValues]:
        """Return the dynamic attributes of this node's resources of a class: `{id, attributes, age_s, reason}`."""
        rows: list[DynamicValues] = await self._runner.request(ReadLocal(cls, ids, fresh, wait))
        return self._large_results.return_or_store(rows)

    @verb()
    async def deadline_local(self, *, cls: str, ids: tuple[str, ...] = (), action: str = "") -> float:
        """Return the seconds that an action or fresh reads of this node's resources may take."""
        return float(await self._runner.request(LocalDeadline(cls, ids, action)))

    @verb()
    async def select_local(self, *, cls: str, select: str, fresh: bool = False, wait: Seconds = 2.0) -> LocalSelection:
        """Return this node's resources that match an expression, as `{items, reasons}`.

        With `undiscovered` or `partial`, the registry may have further resources from before a restart.
        """
        result: LocalSelection = await self._runner.request(SelectLocal(cls, select, fresh, wait))
        return self._large_results.return_or_store(result)

    @verb(long_poll=True)
    async def watch_local(
        self, *, cls: str, select: str = "", token: str = "", since: int = 0, wait: Seconds = 10.0
    ) -> LocalChanges:
        """Wait for local changes to a class, including dynamic attributes. Returns `{token, to, missed, events}`.

        Resume with that `token` and `since=to`. An event is `{type: appeared|changed|gone, class, id, key, node,
        attributes, changed: names}`. `select` applies to the attributes after the change.
        """
        query = WatchLocal(cls, select, token, since, clamp_wait(wait, MAX_POLL_SECONDS))
        if await self._health.includes(cls):
            return await self._health.monitor.watch(query)
        result: LocalChanges = await self._runner.long_poll(query)
        return result

    @verb()
    async def health_local(self) -> RowListing:
        """Return this node's `NodeHealth` as `{items, warnings}`. Called by other nodes."""
        return await self._health.list_here(NODE_HEALTH, fresh=True)

    @verb(Role.COMPONENT)
    async def change_local(self, request: Request, *, change: ChangeRequest, who: str, uid: int) -> object:
        """Apply a change forwarded by another node's Resource Manager, and return its row or its action's outcome."""
        self._require_peer(request)
        if change.role is None:  # An older node does not send the role, and has checked only for that of an operator.
            change = msgspec.structs.replace(change, role=Role.OPERATOR)
        return await self._changes.execute(change, who, uid, request.cause)

    @verb(Role.COMPONENT)
    async def message(self, request: Request, *, body: bytes) -> None:
        """Receive a message from another node's Resource Manager."""
        self._require_peer(request)
        self._runner.feed(Received(Address(SERVICE, request.node), _peer_message_decoder.decode(body)))

    async def _find_changeable(self, cls: str, key: Key, of_node: int | None) -> Row:
        await self._health.refuse_change(cls)
        return await self._cluster.find_existing(cls, to_key_text(cls, key), of_node)

    async def _with_class_version(self, cls: str, row: Row) -> Row:
        """Add the class version to the result of a change, if it differs between nodes."""
        if self._cluster.variants.table.difference(cls):
            row.warnings = [*(row.warnings or ()), *await self._cluster.variants.annotate_rows(cls, [row])]
        return row

    async def _discover(self, query: DiscoverAll, request: Request) -> list[DiscoveryOutcome]:
        result: list[DiscoveryOutcome] = await self._runner.request(query, request.cause)
        return result


# The RPC method is named `class`, which is a keyword in Python.
setattr(ResourcesService, "class", verb()(ResourcesService.describe_class))


def _format_time(now: float) -> str:
    """Convert a time on the event loop's clock to an RFC 3339 timestamp."""
    return format_timestamp(wall_clock.now() - timedelta(seconds=asyncio.get_running_loop().time() - now))


async def main(context: ComponentContext) -> None:
    """Serve `resources` on this node until cancelled."""
    local = context.local
    settings = msgspec.structs.replace(
        settings_from_node_config(local.settings, debugger.min_deadline()), write_jitter=jittered(1.0)
    )
    background = Background()
    machine = ResourcesMachine(local.node, secrets.token_hex(8), settings, _format_time)
    machine.versions.names.learn(local.nodes.values())
    runner = EffectRunner(context.bus, machine, background, context.kept)
    cluster = ClusterQueries(context.bus, context.local.node, runner, machine.versions, settings)
    router = ChangeRouter(context.bus, context.local.node, runner, cluster, background)
    node = Node(local.node, local.node_name, local.cluster_name, local.state_dir)
    health_classes = HealthClasses(context.bus, machine.versions, await context.run_blocking(load_descriptions))
    monitor = HealthMonitor(context, node, health_classes, settings, background, _format_time)
    health = HealthQueries(context.bus, local.node, monitor, machine.versions, settings)
    boot = Boot(context, machine, runner, cluster, background, monitor)
    responder = Responder(context.bus, background, node, runner.feed, monitor.sent_alerts.note)
    runner.on("respond", responder.respond)
    runner.on("log_transition", log_transition)
    runner.on("bad_condition", lambda body: log.warning("cannot evaluate condition %(name)s: %(reason)s", body))
    declared = DeclaredResources(context, machine, runner, cluster.variants)
    router.note_change = declared.note_manual_change
    contents = ContentStore(context.bus, cluster.variants)
    section = DeclarationSection(context.bus, cluster.variants, contents, declared.rollouts)
    handlers = ResourcesService(
        context.bus, runner, cluster, router, settings, responder, machine.alerts, declared, health, contents, section
    )
    try:
        async with (
            context.bus.serve(context.name, handlers) as service,
            context.bus.serve(f"{SECTION_SERVICE}conditions", OwnerService(handlers.sections())),
            context.bus.serve(SECTION_SERVICE + SECTION, OwnerService(section)),
            asyncio.TaskGroup() as tasks,
        ):
            service.cluster_id = context.local.cluster_id
            tasks.create_task(runner.driver.failed())
            tasks.create_task(boot.run())
            tasks.create_task(declared.run())
            tasks.create_task(declared.rollouts.run())
            tasks.create_task(monitor.run())
    finally:
        runner.driver.stop()
        await background.close()
