"""Applies a cluster file, or an earlier version of the settings.

1. Parse: find the sections that the file has.
2. Plan: `shipping/` describes the new code of plugins, the planner of each section validates it and plans its part,
   and `ownership.py` adds the owners. This is the last step with `plan`, or if the plan has something that the caller
   wants to `ask` the user about.
3. Confirm: check that the caller may make these changes, and that they are those that the user has confirmed.
4. Commit: write the parts as one transaction, together with a version of the history. The transaction compares what
   the planners read, and if that has changed, the file is planned again.
5. Roll out: tell the planners, which wait for the nodes or notify them.
"""

import asyncio
import hashlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.services.service import Request, verb
from covey.components.dcm.compare_and_swap import compare_and_swap
from covey.components.dcm.lifecycle.rpc_context import RpcContext
from covey.components.dcm.node.cluster_queries import read_hold
from covey.components.dcm.node_transactions import Transaction
from covey.components.interfaces.cluster_file import (
    Applied,
    Change,
    ContentSource,
    NodeChange,
    Origin,
    Question,
    RolledBack,
)
from covey.components.interfaces.resources import call_resources
from covey.components.management.declared.store.leftovers import read_leftovers
from covey.components.management.declared.store.removals import read_removals
from covey.components.policy.irreversible_steps import list_irreversible
from covey.components.records.hold import HELD
from covey.components.registry.settings import MAX_OPERATIONS
from covey.components.sections import versions
from covey.components.sections.owners import entry_path, list_affected
from covey.components.sections.plan import MAX_AUDITED_CHANGES, ClusterFile, Plan, Planner
from covey.components.sections.service import TIMEOUT_SECONDS
from covey.config.hints.suggestions import format_some
from covey.config.loading.findings import Finding, render_findings, sort_findings
from covey.controllers.schema.catalog import FILE_CLASS
from covey.controllers.schema.content import SECONDS_PER_CONTENT
from covey.errors import (
    BadArguments,
    Busy,
    ChangedMeanwhile,
    CoveyError,
    Denied,
    InvalidFile,
    NoService,
    NotFound,
    Refused,
    TooLarge,
)

from .controller_section import check_failover_services
from .declared_units import check_declared_units, warn_of_refused_actions
from .history.contents import ContentCollector, show_contents
from .history.recorder import SettingsHistory, require_version
from .history.rollouts import plan_endings
from .ownership import plan_owners
from .planners import SectionPlanners, not_running_error
from .rollback import ROLLBACK_COMMAND, Rollback, find_previous_version
from .service_prerequisites import plan_prerequisites
from .shipping.stage import Shipping

if TYPE_CHECKING:
    from covey.config.cluster_file import Outline

MAX_APPLY_ATTEMPTS = 8
"""How often a file is planned before concurrent changes make the call fail."""

RETRY_DELAY_SECONDS = 0.05
"""Maximum delay in seconds before the second attempt; it grows with each one."""

MAX_KEYS = MAX_OPERATIONS - 1
"""Registry keys that a file may change or depend on. The transaction also has the head of the history."""

MAX_SKIPPED_VERSIONS = 3
"""The versions for whose files a rollback warns that it leaves them alone."""


class _Conditions(NamedTuple):
    """The arguments of `cluster_apply` that make it conditional."""

    if_version: int | None = None
    ask: Sequence[Question] = ()
    confirmed: str | None = None
    if_reversible: bool = False


