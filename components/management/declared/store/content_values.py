"""Turns the text and the sources in the entries of a cluster file into references to contents. Pure: no I/O.

A *content* is the bytes of a value of `type: content`, such as a file's. A declaration has only its *reference*,
`sha256:HEX`. A cluster file gives it as text, as a reference, or as a *source*: a file that the client has read.
"""

import copy
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from covey.components.interfaces.cluster_file import ContentSource
from covey.components.management.declared.model.declaration import has_secret_file
from covey.components.management.declared.model.references import parse_reference
from covey.components.records.declarations import (
    PRIVATE_KEY_PATTERN,
    TOO_LARGE,
    Place,
    attribute_type,
    attributes_by_node,
    list_places,
)
from covey.config.loading.findings import Problem
from covey.controllers.schema.classes import ClassDescription
from covey.controllers.schema.content import MAX_CONTENT_BYTES, content_reference, is_content_reference

_MODE_PATTERN = re.compile("[0-7]{3,5}")
_READABLE_BY_OTHERS = 0o004


@dataclass
class Resolved:
    """Entries with references. `texts` has the inline contents, and `places` the contents of the changed entries."""

    entries: dict[str, Any]
    texts: dict[str, bytes] = field(default_factory=dict)
    places: list[Place] = field(default_factory=list)
    packages: list[Place] = field(default_factory=list)
    """Those of the `places` whose content is a package's manifest."""
    problems: list[Problem] = field(default_factory=list)


def resolve_contents(
    entries: Mapping[str, Any],
    classes: Mapping[str, ClassDescription],
    sources: Mapping[str, ContentSource],
    stored: Mapping[str, Any],
) -> Resolved:
    """Replace each value of `type: content` by its reference. `stored` has the entries that the cluster has now.

    If the class is unknown, so is the type of a value. It then counts as a content if the stored entry has its
    reference at the same place. That lets a dump apply while the class is unavailable.
    """
    result = Resolved(copy.deepcopy(dict(entries)))
    for place in list_places(result.entries):
        type_name = attribute_type(classes.get(place.cls), place.attribute)
        if place.value is None or type_name not in ("content", ""):
            continue
        read = _read_package if place.has_package(classes.get(place.cls)) else _read_value
        given = read(place, sources)
        is_stored_content = not given.problem and given.reference == place.find_in(stored)
        if not type_name and not is_stored_content:
            continue
        if given.problem:
            result.problems.append(place.problem(f"{place.attribute}: {given.problem}", given.hint or ""))
        else:
            result.places.append(place)
            is_inline_text = isinstance(place.value, str) and place.value != given.reference
            if is_inline_text:
                result.texts[given.reference] = place.value.encode()
        # After a problem, a valid placeholder keeps the check of the values from reporting it again.
        place.holder[place.attribute] = given.reference or content_reference(b"")
    # Only the contents of changed entries need to be staged and checked.
    result.places = [place for place in result.places if result.entries[place.name] != stored.get(place.name)]
    result.packages = [place for place in result.places if place.has_package(classes.get(place.cls))]
    return result


def _read_package(place: Place, sources: Mapping[str, ContentSource]) -> ContentSource:
    """Return the reference of the manifest at a place, or the problem with it."""
    if is_content_reference(place.value):
        return ContentSource(place.value)
    if place.source is None and place.requirement is None:
        return ContentSource(problem="write {source: PATH} for a directory or a wheel, or {requirement: TEXT}")
    return sources.get(place.package_key, ContentSource(problem="only `covey cluster apply` builds a package"))


def _read_value(place: Place, sources: Mapping[str, ContentSource]) -> ContentSource:
    """Return the reference of the content at a place, or the problem with it."""
    if place.source is not None:
        return sources.get(place.source, ContentSource(problem="only `covey cluster apply` reads a source"))
    if parse_reference(place.value):
        return ContentSource(problem="a content cannot be a reference; put that in the Variables of a Template")
    if not isinstance(place.value, str):
        return ContentSource(problem="write text, in quotes if it looks like a number, or {source: PATH}")
    if is_content_reference(place.value):
        return ContentSource(place.value)
    if len(data := place.value.encode()) > MAX_CONTENT_BYTES:
        return ContentSource(problem=f"the text {TOO_LARGE}")
    return ContentSource(content_reference(data))


def warn_about_secrets(resolved: Resolved, sources: Mapping[str, ContentSource]) -> Iterator[Problem]:
    """Yield a warning for each content of a changed entry that looks secret.

    Every operator can read a content. The signs are a private key in the content or in the values beside it, a `Mode`
    that keeps other users out, and a source that they cannot read.
    """
    with_key = {source.reference for source in sources.values() if source.has_private_key}
    with_key |= {reference for reference, data in resolved.texts.items() if PRIVATE_KEY_PATTERN.search(data)}
    private = {source.reference for source in sources.values() if source.is_private}
    for place in resolved.places:
        holders = attributes_by_node(resolved.entries[place.name]).values()
        modes = [str(holder.get("Mode")) for holder in holders]
        # `repr` lets one search cover the values beside the content, at any depth, such as a template's variables.
        if place.value in with_key or PRIVATE_KEY_PATTERN.search(repr(place.holder).encode()):
            reason = "it holds a private key"
        elif any(has_secret_file(list(holder.values())) for holder in holders):
            continue  # The entry takes its secrets from files on the nodes, which explains a strict mode.
        elif any(map(_is_private_mode, modes)):
            reason = "its Mode suggests a secret"
        elif place.value in private:
            reason = "its source is not readable by other users"
        else:
            continue
        message = f"every operator can read the {place.attribute} of {place.name}, but {reason}"
        yield place.problem(message, "keep a secret in a file on each node, and write {file: PATH}", "warning")


def _is_private_mode(mode: str) -> bool:
    """Return whether a text is an octal mode that does not let other users read."""
    return bool(_MODE_PATTERN.fullmatch(mode)) and not int(mode, 8) & _READABLE_BY_OTHERS
