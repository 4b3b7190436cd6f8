"""A controller that changes, restores and previews its resources, which are text files in a directory."""

import json
import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from covey import (
    Controller,
    Failed,
    Found,
    Gone,
    Preview,
    Previewable,
    Proposal,
    Resource,
    ResourceStays,
    Restorable,
    SavePoint,
    action,
    write_atomic,
)


class Notes(Controller, Restorable, Previewable):
    """Notes of this node."""

    description = "notes.yaml"
    reuses_threads = True  # No method keeps anything in its thread.

    def __init__(self) -> None:
        folder = os.environ.get("COVEY_NOTES", "~/.covey-notes")
        if "{node}" in folder:  # The nodes of a lab share their environment.
            folder = folder.replace("{node}", self.node.name)
        self.folder = Path(folder).expanduser()

    def discover(self) -> Iterator[Found]:
        """Yield one note per file. Colour is not reported, so it keeps its registry value."""
        for path in sorted(self.folder.glob("*.txt")):
            yield Found("Note", key={"Name": path.stem}, Text=path.read_text())

    def read(self, resource: Resource) -> dict[str, Any]:
        """Return the size and modification time."""
        try:
            found = self._path(resource).stat()
        except FileNotFoundError:
            raise Gone(f"the note {resource.key['Name']} was deleted") from None
        return {"Size": found.st_size, "Changed": datetime.fromtimestamp(found.st_mtime, UTC)}

    def define(self, resource: Resource, values: dict[str, Any]) -> None:
        """Create the file. covey has already checked that Text is given."""
        self.folder.mkdir(parents=True, exist_ok=True)
        try:
            with self._path(resource).open("x") as file:
                file.write(values["Text"])
        except FileExistsError:
            raise Failed(f"the note {resource.key['Name']} already exists") from None

    def set(self, resource: Resource, values: dict[str, Any]) -> None:
        """Replace the text if it is among the changed values."""
        if "Text" in values:
            self._path(resource).write_text(values["Text"])

    def undefine(self, resource: Resource) -> None:
        """Delete the file."""
        self._path(resource).unlink(missing_ok=True)

    def save(self, resource: Resource, point: SavePoint) -> None:
        """Keep the text and the colour. An empty copy stands for a note that does not exist."""
        path, copy = self._path(resource), self._copy_path(resource, point)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.exists():
            write_atomic(copy, json.dumps({**resource.attributes, "Text": path.read_text()}).encode())
        else:
            copy.write_bytes(b"")

    def restore(self, resource: Resource, point: SavePoint) -> dict[str, Any] | None:
        """Bring the saved note back, or delete the note if there was none."""
        copy = self._copy_path(resource, point)
        if not copy.exists():
            raise ResourceStays(f"the copy of the note {resource.key['Name']} is gone")
        if not copy.read_bytes():
            self.undefine(resource)
            return None
        attributes: dict[str, Any] = json.loads(copy.read_text())
        self._path(resource).write_text(attributes["Text"])
        return attributes

    def has_removal_copy(self, resource: Resource) -> bool:
        """Tell a plan whether a deletion would replace the copy of an earlier note."""
        copy = self._copy_path(resource, "removal")
        return copy.exists() and copy.stat().st_size > 0

    def preview(self, resource: Resource, proposal: Proposal) -> Preview:
        """Warn before a removal destroys a text. Each note that exists is discovered, so an unlisted one does not."""
        path = self._path(resource)
        if not path.exists():
            return Preview(attributes=None)
        text = path.read_text()
        is_text_lost = proposal.is_removal and text != resource.attributes.get("Text")
        warnings = ["its text is not the declared one"] if is_text_lost else []
        return Preview(attributes={"Text": text}, warnings=warnings)

    @action("Note", "Append")
    def append(self, resource: Resource, *, Line: str, Times: int) -> None:
        """Append a line one or more times."""
        path = self._path(resource)
        behind = path.read_text()
        with path.open("a") as file:
            file.write("\n" * (behind != "" and not behind.endswith("\n")) + f"{Line}\n" * Times)

    @action("Note", "Find")
    def find(self, resource: Resource, *, Word: str, IgnoreCase: bool) -> dict[str, Any]:
        """Return the numbers of the lines that contain a word."""
        word, text = Word, self._path(resource).read_text()
        if IgnoreCase:
            word, text = word.lower(), text.lower()
        return {"Lines": [number for number, line in enumerate(text.splitlines(), 1) if word in line]}

    def _copy_path(self, resource: Resource, point: SavePoint) -> Path:
        return self.folder / ".saved" / f"{self._path(resource).stem}.{point}"

    def _path(self, resource: Resource) -> Path:
        name = resource.key["Name"]
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,100}", name):
            raise Failed(f"invalid note name {name!r}", "write letters, digits, - and _")
        return self.folder / f"{name}.txt"
