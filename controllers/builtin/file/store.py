"""The controller's private directory: saved copies, and the records that must outlast a restart.

A path's *original* is its state before covey first changed it. covey *gives a path up* when it stops being responsible
for restoring that state, for example because it has restored the original, or has removed the path for `--undefine`.
"""

import hashlib
import hmac
import os
import shutil
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

import msgspec
from covey.bus.wall_clock import now
from covey.config.atomic_files import write_atomic
from covey.controllers.api.base import Failed

from .location import MAX_FOUND_BYTES, Snapshot

MAX_COPIES = {"original": 1, "removed": 10, "edited": 10, "previous": 3}
"""Copies per path: of what covey found first, of what others wrote later and covey removed or replaced, and of what
covey wrote."""

PERMANENT_SUFFIXES = (".original", ".removed")
"""These copies may be all that is left of a file, so they never make room for those of other paths."""

MAX_SAVED_BYTES = 256 * 1024 * 1024
"""The size of all copies. Beyond it, the oldest are deleted, except for the permanent ones."""

MAX_UNLISTED_HISTORIES = 2000
"""Paths that keep their history after they are no longer listed. That many can be removed, and rolled back, at once."""


class _Copy(msgspec.Struct):
    name: str
    reason: str
    ids: list[str]
    metadata: Snapshot


class History(msgspec.Struct):
    """The record of covey's changes to one path.

    Format 1 lacks the fields from `original` on, and format 2 those from `is_managed` on.
    """

    written: list[str] = []
    """The ids of the last contents that covey wrote to the path."""
    copies: list[_Copy] = []
    """The saved contents, newest first."""
    format: Literal[1, 2, 3, 4, 5] = 1
    original: str | None = None
    """The id of the first content that covey replaced, "" if covey created the path, or None if it did neither."""
    permissions: Snapshot | None = None
    """The first owner and mode that covey replaced, or None if it has replaced none."""
    release: tuple[str, str] | None = None
    """Set once covey has given the path up: the content ids before and after. The next change saves a new original."""
    is_undeclared: bool = False
    """Whether the path has lost its declaration, so that covey does not look after it."""
    is_managed: bool = False
    """Whether the path has had the content that its last declaration gave, even if covey has not written it."""
    is_left_absent: bool = False
    """Whether `Type: absent` has removed the path, and covey still has an original to give back."""
    taken_permissions: Snapshot | None = None
    """The owner and the mode that were replaced when only the original ones were given back."""
    is_inherited: bool = False
    """Whether a release up to 0.6.0 has found the path, which has been neither changed nor declared anew since.

    Up to 0.5.0, a node kept no record of that, so its request for an original shows no release. Format 3 lacks this.
    """
    known: str | None = None
    """The id of the content, or "" for none, that has last matched the declaration or was shown by a removal's plan.

    A removal leaves any other content that covey has not written. Format 4 lacks this.
    """

    @property
    def is_given_up(self) -> bool:
        """Whether covey has given the path up, so that the next change saves a new original."""
        return bool(self.release)

    @property
    def is_created_by_covey(self) -> bool:
        """Whether covey has created the path (its `original` is ""), and has not given it up since."""
        return self.original == "" and not self.is_given_up

    @property
    def has_original(self) -> bool:
        """Whether covey has recorded the path's original content, permissions or absence, and not given the path up."""
        return not self.is_given_up and (self.original is not None or self.permissions is not None)

    @property
    def has_foreign_data(self) -> bool:
        """Whether this history has saved any content or permissions that did not come from covey."""
        # A copy with the reason "previous" has a content that covey itself wrote.
        return self.permissions is not None or any(copy.reason != "previous" for copy in self.copies)


