"""The RPC methods that list, watch and change resources.

The node filter is named `of_node` because the bus reserves `node` for routing.
"""

import asyncio
from typing import Any

import msgspec
from covey.bus.machine import Address, Received
from covey.bus.messages import Role
from covey.bus.rpc.calls.large_results import LargeResults
from covey.bus.rpc.services.service import Request, Seconds, verb
from covey.bus.rpc.services.withheld import may_see_data, require_operator, withhold
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.components.interfaces.resources import (
    ANY_CHANGE,
    ActionOutcome,
    ActorStatus,
    CandidateStatus,
    ClassListing,
    ClassSummary,
    DiscoveryOutcome,
    LocalChanges,
    StoredEvents,
)
from covey.components.resources.actors.candidacy import Candidacies
from covey.components.resources.change_roles import as_forwarded
from covey.components.resources.effects import EffectRunner
from covey.components.resources.messages import (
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
from covey.components.resources.model.rows import DynamicValues
from covey.components.resources.peers import call_peer
from covey.controllers.schema.key_notation import Key, to_key_text
from covey.controllers.schema.metric_values import exported_class, exported_row
from covey.controllers.schema.queries import (
    ClassDetails,
    ControllerSummary,
    LocalSelection,
    Row,
    RowListing,
)
from covey.controllers.schema.selection import compile_selection
from covey.errors import Failed, Refused, ResourceStays, UsageError

from .action_rpc import ActionHandlers
from .cluster_queries import MAX_POLL_SECONDS

_peer_message_decoder = msgspec.msgpack.Decoder(RequestVersions | ClassVersions)


class HealthClassQueries:
    """Queries of the health classes, which are computed on demand and have no controller. See `HealthQueries`.

    This base has no classes, so the methods that take an included class are never called.
    """

    read_timeout: float

    async def includes(self, cls: str) -> bool:
        return False

    async def classes(self) -> list[ClassSummary]:
        return []

    def describe(self, cls: str) -> ClassDetails:
        raise NotImplementedError

    async def ls(self, cls: str, of_node: int | None, fresh: bool, select: str = "") -> RowListing:
        raise NotImplementedError

    async def show(self, cls: str, key: str, of_node: int | None, fresh: bool) -> Row:
        raise NotImplementedError

    async def watch(self, query: WatchLocal) -> LocalChanges:
        raise NotImplementedError

    async def refuse_change(self, cls: str) -> None:
        """Raise Refused for a health class."""
        if await self.includes(cls):
            raise Refused(f"{cls} reports the cluster's health and cannot be changed", "nothing was done")


class ResourceHandlers(ActionHandlers):
    """The part of the service `resources` that deals with classes and their resources."""

    _runner: EffectRunner
    _health_classes: HealthClassQueries
    _large_results: LargeResults
    _candidacies: Candidacies

    @verb(Role.LOOK, read_only=True)
    async def classes(self) -> ClassListing:
        """List the classes of the cluster: `items` of `{class, version, controller, nodes}`, and `warnings`.

        The classes for the cluster's own health also have a `scope`, which is `cluster` or `node`.
        """
        result = await self._cluster.classes()
        items = sorted([*result.items, *await self._health_classes.classes()], key=lambda item: item.cls)
        return msgspec.structs.replace(result, items=items)

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def describe_class(
        self, request: Request, *, cls: str, here: bool = False, of_node: int | None = None
    ) -> ClassDetails:
        """Return a class description and the `nodes` that have it. `of_node` picks that node's version.

        `here` searches only this node. A caller below operator must pass it, and gets only what metrics export.
        """
        if here:
            description = await self._runner.request(DescribeClass(cls))
            visible = description if may_see_data(request) else exported_class(description)
            return ClassDetails(**msgspec.structs.asdict(visible))
        require_operator(request, "describing a class")
        if await self._health_classes.includes(cls):
            return self._health_classes.describe(cls)
        nodes = self._cluster.variants.require_nodes(cls)
        return ClassDetails(**msgspec.structs.asdict(await self._cluster.variants.describe(cls, of_node)), nodes=nodes)

    @verb(Role.OPERATOR, read_only=True)
    async def ls(
        self, *, cls: str, of_node: int | None = None, fresh: bool = False, select: str = "", gone: bool = False
    ) -> RowListing:
        """List a class on all nodes: `items` of `{class, id, key, node, attributes, age_s}`, and `warnings`.

        `fresh` bypasses cached dynamic attributes, `gone` includes removed resources, and `select` is a filter
        expression evaluated on each node. A listing above 15 MiB fails with `bus.too_large`; see `part`.
        """
        if select and gone:
            raise UsageError("gone resources cannot be selected by an expression", "remove one of them")
        if await self._health_classes.includes(cls):
            return self._large_results.return_or_store(await self._health_classes.ls(cls, of_node, fresh, select))
        if select:
            return self._large_results.return_or_store(await self._cluster.select(cls, select, of_node, fresh))
        return self._large_results.return_or_store(await self._cluster.ls(cls, of_node, fresh, gone))

    @verb(Role.LOOK, read_only=True)
    async def part(self, *, token: str, index: int) -> bytes:
        """Return a part of a listing that was too large. The error's details have `token` and the number of `parts`.

        Fetch them in order from 0, within a minute. Joined, they are the listing in msgpack. The token cannot be
        guessed, so a caller gets only a listing that it was allowed to request.
        """
        return self._large_results.part(token, index)

    @verb(Role.OPERATOR, read_only=True)
    async def deadline(self, *, cls: str = "", key: Key = "", of_node: int | None = None, action: str = "") -> float:
        """Return the seconds that an action or a fresh read may take, or without `cls`, a discovery on this node.

        The action `*change` stands for `set`, `define` and `undefine`, on any node.
        """
        if not cls:
            return float(await self._runner.request(LocalDeadline()))
        if await self._health_classes.includes(cls):
            return self._health_classes.read_timeout
        if action == ANY_CHANGE:
            variants = await self._cluster.variants.fetch_variants(cls)
            return max([self._settings.change_deadline, *(each.description.change_deadline or 0 for each in variants)])
        return await self._cluster.deadline(cls, to_key_text(cls, key), of_node, action)

    @verb(Role.OPERATOR, read_only=True)
    async def show(self, *, cls: str, key: Key, of_node: int | None = None, fresh: bool = False) -> Row:
        """Return one resource by id or key. Give a composite key as a mapping, VALUE,… or NAME=VALUE,…"""
        queries = self._health_classes if await self._health_classes.includes(cls) else self._cluster
        return await queries.show(cls, to_key_text(cls, key), of_node, fresh)

    @verb(Role.OPERATOR, long_poll=True, read_only=True)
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
        if await self._health_classes.includes(cls):  # These are not stored, so only `watch_local` has events for them.
            compile_selection(self._health_classes.describe(cls).to_description(), select or "true")
            select = ""
        return await self._cluster.watch(cls, from_revision, wait, select, of_node)

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def controllers(self, request: Request) -> list[ControllerSummary]:
        """Return `{name, state, reason, classes, resources}` for each controller on this node."""
        statuses: list[ControllerSummary] = await self._runner.request(ListControllers())
        if may_see_data(request):
            return statuses
        return [msgspec.structs.replace(each, reason=withhold(each.reason)) for each in statuses]

    @verb(Role.OPERATOR)
    async def refresh(self, request: Request, *, wait: Seconds = 0.0) -> list[DiscoveryOutcome]:
        """Rerun discovery on this node and on the actors, and return `{name, state: done|failed|late, reason}`."""
        max_wait = await self._runner.request(LocalDeadline()) + 1.0
        query = DiscoverAll(min(wait or max_wait, max_wait), rediscover=True, extend_on_progress=not wait)
        outcomes = await self._discover(query, request)
        if request.role >= Role.COMPONENT or not self._cluster.variants.table.cluster_classes:
            return outcomes
        return await self._add_outcomes_of_actors(outcomes, query.wait)

    async def _add_outcomes_of_actors(self, own: list[DiscoveryOutcome], wait: float) -> list[DiscoveryOutcome]:
        """Have the other nodes' actors discover too, because a user means the cluster's resources as well."""
        outcomes = {outcome.name: outcome for outcome in own}
        for actor in await self._cluster.actors.describe_all():
            name = actor.controller
            if name in outcomes and outcomes[name].state != "done":
                continue
            if actor.node is None:
                outcomes[name] = DiscoveryOutcome(name, "failed", f"no node acts for it: {actor.reason}")
            elif actor.node != self._bus.node.number:
                peer = call_peer(self._bus, node=actor.node, timeout=wait + self._settings.peer_deadline)
                outcomes |= {each.name: each for each in await peer.refresh(wait=wait) if each.name == name}
        return [outcomes[name] for name in sorted(outcomes)]

    @verb(Role.COMPONENT)
    async def discover(self, request: Request, *, wait: Seconds | None = None) -> list[DiscoveryOutcome]:
        """Wait up to `wait` seconds for the initial discovery to be stored. Called by the DCM during a join.

        Returns a list of `{name, state: done|failed|late, reason}`. Late results are stored when they arrive.
        """
        return await self._discover(DiscoverAll(self._settings.join_wait if wait is None else wait), request)

    @verb(Role.COMPONENT, routine="checks")
    async def rediscover(self, request: Request, *, cls: str) -> None:
        """Start a discovery of the controller that has a class. Called by the DCM when its plugins have changed."""
        await self._discover(DiscoverAll(0.0, changed_class=cls), request)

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
        await self._health_classes.refuse_change(cls)
        change = ChangeRequest("define", cls, "", values, "", as_text)
        return await self._with_class_version(cls, await self._changes.route(request, of_node, change, Row))

    @verb(Role.OPERATOR)
    async def undefine(
        self,
        request: Request,
        *,
        cls: str,
        key: Key,
        of_node: int | None = None,
        force: bool = False,
        if_reversible: bool = True,
    ) -> Row:
        """Remove a resource and return its last row. One that a failover service manages needs `force`.

        Raises Refused if it is protected, or with `if_reversible` if the data of a declared resource would be lost.
        """
        row = await self._find_changeable(cls, key, of_node)
        change = ChangeRequest("undefine", cls, row.id, force=force, if_reversible=if_reversible)
        try:
            return await self._changes.route(request, row.node, change, Row)
        except ResourceStays as error:  # Callers know this failure by the general code.
            raise Failed(error.message, error.hint, **error.details) from None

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

    @verb(Role.OPERATOR, read_only=True)
    async def read_local(
        self, *, cls: str, ids: tuple[str, ...] = (), fresh: bool = False, wait: Seconds = 2.0
    ) -> list[DynamicValues]:
        """Return the dynamic attributes of this node's resources of a class: `{id, attributes, age_s, reason}`."""
        rows: list[DynamicValues] = await self._runner.request(ReadLocal(cls, ids, fresh, wait))
        return self._large_results.return_or_store(rows)

    @verb(Role.OPERATOR, read_only=True)
    async def deadline_local(self, *, cls: str, ids: tuple[str, ...] = (), action: str = "") -> float:
        """Return the seconds that an action or fresh reads of this node's resources may take."""
        return float(await self._runner.request(LocalDeadline(cls, ids, action)))

    @verb(Role.LOOK, read_only=True)
    async def select_local(
        self, request: Request, *, cls: str, select: str, fresh: bool = False, wait: Seconds = 2.0
    ) -> LocalSelection:
        """Return this node's resources that match an expression, as `{items, reasons}`.

        With `undiscovered` or `partial`, the registry may have further resources from before a restart. A caller below
        operator may only select `true`, since an expression tests any value, and gets only what metrics export.
        """
        if select != "true":
            require_operator(request, "selecting resources by an expression")
        result: LocalSelection = await self._runner.request(SelectLocal(cls, select, fresh, wait))
        if not may_see_data(request):
            result = msgspec.structs.replace(result, items=await self._exported_rows(cls, result.items), reasons=[])
        return self._large_results.return_or_store(result)

    async def _exported_rows(self, cls: str, rows: list[Row]) -> list[Row]:
        if not rows:  # This node may not have the class.
            return []
        description = await self._runner.request(DescribeClass(cls))
        return [exported_row(description, row) for row in rows]

    @verb(Role.OPERATOR, long_poll=True, read_only=True)
    async def watch_local(
        self, request: Request, *, cls: str, select: str = "", token: str = "", since: int = 0, wait: Seconds = 10.0
    ) -> LocalChanges:
        """Wait for local changes to a class, including dynamic attributes. Returns `{token, to, missed, events}`.

        Resume with that `token` and `since=to`. An event is `{type: appeared|changed|gone, class, id, key, node,
        attributes, changed: names}`. `select` applies to the attributes after the change.

        The changes of a cluster-scoped class come from the caller's own node, whichever node acts.
        """
        query = WatchLocal(cls, select, token, since, clamp_wait(wait, MAX_POLL_SECONDS))
        if await self._health_classes.includes(cls):
            return await self._health_classes.watch(query)
        if controller := self._cluster.variants.table.controller_with_actor(cls):
            return await self._watch_actor(request, controller, query)
        result: LocalChanges = await self._runner.long_poll(query)
        return result

    async def _watch_actor(self, request: Request, controller: str, query: WatchLocal) -> LocalChanges:
        """Relay the actor's changes. After a takeover the token is another node's, so the caller learns of a gap."""
        if request.node not in (0, self._bus.node.number):
            await asyncio.sleep(query.wait)
            return LocalChanges(controller, 0, 0, [])
        node = await self._cluster.actors.require(controller)
        actor = call_peer(self._bus, node=node, timeout=query.wait + self._settings.peer_deadline)
        return await actor.watch_as_actor(**msgspec.structs.asdict(query))

    @verb(Role.COMPONENT, long_poll=True)
    async def watch_as_actor(self, *, cls: str, select: str, token: str, since: int, wait: Seconds) -> LocalChanges:
        """Like `watch_local`, for the changes that this node sees as the actor of a class."""
        result: LocalChanges = await self._runner.long_poll(WatchLocal(cls, select, token, since, wait))
        return result

    @verb(Role.OPERATOR, read_only=True)
    async def actors(self) -> list[ActorStatus]:
        """Return `{controller, classes, node, node_name, token, reason, warnings}` for each controller that has
        cluster-scoped classes. If no node acts for it, `node` is null and `reason` says why."""
        return await self._cluster.actors.describe_all()

    @verb(Role.COMPONENT)
    async def candidate_local(self, *, controller: str) -> CandidateStatus:
        """Return whether this node acts for a controller."""
        return self._candidacies.status(controller)

    @verb(Role.COMPONENT)
    async def change_local(self, request: Request, *, change: ChangeRequest, who: str, uid: int) -> object:
        """Apply a change forwarded by another node's Resource Manager, and return its row or its action's outcome."""
        self._require_peer(request)
        return await self._changes.execute(as_forwarded(change), who, uid, request)

    @verb(Role.COMPONENT)
    async def message(self, request: Request, *, body: bytes) -> None:
        """Receive a message from another node's Resource Manager."""
        self._require_peer(request)
        self._runner.feed(Received(Address(SERVICE, request.node), _peer_message_decoder.decode(body)))

    async def _find_changeable(self, cls: str, key: Key, of_node: int | None) -> Row:
        await self._health_classes.refuse_change(cls)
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
setattr(ResourceHandlers, "class", ResourceHandlers.describe_class)
