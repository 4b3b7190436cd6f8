"""`covey.RegistryMirror`: a decoded copy of registry keys, which the batches of a watch keep current."""

import logging
from typing import Any

from covey.errors import Malformed, UsageError

from .watch import RegistryBatch, RegistryChange

log = logging.getLogger(__name__)


class RegistryMirror[T]:
    """The `values` under a prefix and their `revisions`, by the rest of their keys. With several, by whole keys.

    A value that is not a `value_type`, perhaps because a newer version wrote it, is never taken for a deletion: it is
    logged, `problems` has the reason, and `values` keeps the previous value if there was one.
    """

    def __init__(self, prefix: str | tuple[str, ...], value_type: type[T] | Any = Any) -> None:
        self.values: dict[str, T] = {}
        self.revisions: dict[str, int] = {}
        self.problems: dict[str, str] = {}
        self._prefix = prefix
        self._value_type = value_type
        self._revision = 0

    def apply(self, batch: RegistryBatch) -> set[str]:
        """Apply a batch, and return the names that it concerns. Keys outside the prefix are ignored."""
        start = len(self._prefix) if isinstance(self._prefix, str) else 0
        changes = [(change.key[start:], change) for change in batch.changes if change.key.startswith(self._prefix)]
        if batch.is_listing:
            names = {*self.revisions, *(name for name, _ in changes)}
            self.values = {name: self.values[name] for name, _ in changes if name in self.values}
            self.revisions, self.problems, self._revision = {}, {}, 0
        else:
            # A listing may have overtaken the watch, and an older change must not undo it.
            changes = [(name, change) for name, change in changes if change.revision > self._revision]
            names = {name for name, _ in changes}
        for name, change in changes:
            self._store(name, change)
        self._revision = max(self._revision, batch.revision)
        return names

    def require_decoded(self) -> None:
        """Raise Malformed if there are `problems`, for a reader that must not act on an outdated value."""
        if self.problems:
            raise Malformed("; ".join(self.problems.values()), "a newer release may have written it")

    def _store(self, name: str, change: RegistryChange) -> None:
        self.problems.pop(name, None)
        if change.type == "delete":
            self.values.pop(name, None)
            self.revisions.pop(name, None)
            return
        self.revisions[name] = change.revision
        try:
            self.values[name] = change.value if self._value_type is Any else change.value_as(self._value_type)
        except Malformed as error:
            self._record_problem(name, error.message)
        except UsageError:
            raise  # The type is at fault, and no value would convert.
        except Exception as error:  # A model's validator may raise anything for a value that it does not expect.
            self._record_problem(name, f"cannot convert the value of '{change.key}': {error!r}")

    def _record_problem(self, name: str, problem: str) -> None:
        self.problems[name] = problem
        log.warning("%s", problem)
