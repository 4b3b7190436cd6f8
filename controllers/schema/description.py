"""Load resource description files, run their cross-field checks and build `ClassDescription` objects."""

import functools
import json
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from covey.config.loading.error_messages import closest_repair, suggestion_hint
from covey.config.loading.findings import Finding, Position, Problem, Severity, Source, quoted
from covey.config.loading.fixes import DROP, Repair
from covey.config.loading.loader import load, read, read_bytes
from covey.config.loading.yaml_tree import Limits
from msgspec.structs import asdict

from . import classes
from .classes import FORMAT_4_TYPES, STRUCTURED, ClassDescription
from .description_schema import AttributeSection, ClassSection, DescriptionFile, FieldSection
from .field_reader import LATEST_FORMAT, FieldReader, KeyPath, as_list, as_mapping, iter_sections

MAX_GENERATED_BYTES = 2 * 1024 * 1024
"""Maximum size of the classes that one `describe()` returns, as JSON."""

_FORMAT_BY_CLASS_KEY = {"change_deadline": 4, "change_role": 4, "replication": 4, "scope": 5, "settle": 5, "replace": 6}


@dataclass(frozen=True)
class Description:
    """A parsed description file."""

    controller: str
    classes: tuple[ClassDescription, ...]
    file: str = ""

    def get(self, name: str) -> ClassDescription | None:
        return next((cls for cls in self.classes if cls.name == name), None)


def read_description(path: str | os.PathLike[str]) -> tuple[Description | None, list[Finding]]:
    """Return the parsed file (None on error) and its findings."""
    model, findings = read(path, DescriptionFile, env={}, prefix="description.", check=check_description)
    return (None if model is None else _build_description(model, Path(path))), findings


def load_description(path: str | os.PathLike[str]) -> Description:
    """Load a description file. Raises InvalidFile with all findings."""
    model = load(path, DescriptionFile, env={}, prefix="description.", check=check_description)
    return _build_description(model, Path(path))


@functools.cache
def load_builtin_description(path: Path) -> Description:
    """A cached `load_description` for built-in files, which change only with the code."""
    return load_description(path)


def description_files(module: str) -> list[Path]:
    """List the description files next to a module. Only its parent packages are imported."""
    spec = find_spec(module)
    return sorted(Path(spec.origin).parent.glob("*.yaml")) if spec is not None and spec.origin else []


def parse_generated_description(
    controller: str, classes: Any, file_format: int = 1
) -> tuple[Description | None, list[Finding]]:
    """Like `read_description`, for classes returned by `describe()`."""
    try:
        text = json.dumps({"covey": file_format, "controller": controller, "classes": classes}, ensure_ascii=False)
    except (TypeError, ValueError) as error:
        return None, [Source("classes", prefix="description.").finding("bad_value", Position(1, 1), str(error))]
    model, findings = read_bytes(
        text.encode(),
        DescriptionFile,
        file="classes",
        prefix="description.",
        check=check_description,
        literal=True,
        limits=Limits(bytes=MAX_GENERATED_BYTES, nodes=MAX_GENERATED_BYTES),
    )
    return (None if model is None else _build_description(model, Path())), findings


def json_schema() -> dict[str, Any]:
    """Return the JSON Schema of description files, for editors."""
    return DescriptionFile.model_json_schema()


# --- cross-field checks -------------------------------------------------------------------------------------


