"""The section `resources` of a cluster file."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from ....bus.messages import Role
from ....bus.rpc.client import Client
from ....bus.rpc.interface import Interface, OneWay
from ....config.suggestions import closest_match
from ....controllers.runtime.lifecycle import WARNING_PREFIX
from ....controllers.schema.classes import ClassDescription, from_wire, resource_id
from ....controllers.schema.queries import AssignedResource
from ....controllers.schema.values import octal_warnings
from ....errors import BadAttribute, CoveyError, NoVerb, Refused, Timeout
from ...client.features import require_feature
from ...interfaces.cluster_file import NODE_IS_OFFLINE, Change, NodeChange
from ...interfaces.resources import DeclaredChange
from ...interfaces.rollouts import FAILED_STATES
from ...registry.client import NODES_PREFIX, read_prefix
from ...resources.change_roles import requires_admin
from ...resources.messages import SERVICE
from ...resources.rpc.class_variants import ClassVariants
from ...sections.node_names import find_former_names, warn_of_former_names
from ...sections.plan import ClusterFile, Plan
from ...sections.section import Section, SectionOwner, excuse_missing, unverified
from ..model.declaration import (
    CHECKS_FEATURE,
    FEATURE,
    FILE_CLASS,
    GUARD_KEY,
    MAX_DECLARATIONS,
    MAX_SECTION_BYTES,
    PREFIX,
    SECTION,
    Declaration,
    interpret,
    split_by_node,
)
from ..node.controller_checks import find_rejections, list_candidates
from ..rollouts.driver import RolloutDriver
from ..store.content_store import ContentStore
from ..store.content_values import list_places, resolve_contents, warn_about_secrets
from .ansible_variables import has_syntax, read_as_ansible
from .effects import declared_effects
from .removal_plan import Classes, declared_resources, plan_removals
from .review import Review, without_approval
from .rollout_plan import plan_rollout
from .validation import classes_to_know, find_mistakes, needs_admin

if TYPE_CHECKING:
    from ....config.cluster_file import Sections
    from ....config.loading.error_locator import Problem
    from ....config.loading.findings import Finding

PREVIEW_TIMEOUT_SECONDS = 10.0
"""How long a node may take to tell what it would change."""

CONFIGURED_RESOURCES = {"exec": "`exec.resources` in its class", "ocf": "`controllers.ocf.options.agents`"}
"""Where these controllers list their resources. Only their classes that require an admin have `define` or `set`."""

NO_CLASS = "no online node has a class"

MAX_RENDERED_DIFFS = 20
"""The templates of each node for which a plan shows the difference."""

Validate = Callable[[ClassDescription, list[AssignedResource], Mapping[str, bytes]], list[str]]
"""Returns a validator's message for each resource, given the contents by reference."""

Variants = list[tuple[ClassDescription, set[str]]]
"""The descriptions of a class, each with the names of the nodes that use it."""


class _PeerMethods(Protocol):
    async def declared_preview(
        self, *, before: dict[str, Declaration], after: dict[str, Declaration]
    ) -> list[DeclaredChange]: ...
    async def declared_diffs(self, *, after: dict[str, Declaration], contents: list[bytes]) -> list[DeclaredChange]: ...
    async def declared_start_over(self) -> None: ...


_call_peer = Interface(SERVICE, _PeerMethods)


class _Resources(Section):
    name, prefix = SECTION, PREFIX
    role = Role.OPERATOR
    omit_if_empty = True


