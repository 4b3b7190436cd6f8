"""Tells which settings of a resource differ between nodes, and which services a reload concerns. Pure: no I/O."""

import hashlib
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from covey.components.records.failover import ResourceRef

from .messages import Digests, Hazard
from .resources import is_agent


def digest_settings(ref: ResourceRef, description: Mapping[str, Any], values: Mapping[str, Any]) -> Digests:
    """Digest the attributes that a user chooses. Sensitive ones are left out, since a digest lets one test guesses.

    The others are no secret: `covey resource show` prints them for every operator.
    """
    essential: dict[str, str] = {}
    optional: dict[str, str] = {}
    for field in description["attributes"]:
        if field["kind"] != "persistent" or field.get("sensitive"):
            continue
        value = values.get(field["name"])
        digest = "" if value is None else hashlib.sha256(repr(value).encode()).hexdigest()[:8]
        if field.get("required") or field.get("writable"):
            essential[field["name"]] = digest
        elif is_agent(ref):
            optional[field["name"]] = digest
    return Digests(essential, optional)


def compare_settings(
    ours: Mapping[str, Digests], theirs: Mapping[str, Digests], their_node: str, *, optional: bool = False
) -> Iterator[Hazard]:
    """Yield the resources whose essential settings differ, or else those whose optional ones do."""
    for resource in sorted(ours.keys() & theirs.keys()):
        left, right = (each.optional if optional else each.essential for each in (ours[resource], theirs[resource]))
        if names := sorted(name for name in left.keys() & right.keys() if left[name] != right[name]):
            message = f"{resource} has other {'optional ' * optional}settings than on {their_node} ({', '.join(names)})"
            hint = f"compare `covey resource show {resource} --node NODE` for both"
            yield Hazard("takeover", message, f"unless that is intended, {hint}" if optional else hint)


def depends_on(ref: ResourceRef, controller: str, setting: str, inline_classes: Collection[str] = ()) -> bool:
    """Return whether a resource of a controller is started with a setting, given by its dotted name in the node file.

    This leaves out the same options as `resources.narrow_source`. `inline_classes` are the exec classes that are
    defined in the options. A name that ends in `(PATH)` stands for the content of that file.
    """
    prefix = f"controllers.{controller}.options."
    if not setting.startswith(prefix):
        return False
    option = setting.removeprefix(prefix)
    if controller == "ocf" and option.startswith("agents."):
        return option.startswith(f"agents.{ref.key}.")
    if controller == "exec" and option.partition(" ")[0] == "files":
        return ref.cls not in inline_classes
    if controller == "exec" and option.endswith(")"):
        return False  # A script is read anew for each command.
    if controller == "exec" and option.startswith("classes."):
        return option.split(".")[1] == ref.cls
    return (controller, option) != ("service", "units")
