"""Plans the section `resources` of a cluster file.

That takes these steps, each of which has a module of its own:

1. Parse the entries, and replace their contents by references.
2. Review them: their numbers and the role that they need.
3. Check the changed ones against the cluster. An error ends the plan here.
4. Ask each node for its facts, and decide the fate of each resource.
5. Add the confirmed removals that their fates allow, and the cancelled ones.
6. Add the halted steps, and the further attempts that the user has confirmed.
7. Add the rollout.
8. Name the dependants that the removals may take with them.
9. Put the fates into words.

`../README.md` defines *actor*, `slips.py` defines *slip* and *claim*, `leftover_plan.py` defines *leftovers*, and
`dependants.py` defines *dependant*.
"""

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import Change, NodeChange
from covey.components.interfaces.rollouts import FAILED_STATES
from covey.components.management.declared.model.actors import assign_to_actors, describe_ignored_nodes
from covey.components.management.declared.model.declaration import GUARD_KEY, SECTION
from covey.components.management.declared.model.order import with_dependants
from covey.components.management.declared.rollouts.driver import RolloutDriver
from covey.components.management.declared.rollouts.stored import (
    CHANGES_KEY,
    PROGRESS_KEY,
    decode_changes,
    decode_progress,
)
from covey.components.management.declared.store.actors import fetch_actors, list_writes, with_present_scopes
from covey.components.management.declared.store.content_store import ContentStore
from covey.components.management.declared.store.removals import read_removals
from covey.components.records.hold import REMOVALS_KEY
from covey.components.records.registry_keys import NODES_PREFIX
from covey.components.resources.actors.directory import ActorDirectory
from covey.components.resources.rpc.class_variants import ClassVariants
from covey.components.sections.plan import ClusterFile, Plan, PlannedClass
from covey.components.sections.section import SectionPlanner
from covey.components.sections.service import read_stored
from covey.config.loading.findings import Problem

from .cluster_check import check_against_cluster
from .context import Apply
from .dependants import Dependants
from .effects import declared_effects
from .fates import Fates, explain_row, find_failed_additions
from .file_modes import find_private_sources
from .halted_plan import Halt, HaltedSteps, read_halts
from .leftover_plan import plan_leftovers, resume_rollback
from .node_preview import NodePreview
from .package_contents import plan_wheels
from .parsing import parse_section, problem_at
from .pending_plan import PendingRemovals
from .protection import refuse_protected_dependants, refuse_protected_removals
from .redeclarations import find_last_undeclared
from .reference_checks import with_near_misses
from .removal_plan import RemovalPlanner, RemovalUpdate, bind_to_appliers
from .resource_checks import warn_of_unmatched
from .review import Review
from .rollout_plan import plan_rollout
from .slips import explain_slips, find_unmatched, plan_claims, warn_of_slips