class DeclarationSection(SectionOwner):
    """Plans the declared resources, together with their contents, removals and rollout."""

    def __init__(self, bus: Client, variants: ClassVariants, contents: ContentStore, rollouts: RolloutDriver) -> None:
        super().__init__(_Resources(), bus)
        self._contents = contents
        self._rollouts = rollouts
        self._variants = variants

    async def plan(self, file: ClusterFile) -> Plan:
        parsed, wanted = await asyncio.to_thread(_parse, file)
        current = await self.read()
        stored = current.stored[SECTION]
        resolved, content_plan = await self._contents.resolve(file, wanted, stored.values)
        await self._variants.wait_for_reports()
        review = await Review.load(self._bus, self._variants, file, stored.values, resolved.entries)
        wanted = await review.revise(self._bus, resolved.entries, stored.values)
        after = stored.updated(wanted, parsed.written.get(SECTION), file.prune)
        plan = Plan(follow_up=[SECTION] if after else [])
        current.plan_changes(plan, parsed, {SECTION: after})
        plan.compare = {GUARD_KEY: plan.compare[GUARD_KEY]}  # Only an apply writes declarations, so this covers all.
        changes = list(plan.changes)
        plan.merge(content_plan)
        if any(needs_admin(change.before, change.after) for change in changes):
            plan.role = Role.ADMIN

        # Unchanged entries are not checked again, so a dump still applies while a class is unavailable.
        nodes = {entry.value["name"]: entry.value["number"] for entry in await read_prefix(self._bus, NODES_PREFIX)}
        changed = [change.name for change in changes if change.after]
        may_break_order = changes and any("after" in entry for entry in after.values())
        former = await find_former_names(self._bus, file, stored.values, after, nodes)
        plan.warnings += warn_of_former_names(SECTION, {name: after[name] for name in changed}, former)
        problems = await self._check(file, changed, after, nodes, former) if changed or may_break_order else []
        plan.findings = await asyncio.to_thread(parsed.findings, [*resolved.problems, *review.problems, *problems])
        if any(finding.severity == "error" for finding in plan.findings):
            return Plan(plan.findings)  # The refused values may be secret, or impossible to encode.
        review.complete(plan, nodes)
        old, new = _declarations(stored.values), _declarations(after)
        has_failed, unfinished = await self._find_unfinished()
        omitted = unfinished.intersection(plan.kept.get(SECTION, ()))
        if not file.is_rollback:
            plan.unfinished[SECTION] = sorted(unfinished if file.prune else (unfinished & after.keys()) - omitted)
        online = self._variants.table.nodes
        removals = await plan_removals(self._bus, file, plan, old, new, review.classes, online, unfinished)
        if file.role >= plan.role:  # The nodes read the secret files, so the preview needs the role of the changes.
            rows = await self._preview(file, changes, after, nodes, review.classes, plan.warnings)
            rows = [row for row in rows if not (has_failed and row.name in omitted)]  # These stay parked.
            plan.node_changes = [row for row in rows if row.action != "missing"]
            for row in (row for row in rows if row.action == "missing"):
                plan.warnings.append(f"`on_change` fails while there is no {row.key} on {', '.join(row.nodes)}")
            plan.effects = declared_effects(old, new, rows, file.undefine)
        if changes:
            await plan_rollout(self._bus, self._variants, file, plan, old, new, removals)
        return plan

    async def _find_unfinished(self) -> tuple[bool, set[str]]:
        """Return whether the rollout has failed and no end of a hold retries it, and what it has not finished."""
        status = await self._rollouts.status()
        return status.state in FAILED_STATES and not self._rollouts.is_held, set(status.unfinished or ())

    async def applied(self, changes: list[Change]) -> list[str]:
        """Retry what the file lists and has failed. An apply with changes has done that in its own transaction."""
        names = [change.name for change in changes if not (change.before or change.after)]
        is_retried = bool(names) and await self._rollouts.retry("halted", "stuck", names=names)
        await self.start_over()
        return ["the rollout had failed, and is retried; see `covey cluster rollout status`"] if is_retried else []

    async def start_over(self) -> None:
        """Make the nodes check the unchanged declarations too. They learn of the changes by watching the registry."""
        for node in self._variants.table.nodes:
            with suppress(CoveyError):
                await _call_peer(OneWay(self._bus), node=node).declared_start_over()

    async def dump(self) -> dict[str, dict[str, Any]]:
        entries = (await super().dump()).get(SECTION, {})
        return {SECTION: {name: without_approval(entry) for name, entry in entries.items()}} if entries else {}

    async def _check(
        self,
        file: ClusterFile,
        changed: Sequence[str],
        after: Mapping[str, Any],
        nodes: Mapping[str, int],
        former_nodes: Collection[str],
    ) -> list[Problem]:
        if len(after) > MAX_DECLARATIONS:
            return [_problem((), f"there would be {len(after)} declarations; the limit is {MAX_DECLARATIONS}")]
        if (size := len(msgspec.json.encode(after))) > MAX_SECTION_BYTES:
            return [_problem((), f"the declarations would take {size} bytes; the limit is {MAX_SECTION_BYTES}")]
        try:
            await require_feature(self._bus, SECTION, f"the section `{SECTION}`")
        except Refused as error:
            return [_problem((), error.message, error.hint)]
        declarations = _declarations(after)
        needs = [
            (
                FEATURE,
                "using `rollout`, `per_node`, `after` or `on_change`",
                lambda name: declarations[name].needs_rollouts,
            ),
            (CHECKS_FEATURE, "`Syntax`", lambda name: has_syntax(after[name])),
        ]
        for feature, subject, is_needed in needs:
            if needing := next(filter(is_needed, changed), None):
                try:
                    await require_feature(self._bus, feature, subject)
                except Refused as error:
                    return [_problem((needing,), error.message, error.hint)]
        names = {number: name for name, number in nodes.items()}
        classes: dict[str, Variants] = {}
        for cls in classes_to_know(declarations, changed):
            if planned := file.classes.get(cls):
                classes[cls] = [(from_wire(planned.description), set(nodes))]
            elif cls in self._variants.table.variants():
                classes[cls] = [
                    (description, {names[number] for number in numbers if number in names})
                    for description, numbers in await self._variants.fetch_variants(cls)
                ]
        known = [*self._variants.table.variants(), *file.classes]
        found = await asyncio.to_thread(
            list, _find_problems(declarations, changed, classes, known, [*nodes, *former_nodes])
        )
        is_class_missing = any(problem.message.startswith(NO_CLASS) for problem in found)
        if is_class_missing and (failures := await self._variants.describe_failed_controllers()):
            found = [
                each._replace(hint=f"{failures}\nif it is another class, {each.hint}")
                if each.message.startswith(NO_CLASS)
                else each
                for each in found
            ]
        found = [excuse_missing(file, each) if each.message.startswith(NO_CLASS) else each for each in found]
        for cls in classes.keys() - file.classes.keys():  # A running controller lacks the settings of this file.
            # A validator runs as the daemon's user, so it gets only what the caller could also define.
            may_define = file.role >= Role.ADMIN or not any(requires_admin(each) for each, _ in classes[cls])
            if classes[cls] and may_define and not any(problem.severity == "error" for problem in found):
                candidates = {name: declarations[name] for name in changed if declarations[name].cls == cls}
                found += _as_problems(await find_rejections(self._bus, classes[cls][0][0], candidates), declarations)
        return found

    async def _preview(
        self,
        file: ClusterFile,
        changes: Sequence[Change],
        after: Mapping[str, Any],
        nodes: Mapping[str, int],
        classes: Classes,
        warnings: list[str],
    ) -> list[NodeChange]:
        """Ask each node what it would do, merge the equal responses, and add to `warnings`."""
        before = {change.name: change.before for change in changes if change.before}
        changed = before | {change.name: change.after for change in changes if change.after}

        async def ask(node: str, number: int) -> list[DeclaredChange]:
            old, new = _concerning(node, before), _concerning(node, after)
            if not old and not new:
                return []
            if number not in self._variants.table.nodes:
                rows = _offline_rows(node, old, new, changed, classes)
                return _with_changed_controllers(file, node, {}, rows)
            try:
                peer = _call_peer(self._bus, node=number, timeout=PREVIEW_TIMEOUT_SECONDS)
                rows = await peer.declared_preview(before=_declarations(old), after=_declarations(new))
                if file.role >= Role.ADMIN:  # Only an admin may see what is on a host.
                    rows = await self._with_diffs(number, node, _declarations(new), changed, rows)
                return _with_changed_controllers(file, node, new, rows)
            except CoveyError as error:
                reason = f"the node did not respond: {error.message}"
            return [_unknown_row(name, entry, reason) for name, entry in (old | new).items() if name in changed]

        grouped: dict[tuple[str, ...], NodeChange] = {}
        for node, rows in zip(nodes, await asyncio.gather(*map(ask, nodes, nodes.values())), strict=True):
            for row in rows:
                identity = (row.name, row.action, row.cls, row.key, row.note, repr(row.diffs), repr(row.is_adopted))
                if identity not in grouped:
                    grouped[identity] = NodeChange(
                        SECTION, row.name, [], row.cls, row.key, row.action, row.note, row.diffs, row.is_adopted
                    )
                grouped[identity].nodes.append(node)
                if row.is_failed and (row.cls, row.key, node) not in file.undefine:
                    resource = f"{row.cls} {row.key}"
                    warnings.append(
                        f"the failed resources/{row.name} has defined {resource} on {node}, which stays in effect "
                        f"unless you use --undefine, or run `covey resource undefine {resource} --node {node}`"
                    )
        for each in (
            each for each in grouped.values() if file.is_rollback and each.is_adopted and each.cls == FILE_CLASS
        ):
            if (each.cls, each.key, each.nodes[0]) not in file.undefine:
                warnings.append(f"File {each.key} stays as it is; with --undefine, covey gives back what it has found")
        return [grouped[identity] for identity in sorted(grouped)]

    async def _with_diffs(
        self,
        number: int,
        node: str,
        declarations: Mapping[str, Declaration],
        changed: Collection[str],
        rows: list[DeclaredChange],
    ) -> list[DeclaredChange]:
        """Add to a node's rows what its templates would change. The node lacks a template that is not stored yet."""
        names = [
            row.name for row in rows if row.cls == FILE_CLASS and row.action in ("define", "set", "skip", "unknown")
        ]
        # A change that only drops `Variables` or `Syntax` has no row yet, since no declared value differs.
        rowless = sorted(set(changed) - {row.name for row in rows})
        own = [(name, declarations[name].for_node(node)) for name in (*names, *rowless) if name in declarations]
        templates = dict(
            [(name, each) for name, each in own if each.cls == FILE_CLASS and each.values.get("Template")][
                :MAX_RENDERED_DIFFS
            ]
        )
        found: dict[str, DeclaredChange] = {}
        with suppress(NoVerb, Timeout):  # An older or a slow node's rows stay as they are.
            contents = [await self._contents.read(each.values["Template"]) for each in templates.values()]
            peer = _call_peer(self._bus, node=number, timeout=PREVIEW_TIMEOUT_SECONDS)
            diffs = await peer.declared_diffs(after=templates, contents=contents) if templates else []
            found = {each.name: each for each in diffs}
        found = {name: each for name, each in found.items() if each.diffs or each.note}
        return [*(_with_diff(row, found.get(row.name)) for row in rows), *filter(None, map(found.get, rowless))]