class ClusterFileHandlers:
    """Applies, rolls back and dumps the cluster's settings."""

    def __init__(
        self,
        rpc: RpcContext,
        planners: SectionPlanners,
        history: SettingsHistory,
        collector: ContentCollector,
        shipping: Shipping,
    ) -> None:
        self._rpc = rpc
        self._bus = rpc.local_node.bus
        self._planners = planners
        self._history = history
        self._collector = collector
        self._shipping = shipping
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
        if_version: int | None = None,
        ask: list[Question] | None = None,
        confirmed: str | None = None,
        undefine: list[tuple[str, str, str]] | None = None,
        sources: dict[str, ContentSource] | None = None,
        take_over: bool = False,
        attempts: list[str] | None = None,
        if_reversible: bool = False,
    ) -> Applied:
        """Apply a cluster file in one transaction.

        `plan` only reports the changes. `prune` deletes the objects that a section of the file omits. `sections`
        limits the sections that the file may have. Raises InvalidFile with all findings, and Denied if a change
        requires a higher role.

        If the changes have something that is listed in `ask`, only their plan is returned. Pass its `digest` as
        `confirmed` to apply it. Raises ChangedMeanwhile if the plan is another by then, or if the settings are not at
        `if_version`. `sources` describes the file of each `{source: PATH}`; see `resources.content_stage`.

        `undefine` has the class, key and node name of resources that are no longer declared, for their nodes to remove.
        `attempts` has the `halted_step` of each row of the plan whose `next_action` is to be taken.
        With `if_reversible`, raises Refused if the plan has an irreversible step.

        A file prunes only the entries of its `owner`, and changes those of another only with `take_over`. With
        `sections`, a file without an owner may change any entry, which keeps its owner.
        """
        conditions = _Conditions(if_version, ask or (), confirmed, if_reversible)
        cluster_file = ClusterFile(
            text,
            file,
            prune,
            sources=sources or {},
            undefine=undefine or [],
            attempts=attempts or [],
            take_over=take_over,
            is_single_command=sections is not None,
        )
        return await self.apply(request, cluster_file, conditions, plan=plan, sections=sections)

    @verb(Role.OPERATOR)
    async def cluster_rollback(
        self,
        request: Request,
        *,
        version: int | None = None,
        owner: str | None = None,
        plan: bool = False,
        if_version: int | None = None,
        ask: list[Question] | None = None,
        confirmed: str | None = None,
        undefine: list[tuple[str, str, str]] | None = None,
        attempts: list[str] | None = None,
        if_reversible: bool = False,
    ) -> RolledBack:
        """Apply a whole version, deleting the settings that it lacks. Returns and raises like `cluster_apply`.

        `owner` limits this to its entries. `version` then defaults to the one before its last change.
        """
        self._rpc.require_online("roll back the settings")
        await self._history.require_known_owner(owner)
        summaries = []
        if owner is not None:
            await self._history.catch_up()
            summaries = await self._history.summaries()
        finishable = await self._find_finishable_rollback(owner)
        if version is None and owner is not None and (plan or undefine):
            version = finishable
        if version is None:
            if owner is None:
                raise BadArguments("a rollback needs a version or an owner")
            version = find_previous_version(summaries, owner)
        wanted = await self._history.content(version)
        compared_version = await self._history.newest()
        current = await self._history.current()
        rollback = Rollback(version, wanted, current, owner, summaries)
        is_repeated = version == finishable and not rollback.sections
        if is_repeated or await self._has_later_removals(version, owner) or await self.cluster_halted_steps():
            rollback.include("resources")  # Its planner deals with removals and halted steps, even without a change.
        if "controllers" in rollback.sections:
            rollback.include("resources")  # Other options can make the nodes change what is declared.
        if missing := sorted(rollback.sections.keys() - (await self._planners.read_settings(0)).keys()):
            message = f"version {version} changes the section '{missing[0]}', and no component of this node serves it"
            raise Refused(message, "see `covey plugin ls`, or use another node")
        text = versions.as_cluster_file(rollback.sections)
        file = ClusterFile(
            text,
            f"version {version}",
            prune=True,
            is_rollback=True,
            rollback_to=version,
            is_repeated=is_repeated,
            undefine=undefine or [],
            attempts=attempts or [],
            owner=owner,
            restored_owners=wanted.owners,
        )
        conditions = _Conditions(if_version, ask or (), confirmed, if_reversible)
        try:
            applied = await self.apply(request, file, conditions, plan=plan)
        except InvalidFile as error:
            dump = f"covey cluster dump --version {version}{_owner_option(owner)}"
            advice = f"to apply a corrected copy, edit the output of `{dump}`"
            raise InvalidFile(error.message, "; ".join(filter(None, (error.hint, advice))), **error.details) from None
        if plan and if_version is None:  # A later version may have changed a section that this plan leaves out.
            applied = msgspec.structs.replace(applied, current_version=compared_version)
        releases = [row for row in applied.node_changes if row.action == "release"]
        planned_paths = {row.key for row in releases if row.cls == FILE_CLASS}
        known_paths = _file_paths(wanted) | _file_paths(current) | planned_paths
        skipped = await self._warn_of_skipped_files(version, owner, known_paths)
        applied = msgspec.structs.replace(applied, warnings=[*rollback.warnings, *(applied.warnings or ()), *skipped])
        return RolledBack(**msgspec.structs.asdict(applied), version=version)

    @verb(Role.OPERATOR, read_only=True)
    async def cluster_halted_steps(self) -> list[NodeChange]:
        """Return a row, as in a plan, for each deletion or restore of a resource that awaits a decision."""
        from covey.components.management.declared.apply.halted_plan import read_halts

        return [halt.as_row() for halt in await read_halts(self._bus)]

    @verb(Role.OPERATOR, read_only=True)
    async def cluster_dump(self, *, version: int | None = None, owner: str | None = None) -> dict[str, Any]:
        """Return the settings, or a version of them, as the data of a cluster file. `owner` limits it to its entries.

        Raises NotOnline if a planner is not running. A version lacks the sections that it has no record of.
        """
        if version is None:
            settings = await self._dump_sections()
            content = versions.Content(settings, await self._history.owners() if owner else {})
        else:
            self._rpc.require_online("read the history")
            content = await self._history.content(version)
        await self._history.require_known_owner(owner)
        data: dict[str, Any] = {"covey": 1}
        if owner is not None:
            data["owner"] = owner
        for section, entries in content.of_owner(owner).settings.items():
            if entries is not None:
                data.setdefault(section, entries)  # A plugin's section `owner` gives way, and has no owned entries.
        if entries := data.get("resources"):
            resources = call_resources(self._bus, timeout=TIMEOUT_SECONDS)
            data["resources"] = await resources.spell_out_units(entries=entries)
        return data

    async def apply(
        self,
        request: Request,
        file: ClusterFile,
        conditions: _Conditions,
        *,
        plan: bool,
        sections: Sequence[str] | None = None,
    ) -> Applied:
        """Apply or plan a file."""
        binds_effects = bool({"interruption", "hazard"} & set(conditions.ask)) or conditions.confirmed is not None
        file = msgspec.structs.replace(file, role=request.role, binds_effects=binds_effects)
        if plan:
            planners = await self._planners.find(sections, file.text)
            version = await self._read_version(conditions)
            planned = await self._plan_file(msgspec.structs.replace(file, version=version), planners)
            if conditions.if_reversible:
                require_reversible_rows(planned.node_changes, file.undefine)
            if request.role < planned.role:
                planned.warnings.append(f"applying these changes requires the role {planned.role.name.lower()}")
            result = _apply_result(planned, file, None, version, plan=True)
            return msgspec.structs.replace(result, changes=await show_contents(self._bus, result.changes))
        if file.rollback_to is None:
            audited = self._rpc.audited(
                request,
                "cluster_apply",
                file=file.name or None,
                prune=file.prune or None,
                take_over=file.take_over or None,
            )
            command = "failover define" if sections == ["failover"] else "cluster apply"
        else:
            audited = self._rpc.audited(request, "cluster_rollback", version=file.rollback_to)
            command = f"{ROLLBACK_COMMAND} {file.rollback_to}{_owner_option(file.owner)}"
        async with audited as record:
            if removals := [f"{cls} {key} on {node}" for cls, key, node in file.undefine]:
                record.update(undefine=removals[:MAX_AUDITED_CHANGES], undefine_count=len(removals))
            planners = await self._planners.find(sections, file.text)
            async with self._apply_lock:
                planned, result = await self._commit(request, file, planners, record, command, conditions)
                if not result.plan:
                    await self._collector.retire_wheels(planned.changes)
            if not result.plan:
                await self._roll_out(planned, planners)
            changes = await show_contents(self._bus, result.changes)
            return msgspec.structs.replace(result, changes=changes, warnings=planned.warnings)

    # --- the steps --------------------------------------------------------------------------------------------

    async def _dump_sections(self) -> versions.Settings:
        settings: versions.Settings = {}
        for planner in await self._planners.find(None):
            try:
                settings.update(await planner.dump())
            except NoService:
                raise not_running_error(planner.sections[0]) from None
        return settings

    async def _find_finishable_rollback(self, owner: str | None) -> int | None:
        """Return the target version of a rollback that can be repeated with `--undefine`, or None.

        The rollback must be the latest change of the settings, must have been made for `owner`, and must have
        *leftovers*: declarations that it dropped without deleting their resources.
        """
        leftovers, _ = await read_leftovers(self._bus)
        if leftovers is None or leftovers.owner != owner:
            return None
        latest = (await self._history.summaries())[-1]
        return leftovers.version if latest.rollback_to == leftovers.version else None

    async def _has_later_removals(self, version: int, owner: str | None) -> bool:
        """Return whether a resource still awaits a removal that a user confirmed after `version` of the settings.

        If `owner` is given, consider only that team's removals.
        """
        removals, _ = await read_removals(self._bus)
        return any(item.is_after(version, owner) for item in removals.items)

    async def _warn_of_skipped_files(self, version: int, owner: str | None, known: set[str]) -> list[str]:
        """Name the files that only the versions in between have declared, since a rollback does not see them."""
        last_declared: dict[str, int] = {}
        for number in range(version + 1, await self._history.newest()):
            try:
                content = await self._history.content(number)
                last_declared |= dict.fromkeys(_file_paths(content.of_owner(owner)) - known, number)
            except NoService:
                raise
            except NotFound:
                continue  # That version is no longer kept.
        scope = f" with --owner {owner}" if owner else ""
        return [
            "this neither restores nor removes "
            f"{format_some(sorted(path for path, last in last_declared.items() if last == number))}; "
            f"if there was an original that you want back, roll back to version {number}{scope} first"
            for number in sorted(set(last_declared.values()))[-MAX_SKIPPED_VERSIONS:]
        ]

    async def _read_version(self, conditions: _Conditions) -> int:
        """Return the version of the settings. Call this before planning, so that a plan is never older than that."""
        if conditions.if_version is not None:
            await self._history.catch_up()
        version = await self._history.newest()
        require_version(version, conditions.if_version)
        return version

    async def _parse(self, file: ClusterFile, planners: list[Planner], skip: str = "") -> Outline:
        """Return the outline of a file. The planners read the rest."""
        from covey.config.cluster_file import read_outline

        dormant = self._planners.dormant_sections()
        known = [*(name for planner in planners for name in planner.sections), *dormant]
        outline = await asyncio.to_thread(read_outline, file.text, file.name, known, skip)
        if unserved := [section for section in outline.sections if section in dormant]:
            raise not_running_error(unserved[0])
        return outline

    async def _plan_file(self, file: ClusterFile, planners: list[Planner]) -> Plan:
        """Merge the plans of the planners of a file's sections into one transaction. Raises InvalidFile, TooLarge."""
        outline = await self._parse(file, planners, skip="resources")  # Most of a large file is resources.
        present = outline.sections
        file = msgspec.structs.replace(file, owner=outline.owner or file.owner, owners=await self._history.owners())
        hidden = self._planners.hidden_sections()
        combined = Plan(outline.findings, owner=file.owner)
        combined.warnings += [f"{message}; the plugin must rename it" for message in hidden.values()]
        shipment = await self._shipping.plan(file, present)
        combined.merge(shipment.plan)
        file = msgspec.structs.replace(file, plugins=shipment.planned)
        # Without a refused plugin, each use of its classes and options would be reported too.
        for planner in () if shipment.plan.findings else planners:
            if set(present).isdisjoint(planner.sections):
                continue
            file = msgspec.structs.replace(
                file,
                classes=combined.classes,
                removed_classes=combined.removed_classes,
                has_untried_controllers=combined.has_untried_controllers,
                changed_declarations=[each.name for each in combined.changes if each.section == "resources"],
                changed_controllers=[each.name for each in combined.changes if each.section == "controllers"],
            )
            try:
                combined.merge(await planner.plan(file))
            except NoService:
                raise not_running_error(planner.sections[0]) from None
        combined.findings += await self._shipping.check_uses(file, combined, shipment)
        if not any(finding.severity == "error" for finding in combined.findings):
            combined.findings += await self._shipping.check_apps(file, combined)
            combined.findings += await check_failover_services(self._bus, file, combined)
            combined.findings += await check_declared_units(self._bus, file, combined)
            combined.warnings += await warn_of_refused_actions(self._bus, combined)
            combined.findings += await plan_owners(self._bus, self._history, file, present, combined)
            combined.findings += await plan_prerequisites(self._bus, file, combined)
        else:  # Each planner reports a syntax error with a code of its own. The outline's comes first, and is kept.
            combined.findings[:0] = (await self._parse(file, planners)).findings
        findings = without_duplicates(combined.findings)
        if any(finding.severity == "error" for finding in findings):
            hint = "; ".join(message for name, message in hidden.items() if name in present)
            raise InvalidFile(render_findings(findings), hint, findings=[finding.as_dict() for finding in findings])
        combined.warnings[:0] = [
            f"{finding.file}:{finding.line}:{finding.column}: {finding.message}" for finding in findings
        ]
        interrupted = {effect.service for effect in combined.effects if effect.interrupts and effect.certain}
        combined.effects = [
            each for each in combined.effects if each.action != "pending_restart" or each.service not in interrupted
        ]
        if combined.changes and await read_hold(self._bus) is not None:
            combined.warnings.append(f"changes of declared resources and failover services wait: {HELD}")
            combined.effects = []
        if "resources" not in present and not file.is_single_command:  # Otherwise that section's planner adds them.
            combined.node_changes += await self.cluster_halted_steps()
        await plan_endings(self._bus, self._history, file, combined)
        writes = len(combined.put) + len(combined.delete)
        if combined.owners.after != combined.owners.before:
            writes += 1
        if (size := max(len(combined.compare), writes)) > MAX_KEYS:
            message = f"the changes involve {size} registry keys; one apply is limited to {MAX_KEYS}"
            raise TooLarge(message, "apply the file in parts")
        return combined

    async def _commit(
        self,
        request: Request,
        file: ClusterFile,
        planners: list[Planner],
        record: dict[str, Any],
        command: str,
        conditions: _Conditions,
    ) -> tuple[Plan, Applied]:
        """Plan and write until no concurrent change intervenes. The result is a plan if the caller must ask first."""
        plan = Plan()
        version, must_ask = 0, False

        async def plan_transaction() -> tuple[Transaction | None, Plan]:
            nonlocal plan, version, must_ask
            version = await self._read_version(conditions)
            plan = await self._plan_file(msgspec.structs.replace(file, version=version), planners)
            record.update(_audit_details(plan))
            if conditions.if_reversible:  # Even an apply that writes nothing may resume a pending removal.
                require_reversible_rows(plan.node_changes, file.undefine)
            if not (plan.all_changes or plan.cancelled_removals or plan.must_commit):
                return None, plan
            _require_role(request, plan)
            if conditions.confirmed is not None and conditions.confirmed != _digest(plan, file):
                message = "the changes or their effects are no longer those that were confirmed; nothing was changed"
                raise ChangedMeanwhile(message, "run the command again to see the new ones")
            must_ask = _apply_result(plan, file, None, version, plan=False).raises(conditions.ask)
            if must_ask:
                record.update(count=0, changes=[], asked=True)
                return None, plan
            if plan.contents:
                timeout = TIMEOUT_SECONDS + SECONDS_PER_CONTENT * len(plan.contents)
                await call_resources(self._bus, timeout=timeout).content_commit(references=plan.contents)
            return cast(Transaction, plan.transaction()), plan

        async def submit(transaction: Transaction) -> int | None:
            nonlocal version
            origin = Origin(command, request.uid, request.node)
            commit = await self._history.commit_version(
                transaction, plan.changes, origin, conditions.if_version, plan.owners
            )
            if commit is None:
                return None
            version = commit.version
            return commit.revision

        plan, revision = await compare_and_swap(
            self._bus,
            plan_transaction,
            Busy("the settings keep changing concurrently; nothing was changed", "try again"),
            max_attempts=MAX_APPLY_ATTEMPTS,
            retry_delay=RETRY_DELAY_SECONDS,
            submit=submit,
        )
        if revision is not None:
            record["revision"] = revision
        return plan, _apply_result(plan, file, revision, version, plan=must_ask)

    async def _roll_out(self, plan: Plan, planners: list[Planner]) -> None:
        """Tell the planners of their committed changes, and add their warnings to the plan."""
        for planner in planners:
            changes = [change for change in plan.changes if change.section in planner.sections]
            if not changes and planner.sections[0] not in plan.follow_up:
                continue
            section = planner.sections[0]
            changes = changes or [Change(section, name, "update") for name in plan.unfinished.get(section, ())]
            try:
                plan.warnings += await planner.applied(changes) or ()
            except CoveyError as error:
                plan.warnings.append(f"the changes were committed, but cleaning up after them failed: {error.message}")


