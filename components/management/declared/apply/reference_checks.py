"""Checks the references of declarations. It needs no cluster. `model/references.py` defines the terms."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from covey.components.management.declared.model.declaration import Classes, Declaration
from covey.components.management.declared.model.references import (
    ALL_NODES,
    VARIABLES,
    Path,
    Reference,
    find_mappings,
    find_references,
    parse_reference,
)
from covey.components.records.declarations import Place, attributes_by_node, list_places
from covey.config.hints.suggestions import format_some
from covey.config.loading.findings import Problem
from covey.controllers.schema.classes import NUMERIC, ClassDescription, Field
from covey.errors import BadAttribute
from msgspec.structs import replace

from .parsing import Entries, problem_at, suggest

MAX_REFERRED_ATTRIBUTES = 200
"""The attributes that have references with `nodes: all` or to a cluster-scoped class. A node stores them together."""

_LITERAL_ONLY = {("File", "Type"), ("File", "Validate"), ("Service", "ShouldRun")}
"""The attributes that can delete a file, run a command or stop a unit. A plan's safeguards must see their values."""

_INTERPOLATION = re.compile(r"\$\{([\w.-]+)\.(\w+)\}")
_EXPRESSION = re.compile(r"\{\{ *([\w.-]+)\.(\w+) *(?:\|[^{}]*)?\}\}")


def with_sources(entry: dict[str, Any], among: Collection[str] | None = None) -> dict[str, Any]:
    """Return an entry with its `sources`, which turn its mappings into references. `among` may limit their names."""
    names = {each.resource for values in attributes_by_node(entry).values() for _, each in find_references(values)}
    sources = sorted(names if among is None else names.intersection(among))
    return entry | {"sources": sources} if sources else entry


def with_near_misses(
    problems: Sequence[Problem], entries: Entries, names: Collection[str], contents: Mapping[str, bytes]
) -> list[Problem]:
    """Add a warning for what is no reference, but seems meant as one to the `names`.

    `contents` has the bytes of each content. If the attribute has an error, or the template that gets it as a variable,
    that error begins with the likely cause instead.
    """
    result = list(problems)
    errors = {each.path: index for index, each in enumerate(problems) if each.severity == "error"}
    for place in list_places(entries):
        user = place._replace(node="", attribute="Template") if place.attribute == VARIABLES else place
        for message, hint in _find_near_misses(place, names, contents):
            index = errors.get(user.problem(message).path)
            if index is None:
                result.append(place.problem(message, hint, "warning"))
            else:
                error = problems[index]
                result[index] = error._replace(message=f"{message}; {error.message}", hint=error.hint or hint)
    return result


def _find_near_misses(place: Place, names: Collection[str], contents: Mapping[str, bytes]) -> Iterator[tuple[str, str]]:
    """Yield the message and the hint for each."""
    for path, mapping in find_mappings({place.attribute: place.value}):
        if path == (VARIABLES,):
            continue  # A variable may have any name.
        keys = {str(key).lower().removesuffix("s"): str(value) for key, value in mapping.items()}
        candidates = keys.values() if "attribute" in keys else [keys.get("resource", "")]
        if not parse_reference(mapping) and any(each in names for each in candidates):
            hint = "a reference has the keys `resource` and `attribute`, and may have `nodes`; "
            hint += f"this has {format_some([f'`{key}`' for key in mapping])}"
            yield f"{'.'.join(map(str, path))} is no reference, and is used as it stands", hint
    text = str(place.value)
    if text in contents:  # In a content, `{{ … }}` is for a template, whether covey's or another program's.
        matches = list(_INTERPOLATION.finditer(contents[text].decode(errors="replace")))
    else:
        matches = [*_INTERPOLATION.finditer(text), *_EXPRESSION.finditer(text)]
    for match in matches:
        if match[1] in names:
            hint = f"write {{resource: {match[1]}, attribute: {match[2]}}} as a value, or in a Template's Variables"
            yield f"{match[0]} is not replaced, and is used as it stands", hint


def check_references(
    declarations: Mapping[str, Declaration], changed: Collection[str], classes: Classes, nodes: Sequence[str]
) -> Iterator[Problem]:
    """Report the invalid references of the `changed` declarations, and those to changed or dropped sources."""
    unchanged = declarations.keys() - changed
    for name, declaration in declarations.items():
        if not declaration.sources or unchanged.issuperset((name, *declaration.sources)):
            continue
        for node, values in {"": declaration.values, **declaration.per_node}.items():
            parent = (name, "per_node", node) if node else (name, "values")
            for path, reference in find_references(values):
                if reference.resource not in declaration.sources:
                    continue
                if source := declarations.get(reference.resource):
                    place = (*parent, *path)
                    yield from _check_placement(place, reference, declaration, source, classes, nodes)
                    yield from _check_fields(place, path, reference, classes, declaration.cls, source.cls)
                else:
                    message = f"{name} refers to '{reference.resource}', but there would be no declaration of that name"
                    hint = suggest(reference.resource, list(declarations)) or "declare it, or change the reference"
                    yield problem_at((*parent, *path, "resource"), message, hint)
    references = [reference for each in declarations.values() for reference in each.references]
    scoped = {name for name, each in declarations.items() if find_actor(each.cls, classes)}
    if len({each.text for each in references if each.nodes or each.resource in scoped}) > MAX_REFERRED_ATTRIBUTES:
        yield problem_at((), f"more than {MAX_REFERRED_ATTRIBUTES} attributes would be referred to across nodes")


