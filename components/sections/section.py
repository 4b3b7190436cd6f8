"""`covey.Section`: how a plugin component adds a section to the cluster file."""

import asyncio
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import msgspec
from covey.bus.messages import Role
from covey.bus.rpc.client import Client
from covey.bus.rpc.services.service import Request
from covey.components.client.context import ComponentContext
from covey.components.client.features import require_feature
from covey.components.client.registry.listing import read_prefix
from covey.components.interfaces.cluster_file import Change, Effect, Origin
from covey.components.records.registry_keys import NODES_PREFIX
from covey.config.loading.findings import Finding, Problem
from covey.controllers.schema.key_notation import names_resource
from covey.errors import Refused

from .node_names import SECTIONS_WITH_SELECTORS, find_former_names, warn_of_former_names, with_matching_nodes
from .plan import BUILT_IN_SECTIONS, FUNCTION, GUARDS, SERVICE, ClusterFile, Plan, PlannedClass, Stored, changes_in
from .service import PlannerService, commit_settings, revision_of

# Planners import this module when they start. Most never read a file, so pydantic is imported where it is used.
if TYPE_CHECKING:
    from covey.config.cluster_file import Sections
    from pydantic import BaseModel

    from .declaration_entry import DeclarationEntry


def _problem(path: Sequence[str | int], *details: Any, **options: Any) -> Problem:
    return Problem(tuple(path), *details, **options)


def unverified(path: Sequence[str | int], subject: str, hint: str = "") -> Problem:
    """Return the warning about something that is unknown without a cluster."""
    message = f"{subject} is not known here, so the cluster must have it; what depends on it was not checked"
    return _problem(path, "cluster.unverified", message, hint, "warning")


def excuse_missing(file: ClusterFile, problem: Problem) -> Problem:
    """Turn the error about a missing class or resource into a warning, if untried controller settings may add it."""
    if not file.has_untried_controllers:
        return problem
    message = f"{problem.message}; only an admin's plan shows whether the new controller settings add it"
    return problem._replace(severity="warning", message=message)


