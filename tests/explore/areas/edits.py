"""Changes of the cluster's settings, and the promise that they change only what they showed."""

from __future__ import annotations

import copy
import itertools
import json
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from ..cluster_file import EDITS, Document, fix_mistakes, has_misspelt_program, initial_file, job_class
from ..host import JOBS
from ..steps import step
from ..terminal import Outcome
from ..world import Area, World
from .alerts import Alerts
from .declared import Declared
from .services import Services, units_of

Change = tuple[str, str]
"""A section and the name of an entry."""

INTERRUPTION_WORDS = ("stop", "restarts", "restarted", "move")


def _edits_of(*sections: str) -> list[str]:
    return [name for name, (section, _) in EDITS.items() if section in sections]


_ALL_EDITS = list(EDITS)
_APPLY = ["cluster apply"]


class Edits(Area):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._numbers = itertools.count()
        self._initial: Document = {}
        self._old_copy: Document = {}

    async def set_up(self) -> None:
        self._initial = initial_file(self.world.site, self.world.area(Alerts).url)
        outcome = await self.world.insist(f"cluster apply {self._write(self._initial)}")
        assert outcome.code == 0, outcome
        assert await self.world.read_settings()
        self._old_copy = self.world.settings

    @step("services", weight=8, commands=_APPLY, edit=_edits_of("failover", "controllers"))
    async def edit_services(self, edit: str) -> None:
        await self._apply(edit, "--prune")

    @step("declared", weight=8, commands=_APPLY, edit=_edits_of("resources"), undefine=(False, True))
    async def edit_declarations(self, edit: str, undefine: bool) -> None:
        await self._apply(edit, "--prune --undefine" if undefine else "--prune")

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
        await self._change(f"cluster apply {self._write(old_copy)} --prune", partial(self._apply, other_edit, ""))

    @step("operators", weight=3, commands=["cluster rollback"], back=(1, 1, 2, 5), other_edit=(None, *_ALL_EDITS[::4]))
    async def roll_back(self, back: int, other_edit: str | None) -> None:
        if history := await self.world.query("dcm", "cluster_history"):
            version = max(history[-1]["version"] - back, history[0]["version"])
            meanwhile = partial(self._apply, other_edit, "") if other_edit else None
            await self._change(f"cluster rollback {version}", meanwhile)

    @step("operators", commands=["failover define", "condition define", "response define"], edit=_ALL_EDITS)
    async def define_one_section(self, edit: str) -> None:
        section = EDITS[edit][0]
        command = {"failover": "failover", "conditions": "condition", "responses": "response"}.get(section)
        if command and (document := await self._edited(edit)):
            path = self._write({"covey": 1, section: document.get(section, {})})
            plan = await self.world.covey(f"cluster apply {path} --plan")
            changes = plan.data["changes"] if plan.code == 0 else []
            services = self.world.area(Services)
            for change in changes:  # The help of `failover define` says that it restarts a changed service.
                services.announced.begin(path, units_of(change["before"]))
            self._note_changes(changes, [])
            await self.world.covey(f"{command} define {path}")
            await self.world.read_settings()
            services.announced.end(path)

    async def check(self) -> None:
        self._note_mistakes()

    async def repair(self) -> None:
        if await self.world.read_settings():
            document = copy.deepcopy(self.world.settings)
            fix_mistakes(document)
            if document != self.world.settings:
                await self._change(f"cluster apply {self._write(document)} --prune")

    def _write(self, document: Document) -> str:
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

    async def _apply(self, edit: str, options: str, meanwhile: Callable[[], Awaitable[None]] | None = None) -> None:
        if document := await self._edited(edit):
            await self._change(f"cluster apply {self._write(document)} {options}", meanwhile)

    async def _change(self, line: str, meanwhile: Callable[[], Awaitable[None]] | None = None) -> None:
        """Plan a command, run it on a terminal, and compare the two with what happened to the settings."""
        world, started_at, asked = self.world, self.world.now(), False

        async def at_prompt() -> None:
            nonlocal asked
            asked = True
            if meanwhile is not None:
                await meanwhile()

        plan = await world.covey(f"{line} --plan")
        if plan.code != 0:
            return
        self._note_changes(plan.data["changes"], plan.warnings)
        outcome = await world.covey(line, at_prompt=at_prompt)
        before = world.settings
        is_readable = await world.read_settings()
        self._note_changes(plan.data["changes"], outcome.warnings)
        world.area(Declared).note_change(line, before, plan, outcome)
        if outcome.code == 0:
            self._note_changes(outcome.data["changes"], outcome.warnings)
        if is_readable and world.is_calm_since(started_at - 60):
            self._compare(line, plan, outcome, _differences(before, world.settings), asked and meanwhile is not None)
        self._note_mistakes()

    def _compare(self, line: str, plan: Outcome, outcome: Outcome, changed: set[Change], overlapped: bool) -> None:
        if outcome.is_refused and changed:
            self.world.report("refused-but-changed", f"`covey {line}` changed {sorted(changed)}")
        if outcome.code != 0:
            return
        if unshown := changed - _names(plan.data["changes"]):
            suffix = "/at-once" if overlapped else ""
            self.world.report(f"unconfirmed-change{suffix}", f"`covey {line}` also changed {sorted(unshown)}")
        if changed != _names(outcome.data["changes"]):
            self.world.report("misreported-change", f"`covey {line}` changed {sorted(changed)}: {outcome.data}")

    def _note_changes(self, changes: Iterable[dict[str, Any]], warnings: list[str]) -> None:
        """Tell the other areas what is being changed, and which interruptions the output has announced."""
        services = self.world.area(Services)
        for change in changes:
            section, name, before, after = (change[key] for key in ("section", "name", "before", "after"))
            if section == "conditions":
                self.world.area(Alerts).edited.mark([name])
            elif section == "controllers" and job_class(before) != job_class(after):
                services.edited["controller"].mark(JOBS)
                if has_misspelt_program(after):
                    services.edited["misspelt-program"].mark(JOBS)
            elif section == "failover":
                old, new = units_of(before), units_of(after)
                said = any(name in text and word in text for text in warnings for word in INTERRUPTION_WORDS)
                services.announced.mark([*old, *new] if said else set(old) ^ set(new))
                services.edited["definition"].mark([*old, *new])
                if "broken" in [*old, *new]:
                    services.edited["unstartable-resource"].mark([*old, *new])
                if old != new and old[: len(new)] == new:
                    services.edited["resource-removed"].mark(new)

    def _note_mistakes(self) -> None:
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
    return {(change["section"], change["name"]) for change in changes}


def _differences(before: Document, after: Document) -> set[Change]:
    changed = set()
    for section in {*before, *after} - {"covey"}:
        old, new = before.get(section, {}), after.get(section, {})
        changed |= {(section, name) for name in {*old, *new} if old.get(name) != new.get(name)}
    return changed
