"""RPC methods that apply and dump a cluster file.

The owner of each section plans its part. The parts are committed as one transaction, which compares what they read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, cast

import msgspec

from ....bus.messages import Role
from ....bus.rpc.service import Request, verb
from ....config.loading.findings import Finding, render_findings, sort_findings
from ....errors import Busy, CoveyError, Denied, InvalidFile, NoService, NotOnline, TooLarge
from ...interfaces.cluster_file import Change, Origin
from ...registry.settings import MAX_OPERATIONS
from ...sections.plan import FUNCTION, ClusterFile, Owner, Plan, hidden_sections
from ...sections.service import RemoteOwner
from ..hosting.host import ComponentHost
from ..membership.update_driver import compare_and_swap
from ..model.node_transactions import Transaction
from ..rpc.context import RpcContext
from .controller_section import check_failover_services
from .history.recorder import SettingsHistory
from .history.versions import Settings

MAX_APPLY_ATTEMPTS = 8
"""How often a file is planned before concurrent changes make the call fail."""

RETRY_DELAY_SECONDS = 0.05
"""Maximum delay in seconds before the second attempt; it grows with each one."""

PLUGIN_START_WAIT_SECONDS = 10.0
"""Seconds to wait for plugin components that are starting, since they may own sections."""

DUMP_TIMEOUT_SECONDS = 5.0
"""Seconds for which an owner that does not respond may delay a change of other sections."""

MAX_KEYS = MAX_OPERATIONS - 1
"""Registry keys that a file may change or depend on. The transaction also has the head of the history."""

MAX_AUDITED_CHANGES = 100
"""Changes that an audit record names."""


class ClusterFileHandlers:
    """Applies and dumps cluster files."""

    def __init__(
        self, rpc: RpcContext, host: ComponentHost, controllers: Owner, networks: Owner, history: SettingsHistory
    ) -> None:
        self._rpc = rpc
        self._local_node = rpc.local_node
        self._host = host
        self._controllers = controllers
        self._networks = networks
        self._history = history
        self._apply_lock = asyncio.Lock()

    @verb(Role.OPERATOR)
    async def cluster_apply(
        self,
        request: Request,
        *,
        text: str,
        file: str = "",
        plan: bool = False,
        prune: bool = False,
        sections: list[str] | None = None,
    ) -> dict[str, Any]:
        """Apply a cluster file in one transaction. Returns `{plan, changed, changes, kept, revision, warnings}`.

        `plan` only reports the changes. `prune` deletes the objects that a section of the file omits. `sections`
        limits the sections that the file may have. Raises InvalidFile with all findings, and Denied if a change
        requires a higher role.
        """
        return await self.apply(request, ClusterFile(text, file, prune), plan=plan, sections=sections)

    async def apply(
        self,
        request: Request,
        file: ClusterFile,
        *,
        plan: bool,
        sections: Sequence[str] | None = None,
        rollback_to: int | None = None,
    ) -> dict[str, Any]:
        """Apply or plan a file, which may hold the version `rollback_to`."""
        file = msgspec.structs.replace(file, role=request.role)
        if plan:
            planned = await self._plan_file(file, await self._section_owners(sections, file.text))
            if request.role < planned.role:
                planned.warnings.append(f"applying these changes requires the role {planned.role.name.lower()}")
            return _apply_result(planned, None, plan=True)
        if rollback_to is None:
            audited = self._rpc.audited(request, "cluster_apply", file=file.name or None, prune=file.prune or None)
            command = "failover define" if sections == ["failover"] else "cluster apply"
        else:
            audited = self._rpc.audited(request, "cluster_rollback", version=rollback_to)
            command = f"cluster rollback {rollback_to}"
        async with audited as record:
            owners = await self._section_owners(sections, file.text)
            async with self._apply_lock:
                planned, revision = await self._commit(request, file, owners, record, command)
            for owner in owners:
                await self._notify_owner(owner, planned)
            return _apply_result(planned, revision, plan=False)

    @verb(Role.OPERATOR)
    async def cluster_dump(self) -> dict[str, Any]:
        """Return the cluster's settings as the data of a cluster file. Raises NotOnline if an owner is not running."""
        data: dict[str, Any] = {"covey": 1}
        for owner in await self._section_owners(None):
            try:
                data |= await owner.dump()
            except NoService:
                raise _not_running_error(owner.sections[0]) from None
        return data

    async def read_settings(self, plugin_wait: float) -> Settings:
        """Return the sections that this node knows, after waiting up to `plugin_wait` seconds for starting plugins."""

        async def dump(owner: Owner) -> Settings:
            with suppress(CoveyError, TimeoutError):
                async with asyncio.timeout(DUMP_TIMEOUT_SECONDS):
                    dumped = await owner.dump()
                return {section: dumped.get(section, {}) for section in owner.sections}
            return dict.fromkeys(owner.sections)

        await self._host.wake_needed()
        await self._host.settled(plugin_wait)
        settings: Settings = {section: {} for section in self._dormant_sections()}
        for sections in await asyncio.gather(*map(dump, self._active_owners())):
            settings |= sections
        return settings

    async def _section_owners(self, sections: Sequence[str] | None, text: str = "") -> list[Owner]:
        """Return the owners. One that is dormant has nothing stored, so it is woken only if `text` has its section."""
        from ....config.cluster_file import read_outline

        self._rpc.require_online("apply or dump a cluster file")
        await self._host.settled(PLUGIN_START_WAIT_SECONDS)
        dormant = self._dormant_sections()
        # Searching the text first saves parsing it, but a name may also be part of a value such as /var/backups.
        if any(section in text for section in dormant):
            for section in (await asyncio.to_thread(read_outline, text, "", dormant))[0]:
                self._host.wake(dormant[section])
        await self._host.wake_needed()
        await self._host.settled(PLUGIN_START_WAIT_SECONDS)
        return [owner for owner in self._active_owners() if sections is None or set(sections) & set(owner.sections)]

    def _dormant_sections(self) -> dict[str, str]:
        """Return the plugin of each section whose owner has no process yet."""
        return {
            function.removeprefix(FUNCTION): plugin
            for plugin, declaration in self._host.dormant().items()
            for function in declaration.offers
            if function.startswith(FUNCTION)
        }

    def _active_owners(self) -> list[Owner]:
        bus, node = self._local_node.bus, self._local_node.require_replica().node.number
        # The controllers come first, because other sections may use their classes.
        owners: list[Owner] = [
            self._controllers,
            self._networks,
            RemoteOwner(bus, node, "conditions", "responses"),
            RemoteOwner(bus, node, "resources"),
        ]
        taken = {"covey", *(name for owner in owners for name in owner.sections)}
        offered = {
            function.removeprefix(FUNCTION)
            for function in self._host.graphs().offered_by
            if function.startswith(FUNCTION)
        }
        return owners + [RemoteOwner(bus, node, name) for name in sorted(offered - taken)]

    async def _plan_file(self, file: ClusterFile, owners: list[Owner]) -> Plan:
        """Merge the plans of the owners of a file's sections into one transaction. Raises InvalidFile, TooLarge."""
        from ....config.cluster_file import read_outline

        dormant = self._dormant_sections()
        known = [*(name for owner in owners for name in owner.sections), *dormant]
        present, findings = await asyncio.to_thread(read_outline, file.text, file.name, known)
        if unowned := [section for section in present if section in dormant]:
            raise _not_running_error(unowned[0])
        hidden = hidden_sections(self._host.graphs().offered_by)
        combined = Plan(findings, warnings=[f"{message}; the plugin must rename it" for message in hidden.values()])
        for owner in owners:
            try:
                if set(present) & set(owner.sections):
                    file = msgspec.structs.replace(
                        file, classes=combined.classes, removed_classes=combined.removed_classes
                    )
                    combined.merge(await owner.plan(file))
            except NoService:
                raise _not_running_error(owner.sections[0]) from None
        if not any(finding.severity == "error" for finding in combined.findings):
            combined.findings += await check_failover_services(self._local_node.bus, file, combined)
        findings = _without_duplicates(combined.findings)
        if any(finding.severity == "error" for finding in findings):
            hint = "; ".join(message for name, message in hidden.items() if name in present)
            raise InvalidFile(render_findings(findings), hint, findings=[finding.as_dict() for finding in findings])
        combined.warnings[:0] = [
            f"{finding.file}:{finding.line}:{finding.column}: {finding.message}" for finding in findings
        ]
        if (size := max(len(combined.compare), len(combined.put) + len(combined.delete))) > MAX_KEYS:
            message = f"the changes involve {size} registry keys; one apply is limited to {MAX_KEYS}"
            raise TooLarge(message, "apply the file in parts")
        return combined

    async def _commit(
        self, request: Request, file: ClusterFile, owners: list[Owner], record: dict[str, Any], command: str
    ) -> tuple[Plan, int | None]:
        """Plan and write until no concurrent change intervenes. Return the plan, and the revision if it wrote."""
        changes: list[Change] = []

        async def plan_transaction() -> tuple[Transaction | None, Plan]:
            plan = await self._plan_file(file, owners)
            changes[:] = plan.changes
            record["count"] = len(plan.changes)
            record["changes"] = [
                f"{change.action} {change.section}/{change.name}" for change in plan.changes[:MAX_AUDITED_CHANGES]
            ]
            if not plan.changes:
                return None, plan
            if request.role < plan.role:
                hint = "backups, controllers, networks, subnets and command or webhook responses need an admin"
                raise Denied(f"these changes require the role {plan.role.name.lower()}; nothing was changed", hint)
            return cast(Transaction, plan.transaction()), plan

        plan, revision = await compare_and_swap(
            self._local_node.bus,
            plan_transaction,
            Busy("the settings keep changing concurrently; nothing was changed", "try again"),
            max_attempts=MAX_APPLY_ATTEMPTS,
            retry_delay=RETRY_DELAY_SECONDS,
            submit=partial(self._history.commit, changes=changes, origin=Origin(command, request.uid, request.node)),
        )
        if revision is not None:
            record["revision"] = revision
        return plan, revision

    async def _notify_owner(self, owner: Owner, plan: Plan) -> None:
        try:
            changes = [change for change in plan.changes if change.section in owner.sections]
            if changes or owner.sections[0] in plan.follow_up:
                plan.warnings += await owner.applied(changes) or ()
        except CoveyError as error:
            plan.warnings.append(f"the changes were committed, but cleaning up after them failed: {error.message}")


def _without_duplicates(findings: list[Finding]) -> list[Finding]:
    """Drop the repeats of syntax findings, which every reader of the file reports."""
    first: dict[tuple[int, int, str], Finding] = {}
    for finding in findings:
        first.setdefault((finding.line, finding.column, finding.message), finding)
    return sort_findings(first.values())


def _not_running_error(section: str) -> NotOnline:
    message = f"the component that owns the section '{section}' is not running on this node"
    return NotOnline(message, "see `covey plugin ls`, or use another node")


def _apply_result(planned: Plan, revision: int | None, *, plan: bool) -> dict[str, Any]:
    return {
        "plan": plan,
        "changed": bool(planned.changes),
        "changes": msgspec.to_builtins(planned.changes),
        "node_changes": msgspec.to_builtins(planned.node_changes),
        "kept": planned.kept,
        "revision": revision,
        "warnings": planned.warnings,
    }
