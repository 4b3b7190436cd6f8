"""The RPC methods for declarations, rollouts and contents."""

from dataclasses import dataclass
from typing import Any

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import Request, Seconds, verb
from covey.bus.rpc.services.withheld import OPERATOR_HINT, WITHHELD, may_see_data, withhold
from covey.bus.rpc.timing.deadlines import clamp_wait
from covey.components.interfaces.cluster_file import Change
from covey.components.interfaces.health import Finding
from covey.components.interfaces.plugins import PluginObstacle
from covey.components.interfaces.resources import (
    DeclaredChange,
    DeclaredStatus,
    DeclaredValues,
    KeptResource,
    call_resources,
)
from covey.components.interfaces.rollouts import RolloutStatus
from covey.components.resources.effects import EffectRunner
from covey.components.resources.messages import DescribeClass
from covey.components.resources.rpc.change_router import audit
from covey.components.resources.rpc.cluster_queries import MAX_POLL_SECONDS, ClusterQueries
from covey.components.sections.owners import entry_path
from covey.components.sections.plan import MAX_AUDITED_CHANGES, ClusterFile
from covey.errors import Denied
from msgspec.structs import replace

from .apply.section import DeclarationSection
from .model.actors import describe_ignored_nodes
from .model.declaration import SECTION, Declaration
from .model.references import Reading, Reference
from .model.removals import Removal
from .node.enforcement import Enforcement
from .node.reporting.previews import preview_diffs
from .store.content_store import ContentStore, read_content
from .store.removals import give_up_removal


