"""Applies a cluster file, or an earlier version of the settings.

1. Parse: find the sections that the file has.
2. Plan: the owner of each section validates it and plans its part. With `plan`, this is the last step, and the CLI
   shows the result before it asks the user.
3. Confirm: check that the caller may make these changes.
4. Commit: write the parts as one transaction, together with a version of the history. The transaction compares what
   the owners read, and if that has changed, the file is planned again.
5. Roll out: tell the owners, which wait for the nodes or notify them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, cast

import msgspec

from ....bus.messages import Role
from ....bus.rpc.service import Request, verb
from ....config.loading.findings import Finding, render_findings, sort_findings
from ....errors import Busy, CoveyError, Denied, InvalidFile, NoService, Refused, TooLarge
from ...interfaces.cluster_file import Applied, Change, Origin, RolledBack
from ...registry.settings import MAX_OPERATIONS
from ...sections.plan import ClusterFile, Owner, Plan
from ..membership.update_driver import compare_and_swap
from ..model.node_transactions import Transaction
from ..rpc.context import RpcContext
from .controller_section import check_failover_services
from .history import versions
from .history.recorder import SettingsHistory
from .owners import SectionOwners, not_running_error

MAX_APPLY_ATTEMPTS = 8
"""How often a file is planned before concurrent changes make the call fail."""

RETRY_DELAY_SECONDS = 0.05
"""Maximum delay in seconds before the second attempt; it grows with each one."""

MAX_KEYS = MAX_OPERATIONS - 1
"""Registry keys that a file may change or depend on. The transaction also has the head of the history."""

MAX_AUDITED_CHANGES = 100
"""Changes that an audit record names."""


class ClusterFileHandlers:
    """Applies, rolls back and dumps the cluster's settings."""

    def __init__(self, rpc: RpcContext, owners: SectionOwners, history: SettingsHistory) -> None:
        self._rpc = rpc
        self._bus = rpc.local_node.bus
        self._owners = owners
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
    ) -> Applied:
        """Apply a cluster file in one transaction.

        `plan` only reports the changes. `prune` deletes the objects that a section of the file omits. `sections`
        limits the sections that the file may have. Raises InvalidFile with all findings, and Denied if a change
        requires a higher role.
        """
        return await self.apply(request, ClusterFile(text, file, prune), plan=plan, sections=sections)

    @verb(Role.OPERATOR)
    async def cluster_rollback(self, request: Request, *, version: int, plan: bool = False) -> RolledBack:
        """Apply a whole version, deleting the settings that it lacks. Returns and raises like `cluster_apply`."""
        self._rpc.require_online("roll back the settings")
        wanted, current = await self._history.content(version), await self._history.current()
        sections, warnings = {}, []
        for section in wanted | current:
            if (entries := wanted.get(section, {})) is None:
                warnings.append(f"the section '{section}' is left as it is: version {version} has no record of it")
            elif entries != current.get(section, {}):
                sections[section] = entries
        if missing := sorted(sections.keys() - (await self._owners.read_settings(0)).keys()):
            message = f"version {version} changes the section '{missing[0]}', and no component of this node owns it"
            raise Refused(message, "see `covey plugin ls`, or use another node")
        file = ClusterFile(versions.as_cluster_file(sections), f"version {version}", prune=True)
        applied = await self.apply(request, file, plan=plan, rollback_to=version)
        applied = msgspec.structs.replace(applied, warnings=[*warnings, *(applied.warnings or ())])
        return RolledBack(**msgspec.structs.asdict(applied), version=version)

    @verb(Role.OPERATOR)
    async def cluster_dump(self) -> dict[str, Any]:
        """Return the cluster's settings as the data of a cluster file. Raises NotOnline if an owner is not running."""
        data: dict[str, Any] = {"covey": 1}
        for owner in await self._owners.find(None):
            try:
                data |= await owner.dump()
            except NoService:
                raise not_running_error(owner.sections[0]) from None
        return data

    async def apply(
        self,
        request: Request,
        file: ClusterFile,
        *,
        plan: bool,
        sections: Sequence[str] | None = None,
        rollback_to: int | None = None,
    ) -> Applied:
        """Apply or plan a file, which may hold the version `rollback_to`."""
        file = msgspec.structs.replace(file, role=request.role)
        if plan:
            planned = await self._plan_file(file, await self._owners.find(sections, file.text))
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
            owners = await self._owners.find(sections, file.text)
            async with self._apply_lock:
                planned, revision = await self._commit(request, file, owners, record, command)
            await self._roll_out(planned, owners)
            return _apply_result(planned, revision, plan=False)

    # --- the steps --------------------------------------------------------------------------------------------

    async def _parse(self, file: ClusterFile, owners: list[Owner]) -> tuple[Collection[str], list[Finding]]:
        """Return the sections that a file has, and the findings of its outline. The owners read the rest."""
        from ....config.cluster_file import read_outline

        dormant = self._owners.dormant_sections()
        known = [*(name for owner in owners for name in owner.sections), *dormant]
        present, findings = await asyncio.to_thread(read_outline, file.text, file.name, known)
        if unowned := [section for section in present if section in dormant]:
            raise not_running_error(unowned[0])
        return present, findings

    async def _plan_file(self, file: ClusterFile, owners: list[Owner]) -> Plan:
        """Merge the plans of the owners of a file's sections into one transaction. Raises InvalidFile, TooLarge."""
        present, findings = await self._parse(file, owners)
        hidden = self._owners.hidden_sections()
        combined = Plan(findings, warnings=[f"{message}; the plugin must rename it" for message in hidden.values()])
        for owner in owners:
            if set(present).isdisjoint(owner.sections):
                continue
            file = msgspec.structs.replace(file, classes=combined.classes, removed_classes=combined.removed_classes)
            try:
                combined.merge(await owner.plan(file))
            except NoService:
                raise not_running_error(owner.sections[0]) from None
        if not any(finding.severity == "error" for finding in combined.findings):
            combined.findings += await check_failover_services(self._bus, file, combined)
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

    def _confirm(self, request: Request, plan: Plan) -> None:
        """Raise Denied unless the caller may make the planned changes."""
        if request.role < plan.role:
            hint = f"an admin must apply the changes of {', '.join(plan.privileged)}"
            raise Denied(f"these changes require the role {plan.role.name.lower()}; nothing was changed", hint)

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
            self._confirm(request, plan)
            return cast(Transaction, plan.transaction()), plan

        plan, revision = await compare_and_swap(
            self._bus,
            plan_transaction,
            Busy("the settings keep changing concurrently; nothing was changed", "try again"),
            max_attempts=MAX_APPLY_ATTEMPTS,
            retry_delay=RETRY_DELAY_SECONDS,
            submit=partial(self._history.commit, changes=changes, origin=Origin(command, request.uid, request.node)),
        )
        if revision is not None:
            record["revision"] = revision
        return plan, revision

    async def _roll_out(self, plan: Plan, owners: list[Owner]) -> None:
        """Tell the owners of their committed changes, and add their warnings to the plan."""
        for owner in owners:
            changes = [change for change in plan.changes if change.section in owner.sections]
            if not changes and owner.sections[0] not in plan.follow_up:
                continue
            try:
                plan.warnings += await owner.applied(changes) or ()
            except CoveyError as error:
                plan.warnings.append(f"the changes were committed, but cleaning up after them failed: {error.message}")


def _without_duplicates(findings: list[Finding]) -> list[Finding]:
    """Drop the repeats of syntax findings, which every reader of the file reports."""
    first: dict[tuple[int, int, str], Finding] = {}
    for finding in findings:
        first.setdefault((finding.line, finding.column, finding.message), finding)
    return sort_findings(first.values())


def _apply_result(planned: Plan, revision: int | None, *, plan: bool) -> Applied:
    return Applied(
        plan=plan,
        changed=bool(planned.changes),
        changes=planned.changes,
        node_changes=planned.node_changes,
        kept=planned.kept,
        revision=revision,
        warnings=planned.warnings,
    )
