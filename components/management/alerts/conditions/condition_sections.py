"""The sections `conditions` and `responses` of a cluster file."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.components.interfaces.cluster_file import Change
from covey.components.management.alerts.definitions import CONDITIONS_PREFIX, RESPONSES_PREFIX
from covey.components.management.alerts.models.built_in_conditions import has_built_in_severity
from covey.components.sections.plan import ClusterFile, Plan, changes_in
from covey.components.sections.section import Section, SectionPlanner, excuse_missing
from covey.config.fields.quantities import format_seconds, validate_duration
from covey.config.loading.findings import Problem
from covey.controllers.schema.classes import ClassDescription, from_wire
from covey.controllers.schema.selection import field_types

from .response_checks import destination_warnings, exposure_warnings, find_unusable_files, needs_admin

if TYPE_CHECKING:
    from covey.components.management.alerts.models.conditions import Attributes

    from .review import Describe


class _DefinitionSection(Section):
    role = Role.OPERATOR

    def encode(self, entry: Any) -> Any:
        from covey.components.management.alerts.models.conditions import stored_form

        return stored_form(entry)

    def decode(self, value: Any) -> Any:
        return written_form(value)


class _Conditions(_DefinitionSection):
    name, prefix = "conditions", CONDITIONS_PREFIX


class _Responses(_DefinitionSection):
    name, prefix = "responses", RESPONSES_PREFIX


class ConditionSections(SectionPlanner):
    """Plans conditions and responses together, since the former name the latter.

    `class_attributes` and `describe` describe classes, `find_incompatibilities` warns of nodes that cannot evaluate
    conditions, and `delete_records` deletes the history of a deleted condition.
    """

    def __init__(
        self,
        bus: Client,
        class_attributes: Callable[[Iterable[str]], Awaitable[Attributes]],
        describe: Describe,
        find_incompatibilities: Callable[[Mapping[str, Any]], Awaitable[list[str]]],
        delete_records: Callable[[str], Awaitable[None]],
    ) -> None:
        super().__init__(_Conditions(), bus, _Responses())
        self._class_attributes = class_attributes
        self._describe = describe
        self._find_incompatibilities = find_incompatibilities
        self._delete_records = delete_records

    async def plan(self, file: ClusterFile) -> Plan:
        from covey.components.management.alerts.models.conditions import (
            ConditionSection,
            FileWithConditions,
            ResponseSection,
            condition_problems,
        )
        from covey.config.cluster_file import Sections

        from .review import review_definitions

        models: dict[str, Any] = {"conditions": ConditionSection, "responses": ResponseSection}
        parsed = await asyncio.to_thread(Sections, file.text, file.name, models, "condition.", base=FileWithConditions)
        current = await self.read()
        plan, stored, after = Plan(), current.stored, current.updated(parsed, file)
        current.plan_changes(plan, parsed, after)

        # An unchanged condition is not checked again, so a dump still applies while its class is unavailable.
        declared = parsed.written.get("conditions", {})
        unchanged = {name for name in parsed.entries["conditions"] if CONDITIONS_PREFIX + name not in plan.put}
        checked = {name: entry for name, entry in declared.items() if name not in unchanged and isinstance(entry, dict)}
        responses = {*after["responses"], *parsed.written.get("responses", ())}
        classes = await self._class_attributes(
            cls for entry in checked.values() if isinstance(cls := entry.get("class"), str)
        )
        classes = {
            **classes,
            **{name: [field_types(from_wire(planned.description))] for name, planned in file.classes.items()},
        }
        problems = await asyncio.to_thread(lambda: list(condition_problems(checked, classes, responses)))
        problems = [excuse_missing(file, each) if each.code == "unknown_class" else each for each in problems]
        users: dict[str, list[str]] = {}
        for name, condition in after["conditions"].items():
            for response in condition.get("responses", ()):
                if name in checked:
                    plan.rely_on(stored["responses"], response)  # `response undefine` leaves the guard key as it is.
                elif RESPONSES_PREFIX + response in plan.delete:
                    users.setdefault(response, []).append(name)
        if users:
            used = "; ".join(f"'{response}' is used by {', '.join(names)}" for response, names in users.items())
            hint = "list the response here, or remove it from those conditions"
            problems.append(Problem(("responses",), "cluster.in_use", f"cannot prune: {used}", hint, at_key=True))
        changed = {name: value for name, value in after["responses"].items() if RESPONSES_PREFIX + name in plan.put}

        async def describe(cls: str) -> Sequence[ClassDescription]:
            return [from_wire(file.classes[cls].description)] if cls in file.classes else await self._describe(cls)

        errors, warnings = await review_definitions(after["conditions"], after["responses"], plan.put, describe)
        plan.findings = await asyncio.to_thread(parsed.findings, [*problems, *errors])

        if any(change.section == "responses" and needs_admin(change.before, change.after) for change in plan.changes):
            plan.role = Role.ADMIN
        privileged = [name for name, value in stored["responses"].values.items() if needs_admin(value, None)]
        plan.reserve_for_admin("responses", privileged)
        if not plan.findings:
            conditions = {name: after["conditions"][name] for name in checked}
            plan.warnings = await self._find_incompatibilities(
                {name: value for name, value in conditions.items() if value["class"] not in file.classes}
            )
            plan.warnings += warnings + exposure_warnings(changed)
            plan.warnings += destination_warnings(stored["responses"].values, changed)
            if file.role >= Role.ADMIN:  # Otherwise a plan would reveal which files exist.
                plan.warnings += [message for _, message in await find_unusable_files(self._bus, changed)]
        return plan

    async def applied(self, changes: list[Change]) -> None:
        for change in changes:
            if (change.section, change.action) == ("conditions", "delete"):
                await self._delete_records(change.name)


def definition_changes(operations: Sequence[Mapping[str, Any]]) -> list[Change]:
    """Return what registry operations do to the conditions and responses."""
    return [
        *changes_in(operations, "conditions", CONDITIONS_PREFIX, written_form),
        *changes_in(operations, "responses", RESPONSES_PREFIX, written_form),
    ]


def written_form(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stored condition or response as it is written in a file."""
    written = dict(stored)
    for key in stored.keys() & {"for", "deadline", "retry_for", "repeat"}:
        short = format_seconds(stored[key])
        written[key] = short if validate_duration(short) == stored[key] else f"{stored[key]}s"
    if "samples" in stored:
        written["samples"] = "{} of {}".format(*stored["samples"])
    if has_built_in_severity(stored):
        written.setdefault("severity", "warning")
    return written
