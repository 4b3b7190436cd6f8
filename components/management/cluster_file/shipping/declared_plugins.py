"""Finds the declarations of the class `Plugin`, as they are stored and as a file would leave them."""

import asyncio
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from covey.bus.rpc.client import Client
from covey.components.interfaces.resources import call_resources
from covey.components.management.declared.apply.parsing import as_declarations, parse_section, problem_at
from covey.components.management.declared.apply.review import as_written
from covey.components.management.declared.model.declaration import PREFIX, SECTION, Declaration, split_by_node
from covey.components.management.declared.model.packages import NAME_ATTRIBUTE, is_package_class
from covey.components.management.declared.model.selectors import LabelsByNode, bind_selectors, encode_selector
from covey.components.management.declared.store.content_values import resolve_contents
from covey.components.sections.plan import ClusterFile
from covey.components.sections.service import read_stored
from covey.config.loading.findings import Problem
from covey.controllers.packages.manifest import PACKAGE_ATTRIBUTE, PLUGIN_CLASS
from covey.controllers.schema.content import is_content_reference
from covey.errors import ResourceNotFound

MAX_MERGED_PROBLEMS = 5


class DeclaredPlugin(NamedTuple):
    """A version of the plugin `name`, and the nodes for which a declaration has it. `per_node` makes several."""

    declaration: str
    name: str
    reference: str
    nodes: tuple[str, ...]

    def problem(self, message: str, hint: str = "") -> Problem:
        """Return an error at its declaration."""
        return problem_at((self.declaration,), message, hint)._replace(at_key=True)


def merge_problems(problems: Iterable[Problem]) -> list[Problem]:
    """Return one error for each place, since a file shows only the first, and many concern one plugin."""
    by_path: dict[tuple[str | int, ...], list[Problem]] = {}
    for problem in dict.fromkeys(problems):
        by_path.setdefault(problem.path, []).append(problem)
    merged = []
    for group in by_path.values():
        messages = [each.message for each in group[:MAX_MERGED_PROBLEMS]]
        if more := len(group[MAX_MERGED_PROBLEMS:]):
            messages.append(f"and {more} more")
        hints = dict.fromkeys(each.hint for each in group if each.hint)
        merged.append(group[0]._replace(message="; ".join(messages), hint="\n".join(hints)))
    return merged


@dataclass
class DeclaredPlugins:
    """The plugins `before` and `after` an apply. `changed` names the declarations that it adds, edits or drops."""

    before: list[DeclaredPlugin] = field(default_factory=list)
    after: list[DeclaredPlugin] = field(default_factory=list)
    changed: set[str] = field(default_factory=set)
    problems: list[Problem] = field(default_factory=list)


async def read_plugins(bus: Client, file: ClusterFile, labels: LabelsByNode, *, has_section: bool) -> DeclaredPlugins:
    """Return the declared plugins. The planner of `resources` reports the entries that are invalid in other ways."""
    stored = await read_stored(bus, PREFIX)
    before = _of_plugin_class(stored.values)
    listed = None
    written: dict[str, Any] = {}
    # Searching the text first saves parsing a large section twice. YAML can also spell the name with escapes.
    if has_section and (before or PLUGIN_CLASS in file.text or "\\" in file.text):
        parsed, written = await asyncio.to_thread(parse_section, file)
        listed = parsed.written.get(SECTION)
    if not before and not _of_plugin_class(written):
        return DeclaredPlugins()

    try:
        classes = {PLUGIN_CLASS: (await call_resources(bus).class_(cls=PLUGIN_CLASS)).to_description()}
    except ResourceNotFound:
        classes = {}
    if classes and not is_package_class(classes[PLUGIN_CLASS]):
        return DeclaredPlugins()  # The class is a third party's, which had the name first.
    resolved = resolve_contents(_of_plugin_class(written), classes, file.sources, stored.values)
    after = _of_plugin_class(stored.updated(written | resolved.entries, listed, file, SECTION))
    old, new = _as_written(before), _as_written(after)
    result = DeclaredPlugins(changed={name for name in old.keys() | new.keys() if old.get(name) != new.get(name)})
    result.before, _ = _split(old, labels)
    result.after, incomplete = _split(new, labels)
    result.problems = resolved.problems
    for name in sorted(result.changed & incomplete):
        message = f"a {PLUGIN_CLASS} needs a {NAME_ATTRIBUTE} and a {PACKAGE_ATTRIBUTE}"
        hint = f"write {PACKAGE_ATTRIBUTE} as {{source: PATH}} or {{requirement: TEXT}}"
        if not classes:
            message, hint = f"no online node has a class '{PLUGIN_CLASS}'", "see `covey plugin why plugin`"
        result.problems.append(problem_at((name, "values"), message, hint))
    return result


def _of_plugin_class(entries: Mapping[str, Any]) -> dict[str, Any]:
    return {name: entry for name, entry in entries.items() if entry["class"] == PLUGIN_CLASS}


def _as_written(entries: Mapping[str, Any]) -> dict[str, Declaration]:
    """Return declarations with only what a file can have, so that equal ones compare equal."""
    return as_declarations({name: encode_selector(as_written(entry)) for name, entry in entries.items()})


def _split(declarations: Mapping[str, Declaration], labels: LabelsByNode) -> tuple[list[DeclaredPlugin], set[str]]:
    """Return the plugins of some declarations, and the names of those that lack a name or a package."""
    plugins, incomplete = [], set()
    for declaration, whole in bind_selectors(declarations, labels).items():
        for part in split_by_node(whole, list(labels)).values():
            name, reference = part.values.get(NAME_ATTRIBUTE), part.values.get(PACKAGE_ATTRIBUTE)
            if isinstance(name, str) and isinstance(reference, str) and is_content_reference(reference):
                plugins.append(DeclaredPlugin(declaration, name, reference, tuple(filter(part.concerns, labels))))
            else:
                incomplete.add(declaration)
    return plugins, incomplete
