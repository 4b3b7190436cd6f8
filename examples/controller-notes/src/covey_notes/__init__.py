"""A controller with define, set, undefine and actions. Its resources are text files in a directory."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from covey import Controller, Failed, Found, Gone, Resource, action


class Notes(Controller):
    """Notes of this node."""

    description = "notes.yaml"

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
        """Create the file. covey has already checked that Text is given and the name is unused."""
        self.folder.mkdir(parents=True, exist_ok=True)
        with self._path(resource).open("x") as file:
            file.write(values["Text"])

    def set(self, resource: Resource, values: dict[str, Any]) -> None:
        """Replace the text if it is among the changed values."""
        if "Text" in values:
            self._path(resource).write_text(values["Text"])

    def undefine(self, resource: Resource) -> None:
        """Delete the file."""
        self._path(resource).unlink(missing_ok=True)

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

    def _path(self, resource: Resource) -> Path:
        name = resource.key["Name"]
        if not re.fullmatch(r"[A-Za-z0-9_-]{1,100}", name):
            raise Failed(f"invalid note name {name!r}", "write letters, digits, - and _")
        return self.folder / f"{name}.txt"