@dataclass
class Planner:
    """Plans the declared resources, together with their contents, removals and rollout."""

    _bus: Client
    _variants: ClassVariants
    _contents: ContentStore
    _rollouts: RolloutDriver
    _directory: ActorDirectory

    async def plan(self, file: ClusterFile, section: SectionPlanner) -> Plan:
        """Return what applying a file would change, by the steps that the module lists. Nothing is stored."""
        parsed, entries = await asyncio.to_thread(parse_section, file)
        current = await section.read()
        stored = current.stored[SECTION]
        await self._variants.wait_for_reports()
        if self._rollouts.is_held and file.plugins:
            file = await self._with_returning_classes(file)
        review = await Review.load(self._bus, self._variants, file, stored.values, entries)
        resolved, content_plan = await self._contents.resolve(file, entries, stored.values, review.classes)
        revised = await review.revise(self._bus, resolved.entries, stored.values)
        after = stored.updated(revised, parsed.written.get(SECTION), file, SECTION)
        # `follow_up` has `applied` called even if nothing changes, so that such an apply retries what has failed.
        plan = Plan(follow_up=[SECTION] if after else [])
        current.plan_changes(plan, parsed, {SECTION: after})
        plan.compare = {GUARD_KEY: plan.compare[GUARD_KEY]}  # Only an apply writes declarations, so this covers all.
        plan.merge(content_plan)

        nodes = [entry.value for entry in await read_prefix(self._bus, NODES_PREFIX)]
        stored_actors = await fetch_actors(self._bus)
        actors = with_present_scopes(stored_actors, self._variants.table, file.classes)
        apply = Apply(
            self._bus, self._variants, file, plan, review.classes, nodes, stored_actors, actors, stored.values, after
        )
        changed = {change.name: after[change.name] for change in plan.changes if change.after}
        problems = self._find_disputes(plan.changes, file.classes)
        problems += await plan_wheels(apply, self._contents, resolved.packages)
        problems += await check_against_cluster(apply, changed)
        problems += warn_of_unmatched(apply.after, revised, apply.labels)
        problems = with_near_misses(problems, changed, after, {**self._contents.staged, **resolved.texts})
        written = {name: entry for name, entry in entries.items() if name in changed}
        needs_mode = find_private_sources(written, file.sources)
        problems = [*needs_mode, *resolved.problems, *review.problems, *problems]  # The first at each place counts.
        plan.findings = await asyncio.to_thread(parsed.findings, problems)
        if any(finding.severity == "error" for finding in plan.findings):
            return Plan(plan.findings)  # The refused values may be secret, or impossible to encode.
        review.complete(apply)
        plan.warnings += describe_ignored_nodes(apply.written, actors)
        await self._plan_work(apply, revised)
        return plan

    async def _with_returning_classes(self, file: ClusterFile) -> ClusterFile:
        """Add the classes that online nodes lack until the end of a hold gives them their shipped plugins again."""
        table = self._variants.table
        numbers = {entry.value["name"]: entry.value["number"] for entry in await read_prefix(self._bus, NODES_PREFIX)}
        returning = {}
        for plugin in file.plugins:
            online = {numbers.get(name) for name in plugin.nodes}.intersection(table.nodes)
            for description in plugin.classes:
                if online.difference(table.nodes_with(description["name"])):
                    returning[description["name"]] = PlannedClass(description, plugin.nodes)
        return msgspec.structs.replace(file, classes=returning | file.classes)

    async def _plan_work(self, apply: Apply, listed: Collection[str]) -> None:
        """Take steps 4 to 9 of the module's list for a valid file, which has the declarations `listed`."""
        plan = apply.plan
        await _note_left_alone(apply)
        hidden = await self._note_unfinished(apply)
        await bind_to_appliers(apply)
        await resume_rollback(apply)
        claims = await plan_claims(apply, listed)
        slips = explain_slips(find_unmatched(apply), claims)

        await _note_open_changes(apply)
        last_undeclared = await find_last_undeclared(apply)
        fates = Fates(apply.file, apply.classes, slips, find_failed_additions(apply), last_undeclared)
        preview = NodePreview(apply, self._contents, self._directory, fates)
        rows = [row for row in await preview.run(is_held=self._rollouts.is_held) if row.name not in hidden]

        halts = await read_halts(self._bus)
        await apply.add_classes({halt.step.cls for halt in halts})
        removals, pending_rows = await _plan_removals(apply, fates, rows, halts)
        plan.warnings += preview.warnings
        _add_rows(plan, rows, apply.file.role)

        halted = HaltedSteps(apply, halts, removals)
        halted_rows = await halted.plan_rows()
        attempts = [row for row in halted_rows if row.is_another_attempt]
        plan.effects = declared_effects(apply.before, apply.after, [*plan.node_changes, *attempts], removals.allowed)
        warn_of_slips(plan, slips)

        changes_resources = plan.changes or plan.cancelled_removals or removals.allowed
        if changes_resources:
            await plan_leftovers(apply, claims, removals.allowed)
        if changes_resources or attempts:
            puts, deletions = list_writes(apply.stored_actors, apply.actors)
            plan.put |= puts
            plan.delete += deletions
            await plan_rollout(apply, removals, halted_rows)
        plan.node_changes = [*halted.correct_rows([*plan.node_changes, *pending_rows]), *halted_rows]

        repeated = {(row.cls, row.key, row.nodes[0]) for row in attempts if row.action == "undefine"}
        dependants = Dependants(apply, removals.before.items, repeated.union(apply.file.undefine))
        await asyncio.to_thread(refuse_protected_dependants, dependants)
        plan.node_changes = list(map(explain_row, await asyncio.to_thread(dependants.mark_rows)))

    def _find_disputes(self, changes: Sequence[Change], planned: Collection[str]) -> list[Problem]:
        """Return an error for each changed class whose scope or controller differs between the nodes.

        It is then unclear who would carry the change out. The `planned` classes are exempt, since the same file changes
        their controllers' settings.
        """
        classes = {entry["class"] for change in changes for entry in (change.before, change.after) if entry}
        disputes = self._variants.table.disputes
        hint = "install the same version of its controller on all nodes first"
        return [
            problem_at((), disputes[cls], hint) for cls in sorted(classes.intersection(disputes).difference(planned))
        ]

    async def _note_unfinished(self, apply: Apply) -> set[str]:
        """Note what the present rollout has left to do, and return those names of it that the plan does not show.

        These are the ones that the file leaves alone, if they have failed or belong to another owner.
        """
        file = apply.file
        status = await self._rollouts.status()
        apply.unfinished.update(status.unfinished or ())
        if file.is_rollback:
            dependants = with_dependants(apply.wanted, apply.changed) - apply.changed - apply.left_alone
            apply.plan.unfinished[SECTION] = sorted(dependants & apply.unfinished)
        else:
            # If the apply changes nothing, the method `applied` retries these: the unfinished declarations that the
            # file covers, and those whose class has changed its scope.
            covered = {name for name in apply.unfinished - apply.left_alone if file.prune or name in apply.after}
            assigned = assign_to_actors(apply.stored, apply.actors)
            rescoped = {name for name in assigned.keys() & apply.wanted if assigned[name] != apply.enforced[name]}
            apply.plan.unfinished[SECTION] = sorted(covered | rescoped)
        if self._rollouts.is_held:  # The end of a hold retries everything, whoever owns it.
            return set()
        omitted = apply.unfinished & apply.left_alone
        if status.state in FAILED_STATES:
            return omitted
        return {name for name in omitted if file.owner_of(SECTION, name) != file.owner}


