"""Refuses a change that takes a resource or a class from an entry of another owner.

The planners already refuse a name that would dangle, as in `after`, `responses` or a subnet's `network`. They allow
what is checked here, since a resource can exist without a declaration, and whoever wrote both entries can judge that.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from covey.bus.rpc.client import Client
from covey.components.interfaces.resources import call_resources
from covey.components.sections.owners import entry_path
from covey.components.sections.plan import Plan
from covey.components.sections.versions import Content
from covey.config.hints.suggestions import format_some
from covey.config.loading.findings import Problem
from covey.controllers.schema.key_notation import UNIT_CLASS, names_resource, to_key_text
from covey.errors import ResourceNotFound

SECTIONS_WITH_NEEDS = ("resources", "failover", "conditions")


class _Need(NamedTuple):
    """What the entry at `path` uses: a class, and one of its resources unless `key` is None."""

    path: str
    owner: str | None
    cls: str
    key: str | None = None

    @property
    def user(self) -> str:
        return f"{self.path} of {self.owner}" if self.owner else self.path


async def find_broken_needs(bus: Client, plan: Plan, before: Content, after: Content) -> list[Problem]:
    """Return an error for each changed entry that no longer provides what an unchanged one of another owner needs."""
    changed = {entry_path(change.section, change.name) for change in plan.changes}
    needs = [need for need in _list_needs(after) if need.owner != plan.owner and need.path not in changed]
    losses = list(_find_lost_classes(plan, needs))
    replaced = [change for change in plan.changes if change.section == "resources" and change.before]
    for cls in sorted({change.before["class"] for change in replaced}):
        of_class = [need for need in needs if need.cls == cls and need.key is not None]
        if of_class:
            losses += _find_lost_resources(of_class, await _fetch_key_attributes(bus, cls), before, after)
    users: dict[tuple[str, str], set[str]] = {}
    for section, subject, need in losses:
        users.setdefault((section, subject), set()).add(need.user)
    problems = []
    for (section, subject), names in users.items():
        message = f"this would remove {subject}, which is needed by {format_some(sorted(names))}"
        hint = "keep it until nothing needs it, or let the file of that owner take it over"
        problems.append(Problem((section,), "cluster.in_use", message, hint, at_key=True))
    return problems


def _list_needs(content: Content) -> Iterator[_Need]:
    for section in SECTIONS_WITH_NEEDS:
        for name, entry in content.entries(section).items():
            path = entry_path(section, name)
            owner = content.owners.get(path)
            if "class" in entry:
                yield _Need(path, owner, entry["class"])
            references = [each for field in ("on_change", "resources", "requires") for each in entry.get(field, ())]
            if "replicated" in entry:
                references.append(entry["replicated"])
            for each in references:
                yield _Need(path, owner, each["class"], to_key_text(each["class"], each.get("key", "")))


def _find_lost_classes(plan: Plan, needs: list[_Need]) -> Iterator[tuple[str, str, _Need]]:
    """Yield the section, the subject and the need for each loss that new controller settings cause."""
    pruned = {change.name for change in plan.changes if (change.section, change.action) == ("controllers", "delete")}
    for need in needs:
        planned = plan.classes.get(need.cls)
        if need.cls in plan.removed_classes:
            yield "controllers", f"the class {need.cls}", need
        elif planned and planned.description["controller"] in pruned:
            yield "controllers", entry_path("controllers", planned.description["controller"]), need
        elif planned and need.key and planned.has_key(need.key) is False:
            yield "controllers", f"{need.cls} {need.key}", need


def _find_lost_resources(
    needs: list[_Need], attributes: list[str] | None, before: Content, after: Content
) -> Iterator[tuple[str, str, _Need]]:
    """Likewise for the resources of one class that are no longer declared. A renamed declaration loses none."""
    cls = needs[0].cls
    remaining = [key for entry in after.entries("resources").values() for key in _list_keys(entry, cls, attributes)]
    for name, entry in before.entries("resources").items():
        if entry == after.entries("resources").get(name):
            continue
        lost = [key for key in _list_keys(entry, cls, attributes) if key not in remaining]
        for need in needs:
            if any(names_resource(need.key or "", "", key) for key in lost):
                yield "resources", f"the declaration of {cls} {need.key} in resources/{name}", need


def _list_keys(entry: Mapping[str, Any], cls: str, attributes: list[str] | None) -> Iterator[dict[str, Any]]:
    """Yield the keys that a declaration has in a class. If the key `attributes` are unknown, any value may be one."""
    if entry["class"] != cls:
        return
    common = entry.get("values", {})
    overridden = [common | overrides for overrides in entry.get("per_node", {}).values()]
    for values in (common, *overridden):
        if cls == UNIT_CLASS:
            yield {"Name": to_key_text(cls, values.get("Name", ""))}
        elif attributes is None:
            yield from ({name: value} for name, value in values.items())
        else:
            yield {name: values.get(name) for name in attributes}


async def _fetch_key_attributes(bus: Client, cls: str) -> list[str] | None:
    try:
        return list((await call_resources(bus).class_(cls=cls)).key)
    except ResourceNotFound:
        return None