def _with_diff(row: DeclaredChange, rendered: DeclaredChange | None) -> DeclaredChange:
    if rendered is None or row.action == "release":
        return row
    if row.action == "unknown":  # The node did not have the template yet.
        return rendered
    return msgspec.structs.replace(row, note=rendered.note or row.note, diffs=rendered.diffs)


def check_declarations(file: ClusterFile, contents: Mapping[str, bytes], validate: Validate) -> list[Finding]:
    """Validate the section without a cluster. The nodes that it names are taken to exist."""
    parsed, wanted = _parse(file)
    descriptions = {cls: from_wire(planned.description) for cls, planned in file.classes.items()}
    resolved = resolve_contents(wanted, descriptions, file.sources, {})
    secret_warnings = warn_about_secrets(resolved, file.sources)
    declarations = _declarations(resolved.entries)
    nodes = {node for each in declarations.values() for node in (*each.nodes, *each.per_node)} - {"all"}
    classes = {cls: [(description, nodes)] for cls, description in descriptions.items()}
    unknown = {(SECTION, name, "class"): each.cls for name, each in declarations.items() if each.cls not in classes}
    problems = [
        unverified(each.path, f"the class '{unknown[each.path]}'", each.hint) if each.path in unknown else each
        for each in _find_problems(
            declarations, list(declarations), classes, list(classes), sorted(nodes), is_local=True
        )
    ]
    for place in (each for each in list_places(wanted) if each.cls in descriptions):
        field = descriptions[place.cls].attribute(descriptions[place.cls].current_name(place.attribute))
        problems += [place.problem(warning, severity="warning") for warning in octal_warnings(place.value, field)]
    invalid = {each.path[1] for each in (*resolved.problems, *problems) if each.severity == "error" and each.path[1:]}
    for cls, description in descriptions.items():
        valid = {name: each for name, each in declarations.items() if each.cls == cls and name not in invalid}
        if candidates := list_candidates(description, valid):
            messages = validate(description, [item for _, item in candidates], {**contents, **resolved.texts})
            problems += _as_problems(zip((name for name, _ in candidates), messages, strict=True), declarations)
    return parsed.findings([*resolved.problems, *secret_warnings, *problems])