async def _note_left_alone(apply: Apply) -> None:
    """Fill in `apply.left_alone`."""
    file = apply.file
    names = apply.left_alone
    declared = apply.stored.keys() | apply.wanted.keys()
    kept = set(apply.plan.kept.get(SECTION, ()))
    names.update(kept - with_dependants(apply.wanted, apply.wanted.keys() - kept))
    names.update(name for name in declared if not file.may_change(file.owner_of(SECTION, name)))
    if file.prune and not file.is_rollback:  # Only such an apply retries the pending removals.
        removals, _ = await read_removals(apply.bus)
        names.update(each.name for each in removals.items if each.owner != file.owner and each.name not in declared)


async def _note_open_changes(apply: Apply) -> None:
    """Fill in `apply.progress`, `apply.open_changes` and `apply.stopped`."""
    if not apply.unfinished:
        return
    # Each key is the whole prefix, which leaves "".
    progress = apply.progress = decode_progress((await read_stored(apply.bus, PROGRESS_KEY)).values.get(""))
    if progress.is_open:
        changes = apply.open_changes = decode_changes((await read_stored(apply.bus, CHANGES_KEY)).values.get(""))
        has_failed = progress.state in FAILED_STATES
        owners = {change.owner for name, change in changes.items() if has_failed and name in apply.unfinished}
        apply.stopped = {name for name, change in changes.items() if change.parked or change.owner in owners}


async def _plan_removals(
    apply: Apply, fates: Fates, rows: Sequence[NodeChange], halts: Sequence[Halt]
) -> tuple[RemovalUpdate, list[NodeChange]]:
    """Step 5: plan the new removals, and review those that are pending from earlier applies.

    `rows` are those of the nodes' preview. Return the removals, and the plan's rows about the earlier ones.
    """
    stored, revision = await read_removals(apply.bus)
    pending = PendingRemovals(apply, stored)
    allowed = fates.list_allowed(pending.list_newly_confirmed(rows), rows)
    refuse_protected_removals(apply, allowed)
    # A user repeats a rollback to confirm another attempt at its halted removal, so that must not cancel it.
    halted = {halt.step.removal for halt in halts}
    repeatable = {item.name for item in stored.items if item.restores and item.tombstone_name in halted}
    planner = RemovalPlanner(apply, stored, allowed, rows, fates.last_undeclared)
    planned = await planner.run(apply.unfinished - repeatable)
    remaining, pending_rows = await pending.review(planned)
    if remaining != stored:
        apply.plan.compare[REMOVALS_KEY] = revision
        apply.plan.put[REMOVALS_KEY] = msgspec.to_builtins(remaining)
    return RemovalUpdate(stored, remaining, allowed), pending_rows


def _add_rows(plan: Plan, rows: Sequence[NodeChange], role: Role) -> None:
    """Add the rows of a preview to the plan. One about a missing resource of `on_change` becomes a warning."""
    if role < plan.role:
        rows = [row for row in rows if row.action == "release"]
        plan.warnings.append("the declarations were not checked on the nodes; only an admin's plan does that")
    for row in rows:
        if row.action == "missing":
            plan.warnings.append(f"`on_change` fails while there is no {row.key} on {', '.join(row.nodes)}")
        else:
            plan.node_changes.append(row)