class SectionDraft:
    """The pending change of a section, which `Section.check` validates and may extend.

    `entries` maps the names in the file to their models; invalid entries are left out. `before` and `after` map names
    to registry values, for the whole section as it is and as it would be. `changed` lists the names whose values
    differ, including new and deleted ones. `classes` has, by name, the resource classes of the controllers whose
    settings the same file changes, which `resources.class` does not know yet. Each has a `description`, the `nodes`
    that get it, and the `keys` of its resources, or None if those are unknown. `role` is that of the caller, who
    may plan a change without being allowed to apply it.
    """

    def __init__(self, section: str, entries: dict[str, Any], before: dict[str, Any], after: dict[str, Any]) -> None:
        self.entries = entries
        self.before = before
        self.after = after
        self.changed = sorted(name for name in before.keys() | after.keys() if before.get(name) != after.get(name))
        self.classes: dict[str, PlannedClass] = {}
        self.role = Role.OPERATOR
        self._section = section
        self._file = ClusterFile("")
        self._plan = Plan()
        self._declarations: dict[str, DeclarationEntry] | None = None
        self._problems: list[Problem] = []

    @property
    def is_rollback(self) -> bool:
        """Whether the change restores an earlier version of the settings, which its user cannot edit."""
        return self._file.is_rollback

    def error(self, path: Sequence[str | int], message: str, hint: str = "") -> None:
        """Refuse the file. `path` leads from the section to the value at fault, as in `("web", "nodes", 0)`."""
        self._problems.append(_problem((self._section, *path), "refused", message, hint))

    def warn(self, message: str) -> None:
        """Add a warning to the command's output."""
        self._plan.warnings.append(message)

    def missing(self, path: Sequence[str | int], message: str, hint: str = "") -> None:
        """Like `error`, for a missing class or resource. It only warns if untried controller settings may add that."""
        self._problems.append(excuse_missing(self._file, _problem((self._section, *path), "refused", message, hint)))

    def unverified(self, path: Sequence[str | int], subject: str, hint: str = "") -> None:
        """In `Section.check_file`, warn that only a cluster can tell whether `subject` exists."""
        self._problems.append(unverified((self._section, *path), subject, hint))

    def effect(
        self,
        service: str,
        node: str | None,
        action: Literal["stop", "restart", "move", "start", "run", "pending_restart", "block_commits"],
        *,
        certain: bool = True,
        note: str = "",
        to: str | None = None,
        is_hazard: bool = False,
    ) -> None:
        """Announce what the change does to a service. On a terminal, a stop, restart or move must be confirmed.

        `is_hazard` marks an outage that lasts and that the file does not ask for, which `--if-safe` refuses.
        """
        self._plan.effects.append(Effect(service, node, action, certain, note, to, is_hazard or msgspec.UNSET))

    def effects_require(self, key: str, mod_revision: int) -> None:
        """Like `require`, for a key that only the effects depend on. It applies only if the caller confirms those."""
        if self._file.binds_effects:
            self.require(key, mod_revision)

    async def entries_of(self, section: type[Section]) -> dict[str, Any]:
        """Return the valid entries that the same file has in another section, by name. Its planner reports the rest."""
        return (await _read_section(section, self._file)).entries[section.name]

    async def values_after(self, section: Section, bus: Client) -> dict[str, Any]:
        """Return what `after` is for another section. The file is planned again if that section changes meanwhile."""
        current = await StoredSections.read(bus, section)
        self.require(section.guard, current.guard_revision)
        return current.updated(await _read_section(section, self._file), self._file)[section.name]

    async def declares(self, description: Mapping[str, Any], key: str) -> bool:
        """Return whether the same file declares a resource of this class, which may not exist yet."""
        entries = [entry for entry in (await self._read_declarations()).values() if entry.cls == description["name"]]
        all_values = [entry.values | own for entry in entries for own in ({}, *entry.per_node.values())]
        return any(
            names_resource(key, "", {name: each.get(name) for name in description["key"]}) for each in all_values
        )

    async def changed_declarations(self) -> dict[str, dict[str, Any]]:
        """Return the entries of `resources` that the same file creates or changes, by name and with their defaults."""
        changed = set(self._file.changed_declarations)
        entries = await self._read_declarations() if changed else {}
        return {name: entry.model_dump(by_alias=True) for name, entry in entries.items() if name in changed}

    async def _read_declarations(self) -> dict[str, "DeclarationEntry"]:  # noqa: UP037
        from covey.config.cluster_file import Sections

        from .declaration_entry import DeclarationEntry

        if self._declarations is None:
            models = {"resources": DeclarationEntry}
            parsed = await asyncio.to_thread(Sections, self._file.text, self._file.name, models)
            self._declarations = dict(parsed.entries["resources"])
        return self._declarations

    async def former_node_names(self, bus: Client, nodes: Collection[str]) -> set[str]:
        """Return the names in `nodes` and `per_node` of the entries that are not among `nodes`, but once were nodes.

        Accept those, or the removal of a node blocks edits and rollbacks. The changed entries get a warning.
        """
        former = await find_former_names(bus, self._file, self.before, self.after, nodes)
        changed = {name: self.after[name] for name in self.changed if name in self.after}
        self._plan.warnings += warn_of_former_names(self._section, changed, former)
        return former

    def require(self, key: str, mod_revision: int) -> None:
        """Commit only if a registry key still has this revision (0: absent). Otherwise the file is planned again."""
        self._plan.compare[key] = mod_revision

    def put(self, key: str, value: Any) -> None:
        """Also write this registry key, unless the section is unchanged."""
        self._plan.put[key] = value

    def delete(self, key: str) -> None:
        """Also delete this registry key, unless the section is unchanged."""
        self._plan.delete.append(key)