def check_description(data: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
    """Run the cross-field checks on data of any shape."""
    declared = as_mapping(data).get("covey")
    file_format = declared if declared in (1, 2, 3, 4, 5) else LATEST_FORMAT
    for name, section in iter_sections(as_mapping(data).get("classes")):
        path: KeyPath = ("classes", name)
        class_format = 1 if section.get("format") == 1 else file_format
        reader = FieldReader(class_format, file_format)
        for key, needed in _FORMAT_BY_CLASS_KEY.items():
            if key in section:
                reader.require_format(needed, (*path, key))
        yield from _check_scope(path, section)
        if "format" in section and file_format < 3:
            yield Problem((*path, "format"), "needs_format_3", "'format' needs format 3", "write covey: 3", at_key=True)
        attributes = dict(iter_sections(section.get("attributes")))
        yield from _check_key(path, section.get("key"), attributes, class_format)
        yield from _check_renames(path, attributes)
        for attribute, body in attributes.items():
            reader.read((*path, "attributes", attribute), attribute, body)
            yield from _check_create_only((*path, "attributes", attribute), attribute, body)
            replacement = as_mapping(body.get("deprecated")).get("use")
            yield from _check_names((*path, "attributes", attribute, "deprecated"), {"use": replacement}, attributes)
        for action, body in iter_sections(section.get("actions")):
            action_path = (*path, "actions", action)
            if "role" in body:
                reader.require_format(4, (*action_path, "role"))
            for part in ("arguments", "result"):
                for field, field_body in iter_sections(body.get(part)):
                    reader.read((*action_path, part, field), field, field_body)
            yield from _check_names(
                (*action_path, "effects"), dict(enumerate(as_list(body.get("effects")))), attributes
            )
        for position, dependency in enumerate(as_list(section.get("depends"))):
            if dependency == name:
                item_path = (*path, "depends", position)
                text, repair = f"{quoted(name)} depends on itself", Repair(how="drop", sure=True)
                yield Problem(item_path, "bad_depends", text, "remove it", repair=repair)
        yield from reader.problems


def _check_scope(path: KeyPath, section: Mapping[str, Any]) -> Iterator[Problem]:
    if section.get("scope") == "cluster" and section.get("replication"):
        text = "a class with scope: cluster cannot have 'replication', because failover does not run its resources"
        yield Problem((*path, "replication"), "bad_constraint", text, "remove it", at_key=True, repair=DROP)


def _check_create_only(path: KeyPath, name: str, body: Mapping[str, Any]) -> Iterator[Problem]:
    if body.get("create_only") is not True:
        return
    if body.get("writable") is True:
        text = f"{quoted(name)} cannot be both writable and create_only"
        yield Problem((*path, "writable"), "bad_constraint", text, "remove one of them", at_key=True, repair=DROP)
    if body.get("kind") == "dynamic":
        text = f"{quoted(name)} is create_only and cannot be dynamic"
        yield Problem((*path, "kind"), "bad_constraint", text, "write persistent", repair=Repair("persistent"))


def _check_key(
    path: KeyPath, key: Any, attributes: dict[str, Mapping[str, Any]], file_format: int
) -> Iterator[Problem]:
    seen: set[str] = set()
    for position, name in enumerate(as_list(key)):
        item_path = (*path, "key", position)
        if not isinstance(name, str):
            continue
        if name in seen:
            text, repair = f"{quoted(name)} appears twice in the key", Repair(how="drop", sure=True)
            yield Problem(item_path, "bad_key_attribute", text, "remove one of them", repair=repair)
        elif name not in attributes:
            text = f"the key names {quoted(name)}, which is not declared under 'attributes'"
            hint = suggestion_hint(name, attributes)
            yield Problem(item_path, "undeclared_attribute", text, hint, repair=closest_repair(name, attributes))
        seen.add(name)
        body, attribute_path = attributes.get(name, {}), (*path, "attributes", name)
        if body.get("kind") == "dynamic":
            text = f"{quoted(name)} is part of the key and cannot be dynamic"
            repair = Repair("persistent")
            yield Problem((*attribute_path, "kind"), "bad_key_attribute", text, "write persistent", repair=repair)
        for flag in ("writable", "sensitive", "optional", "counter", "create_only"):
            if body.get(flag) is True:
                text = f"{quoted(name)} is part of the key and cannot be {flag}"
                hint, repair = "write false, or remove it", Repair("false")
                yield Problem((*attribute_path, flag), "bad_key_attribute", text, hint, repair=repair)
        if body.get("renamed_from"):
            text = f"{quoted(name)} is part of the key and cannot be renamed, because resource ids depend on its name"
            yield Problem(
                (*attribute_path, "renamed_from"), "bad_key_attribute", text, "remove it", at_key=True, repair=DROP
            )
        if body.get("default", "") is None:
            text, item_path = f"{quoted(name)} is part of the key and cannot be null", (*attribute_path, "default")
            severity: Severity = "warning" if file_format < 2 else "error"
            yield Problem(item_path, "bad_key_attribute", text, "remove the default", severity, repair=DROP)
        if isinstance(body.get("type"), list) or body.get("type") in ("float32", "float64", *STRUCTURED):
            text = f"{quoted(name)} is part of the key and cannot be a list, a map, a record or a float"
            hint, repair = "use string or an integer type", Repair("string")
            yield Problem((*attribute_path, "type"), "bad_key_attribute", text, hint, repair=repair)
        elif body.get("type") in FORMAT_4_TYPES:
            text = f"{quoted(name)} is part of the key and cannot have the type {body['type']}"
            yield Problem((*attribute_path, "type"), "bad_key_attribute", text, "use string or an integer type")


def _check_renames(path: KeyPath, attributes: Mapping[str, Mapping[str, Any]]) -> Iterator[Problem]:
    taken = dict.fromkeys(attributes, "is still declared")
    for name, body in attributes.items():
        replacements = dict(enumerate(_earlier_names(body.get("replaced_by"))))
        yield from _check_names((*path, "attributes", name, "replaced_by"), replacements, attributes)
        for position, old in enumerate(_earlier_names(body.get("renamed_from"))):
            if old in taken:
                item_path = (*path, "attributes", name, "renamed_from", position)
                yield Problem(
                    item_path, "bad_rename", f"{quoted(old)} {taken[old]}", "a name must mean only one attribute"
                )
            taken.setdefault(old, f"is already an earlier name of {quoted(name)}")


def _earlier_names(raw: Any) -> tuple[str, ...]:
    return (raw,) if isinstance(raw, str) else tuple(name for name in as_list(raw) if isinstance(name, str))


def _check_names(path: KeyPath, named: Mapping[Any, Any], attributes: Mapping[str, Any]) -> Iterator[Problem]:
    for position, name in named.items():
        if isinstance(name, str) and name and name not in attributes:
            text = f"{quoted(name)} is not declared under 'attributes'"
            repair = closest_repair(name, attributes) or DROP
            yield Problem(
                (*path, position), "undeclared_attribute", text, suggestion_hint(name, attributes), repair=repair
            )


# --- conversion from the file's model to class descriptions -------------------------------------------------


def _build_description(model: DescriptionFile, path: Path) -> Description:
    descriptions = tuple(
        _build_class(name, section, model.controller, section.format or model.covey)
        for name, section in model.classes.items()
    )
    return Description(model.controller, descriptions, os.fspath(path))


def _build_class(name: str, section: ClassSection, controller: str, file_format: int) -> ClassDescription:
    return ClassDescription(
        name=name,
        version=section.version,
        controller=controller,
        key=tuple(section.key),
        summary=section.summary,
        attributes=tuple(
            _build_attribute(attribute_name, body, file_format) for attribute_name, body in section.attributes.items()
        ),
        actions=tuple(
            classes.Action(
                name=action_name,
                summary=body.summary,
                arguments=tuple(_build_field(*pair, file_format) for pair in body.arguments.items()),
                result=tuple(_build_field(*pair, file_format) for pair in body.result.items()),
                deadline=body.deadline,
                effects=tuple(body.effects),
                role=body.role,
            )
            for action_name, body in section.actions.items()
        ),
        discover_every=section.discover.every if section.discover else 0.0,
        poll_every=section.poll.every if section.poll else 0.0,
        depends=tuple(section.depends),
        format=file_format,
        change_deadline=section.change_deadline,
        change_role=section.change_role,
        replication=section.replication or "",
        cluster_scoped=section.scope == "cluster",
        settle=section.settle or None,
        removes_first=section.replace == "remove_first",
    )


def _build_attribute(name: str, body: AttributeSection, file_format: int) -> classes.Attribute:
    return classes.Attribute(
        **asdict(_build_field(name, body, file_format)),
        kind=body.kind,
        required=body.required,
        writable=body.writable,
        deprecated_since=body.deprecated.since if body.deprecated else "",
        deprecated_use=body.deprecated.use if body.deprecated else "",
        renamed_from=_earlier_names(body.renamed_from),
        replaced_by=tuple(body.replaced_by),
        create_only=body.create_only,
    )


def _build_field(name: str, body: FieldSection, file_format: int) -> classes.Field:
    field = FieldReader(file_format).read((), name, body.model_dump(exclude_unset=True))
    assert field is not None, "the file was checked"
    return field
