"""`covey resource ls -o declarations`: a cluster file that adopts resources as they are."""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import chain, count
from typing import Any

import msgspec
from covey.bus.rpc.calls.fan_out import call_each
from covey.cli.cluster.sources import expand_dump
from covey.cli.core.session import Session
from covey.components.management.declared.model.references import find_references
from covey.components.management.declared.model.units import replace_quantities, unit_of
from covey.components.records.declarations import RESOURCES_SECTION
from covey.config.hints.suggestions import format_some
from covey.config.labels import matches
from covey.controllers.packages.unshipped import is_unshipped
from covey.controllers.schema.classes import Attribute, ClassDescription, Field
from covey.controllers.schema.conformance import checked_definition
from covey.controllers.schema.queries import Row
from covey.errors import BadAttribute, UsageError

from .named_nodes import add_names

DISCOVERY_SECONDS = 10.0
TIMEOUT_SECONDS = 60.0

MAX_NAME_CHARACTERS = 55
"""This leaves room for a number in the name of a declaration."""

type Entry = dict[str, Any]
"""A declaration as a cluster file has it."""


async def fetch_cluster_file(session: Session, cls: str, of_node: int | None, select: str) -> dict[str, Any]:
    """Return a cluster file for the resources of a class. One that is declared already keeps its declaration."""
    details = await session.resources().class_(cls=cls, of_node=of_node)
    if details.scope and not details.cluster_scoped:
        raise UsageError(
            f"{cls} describes the cluster's health, and cannot be declared", "see `covey resource classes`"
        )
    await _rediscover(session, details.controller, details.nodes if of_node is None else [of_node])
    rows = await _list_current(session, cls, of_node, select)
    descriptions: dict[int | None, ClassDescription] = {None: details.to_description()}
    for version, node in {row.class_version: row.node for row in rows if row.class_version}.items():
        descriptions[version] = (await session.resources().class_(cls=cls, of_node=node)).to_description()
    labels = {node.name: node.labels or {} for node in await session.dcm().node_ls()}
    dump = await session.dcm().cluster_dump()
    stored: dict[str, Entry] = dump.get(RESOURCES_SECTION) or {}

    adoption = Adoption(stored, labels)
    for row in rows:
        description = descriptions[row.class_version or None]
        if not is_unshipped(description, row.attributes):
            adoption.add(row, description)
    session.warnings += adoption.list_warnings()
    return await expand_dump(session, {"covey": dump["covey"], RESOURCES_SECTION: adoption.entries}, None)


async def _rediscover(session: Session, controller: str, nodes: Collection[int]) -> None:
    """Have the nodes discover, because an apply would undo whatever has changed since their last discovery."""

    async def has_discovered(node: int) -> bool:
        outcomes = await session.resources(node=node, timeout=2 * DISCOVERY_SECONDS).refresh(wait=DISCOVERY_SECONDS)
        return all(each.state == "done" for each in outcomes if each.name == controller)

    outcomes = await call_each(nodes, has_discovered)
    if failed := [str(node) for node, outcome in outcomes.items() if outcome is not True]:
        session.warnings.append(f"the discovery has failed on node {format_some(failed)}, so values may be outdated")


async def _list_current(session: Session, cls: str, of_node: int | None, select: str) -> list[Row]:
    """Return the resources that are known to exist, with the names of their nodes."""
    listing = await session.resources().ls(cls=cls, of_node=of_node, select=select)
    session.warnings += listing.warnings
    await add_names(session, listing.items)
    rows = [row for row in listing.items if not (row.gone or row.orphaned)]
    if silent := sorted({str(row.node_name) for row in rows if row.age_s is None}):
        session.warnings.append(f"the resources of {format_some(silent)} are left out, since their values are unknown")
    return [row for row in rows if row.age_s is not None]


