"""What the queues store besides their jobs and subscriptions. Pure: no I/O."""


class Notes:
    """Texts by name, and the changes that have yet to be stored under their `kind`."""

    def __init__(self, kind: str) -> None:
        self.kind = kind
        self.texts: dict[str, str] = {}
        self._changes: dict[str, str | None] = {}

    def take_changes(self) -> dict[str, str | None]:
        """Return the notes that have changed since the last call, for the caller to store. None marks a deleted one."""
        changes = self._changes
        self._changes = {}
        return changes

    def discard(self, name: str) -> None:
        """Delete a note, if it exists."""
        if self.texts.pop(name, None) is not None:
            self._changes[name] = None

    def set(self, name: str, text: str) -> None:
        """Add or replace a note."""
        if self.texts.get(name) != text:
            self.texts[name] = text
            self._changes[name] = text