def _owner_option(owner: str | None) -> str:
    return f" --owner {owner}" if owner else ""


def _file_paths(content: versions.Content) -> set[str]:
    files = [each for each in content.entries("resources").values() if each.get("class") == FILE_CLASS]
    all_values = [values for each in files for values in (each["values"], *each.get("per_node", {}).values())]
    return {str(values["Path"]) for values in all_values if "Path" in values}


def _audit_details(plan: Plan) -> dict[str, Any]:
    """Describe a plan for the audit log. Cancellations and attempts come first, since the history omits them."""
    changes = [
        f"cancel the removal of {each.cls} {each.key} (resources/{each.name})" for each in plan.cancelled_removals
    ]
    attempts = [row for row in plan.node_changes if row.is_another_attempt]
    changes += [f"try again to {row.action} {row.cls} {row.key} on {row.nodes[0]}" for row in attempts]
    changes += [f"{change.action} {change.section}/{change.name}" for change in plan.all_changes]
    details: dict[str, Any] = {"count": len(changes), "changes": changes[:MAX_AUDITED_CHANGES]}
    if plan.owner:
        details["owner"] = plan.owner
    if unfinished := [entry_path(section, name) for section, names in plan.unfinished.items() for name in names]:
        details["unfinished"] = unfinished[:MAX_AUDITED_CHANGES]
    return details