def _as_problems(messages: Iterable[tuple[str, str]], declarations: Mapping[str, Declaration]) -> list[Problem]:
    """Turn a validator's messages into problems. One that begins with a declared attribute is placed there."""
    problems = []
    for name, message in dict.fromkeys(messages):
        warnings = [line for line in message.splitlines() if line.startswith(WARNING_PREFIX)]
        error = "\n".join(line for line in message.splitlines() if line not in warnings)
        for text in filter(None, [error, *(line.removeprefix(WARNING_PREFIX) for line in warnings)]):
            attribute = text.split(" ")[0].removesuffix(":")
            problem = _problem((name, "values", *{attribute} & declarations[name].values.keys()), text)
            problems.append(problem if text is error else problem._replace(severity="warning"))
    return problems


def _parse(file: ClusterFile) -> tuple[Sections, dict[str, Any]]:
    """Return the parsed section, and its valid entries as plain data."""
    from ....config.cluster_file import Sections
    from ....config.declared_resources import DeclarationEntry

    parsed = Sections(file.text, file.name, {SECTION: DeclarationEntry})
    entries = parsed.entries[SECTION]
    wanted = {name: entry.model_dump(by_alias=True, exclude_defaults=True) for name, entry in entries.items()}
    read_as_ansible(file.text, wanted)
    return parsed, wanted


