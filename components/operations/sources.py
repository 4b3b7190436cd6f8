"""Reads the files that a cluster file names as sources, has its packages built, and sends them to the node."""

import re
import stat
from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import batched
from pathlib import Path
from typing import Any
from urllib.parse import quote

from covey.bus.threads import run_detached
from covey.components.interfaces.cluster_file import ContentSource
from covey.components.records.declarations import (
    PRIVATE_KEY_PATTERN,
    RESOURCES_SECTION,
    TOO_LARGE,
    Place,
    attribute_type,
    list_places,
)
from covey.controllers.schema.classes import STRUCTURED, ClassDescription
from covey.controllers.schema.content import MAX_CONTENT_BYTES, MAX_STAGED_BYTES, SECONDS_PER_CONTENT, content_reference
from covey.errors import Failed, ResourceNotFound, TooLarge

from .operation import Operation

CONTENTS_PER_REQUEST = 16


class Sources:
    """The sources and packages of a cluster file. Each is read once, so an apply sends what its plan showed."""

    def __init__(self, text: str, file: str) -> None:
        self._entries = _read_entries(text)
        self._places = [place for place in list_places(self._entries) if _names_origin(place)]
        is_regular = file != "-" and Path(file).is_file() and not file.startswith(("/dev/stdin", "/dev/fd/"))
        self._directory = Path(file).parent if is_regular else None
        self._sources: dict[str, ContentSource] = {}
        self._packages: dict[str, bytes] = {}
        self.contents: dict[str, bytes] = {}
        """The bytes of the files that were read, by reference."""

    def read(self, classes: Mapping[str, ClassDescription]) -> dict[str, ContentSource]:
        """Read the files, except where `classes` show that the value is a mapping that happens to have this form."""
        for place in self._places:
            is_mapping = attribute_type(classes.get(place.cls), place.attribute) in (*STRUCTURED, "any")
            is_file = not is_mapping and not place.has_package(classes.get(place.cls))
            if place.source is not None and place.source not in self._sources and is_file:
                self._sources[place.source] = self._read_source(place.source, place)
        return self._sources

    def check_packages(self) -> bool:
        """Read what the packages would be built from, for a check without a cluster. Return whether there are any."""
        places = [place for place in self._places if place.may_have_package]
        if not places:
            return False
        from .packages.builder import check_origin

        self._sources |= {place.package_key: check_origin(place, self._locate) for place in places}
        return True

    async def send(self, operation: Operation) -> dict[str, Any]:
        """Send the contents that the node lacks, and return the further arguments of `cluster_apply`."""
        if not self._places:
            return {}
        classes = await fetch_classes(operation, self._places)
        await self._build_packages(operation, classes)
        if not await run_detached(lambda: self.read(classes), "sources"):
            return {}
        operation.extend_timeout(SECONDS_PER_CONTENT * len(self._packages))
        known = self.contents | self._packages
        missing = await operation.resources().content_missing(references=list(known))
        contents = [known[reference] for reference in missing]
        if sum(map(len, contents)) > MAX_STAGED_BYTES:
            raise TooLarge(f"the new sources are larger than {MAX_STAGED_BYTES >> 20} MiB", "apply the file in parts")
        for batch in batched(contents, CONTENTS_PER_REQUEST):
            await operation.resources().content_stage(contents=list(batch))
        return {"sources": self._sources}

    async def _build_packages(self, operation: Operation, classes: Mapping[str, ClassDescription]) -> None:
        places = [place for place in self._places if place.has_package(classes.get(place.cls))]
        places = [place for place in places if place.package_key not in self._sources]
        if not places:
            return
        from .packages.builder import Builder  # Most files have no package, and need not load this.

        builder = Builder(operation, self._entries, (self._directory or Path()).absolute(), self._locate)
        self._sources |= await builder.build(places)
        self._packages |= builder.contents

    def _locate(self, written: str) -> Path:
        """Return the path of a source. Raises Failed."""
        with suppress(RuntimeError, ValueError):  # There is no such user, so the name is taken literally.
            written = str(Path(written).expanduser())
        if self._directory is None and not written.startswith("/"):
            raise Failed("a source needs an absolute path if the cluster file is standard input")
        return (self._directory or Path()) / written

    def _read_source(self, written: str, place: Place) -> ContentSource:
        try:
            path = self._locate(written)
        except Failed as error:
            return ContentSource(problem=error.message)
        try:
            mode = path.stat().st_mode
            if not stat.S_ISREG(mode):  # Opening a pipe would block, and opening a device may have effects.
                kind = "a directory" if stat.S_ISDIR(mode) else "a special file"
                return ContentSource(problem=f"the source {str(path)!r} is {kind}")
            with path.open("rb") as file:
                data = file.read(MAX_CONTENT_BYTES + 1)
        except (OSError, ValueError) as error:
            return ContentSource(problem=f"cannot read {str(path)!r}: {getattr(error, 'strerror', error)}")
        if len(data) > MAX_CONTENT_BYTES:
            return ContentSource(problem=f"the source {str(path)!r} {TOO_LARGE}")
        self.contents[reference := content_reference(data)] = data
        has_key = PRIVATE_KEY_PATTERN.search(data) is not None
        # A dump makes all of its files private, so their modes say nothing about their contents.
        is_private = not mode & stat.S_IROTH and path.name != name_in_dump(place)
        return ContentSource(reference, is_private=is_private, has_private_key=has_key)


def name_in_dump(place: Place) -> str:
    """Return the name of the file into which `covey cluster dump --files` writes a content."""
    stem = "@".join(quote(part, safe="") for part in (place.name, place.node) if part)
    return f"{stem}.{quote(place.attribute, safe='')}"


def _names_origin(place: Place) -> bool:
    return place.source is not None or (place.may_have_package and place.requirement is not None)


def _read_entries(text: str) -> dict[str, Any]:
    """Return the declarations of a file that may have sources. The node reports the errors of an invalid one."""
    # An escape sequence could spell the words.
    if RESOURCES_SECTION not in text or not re.search(r"\b(source|requirement)\b|\\", text):
        return {}
    from covey.config.loading.findings import Source
    from covey.config.loading.yaml_tree import CLUSTER_FILE_LIMITS, child_of, parse, plain

    section = child_of(parse(text.encode(), Source(""), None, CLUSTER_FILE_LIMITS)[0], RESOURCES_SECTION)
    entries = section and plain(section)
    return entries if isinstance(entries, dict) else {}


async def fetch_classes(operation: Operation, places: Collection[Place]) -> dict[str, ClassDescription]:
    """Return, by name, the description of each resource class that `places` refer to. Omit unknown classes.

    A `Place` identifies one attribute of a resource that the cluster file declares.
    """
    classes = {}
    for cls in {place.cls for place in places}:
        with suppress(ResourceNotFound):
            classes[cls] = (await operation.resources().class_(cls=cls)).to_description()
    return classes