def _require_role(request: Request, plan: Plan) -> None:
    if request.role >= plan.role:
        return
    steps = []
    if plan.privileged:
        steps.append(f"apply the changes of {', '.join(plan.privileged)}")
    if resources := [f"{each.cls} {each.key}" for each in plan.cancelled_removals]:
        steps.append(f"cancel the removal of {format_some(resources)}")
    if attempts := [f"{row.cls} {row.key}" for row in plan.node_changes if row.is_another_attempt]:
        steps.append(f"confirm another attempt for {format_some(attempts)}")
    if not steps:
        steps.append("finish the rollback")
    message = f"these changes require the role {plan.role.name.lower()}; nothing was changed"
    raise Denied(message, f"an admin must {' and '.join(steps)}")


def require_reversible_rows(rows: Sequence[NodeChange], undefine: Sequence[tuple[str, str, str]] = ()) -> None:
    """Raise Refused if a row is an irreversible step. `undefine` has the confirmed removals."""
    if steps := list_irreversible(rows, undefine):
        message = f"the plan has irreversible steps for {format_some(steps)}; nothing was changed"
        hint = "--plan shows what is lost; to accept that, pass --allow-irreversible (in Python, if_reversible=False)"
        raise Refused(message, hint)


def without_duplicates(findings: list[Finding]) -> list[Finding]:
    """Drop the repeats of syntax findings, which every reader of the file reports."""
    first: dict[tuple[int, int, str], Finding] = {}
    for finding in findings:
        first.setdefault((finding.line, finding.column, finding.message), finding)
    return sort_findings(first.values())