class Adoption:
    """Collects declarations. Resources with equal values share one, which lists their nodes so that none is created.

    `stored` are the cluster's declarations, and `labels` those of each node.
    """

    def __init__(self, stored: Mapping[str, Entry], labels: Mapping[str, Mapping[str, str]]) -> None:
        self.entries: dict[str, Entry] = {}
        self._stored = stored
        self._labels = labels
        self._by_values: dict[bytes, Entry] = {}
        self._stored_names: dict[tuple[str, int], dict[bytes, str]] = {}  # By node and class version, and then by key.
        self._missing: set[str] = set()

    def add(self, row: Row, description: ClassDescription) -> None:
        """Add the declaration of a resource."""
        node = str(row.node_name)
        if name := self._find_stored(row, description):
            self.entries[name] = self._stored[name]
            return
        values = _write_values(description, row.attributes | row.key)
        self._missing |= {each.name for each in description.attributes if each.required and each.name not in values}
        entry = self._by_values.get(_identify(values))
        if entry is None:
            nodes: Entry = {} if description.cluster_scoped else {"nodes": []}
            entry = {"class": description.name, **nodes, "values": values}
            self._by_values[_identify(values)] = entry
            self.entries[self._choose_name(row)] = entry
        if not description.cluster_scoped:
            entry["nodes"].append(node)

    def list_warnings(self) -> list[str]:
        """Return what the user must add before the file applies."""
        if not self._missing:
            return []
        names = ", ".join(sorted(self._missing))
        return [f"add the required {names}, which cannot be printed; write a secret as {{file: PATH}}"]

    def _find_stored(self, row: Row, description: ClassDescription) -> str | None:
        place = (str(row.node_name), description.version)
        if place not in self._stored_names:
            self._stored_names[place] = dict(self._list_stored(str(row.node_name), description))
        return self._stored_names[place].get(_identify(row.key))

    def _list_stored(self, node: str, description: ClassDescription) -> Iterator[tuple[bytes, str]]:
        """Yield the key and the name of each stored declaration of a class on a node."""
        key_attributes = tuple(each for each in description.attributes if each.name in description.key)
        only_key = msgspec.structs.replace(description, attributes=key_attributes)
        for name, entry in self._stored.items():
            if entry["class"] == description.name and (description.cluster_scoped or self._concerns(entry, node)):
                values = entry["values"] | entry.get("per_node", {}).get(node, {})
                written = {each: values[each] for each in values if description.current_name(each) in description.key}
                with suppress(BadAttribute):
                    key, _ = checked_definition(only_key, written, as_text=True)
                    yield _identify(key), name

    def _concerns(self, entry: Entry, node: str) -> bool:
        nodes = entry.get("nodes")
        if isinstance(nodes, dict):
            return matches(nodes, self._labels.get(node, {}))
        return not nodes or node in nodes

    def _choose_name(self, row: Row) -> str:
        """Return an unused name. With that of a stored declaration, an apply would replace that one."""
        words = re.findall(r"[A-Za-z0-9_.]+", " ".join(map(str, (row.cls.lower(), *row.key.values()))))
        stem = "-".join(words)[:MAX_NAME_CHARACTERS]
        names = chain([stem], (f"{stem}-{number}" for number in count(2)))
        return next(name for name in names if name not in self.entries and name not in self._stored)


def _identify(values: Mapping[str, Any]) -> bytes:
    return msgspec.json.encode(values, order="sorted")


def _write_values(description: ClassDescription, found: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values to declare, as a cluster file has them. An apply leaves the omitted attributes alone."""
    values = {}
    for attribute in description.attributes:
        value = found.get(attribute.name)
        if attribute.name in description.key or _can_declare(attribute, value):
            # In an optional attribute, the plain word would mean no value.
            values[attribute.name] = '"null"' if attribute.optional and value == "null" else value
    return replace_quantities(description, values, _add_unit)


def _can_declare(attribute: Attribute, value: Any) -> bool:
    """Return whether a declaration can have a discovered value, and would mean that same value."""
    if value is None or not attribute.is_definable:
        return False
    if attribute.has_secrets or attribute.type == "content":  # A discovery shows only a placeholder or a digest.
        return False
    if (attribute.optional and value == '"null"') or any(find_references({attribute.name: value})):
        return False
    return attribute.required or (attribute.kind == "persistent" and not attribute.deprecated_since)


def _add_unit(path: str, value: Any, field: Field) -> Any:
    """Write a number with its unit, since a plain one has the unit that the cluster has recorded for `path`."""
    if value is None or not unit_of(field):
        return value
    return f"{value!r}".removesuffix(".0") + f" {unit_of(field)}"