def find_actor(cls: str, classes: Classes) -> str:
    """Return the controller of a class if that is cluster-scoped, and otherwise ""."""
    return next((each.controller for each in classes.get(cls, ()) if each.cluster_scoped), "")


def _check_placement(
    place: Path,
    reference: Reference,
    dependant: Declaration,
    source: Declaration,
    classes: Classes,
    nodes: Sequence[str],
) -> Iterator[Problem]:
    """Report a reference whose source is not where it looks."""
    name = reference.resource
    own_actor = find_actor(dependant.cls, classes)
    source_actor = find_actor(source.cls, classes)
    if reference.nodes not in ("", ALL_NODES):
        yield problem_at((*place, "nodes"), "`nodes` of a reference can only be all", "omit it to mean the same node")
    elif reference.nodes and source_actor:
        yield problem_at((*place, "nodes"), f"{name} has `scope: cluster`, so it has only one value", "remove `nodes`")
    elif reference.nodes or not classes.get(source.cls):
        return
    elif own_actor and source_actor != own_actor:
        message = f"{dependant.cls} has `scope: cluster`, so it is not on the same node as {name}"
        yield problem_at(place, message, "declare the value itself" if source_actor else "add `nodes: all`")
    elif not source_actor:
        users = [
            node for node in nodes if dependant.concerns(node) and reference in dependant.for_node(node).references
        ]
        if lacking := [node for node in users if not source.concerns(node)]:
            message = f"{name} is not declared for {format_some(lacking)}, so {reference.text} has no value there"
            problem = problem_at(place, message, "give both the same `nodes`, or add `nodes: all` to the reference")
            yield problem._replace(severity="warning") if source.selector else problem  # Labels may yet be given.


def _check_fields(
    place: Path, path: Path, reference: Reference, classes: Classes, target_cls: str, source_cls: str
) -> Iterator[Problem]:
    """Report a reference unless, in all versions of both classes, it leads from a public value to a fitting place."""
    try:
        targets = [_find_target(each, path) for each in classes.get(target_cls, ())]
        sources = [_find_source(each, reference) for each in classes.get(source_cls, ())]
    except BadAttribute as error:
        yield problem_at(place, error.message, error.hint)
        return
    for source, target in ((source, target) for source in sources for target in targets):
        if not _fits(source, target):
            yield problem_at(place, f"{reference.text} is {_describe(source)}, but {path[0]} takes {_describe(target)}")


def _find_target(description: ClassDescription, path: Path) -> Field:
    """Return the type of the place that has a reference. Raises BadAttribute."""
    name = description.current_name(str(path[0]))
    attribute = description.attribute(name)
    if name in description.key:
        raise BadAttribute(f"{name} is part of the key, which cannot be a reference", "declare the value itself")
    if (description.name, name) in _LITERAL_ONLY:
        raise BadAttribute(f"{name} cannot be a reference, because a plan must know it", "declare the value itself")
    if attribute is None or not attribute.is_definable:
        names = [each.name for each in description.attributes if each.is_definable]
        raise BadAttribute(f"{description.name} has no attribute {name!r} that can be declared", suggest(name, names))
    if attribute.has_secrets:
        raise BadAttribute(f"{name} is sensitive, so it cannot be a reference", "write {file: PATH}")
    field: Field = attribute
    for step in path[1:]:
        if field.many and isinstance(step, int):
            field = replace(field, many=False)
        elif not field.many and isinstance(step, str) and (part := field.field(step)):
            field = part
        elif field.many or field.type != "any":
            raise BadAttribute(f"{name} takes {_describe(attribute)}, which has no part {step!r}")
    return field


def _find_source(description: ClassDescription, reference: Reference) -> Field:
    """Return the type of a reference's value. Raises BadAttribute."""
    attribute = description.attribute(description.current_name(reference.attribute))
    if attribute is None:
        names = [each.name for each in description.attributes if each.kind == "persistent"]
        hint = suggest(reference.attribute, names) or f"its persistent attributes are {', '.join(names)}"
        raise BadAttribute(f"{description.name} has no attribute {reference.attribute!r}", hint)
    if attribute.has_secrets:
        raise BadAttribute(f"{reference.text} is sensitive", "keep the secret in a file, and write {file: PATH}")
    if attribute.kind != "persistent":
        raise BadAttribute(f"{reference.text} is dynamic, and only a persistent attribute can be referred to")
    if attribute.type == "content":
        raise BadAttribute(f"{reference.text} is a content, which cannot be referred to", "use one {source: PATH}")
    return Field(name=attribute.name, type="map", values=attribute) if reference.nodes else attribute


def _fits(source: Field, target: Field) -> bool:
    """Return whether the values of one field have the type of another. The node checks their range."""
    if target.type == "any":
        return source.many or not target.many
    if source.many != target.many or (source.unit and target.unit and source.unit != target.unit):
        return False
    if source.type in NUMERIC and target.type in NUMERIC:
        return target.type.startswith("float") or not source.type.startswith("float")
    if source.type != target.type:
        return False
    return all((part := target.field(each.name)) is not None and _fits(each, part) for each in source.parts)


def _describe(field: Field) -> str:
    return f"{field.type_text} in {field.unit}" if field.unit else field.type_text
