"""The sections `conditions` and `responses` of a cluster file."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ....bus.messages import Role
from ....bus.rpc.client import Client
from ...registry.client import read_all
from ...sections.plan import Change, ClusterFile, Plan, Stored
from ...sections.service import revision_of
from ..model.condition_definitions import CONDITIONS, GUARD, RESPONSES

if TYPE_CHECKING:
    from ....config.conditions import Attributes


class ConditionSections:
    """The `Owner` of conditions and responses.

    `attributes` describes classes, `misfits` warns of nodes that cannot evaluate conditions, and `forget` deletes the
    history of a deleted condition.
    """

    sections = ("conditions", "responses")

    def __init__(
        self,
        bus: Client,
        attributes: Callable[[Iterable[str]], Awaitable[Attributes]],
        misfits: Callable[[Mapping[str, Any]], Awaitable[list[str]]],
        forget: Callable[[str], Awaitable[None]],
    ) -> None:
        self._bus = bus
        self._attributes = attributes
        self._misfits = misfits
        self._forget = forget

    async def plan(self, file: ClusterFile) -> Plan:
        from ....config.cluster_file import Sections
        from ....config.conditions import ConditionSection, ResponseSection, condition_problems, stored_form
        from ....config.loading.error_locator import Problem

        models: dict[str, Any] = {"conditions": ConditionSection, "responses": ResponseSection}
        read = await asyncio.to_thread(Sections, file.text, file.name, models, "condition.")
        guard, stored = await revision_of(self._bus, GUARD), await self._stored()
        plan, after = Plan(), {}
        for section, now in stored.items():
            wanted = {name: stored_form(entry) for name, entry in read.entries[section].items()}
            after[section] = now.updated(wanted, read.written.get(section), file.prune)
            plan.describe(section, _written(now.values), _written(after[section]), read.written.get(section))
            plan.write(now, after[section])
        plan.guard(GUARD, guard)

        # An unchanged condition is not checked again, so a dump still applies while its class is unavailable.
        listed = read.written.get("conditions", {})
        same = {name for name in read.entries["conditions"] if CONDITIONS + name not in plan.put}
        checked = {name: one for name, one in listed.items() if name not in same and isinstance(one, dict)}
        responses = {*after["responses"], *read.written.get("responses", ())}
        classes = await self._attributes(cls for one in checked.values() if isinstance(cls := one.get("class"), str))
        problems = await asyncio.to_thread(lambda: list(condition_problems(checked, classes, responses)))
        users: dict[str, list[str]] = {}
        for name, condition in after["conditions"].items():
            for response in condition.get("responses", ()):
                if name in checked:
                    plan.rely_on(stored["responses"], response)  # older nodes do not rewrite the guard
                elif RESPONSES + response in plan.delete:
                    users.setdefault(response, []).append(name)
        if users:
            used = "; ".join(f"'{response}' is used by {', '.join(names)}" for response, names in users.items())
            hint = "list the response here, or remove it from those conditions"
            problems.append(Problem(("responses",), "cluster.in_use", f"cannot prune: {used}", hint, at_key=True))
        plan.findings = await asyncio.to_thread(read.findings, problems)

        if any(one.section == "responses" and "command" in (one.after or ()) for one in plan.changes):
            plan.role = Role.ADMIN
        if not plan.findings:
            plan.warnings = await self._misfits({name: after["conditions"][name] for name in checked})
        return plan

    async def applied(self, changes: list[Change]) -> None:
        for change in changes:
            if (change.section, change.action) == ("conditions", "delete"):
                await self._forget(change.name)

    async def dump(self) -> dict[str, dict[str, Any]]:
        return {section: _written(stored.values) for section, stored in (await self._stored()).items()}

    async def _stored(self) -> dict[str, Stored]:
        items = await read_all(self._bus, (CONDITIONS, RESPONSES))
        return {"conditions": Stored(CONDITIONS, items), "responses": Stored(RESPONSES, items)}


def _written(values: Mapping[str, Any]) -> dict[str, Any]:
    from ....config.conditions import written_form

    return {name: written_form(value) for name, value in values.items()}