def _declarations(entries: Mapping[str, Any]) -> dict[str, Declaration]:
    return msgspec.convert(entries, dict[str, Declaration])


def _concerning(node: str, entries: Mapping[str, Any]) -> dict[str, Any]:
    return {name: entry for name, entry in entries.items() if node in entry.get("nodes", [node])}


def _unknown_row(name: str, entry: Mapping[str, Any], note: str) -> DeclaredChange:
    return DeclaredChange(name, entry["class"], "", "unknown", note)


def _offline_rows(
    node: str, old: Mapping[str, Any], new: Mapping[str, Any], changed: Collection[str], classes: Classes
) -> list[DeclaredChange]:
    """Return the rows of a node that cannot be asked. The declarations tell which resources it releases."""
    earlier = declared_resources(_declarations(old), classes, node)
    released = earlier.keys() - declared_resources(_declarations(new), classes, node).keys() if earlier else set()
    rows = [
        DeclaredChange(earlier[resource][0], *resource, "release", "", is_adopted=True) for resource in sorted(released)
    ]
    rows += [_unknown_row(name, entry, NODE_IS_OFFLINE) for name, entry in new.items() if name in changed]
    unidentified = old.keys() - {name for name, _ in earlier.values()}
    return rows + [_unknown_row(name, old[name], "no online node has its class") for name in sorted(unidentified)]


def _with_changed_controllers(
    file: ClusterFile, node: str, entries: Mapping[str, Any], rows: list[DeclaredChange]
) -> list[DeclaredChange]:
    """Correct a node's rows for the classes whose controllers this file changes. They describe the old settings."""
    changed_classes = (*file.classes, *file.removed_classes)
    # With the new settings, the same key may name another resource, such as one on another database server.
    rows = [
        msgspec.structs.replace(row, note="the settings of its controller change too")
        if row.action == "release" and row.cls in changed_classes
        else row
        for row in rows
    ]
    introduced = {name: entry for name, entry in entries.items() if entry["class"] in file.classes}
    note = "this file changes its controller, and the node applies it after the next discovery"
    kept = [row for row in rows if row.name not in introduced or row.action == "release"]
    return kept + [_unknown_row(name, entry, note) for name, entry in introduced.items()]