class Store:
    """Creates nothing until it is needed. The methods raise OSError or Failed."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.expendable: set[str] = set()
        """The paths whose removal a plan has shown as irreversible, so that their copies need not be permanent."""
        self._saved_bytes: int | None = None
        self._key = b""
        self._key_lock = threading.Lock()

    def load[T](self, name: str | Path, record_type: type[T], default: T) -> T:
        """Read a record. A damaged one counts as missing, so that it does not stop all changes."""
        try:
            return msgspec.json.decode((self.directory / name).read_bytes(), type=record_type)
        except FileNotFoundError, msgspec.DecodeError:
            return default

    def dump(self, name: str | Path, record: Any) -> None:
        """Write a record durably."""
        self.write(name, msgspec.json.encode(record))

    def write(self, name: str | Path, data: bytes, sync: bool = True) -> Path:
        """Write a private file, and return its path."""
        path = self.directory / name
        self.directory.mkdir(0o700, exist_ok=True)
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        write_atomic(path, data, mode=0o600, sync=sync, sole_writer=True)
        return path

    def identify(self, path: str, kind: str, data: bytes | None) -> str:
        """Return an id of some content, with which nobody who lacks this node's key can test a guess."""
        header = f"{path}\0{kind}\0{data is None}\0".encode()
        return hmac.new(self._load_key(), header + (data or b""), "sha256").hexdigest()[:20]

    def copies_directory(self, path: str) -> Path:
        """Return where the copies of a path are kept."""
        name = path.rpartition("/")[2].lstrip(".")[:50]
        return self.directory / "saved" / f"{name}-{hashlib.sha256(path.encode()).hexdigest()[:12]}"

    def was_written(self, path: str, content_id: str) -> bool:
        """Return whether covey itself wrote this content."""
        return content_id in self.history(path).written

    def record_change(self, path: str, old: Snapshot | None, new_id: str = "", reported_id: str = "") -> Path | None:
        """Save what is about to be replaced, and return the copy unless it is covey's own content.

        `reported_id` is what the caller believes to be there. It finds the copy too, in case of an edit in between.
        """
        old_id = self.identify(path, old.kind, old.data) if old else ""
        history, reported_copy = self._current_history(path, old, old_id, new_id), None
        if history.original is None:
            history.original = old_id
        if old is not None:
            if old.data is None:
                text = f"{path} is larger than {MAX_FOUND_BYTES >> 20} MiB, so it cannot be saved first"
                raise Failed(text, "move it away")
            copy = self._add_copy(path, history, old, [old_id, reported_id], is_removal=not new_id)
            reported_copy = None if copy.reason == "previous" else self.copies_directory(path) / copy.name
            if new_id:
                history.written = [each for each in history.written if each == old_id]
        if new_id:
            history.written = [*history.written[-1:], new_id]
        # Without copies, losing the record only makes covey's own content count as found.
        self._save_history(path, history, sync=bool(history.copies))
        return reported_copy

    def predict_reason(self, path: str, found: Snapshot) -> str:
        """Return whether the next change would save a content as `original`, `previous` or `edited`."""
        content_id = self.identify(path, found.kind, found.data)
        history = self._current_history(path, found, content_id)
        if history.original in (None, content_id):
            return "original"
        return "previous" if content_id in history.written else "edited"

    def record_permissions(self, path: str, old: Snapshot) -> None:
        """Save the owner and the mode that are about to be replaced, unless covey has changed the path before."""
        if (history := self.history(path)).release or history.permissions is None:
            self._save_history(path, self._current_history(path, old, ""))

    def find_lost_permissions(self, path: str, kind: str, data: bytes) -> Snapshot | None:
        """Return the owner and the mode with which covey has found a path that is missing and about to get `data`.

        After a release they count only if that content was there before, as in a rollback. Otherwise the path is new.
        """
        history = self.history(path)
        if history.release is None:
            return history.permissions
        removed = history.release[0]
        returns = removed and self.identify(path, kind, data) in (removed, *history.written)
        return history.permissions if returns else None

    def record_release(self, path: str, ids: tuple[str, str] | None) -> None:
        """Note that covey is about to give a path up, or with None that it has taken that back."""
        self._save_history(path, msgspec.structs.replace(self.history(path), release=ids))

    def record_adoption(self, path: str) -> None:
        """Make the next change of a path save the present content as its new original."""
        self.record_release(path, ("", ""))

    def update_history(self, path: str, **fields: Any) -> None:
        """Change some fields of a path's history, and write it if that makes a difference."""
        history = self.history(path)
        if (updated := msgspec.structs.replace(history, **fields)) != history:
            self._save_history(path, updated, sync=bool(history.copies))

    def record_known(self, path: str, found: Snapshot | None) -> None:
        """Note what a removal may take away."""
        self.update_history(path, known=self.identify(path, found.kind, found.data) if found else "")

    def record_declaration(self, path: str, is_declared: bool, read: Callable[[], Snapshot | None]) -> None:
        """Note that a path is declared, or no longer. What somebody has written in between is the new original."""
        history = self.history(path)
        if history.original is None or history.is_undeclared != is_declared:
            return
        history.is_undeclared = not is_declared
        if is_declared and not history.release:
            found = read()
            if found is None:
                is_as_left = history.is_left_absent
            else:
                is_as_left = self.identify(path, found.kind, found.data) in history.written
            if not is_as_left:
                history.release = ("", "")
            history.is_inherited = False
        self._save_history(path, history, sync=False)

    def _current_history(self, path: str, old: Snapshot | None, old_id: str, new_id: str = "") -> History:
        """Return the history of a path that is about to change. It begins anew after a release that has happened.

        A removal is taken back if the removed content is written again, as by a rollback, so the original stays.
        """
        history = self.history(path)
        if history.release and not (history.release[0] and history.release[0] == (old_id or new_id)):
            history = History(copies=history.copies, format=5, is_managed=history.is_managed)
        if old:  # The node has asked for an original before any change but the repair of a missing path.
            history.is_inherited = False
        if old and history.original is None and history.permissions is None:
            history.permissions = msgspec.structs.replace(old, data=None)
        return msgspec.structs.replace(history, release=None, is_left_absent=False, taken_permissions=None)

    def _save_history(self, path: str, history: History, sync: bool = True) -> None:
        self.write(self.copies_directory(path) / ".history.json", msgspec.json.encode(history), sync)

    def find_copy(self, path: str, content_id: str) -> Snapshot:
        """Return the newest copy with an id, or without one the newest of all."""
        for copy in self.history(path).copies:
            if not content_id or content_id in copy.ids:
                with suppress(FileNotFoundError):
                    data = (self.copies_directory(path) / copy.name).read_bytes()
                    return msgspec.structs.replace(copy.metadata, data=data)
        raise Failed(f"{path}: this node has no saved copy of that content")

    def prune_histories(self, listed: Iterable[str]) -> None:
        """Delete the histories of the paths that are not `listed`, except for the newest `MAX_UNLISTED_HISTORIES`.

        `listed` has the paths that the controller still reports as resources.
        A history is always kept if it has an original, or other data that did not come from covey.
        """
        unlisted = set(self.directory.glob("saved/*")).difference(map(self.copies_directory, listed))
        oldest_first = sorted(unlisted, key=lambda directory: directory.stat().st_mtime_ns)
        for directory in oldest_first[:-MAX_UNLISTED_HISTORIES]:
            # Look on the disk, since the history may be damaged.
            if any(copy.suffix in PERMANENT_SUFFIXES for copy in directory.iterdir()):
                continue
            if not self.load(directory / ".history.json", History, History()).has_foreign_data:
                shutil.rmtree(directory)

    def _load_key(self) -> bytes:
        with self._key_lock:
            if not self._key:
                path = self.directory / "key"
                self._key = (path if path.exists() else self.write(path, os.urandom(32))).read_bytes()
            return self._key

    def history(self, path: str) -> History:
        """Return what covey has done to a path."""
        history = self.load(self.copies_directory(path) / ".history.json", History, History(format=5))
        if history.format == 1:
            history.original = next((copy.ids[0] for copy in history.copies if copy.reason == "original"), "")
        if history.format < 4:
            history.is_inherited = history.has_original and history.original != ""
        return msgspec.structs.replace(history, format=5)

    def _add_copy(self, path: str, history: History, old: Snapshot, ids: list[str], *, is_removal: bool) -> _Copy:
        """Write a copy, and delete those that it displaces. Content that is saved again keeps its one copy."""
        for copy in list(history.copies):
            if copy.reason == "original" and copy.ids[0] != history.original:
                # A former original may exist nowhere else. It becomes the newest edit, so that it is not displaced now.
                history.copies.remove(copy)
                history.copies.insert(0, msgspec.structs.replace(copy, reason="edited"))
        same = next((copy for copy in history.copies if copy.ids[0] == ids[0]), None)
        if same is not None:
            history.copies.remove(same)
        if ids[0] == history.original:
            reason = "original"
        elif same is not None:
            reason = same.reason
        else:
            reason = "previous" if ids[0] in history.written else "edited"
        if reason == "edited" and is_removal and old.data and path not in self.expendable:
            reason = "removed"
        if same is not None and same.reason != reason:
            (self.copies_directory(path) / same.name).unlink(missing_ok=True)
            same = None
        name = same.name if same else f"{now():%Y%m%dT%H%M%SZ}-{ids[0][:6]}.{reason}"
        self._evict_oldest_copies(len(old.data or b""))
        self.write(self.copies_directory(path) / name, old.data or b"")
        history.copies.insert(0, _Copy(name, reason, ids, msgspec.structs.replace(old, data=None)))
        self._delete_excess_copies(path, history)
        return history.copies[0]

    def _delete_excess_copies(self, path: str, history: History) -> None:
        """Delete a path's oldest copies beyond `MAX_COPIES`."""
        for reason, limit in MAX_COPIES.items():
            for displaced in [copy for copy in history.copies if copy.reason == reason][limit:]:
                history.copies.remove(displaced)
                (self.copies_directory(path) / displaced.name).unlink(missing_ok=True)

    def count_available_bytes(self) -> int:
        """Return how much of the limit the permanent copies leave."""
        available = MAX_SAVED_BYTES
        for copy in self._list_copies():
            if copy.suffix in PERMANENT_SUFFIXES:
                with suppress(FileNotFoundError):  # A change may run meanwhile.
                    available -= copy.stat().st_size
        return available

    def _list_copies(self) -> Iterable[Path]:
        return self.directory.glob("saved/*/[0-9]*")

    def _evict_oldest_copies(self, size: int) -> None:
        """Keep the copies within their limit. The running total ignores deletions, so it is recounted at the limit."""
        if self._saved_bytes is None or self._saved_bytes + size > MAX_SAVED_BYTES:
            copies = {copy: copy.stat() for copy in self._list_copies()}
            self._saved_bytes = sum(status.st_size for status in copies.values())
            for copy in sorted(copies, key=lambda copy: copies[copy].st_mtime_ns):
                if self._saved_bytes + size > MAX_SAVED_BYTES and copy.suffix not in PERMANENT_SUFFIXES:
                    copy.unlink()
                    self._saved_bytes -= copies[copy].st_size
        self._saved_bytes += size
