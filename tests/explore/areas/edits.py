"""Changes of the cluster's settings, and the promise that they change only what they showed."""

import asyncio
import copy
import itertools
import json
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import covey

from explore.cluster_file import EDITS, Document, fix_mistakes, has_misspelt_program, initial_file, job_class
from explore.host import JOBS
from explore.steps import step
from explore.terminal import Outcome
from explore.wanted import optional_declarations
from explore.world import Area, World

from .alerts import Alerts
from .declared import Declared
from .faults import Faults
from .plans import Plans
from .rollouts import Rollouts
from .services import Services, units_of

Change = tuple[str, str]
"""A section and the name of an entry."""

Meanwhile = Callable[[], Awaitable[object]]

INTERRUPTIONS = ("stop", "restart", "move")
CHANGED_MEANWHILE = 3


def _edits_of(*sections: str) -> list[str]:
    return [name for name, (section, _) in EDITS.items() if section in sections]


_ALL_EDITS = list(EDITS)
_SITE_CHANGES = ("change-site-good", "change-site-broken")
_SITE_EDITS = (*_edits_of("site"), *_SITE_CHANGES * 2)
_FILE_EDITS = (*_edits_of("files"), "change-page", "change-port", "change-port")
_APPLY = ["cluster apply"]


class Edits(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._initial: Document = {}
        self._old_copy: Document = {}

    async def set_up(self) -> None:
        self._initial = initial_file(self.world.site, self.world.area(Alerts).url)
        outcome = await self.world.insist(f"cluster apply {self.write(self._initial)}")
        assert outcome.code == 0, outcome
        self._initial["resources"] |= optional_declarations(self.world.site)
        assert await self.world.read_settings()
        self._old_copy = self.world.settings

    @step("services", weight=8, commands=_APPLY, edit=_edits_of("failover", "controllers"))
    async def edit_services(self, edit: str) -> None:
        await self._apply(edit, "--prune")

    @step("declared", weight=8, commands=_APPLY, edit=_edits_of("resources"), undefine=(False, True))
    async def edit_declarations(self, edit: str, undefine: bool) -> None:
        await self._apply(edit, "--prune --undefine" if undefine else "--prune")

    @step("declared", weight=4, commands=_APPLY, edit=_edits_of("references"), undefine=(False, True))
    async def edit_references(self, edit: str, undefine: bool) -> None:
        """`wanted_by` gives each reference the declared value of its source, which the hosts must come to have."""
        await self._apply(edit, "--prune --undefine" if undefine else "--prune")

    @step("rollouts", weight=8, commands=_APPLY, edit=_SITE_EDITS, wait=(False, True))
    async def edit_site(self, edit: str, wait: bool) -> None:
        await self._declare_site()
        await self._apply(
            edit, "--prune --undefine" if edit == "remove-site" else "", options="" if wait else "--no-wait"
        )

    @step("rollouts", weight=3, commands=_APPLY, edit=_SITE_CHANGES, victim=("first", "@primary"), seconds=(3, 20, 60))
    async def interrupt_rollout(self, edit: str, victim: str, seconds: float) -> None:
        """A host loses power as soon as the first one has the new site."""
        await self._declare_site()
        world, declared = self.world, self.world.area(Declared)
        first_change, other = len(declared.changes()), await world.resolve(victim)

        async def interrupt() -> None:
            nodes: list[str] = []
            while not nodes:
                await asyncio.sleep(0.05)
                nodes = [each.node for each in declared.changes()[first_change:] if each.key == "site"]
            await asyncio.shield(
                world.spawn(world.area(Faults).lose_power(nodes[0] if victim == "first" else other, seconds))
            )

        interruption = world.spawn(interrupt())
        await self._apply(edit, "")
        await asyncio.wait([interruption], timeout=30)
        interruption.cancel()

    @step("rollouts", weight=2, commands=_APPLY, node=("n1", "n3"), delay=(0, 1, 3))
    async def restart_controller_in_rollout(self, node: str, delay: float) -> None:
        """A controller restarts slowly, but within its deadlines. That is no fault, so the rollout must succeed."""
        await self._declare_site()
        world = self.world

        async def restart() -> None:
            while await world.area(Rollouts).state() != "running":  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            await asyncio.sleep(delay)
            with suppress(covey.CoveyError):
                await world.buses[node].call("dcm", "plugin_restart", name="simulated", timeout=60)

        world.hosts[node].set_flag("slow-set-up", True)
        restarting = world.spawn(restart())
        await self._apply("change-site-good", "")
        restarting.cancel()
        world.hosts[node].set_flag("slow-set-up", False)

    async def _declare_site(self) -> None:
        if "site" not in self.world.settings.get("resources", {}):
            await self._apply("change-site-good", "")

    @step("files", weight=8, commands=_APPLY, edit=_FILE_EDITS, undefine=(False, True), wait=(False, True))
    async def edit_files(self, edit: str, undefine: bool, wait: bool) -> None:
        await self._apply(edit, "--prune --undefine" if undefine else "--prune", options="" if wait else "--no-wait")

    @step("files", weight=4, commands=_APPLY, edit=("move-page-good", "move-page-broken"), roll_back=(False, True))
    async def rename_file(self, edit: str, roll_back: bool) -> None:
        """`Files` checks that each host has the page under one of its paths throughout."""
        await self._apply("change-page", "")
        await self._apply(edit, "--prune --undefine")
        if roll_back and (history := await self.world.query("dcm", "cluster_history")):
            await self.change(f"cluster rollback {history[-1]['version'] - 1} --undefine")

    @step("alerts", weight=5, commands=_APPLY, edit=_edits_of("conditions", "responses", "backups", "networks"))
    async def edit_other_sections(self, edit: str) -> None:
        await self._apply(edit, "--prune")

    @step("applications", weight=5, commands=_APPLY, edit=_edits_of("applications"))
    async def edit_applications(self, edit: str) -> None:
        await self._apply(edit, "--prune")

    @step("operators", weight=6, commands=_APPLY, edit=_ALL_EDITS, other_edit=_ALL_EDITS)
    async def edit_at_once(self, edit: str, other_edit: str) -> None:
        """A colleague applies an edit while the first person is asked to confirm."""
        await self._apply(edit, "--prune", partial(self._apply, other_edit, ""))

    @step("operators", commands=_APPLY, other_edit=_ALL_EDITS)
    async def apply_old_copy(self, other_edit: str) -> None:
        """Somebody applies a copy of the file that lacks the latest edits."""
        old_copy, self._old_copy = self._old_copy, self.world.settings
        await self.change(f"cluster apply {self.write(old_copy)} --prune", partial(self._apply, other_edit, ""))

    @step("operators", weight=3, commands=["cluster rollback"], back=(1, 1, 2, 5), other_edit=(None, *_ALL_EDITS[::4]))
    async def roll_back(self, back: int, other_edit: str | None) -> None:
        if history := await self.world.query("dcm", "cluster_history"):
            version = max(history[-1]["version"] - back, history[0]["version"])
            meanwhile = partial(self._apply, other_edit, "") if other_edit else None
            await self.change(f"cluster rollback {version}", meanwhile)

    @step("operators", weight=2, commands=_APPLY, edit=_ALL_EDITS, other_edit=(None, *_ALL_EDITS[::4]))
    async def apply_if_version(self, edit: str, other_edit: str | None) -> None:
        """A script applies what it has planned, unless a colleague has applied something since."""
        world, started_at = self.world, self.world.now()
        if (document := await self._edited(edit)) is None:
            return
        line, planned_with = f"cluster apply {self.write(document)} --prune", world.settings
        if (plan := await world.covey(f"{line} --plan")).code != 0:
            return
        if other_edit:
            await self._apply(other_edit, "")
        is_outdated = world.settings != planned_with
        outcome = await self.change(line, options=f"--if-version {plan.data['current_version']}")
        if outcome and is_outdated and outcome.code == 0 and outcome.data["changed"]:
            world.report("outdated-version-applied", f"`covey {line}` ignored a newer version")
        if outcome and not is_outdated and outcome.code == CHANGED_MEANWHILE and world.is_calm_since(started_at - 60):
            world.report("current-version-refused", outcome.error["message"])

    @step("operators", weight=2, commands=["cluster check"], edit=_ALL_EDITS)
    async def check_and_apply(self, edit: str) -> None:
        """A check without the cluster may miss a mistake, but must not reject what the cluster accepts."""
        if document := await self._edited(edit):
            path = self.write(document)
            check = await self.world.covey(f"cluster check {path}")
            if await self.change(f"cluster apply {path} --prune") and check.code != 0:
                self.world.report("valid-file-rejected", f"`cluster check` after {edit}: {check.data or check.error}")

    @step("operators", weight=2, commands=["cluster dump"], back=(0, 0, 1, 3), files=(False, True))
    async def apply_dump(self, back: int, files: bool) -> None:
        """A dump of the settings changes nothing, and one of an earlier version changes what a rollback would."""
        world, started_at = self.world, self.world.now()
        if not (history := await world.query("dcm", "cluster_history")):
            return
        version = max(history[-1]["version"] - back, history[0]["version"])
        options = f" --version {version}" * bool(back) + f" --files dump-{next(self._numbers)}" * files
        if (dump := await world.covey(f"cluster dump{options}")).code != 0:
            return
        rollback = await world.covey(f"cluster rollback {version} --plan")
        if rollback.code == 0 and "owners" in rollback.data:
            return  # A whole dump has no owner, so it may not change those entries.
        document = {section: {} for section in self._initial} | dump.data
        # Only the present settings go through standard input, because they delete nothing and so raise no question.
        redirection = "" if back or files else "- < "
        outcome = await self.change(f"cluster apply {redirection}{self.write(document)} --prune")
        if rollback.code == 0 and world.is_calm_since(started_at - 60):
            expected = _names(rollback.data["changes"]) if back else set()
            if outcome is None or (outcome.code == 0 and _names(outcome.data["changes"]) != expected):
                world.report("dump-differs", f"`cluster dump{options}` does not change {expected}: {outcome}")

    @step("operators", commands=["failover define", "condition define", "response define"], edit=_ALL_EDITS)
    async def define_one_section(self, edit: str) -> None:
        section = EDITS[edit][0]
        command = {"failover": "failover", "conditions": "condition", "responses": "response"}.get(section)
        if command and (document := await self._edited(edit)):
            path = self.write({"covey": 1, section: document.get(section, {})})
            plan = await self.world.covey(f"cluster apply {path} --plan")
            if plan.code == 0:
                self._note_changes(plan.data)
            await self.world.covey(f"{command} define {path}")
            await self.world.read_settings()
            if plan.code == 0:
                self._note_changes(plan.data)

    async def check(self) -> None:
        self.note_mistakes()

    async def repair(self) -> None:
        if await self.world.read_settings():
            document = copy.deepcopy(self.world.settings)
            fix_mistakes(document)
            if document != self.world.settings:
                await self.change(f"cluster apply {self.write(document)} --prune")

    def write(self, document: Document) -> str:
        name = f"cluster-{next(self._numbers)}.yaml"
        (self.world.site.folder / name).write_text(json.dumps(document))
        return name

    async def _edited(self, edit: str) -> Document | None:
        """Return a dump with an edit, or None if the edit does not apply to the present settings."""
        await self.world.read_settings()
        document = {section: {} for section in self._initial} | copy.deepcopy(self.world.settings)
        with suppress(LookupError):
            EDITS[edit][1](document, copy.deepcopy(self._initial))
            return document
        return None

    async def _apply(self, edit: str, scope: str, meanwhile: Meanwhile | None = None, options: str = "") -> None:
        if document := await self._edited(edit):
            await self.change(f"cluster apply {self.write(document)} {scope}", meanwhile, options)

    async def change(self, line: str, meanwhile: Meanwhile | None = None, options: str = "") -> Outcome | None:
        """Plan a command, run it, and compare the two with what happened to the settings and the hosts.

        A script runs it, unless something is to happen `meanwhile`, that is, while a person is asked.
        `options` are those that a plan does not take. Return the outcome, or None if the plan was refused.
        """
        world, started_at, overlapped = self.world, self.world.now(), False
        plans, rollouts = world.area(Plans), world.area(Rollouts)

        async def at_prompt() -> None:
            nonlocal overlapped
            overlapped = True
            await meanwhile()

        baseline = await plans.baseline()
        plan = await world.covey(f"{line} --plan")
        if plan.code != 0:
            return None
        self._note_changes(plan.data)
        with rollouts.attempt():
            if meanwhile is None:
                outcome = await self.run_unattended(f"{line} {options}", means_loss="--undefine" in line)
            else:
                outcome = await world.covey(f"{line} {options}", at_prompt=at_prompt)
            before = world.settings
            is_readable = await world.read_settings()
        world.area(Declared).note_change(line, before, plan, outcome)
        self._note_changes(outcome.data if outcome.code == 0 else plan.data)
        self.note_mistakes()
        if is_readable and world.is_calm_since(started_at - 60):
            self._compare(line, plan, outcome, _differences(before, world.settings), overlapped)
            if "--no-wait" not in options and not overlapped:
                rollouts.check_wait(outcome, started_at)
            if outcome.code in (0, 1) and not overlapped:
                await plans.compare(baseline, plan.data)
        return outcome

    async def run_unattended(self, line: str, means_loss: bool) -> Outcome:
        """Run a command with `--yes`. If its purpose is a loss of data, follow the hint of its refusal."""
        outcome = await self.world.covey(f"{line} --yes")
        if means_loss and "--allow-irreversible" in outcome.error.get("hint", "") and outcome.is_refused:
            return await self.world.covey(f"{line} --yes --allow-irreversible")
        return outcome

    def _compare(self, line: str, plan: Outcome, outcome: Outcome, changed: set[Change], overlapped: bool) -> None:
        if outcome.is_refused and changed:
            self.world.report("refused-but-changed", f"`covey {line}` changed {sorted(changed)}")
        if outcome.code != 0:
            return
        if unshown := changed - _names(plan.data["changes"]):
            suffix = "/at-once" if overlapped else ""
            self.world.report(f"unconfirmed-change{suffix}", f"`covey {line}` also changed {sorted(unshown)}")
        announced = plan.data.get("cancelled_removals", ())
        cancelled = [each for each in outcome.data.get("cancelled_removals", ()) if each not in announced]
        if cancelled:
            self.world.report("unconfirmed-cancellation", f"`covey {line}` also cancelled the removals {cancelled}")
        if changed != _names(outcome.data["changes"]):
            self.world.report("misreported-change", f"`covey {line}` changed {sorted(changed)}: {outcome.data}")

    def _note_changes(self, result: dict[str, Any]) -> None:
        """Tell the other areas what is being changed, and which interruptions the output has announced."""
        services = self.world.area(Services)
        for change in result["changes"]:
            section, name, before, after = (change[key] for key in ("section", "name", "before", "after"))
            if section == "conditions":
                self.world.area(Alerts).edited.mark([name])
            elif section == "controllers" and job_class(before) != job_class(after):
                services.edited["controller"].mark(JOBS)
                if has_misspelt_program(after):
                    services.edited["misspelt-program"].mark(JOBS)
            elif section == "failover":
                old, new = units_of(before), units_of(after)
                for effect in result.get("effects", ()):
                    if effect["service"] == name and effect["action"] in INTERRUPTIONS:
                        is_partial = effect["note"].startswith(("only ", "stops "))
                        services.announced.mark(unit for unit in old if not is_partial or unit in effect["note"])
                services.announced.mark(set(new) - set(old))  # A start that fails is undone.
                services.edited["definition"].mark([*old, *new])
                if "broken" in [*old, *new]:
                    services.edited["unstartable-resource"].mark([*old, *new])
                if old != new and old[: len(new)] == new:
                    services.edited["resource-removed"].mark(new)

    def note_mistakes(self) -> None:
        """Keep track of the mistakes that are in the settings, for as long as they are."""
        services = self.world.area(Services)
        misspelt = has_misspelt_program(self.world.settings.get("controllers", {}).get("exec"))
        mistakes = {
            "misspelt-program": JOBS if misspelt else (),
            "unstartable-resource": services.units_beside("broken"),
        }
        for kind, units in mistakes.items():
            services.edited[kind].end("present")
            services.edited[kind].begin("present", units)


def _names(changes: Iterable[dict[str, Any]]) -> set[Change]:
    """Return the entries whose values change. A dump does not show an entry's owner."""
    visible = [each for each in changes if "previous_owner" not in each or each["before"] != each["after"]]
    return {(change["section"], change["name"]) for change in visible}


def _differences(before: Document, after: Document) -> set[Change]:
    changed = set()
    for section in {*before, *after} - {"covey"}:
        old, new = before.get(section, {}), after.get(section, {})
        changed |= {(section, name) for name in {*old, *new} if old.get(name) != new.get(name)}
    return changed