def _find_problems(
    declarations: Mapping[str, Declaration],
    changed: Sequence[str],
    classes: Mapping[str, Variants],
    known_classes: Sequence[str],
    nodes: Sequence[str],
    is_local: bool = False,
) -> Iterator[Problem]:
    """Check the changed declarations against the nodes, their classes and the other declarations.

    With `is_local` there is no cluster, which may have further classes and declarations.
    """

    descriptions = {cls: [description for description, _ in variants] for cls, variants in classes.items()}
    for path, message, hint, unknown in find_mistakes(declarations, changed, descriptions, nodes):
        yield unverified((SECTION, *path), unknown) if is_local and unknown else _problem(path, message, hint)
    is_changed = set(changed)
    owners: dict[tuple[str, str], list[tuple[str, Declaration]]] = {}
    for name in [*(name for name in declarations if name not in is_changed), *changed]:
        declaration = declarations[name]
        problems = _check_resources(name, declaration, classes.get(declaration.cls, []), nodes, owners)
        if name in is_changed:
            if not classes.get(declaration.cls):
                message = f"{NO_CLASS} '{declaration.cls}'"
                yield _problem((name, "class"), message, _suggest(declaration.cls, known_classes))
            elif place := _configured_place(classes[declaration.cls][0][0]):
                message = f"the class {declaration.cls} cannot create or change a resource; list it under {place}"
                yield _problem((name, "class"), message)._replace(severity="warning")
            yield from _check_nodes(name, declaration, nodes)
            yield from problems


def _check_resources(
    name: str,
    declaration: Declaration,
    variants: Variants,
    nodes: Sequence[str],
    owners: dict[tuple[str, str], list[tuple[str, Declaration]]],
) -> list[Problem]:
    """Check a declaration's values on each node, and add its resources to `owners`. Equal errors are merged."""
    problems: dict[str, Problem] = {}
    for node, part in split_by_node(declaration, nodes).items():
        own = declaration.per_node.get(node, {})
        place = (name, "per_node", node) if node else (name, "values")
        if declaration.cls == FILE_CLASS and "Syntax" in own:
            message = "Syntax cannot differ between nodes, because it decides how the common Variables are read"
            problems[message] = _problem((*place, "Syntax"), message, "put it under `values`")
        try:
            identity = _check_values(part, variants)
        except BadAttribute as error:
            attribute = error.details.get("attribute")
            culprit = attribute or next(iter(error.details.get("rejected", ())), None)
            if culprit in part.values:
                place = (*place, culprit) if culprit in own else (name, "values", culprit)
            problem = _problem(place, error.message, error.hint if attribute else "")
            problems[error.message] = problem._replace(at_key=attribute is None and culprit in part.values)
            continue
        others = owners.setdefault((declaration.cls, identity), []) if identity else []
        if other := next((other for other, each in others if other != name and _overlap(part, each)), None):
            hint = "declare it once, or for different nodes; --prune removes an entry that the file omits"
            problems[other] = _problem(place, f"this resource is already declared as {other}", hint)
        others.append((name, part))
    return list(problems.values())


def _check_values(declaration: Declaration, variants: Variants) -> str:
    """Check the values against each version of the class on the declaration's nodes. Return what identifies the key."""
    concerned = [description for description, nodes in variants if any(map(declaration.concerns, nodes))]
    targets = [interpret(each, declaration.values) for each in concerned or [each for each, _ in variants]]
    return resource_id(0, targets[0].key) if targets else ""


def _configured_place(description: ClassDescription) -> str:
    return "" if description.change_role == "admin" else CONFIGURED_RESOURCES.get(description.controller, "")


def _check_nodes(name: str, declaration: Declaration, nodes: Sequence[str]) -> Iterator[Problem]:
    from ....config.declared_resources import ALL_NODES_HINT

    for index, node in enumerate(declaration.nodes):
        if node not in nodes:
            hint = ALL_NODES_HINT if node == "all" else _suggest(node, nodes)
            yield _problem((name, "nodes", index), f"there is no node named '{node}'", hint)
        elif node in declaration.nodes[:index]:
            yield _problem((name, "nodes", index), f"the node {node} is listed twice")


def _overlap(first: Declaration, second: Declaration) -> bool:
    return not first.nodes or any(map(second.concerns, first.nodes))


def _suggest(word: str, known: Sequence[str]) -> str:
    match = closest_match(word, known)
    if match == word:
        return "its controller does not respond; see `covey plugin ls`"
    return f"did you mean {match}?" if match else f"available: {', '.join(sorted(set(known))[:20]) or 'none'}"


def _problem(path: Sequence[Any], message: str, hint: str = "") -> Problem:
    from ....config.loading.error_locator import Problem

    return Problem((SECTION, *path), "refused", message, hint)
