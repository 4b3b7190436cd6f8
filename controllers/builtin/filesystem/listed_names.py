"""Remembers across restarts what a controller has listed."""

import json
import logging
from collections.abc import Set
from pathlib import Path

from covey import write_atomic


class ListedNames:
    """The names that the last discovery listed. Without a file, they last until the controller restarts."""

    def __init__(self, file: Path | None, log: logging.Logger) -> None:
        self._file = file
        self._log = log
        self.names = self._saved = self._load()

    def update(self, names: Set[str]) -> None:
        """Replace the names. If they cannot be saved, perhaps on a full disk, the next update tries again."""
        self.names = frozenset(names)
        if self._file is None or self.names == self._saved:
            return
        data = json.dumps({"version": 1, "points": sorted(self.names)}).encode()
        try:
            self._file.parent.mkdir(0o700, exist_ok=True)
            write_atomic(self._file, data, sync=False, sole_writer=True)
        except OSError as error:
            self._log.warning("cannot save the listed resources in %s: %s", self._file, error.strerror)
        else:
            self._saved = self.names

    def _load(self) -> frozenset[str]:
        try:
            return frozenset(json.loads(self._file.read_bytes())["points"]) if self._file else frozenset()
        except FileNotFoundError:
            return frozenset()
        except (OSError, ValueError, LookupError, TypeError) as error:
            self._log.warning("ignoring %s: %s", self._file, error)
            return frozenset()