def _digest(plan: Plan, file: ClusterFile) -> str:
    """Identify what a user confirms: the changes with the values that they replace, and what they entail."""
    changes = sorted(plan.all_changes, key=lambda change: (change.section, change.name))
    interruptions = [effect for effect in plan.effects if effect.interrupts]
    # A call may begin or end while the user is asked, which must not make a confirmed cancellation fail.
    cancelled = [msgspec.structs.replace(each, is_in_flight=msgspec.UNSET) for each in plan.cancelled_removals]
    halted = sorted(row.halted_step for row in plan.node_changes if row.halted_step)  # They alter what a removal loses.
    confirmed = [changes, interruptions, cancelled, halted, list_irreversible(plan.node_changes, file.undefine)]
    return hashlib.sha256(msgspec.json.encode(confirmed, order="sorted")).hexdigest()


def _apply_result(planned: Plan, file: ClusterFile, revision: int | None, version: int, *, plan: bool) -> Applied:
    return Applied(
        plan=plan,
        changed=bool(planned.all_changes),
        changes=planned.all_changes,
        node_changes=planned.node_changes,
        kept=planned.kept,
        services=planned.listed.get("failover") or msgspec.UNSET,
        revision=revision,
        warnings=planned.warnings,
        effects=planned.effects,
        current_version=version,
        unfinished={section: names for section, names in planned.unfinished.items() if names},
        digest=_digest(planned, file) if plan else msgspec.UNSET,
        owner=planned.owner or msgspec.UNSET,
        cancelled_removals=planned.cancelled_removals or msgspec.UNSET,
        owners=list_affected(planned.all_changes) or msgspec.UNSET,
    )