@dataclass
class DeclaredHandlers:
    """The part of the service `resources` that deals with declarations, rollouts and contents.

    `_declared` is all that this node enforces. `_declared.own` is the part for the node itself, as opposed to the
    controllers whose actor it is. A *content* is the bytes of a value of `type: content`. It is *staged* in this node's
    memory until an apply stores it. A *hold* follows a restore: nothing changes until `covey cluster resume`.
    """

    _bus: Client
    _cluster: ClusterQueries
    _runner: EffectRunner
    _declared: Enforcement
    _contents: ContentStore
    _section: DeclarationSection

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def declared(
        self, request: Request, *, fresh: bool = False, wait: Seconds = 5.0, actor: str = ""
    ) -> DeclaredStatus:
        """Compare this node's resources with the cluster file's declarations: `{count, items, corrected}`.

        `items` has `{name, class, key, state, attributes, message, hint}` for each one that is missing, different,
        failed, invalid, unknown, or pending in a rollout. `fresh` first runs a discovery, for up to `wait` seconds.
        With `actor`, the node that acts for that controller responds. A caller below operator gets no messages.
        """
        if actor and await self._declared.has_retired(actor):
            return DeclaredStatus(0, [], [])
        if actor:
            node = await self._cluster.actors.require(actor, MAX_POLL_SECONDS)
            # The timeout leaves the other node ample time to wait for its discovery.
            status = await call_resources(self._bus, node=node, timeout=2 * wait + 1).declared(fresh=fresh, wait=wait)
        else:
            status = await self._declared.status(fresh, clamp_wait(wait, MAX_POLL_SECONDS))
        return status if may_see_data(request) else _differences_without_messages(status)

    @verb(Role.OPERATOR, read_only=True)
    async def declaration(self, *, cls: str, resource: str) -> DeclaredValues | None:
        """Return `{name, values, difference}` for the id of a resource on this node, or None if it is not declared."""
        return await self._declared.for_class(cls).describe(cls, resource)

    @verb(Role.COMPONENT)
    async def rollout_after_hold(self, *, names: list[str], nodes: list[str]) -> dict[str, Any]:
        """Return the registry values of the rollout that `covey cluster resume` starts. The caller stores them.

        It has the declarations `names`, and one of the `nodes`, which have changes to make, goes first.
        """
        return await self._declared.own.rollouts.plan_after_hold(names, nodes)

    @verb(Role.LOOK, read_only=True, routine="checks")
    async def rollout_status(self, request: Request) -> RolloutStatus:
        """Describe the last rollout of declarations: `{state, id, started, revision, declarations, nodes, message}`.

        A caller below operator gets no messages.
        """
        status = await self._declared.own.rollouts.status()
        return status if may_see_data(request) else _rollout_without_messages(status)

    @verb(Role.COMPONENT, routine="checks")
    async def rollout_findings(self) -> list[Finding]:
        """Return the health findings about the rollout, and about `nodes` in cluster-scoped declarations.

        This takes no request to the other nodes.
        """
        findings = await self._declared.own.rollouts.findings()
        mirror = self._declared.own.mirror
        for ignored in describe_ignored_nodes(mirror.written, mirror.actors):
            findings.append(Finding("doctor.actor", "warning", None, ignored, "edit the cluster file, and apply it"))
        return findings

    @verb(Role.OPERATOR)
    async def rollout_retry(self, request: Request) -> RolloutStatus:
        """Continue a rollout that cannot go on by itself, and make all nodes retry their failed declarations."""
        before = await self._declared.own.rollouts.status()
        unfinished = [entry_path(SECTION, name) for name in before.unfinished or ()]
        is_retried = await self._declared.own.rollouts.retry("halted", "stuck", "waiting")
        # A node may also be failing outside a turn, so all nodes start over even if no rollout was retried.
        await self._section.start_over()
        details = {"new_rollout": is_retried, "unfinished": unfinished[:MAX_AUDITED_CHANGES]}
        await audit(self._bus, request.source, request.uid, "rollout_retry", "done", details)
        return await self._declared.own.rollouts.status()

    @verb(Role.COMPONENT)
    async def declared_preview(
        self, *, before: dict[str, Declaration], after: dict[str, Declaration], actor: str = ""
    ) -> list[DeclaredChange]:
        """Return what this node would do under the declarations `after`, which replace or remove those in `before`.

        With `actor`, return what it would do as the actor of that controller.
        """
        return await self._declared.as_actor(actor).preview(before, after)

    @verb(Role.COMPONENT)
    async def declared_readings(self, *, references: list[Reference], actor: str = "") -> dict[str, Reading]:
        """Return what this node's resources, or those of the controller `actor`, have for some references."""
        return self._declared.as_actor(actor).read_sources(references)

    @verb(Role.COMPONENT)
    async def declared_following(self) -> list[str]:
        """Return the declarations that have yet to succeed here with the newest values of their references."""
        return await self._declared.list_following()

    @verb(Role.COMPONENT, routine="checks")
    async def declared_packages_missing(self) -> list[PluginObstacle]:
        """Return the declared packages that keep this node from being ready."""
        return await self._declared.own.list_missing_packages()

    @verb(Role.COMPONENT)
    async def declared_diffs(self, *, after: dict[str, Declaration], contents: list[bytes]) -> list[DeclaredChange]:
        """Return the controllers' diffs for these declarations, or why they would fail. They may use `contents`."""
        self._contents.stage(contents)
        rows = []
        for cls in sorted({declaration.cls for declaration in after.values()}):
            of_class = {name: declaration for name, declaration in after.items() if declaration.cls == cls}
            rows += await preview_diffs(self._bus, await self._runner.request(DescribeClass(cls)), of_class)
        return rows

    @verb(Role.COMPONENT)
    async def declared_start_over(self) -> None:
        """Compare this node's declared resources with a new discovery, and retry failed changes now."""
        self._declared.start_over()

    @verb(Role.OPERATOR, read_only=True)
    async def content(self, request: Request, *, reference: str) -> bytes:
        """Return the bytes of a declared value `sha256:HEX` of `type: content`."""
        if request.role >= Role.COMPONENT:  # A controller also validates the contents that are only staged.
            return await self._contents.read(reference)
        return await read_content(self._bus, reference)

    @verb(Role.OPERATOR, read_only=True)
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
    async def keep(self, request: Request, *, cls: str, key: str, of_node: int | None = None) -> KeptResource:
        """Give up the pending removal or the halted restore of a resource: `{class, key, nodes}`.

        Without `of_node`, all nodes keep it. The caller needs the role that undefining it would need, in every version
        of the class.
        """
        descriptions = [variant.description for variant in await self._cluster.variants.fetch_variants(cls)]

        def may_cancel(removal: Removal) -> bool:
            return request.role >= Role.ADMIN or not removal.needs_admin_to_cancel(descriptions)

        try:
            kept = await give_up_removal(self._bus, cls, key, of_node, may_cancel)
        except Denied as error:
            await audit(self._bus, request.source, request.uid, "resource_keep", error.code, {"class": cls, "key": key})
            raise
        await audit(self._bus, request.source, request.uid, "resource_keep", "done", msgspec.to_builtins(kept))
        return kept

    @verb(Role.COMPONENT)
    async def spell_out_units(self, *, entries: dict[str, Any]) -> dict[str, Any]:
        """Prepare stored declarations for a dump, so that applying the dump means the same.

        A plain number gets its original unit written out if its class has another unit by now. The internal attribute
        `KeyOrder` is dropped.
        """
        if not entries:
            return {}
        from .apply.ansible_variables import without_key_order
        from .apply.review import Review

        # No file is being applied, so the review gets an empty one.
        review = await Review.load(self._bus, self._cluster.variants, ClusterFile(""), entries)
        return {name: without_key_order(review.spell_out_units(entry)) for name, entry in entries.items()}


def _differences_without_messages(status: DeclaredStatus) -> DeclaredStatus:
    """A message may quote a declared value or a found one. So may a key that no resource has yet."""
    items = [replace(each, key="", message=f"{each.state}; {WITHHELD}", hint="") for each in status.items]
    corrected = [replace(each, message=WITHHELD) for each in status.corrected]
    return DeclaredStatus(status.count, items, corrected)


def _rollout_without_messages(status: RolloutStatus) -> RolloutStatus:
    nodes = [replace(each, message=withhold(each.message)) for each in status.nodes]
    message = f"the state of the rollout is {status.state}; {WITHHELD}"
    return replace(status, nodes=nodes, message=message, hint=OPERATOR_HINT, failures=msgspec.UNSET)
