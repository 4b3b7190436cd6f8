"""Reads the variables of a template with `Syntax: ansible` as Ansible would: with its scalars, and in their order."""

import hashlib
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec
from covey.components.management.declared.model.declaration import SECTION, Declaration
from covey.components.management.declared.model.references import walk
from covey.components.records.declarations import attributes_by_node
from covey.controllers.schema.catalog import FILE_CLASS

if TYPE_CHECKING:
    from covey.config.loading.yaml_tree import Tree

KEY_ORDER = "KeyOrder"
"""Declarations are compared as mappings, without their order. This attribute makes a reordering a change."""

_JSON_EXPONENT = re.compile(r"-?\de[+-]\d\d+")
"""YAML 1.1 takes this for text, but it is how the history writes some numbers."""


def read_as_ansible(text: str, entries: dict[str, Any]) -> None:
    """Adjust the entries of a cluster file that have `Syntax: ansible`, in place. `text` is the whole file.

    Their `Variables` are read again by the rules of YAML 1.1, and `KEY_ORDER` is computed anew.
    """
    from covey.config.loading.findings import Source
    from covey.config.loading.yaml_tree import CLUSTER_FILE_LIMITS, parse, subtree

    names = [name for name, entry in entries.items() if _has_syntax(entry)]
    if not names:
        return
    # Unlike the entries, the syntax tree still shows how each scalar was written, and whether in quotes.
    root, *_ = parse(text.encode(), Source(""), None, CLUSTER_FILE_LIMITS)
    for name in names:
        for node, values in attributes_by_node(entries[name]).items():
            values.pop(KEY_ORDER, None)
            if root and isinstance(values.get("Variables"), dict):
                place = ("per_node", node) if node else ("values",)
                written = subtree(root, (SECTION, name, *place, "Variables"))
                values["Variables"] = _with_yaml_1_1_scalars(values["Variables"], written)
        _add_key_order(entries[name])


def _add_key_order(entry: dict[str, Any]) -> None:
    """Put a digest of the order of the keys beside each `Variables` that has a mapping with several keys."""
    declaration = msgspec.convert(entry, Declaration)
    for node, values in attributes_by_node(entry).items():
        # These are the common variables merged with those of the node. For "", they are only the common ones.
        variables = declaration.for_node(node).values.get("Variables")
        if "Variables" not in values or not isinstance(variables, dict):
            continue
        # A template cannot see the order of the variables themselves, only that within their values.
        parts = (part for _, part in walk(sorted(variables.items())))
        if order := [list(part) for part in parts if isinstance(part, dict) and len(part) > 1]:
            values[KEY_ORDER] = hashlib.sha256(msgspec.json.encode(order)).hexdigest()[:8]


def _has_syntax(entry: Mapping[str, Any]) -> bool:
    """Return whether a declaration's template is rendered as Ansible would."""
    return entry["class"] == FILE_CLASS and bool(entry["values"].get("Syntax"))


def without_key_order(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a declaration without the attribute `KEY_ORDER`, which its author has not written."""
    result: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(entry))
    if _has_syntax(entry):
        for values in attributes_by_node(result).values():
            values.pop(KEY_ORDER, None)
    return result


def _with_yaml_1_1_scalars(value: Any, written: Tree | None) -> Any:
    """Return a value with its unquoted scalars as Ansible reads them. `written` is its node in the syntax tree.

    Ansible reads YAML 1.1, in which `no` is false and `0644` is 420, while covey reads YAML 1.2.
    """
    import yaml
    from covey.config.loading.yaml_tree import Scalar, child_of

    if isinstance(value, dict):
        return {key: _with_yaml_1_1_scalars(item, child_of(written, key)) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_yaml_1_1_scalars(item, child_of(written, index)) for index, item in enumerate(value)]
    if not isinstance(written, Scalar) or written.quoted or _JSON_EXPONENT.fullmatch(written.written):
        return value
    with suppress(yaml.YAMLError, ValueError):
        read = yaml.safe_load(written.written)
        if isinstance(read, int | float) and math.isfinite(read):  # This includes the booleans.
            return read
        if isinstance(read, str):  # Only YAML 1.2 may take it for a number, as with `0o17`.
            return written.written
    return value  # JSON has no dates and no infinity, so these stay as covey has read them.