class Section:
    """A section of the file of `covey cluster apply` and `covey cluster dump`: a mapping from names to entries.

    A subclass sets `name`, the pydantic model of an `entry`, the registry `prefix` under which entries are stored by
    name, and the `role` that may change them (default: admin). The component must offer the function `section.NAME`.
    With `omit_if_empty`, a dump lacks the section while it has no entries, so that nodes without it can apply the dump.
    `left_to_the_cluster` says what `covey cluster check` cannot validate.
    """

    name: ClassVar[str]
    entry: ClassVar[type["BaseModel"]]  # noqa: UP037
    prefix: ClassVar[str]
    role: ClassVar[Role] = Role.ADMIN
    omit_if_empty: ClassVar[bool] = False
    left_to_the_cluster: ClassVar[str] = "anything but the form of its entries"

    @property
    def guard(self) -> str:
        """The registry key that each apply compares and rewrites. Other writers must too, as `commit` does."""
        return GUARDS + self.name

    async def check(self, draft: SectionDraft) -> None:
        """Override to validate the resulting section. It also runs for `--plan` and on retries, so must not write."""

    @classmethod
    def check_file(cls, draft: SectionDraft) -> None:
        """Override to validate `draft.entries` for `covey cluster check`, without a cluster and without side effects.

        `draft.classes` has all classes that are known there, and `before` and `after` are empty.
        """

    def needed_features(self, entry: Any) -> Iterator[tuple[str, str]]:
        """Yield each feature that every node needs for an entry, and what needs it. By default, see `Setting`."""
        from covey.config.fields.setting_marks import needed_features

        return ((feature, f"`{setting}`") for feature, setting in needed_features(entry))

    async def require_feature(self, bus: Client, feature: str, subject: str) -> None:
        """Raise Refused unless every node has one of the `needed_features`."""
        await require_feature(bus, feature, subject)

    def encode(self, entry: Any) -> Any:
        """Return the registry value of an entry. By default it is the entry as written, without default values."""
        from covey.config.fields.quantities import AS_WRITTEN

        return entry.model_dump(mode="json", by_alias=True, exclude_defaults=True, context=AS_WRITTEN)

    def decode(self, value: Any) -> Any:
        """Return a registry value as it is written in a file. Override it together with `encode`."""
        return value

    async def commit(
        self,
        bus: Client,
        request: Request,
        command: str,
        *,
        compare: Iterable[Mapping[str, Any]] = (),
        then: Sequence[Mapping[str, Any]],
    ) -> bool:
        """Change entries outside an apply, with the arguments of `registry.txn`. Return whether the comparisons held.

        This also rewrites the guard key. `covey cluster history` shows the `command` and the caller of `request`.
        """
        operations = [*then, {"op": "put", "key": self.guard, "value": {}}]
        changes = changes_in(then, self.name, self.prefix, self.decode)
        return await commit_settings(bus, Origin(command, request.uid, request.node), compare, operations, changes)

    @asynccontextmanager
    async def serve(self, context: ComponentContext) -> AsyncIterator[None]:
        """Provide the section for the duration of the context, and report the function `section.NAME` as ready."""
        async with AsyncExitStack() as stack:
            # The DCM reports a name that is taken. The rest of the component keeps working.
            if self.name not in BUILT_IN_SECTIONS:
                planner = PlannerService(SectionPlanner(self, context.bus))
                await stack.enter_async_context(context.bus.serve(SERVICE + self.name, planner))
            await context.ready(FUNCTION + self.name)
            yield


async def _read_section(section: Section | type[Section], file: ClusterFile) -> Sections:
    """An entry may name files, such as secrets. They are opened only for a caller who may change the section."""
    from covey.config.cluster_file import Sections
    from covey.config.fields.field_types import ANY_HOST

    context = {ANY_HOST: file.role < section.role}
    return await asyncio.to_thread(Sections, file.text, file.name, {section.name: section.entry}, context=context)


async def locate_problems(file: ClusterFile, problems: Sequence[Problem]) -> list[Finding]:
    """Return the problems of a valid file as findings, which have their positions in it."""
    from covey.config.cluster_file import Sections

    if not problems:
        return []
    return await asyncio.to_thread(lambda: Sections(file.text, file.name, {}).findings(problems))


def check_without_cluster(section: type[Section], file: ClusterFile) -> list[Finding]:
    """Return the findings of a section's model and of its `check_file`."""
    from covey.config.cluster_file import Sections

    parsed = Sections(file.text, file.name, {section.name: section.entry})
    draft = SectionDraft(section.name, parsed.entries[section.name], {}, {})
    draft.classes, draft._file = file.classes, file
    section.check_file(draft)
    warnings = [_problem((section.name,), "refused", each, "", "warning", at_key=True) for each in draft._plan.warnings]
    return parsed.findings([*draft._problems, *warnings])


class StoredSections:
    """Sections that share the guard key of the first one, as the registry has them. Every plan starts from these."""

    def __init__(self, sections: Sequence[Section], guard_revision: int, stored: dict[str, Stored]) -> None:
        self._sections = sections
        self.guard_revision = guard_revision
        self.stored = stored

    @classmethod
    async def read(cls, bus: Client, *sections: Section) -> StoredSections:
        guard_revision = await revision_of(bus, sections[0].guard)  # Read first, so that it covers the entries.
        return cls(sections, guard_revision, await _read_entries(bus, sections))

    def updated(self, parsed: Sections, file: ClusterFile) -> dict[str, dict[str, Any]]:
        """Return the registry values by section and name, as they would be with the entries of a file."""
        after = {}
        for section in self._sections:
            desired = {name: section.encode(entry) for name, entry in parsed.entries[section.name].items()}
            listed = parsed.written.get(section.name)
            after[section.name] = self.stored[section.name].updated(desired, listed, file, section.name)
        return after

    def plan_changes(self, plan: Plan, parsed: Sections, after: Mapping[str, Mapping[str, Any]]) -> None:
        """Add to a plan the changes that lead to `after`, their registry operations, and the role that they need."""
        for section in self._sections:
            stored, wanted = self.stored[section.name], after[section.name]
            before, listed = _decode_all(section, stored.values), parsed.written.get(section.name)
            if plan.describe(section.name, before, _decode_all(section, wanted), listed):
                plan.role = max(plan.role, section.role)
                plan.write(stored, wanted)
            if section.role > Role.OPERATOR:
                plan.reserve_for_admin(section.name, stored.values)
        if not plan.changes:
            plan.put, plan.delete = {}, []
        plan.guard(self._sections[0].guard, self.guard_revision)


async def _read_entries(bus: Client, sections: Sequence[Section]) -> dict[str, Stored]:
    items = await read_prefix(bus, tuple(section.prefix for section in sections))
    return {section.name: Stored(section.prefix, items) for section in sections}


def _decode_all(section: Section, values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: section.decode(value) for name, value in values.items()}


class SectionPlanner:
    """The `Planner` of a `Section`. The core overrides `plan` where it plans more than entries, or several sections."""

    def __init__(self, section: Section, bus: Client, *others: Section) -> None:
        self._section = section
        self._all_sections = (section, *others)
        self._bus = bus
        self.sections = tuple(each.name for each in self._all_sections)

    async def read(self) -> StoredSections:
        """Return the sections as they are stored."""
        return await StoredSections.read(self._bus, *self._all_sections)

    async def plan(self, file: ClusterFile) -> Plan:
        name = self._section.name
        parsed = await _read_section(self._section, file)
        current = await self.read()
        after = current.updated(parsed, file)
        draft = SectionDraft(name, parsed.entries[name], dict(current.stored[name].values), dict(after[name]))
        draft.classes, draft.role, draft._file = file.classes, file.role, file
        await self._check_features(draft)
        await self._section.check(draft)
        current.plan_changes(draft._plan, parsed, after)
        if name in SECTIONS_WITH_SELECTORS and draft._plan.changes:
            nodes = await read_prefix(self._bus, NODES_PREFIX)
            labels = {node.value["name"]: node.value.get("labels", {}) for node in nodes}
            draft._plan.changes = [with_matching_nodes(change, labels) for change in draft._plan.changes]
        draft._plan.findings = await asyncio.to_thread(parsed.findings, draft._problems)
        # A plugin's values may be dates or bytes, which the registry stores as text.
        return msgspec.convert(msgspec.to_builtins(draft._plan), Plan)

    async def applied(self, changes: list[Change]) -> list[str] | None:
        """Do nothing: the component's instances on all nodes learn of changes by watching the registry."""
        return None

    async def dump(self) -> dict[str, dict[str, Any]]:
        stored = await _read_entries(self._bus, self._all_sections)
        return {
            section.name: _decode_all(section, stored[section.name].values)
            for section in self._all_sections
            if stored[section.name].values or not section.omit_if_empty
        }

    async def _check_features(self, draft: SectionDraft) -> None:
        """Refuse the changed entries that use a setting which some node does not know."""
        users: dict[tuple[str, str], list[str]] = {}
        for name in sorted(draft.entries.keys() & draft.changed):
            for need in dict.fromkeys(self._section.needed_features(draft.entries[name])):
                users.setdefault(need, []).append(name)
        for (feature, subject), names in users.items():
            try:
                await self._section.require_feature(self._bus, feature, subject)
            except Refused as error:
                for name in names:
                    draft.error((name,), error.message, error.hint)
