"""Changes one path: saves the old content, validates the new, and finishes what a crash interrupted."""

import grp
import logging
import os
import pwd
import shutil
import stat
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
from covey.controllers.api.base import Failed, Node
from covey.errors import CoveyError, ResourceStays

from .location import Location, Snapshot, locate
from .spec import PATH_PLACEHOLDER, Command, Spec, private_mode
from .store import Store

if TYPE_CHECKING:
    from covey.controllers.commands.subprocesses import CommandResult

log = logging.getLogger(__name__)

COMMAND_TIMEOUT_SECONDS = 30.0

DEFAULT_MODES = {"file": 0o644, "directory": 0o755, "link": 0o777}

SYSTEMD_MARKER = Path("/run/systemd/system")
"""This exists only while systemd runs."""

UNIT_DIRECTORIES = tuple(f"{root}/systemd/system/" for root in ("/etc", "/run", "/lib", "/usr/lib", "/usr/local/lib"))

_OWED = "owed.json"


class _Owed(msgspec.Struct):
    """The work that a crash must not lose. Format 1 has only `undo` and `reload`."""

    undo: dict[str, tuple[str, str]] = {}
    """The ids of the old and the new content of each file that is in place but not validated."""
    reload: bool = False
    """Whether systemd has yet to read changed unit files."""
    undo_permissions: dict[str, tuple[Snapshot, Snapshot]] = {}
    """The old and the new permissions of each path whose new owner or mode is set but not validated."""
    format: int = 2


class Changer:
    """Makes one change at a time, so that a validation sees no other untested file. The methods raise Failed."""

    def __init__(self, node: Node, store: Store) -> None:
        self._node = node
        self._store = store
        self._unfinished = store.load(_OWED, _Owed, _Owed())

    def is_unvalidated(self, path: str) -> bool:
        """Return whether a change of a path has yet to be validated or undone. Any thread may call this."""
        return path in self._unfinished.undo or path in self._unfinished.undo_permissions

    def recover(self) -> None:
        """Undo the changes that were not validated, and make systemd read changed units. Failures are logged."""
        try:
            for path in [*self._unfinished.undo, *self._unfinished.undo_permissions]:
                with self._changing(path):
                    log.warning("restored %s, because its validation was interrupted", path)
            self._reload_units()
        except (OSError, Failed) as error:
            log.error("cannot finish an interrupted change of a file: %s", error)

    def write(self, spec: Spec, data: bytes | None, reported_id: str = "", siblings: Sequence[Command] = ()) -> None:
        """Make a path match. Without `data`, an existing content or target stays.

        `siblings` are the `Validate` commands of other files, which must accept the result too.
        """
        with self._changing(spec.path) as location:
            old = location.read(with_content=data is not None)
            if old is not None and (data is None or (old.kind, old.data) == (spec.kind, data)):
                if spec.values.get("Type", old.kind) != old.kind:
                    raise Failed(f"{spec.path} is a {old.kind}, not a {spec.kind}", "move it away")
                self._set_permissions_and_validate(spec, location, old, siblings)
                return
            base = old or self._store.find_lost_permissions(spec.path, spec.kind, data or b"")
            new = _build_replacement(spec, base, data)
            if spec.validates_copy:
                self._validate_copy(spec, new)
            new_id = self._store.identify(spec.path, new.kind, new.data)
            self._record_replacement(spec.path, old, new_id, reported_id)
            if spec.in_place_command or siblings:
                self._replace_and_validate(spec, location, old, new, siblings)
            else:
                location.replace(new)

    def passes(self, command: Command) -> bool:
        """Return whether a `Validate` command accepts the files as they are."""
        try:
            return self._run(command).code == 0
        except Failed:
            return False

    def restore(self, path: str, content_id: str, permissions: Mapping[str, Any], is_exposed: bool) -> None:
        """Return to a content that was found earlier, or without an id to the last one. It is not validated again.

        A content that `is_exposed` and is still in place becomes private.
        """
        with self._changing(path) as location:
            old = location.read()
            if old is not None and self._identify(path, old) == content_id:
                if is_exposed:
                    permissions = {"Mode": private_mode(old.mode), **permissions}
                _change_permissions(path, location, old, permissions)
                return
            saved = self._store.find_copy(path, content_id)
            self._record_replacement(path, old)
            location.replace(restored := _with_permissions(saved, permissions))
            history = self._store.history(path)
            if self._identify(path, saved) != history.original:
                return
            if history.permissions and _permissions_of(history.permissions) != _permissions_of(restored):
                self._store.update_history(path, original=None, written=[])  # Only the permissions are left.
            else:
                self._store.record_release(path, ("", ""))  # Nothing is left to give back.

    def remove(self, path: str) -> None:
        """Remove a file, a link or an empty directory after saving it, as `Type: absent` asks."""
        with self._changing(path) as location:
            self._remove(path, location, is_release=False)

    def release(self, path: str, is_declared_absent: bool) -> None:
        """Remove a path, and end covey's charge of it. Raises ResourceStays if it is not covey's to remove."""
        with self._changing(path) as location:
            found = location.read()
            try:
                self._require_removable(path, found, is_declared_absent)
            except ResourceStays:
                if self._store.history(path).original:  # Giving it back would replace somebody else's content.
                    self._store.update_history(path, original=None)
                raise
            self._require_known(path, found)
            self._remove(path, location, is_release=True)

    def find_objection(
        self, path: str, found: Snapshot | None, is_declared_absent: bool, leaving: Collection[str]
    ) -> str:
        """Return why `self.release()` would decline to delete a path, or "" if it has no objection.

        `found` is the path's present state, and `is_declared_absent` is true if its declaration has `Type: absent`.
        `leaving` has the other paths that are being removed. A directory that contains only those is treated as empty.
        """
        history = self._store.history(path)
        # A rollback can leave behind a path that covey has created. That path stays if somebody has rewritten it since.
        is_leftover = history.is_undeclared and history.is_created_by_covey
        if is_leftover and found and found.kind != "directory" and self._identify(path, found) not in history.written:
            return f"{path} is no longer declared, and has a content that covey has not written"
        try:
            self._require_removable(path, found, is_declared_absent, leaving)
        except ResourceStays as error:
            return error.message
        return ""

    def _require_known(self, path: str, found: Snapshot | None) -> None:
        """Raise ResourceStays if somebody has replaced a path while its removal was delayed."""
        history = self._store.history(path)
        if found is None or history.known is None:
            return
        if self._identify(path, found) not in (history.known, history.original, *history.written):
            raise ResourceStays(f"{path} has changed since covey last checked it, so it may be another program's")

    def _require_removable(
        self, path: str, found: Snapshot | None, is_declared_absent: bool = False, leaving: Collection[str] = ()
    ) -> None:
        """Raise ResourceStays if a removal would take away something that covey has neither written nor managed."""
        if found is None:
            return
        if found.kind == "directory" and any(str(child) not in leaving for child in Path(path).iterdir()):
            raise ResourceStays(f"the directory {path} is not empty")
        history = self._store.history(path)
        is_own = history.is_managed or self._identify(path, found) in history.written
        if not is_own and not is_declared_absent:
            hint = "to remove it, declare it with `Type: absent`"
            raise ResourceStays(f"covey has neither written nor managed the content of {path}", hint)

    def can_bring_back(self, path: str, kind: str) -> bool:
        """Return whether `Type: absent` has removed something of this kind from a path, which is still missing."""
        history = self._store.history(path)
        is_missing = history.is_left_absent and not os.path.lexists(path)
        return is_missing and bool(history.copies) and history.copies[0].metadata.kind == kind

    def give_back(self, path: str) -> None:
        """Release a path as covey has found it. Raises ResourceStays, and leaves it, if that is impossible."""
        with self._changing(path) as location:
            history, old = self._store.history(path), location.read()
            if history.release and history.release[0] != self._identify(path, old):
                return
            if history.original is not None:  # Otherwise only the permissions go back.
                self._require_known(path, old)
            found = history.permissions
            permissions = _permissions_of(found) if found else {}
            if history.original == "":
                self._require_removable(path, old)
                self._remove(path, location, is_release=True)
            elif history.original:
                try:
                    saved = self._store.find_copy(path, history.original)
                except Failed:
                    raise ResourceStays(f"the copy of the original {path} is gone") from None
                self._record_replacement(path, old)
                self._store.record_release(path, (self._identify(path, old), history.original))
                location.replace(_with_permissions(saved, permissions))
            elif old is not None and found is not None and old.kind == found.kind:
                self._store.update_history(path, taken_permissions=msgspec.structs.replace(old, data=None))
                location.set_permissions(_with_permissions(old, permissions))

    def undo_release(self, path: str) -> None:
        """Undo the last removal or `give_back`, unless it did not happen or the path has changed since."""
        with self._changing(path) as location:
            history = self._store.history(path)
            if history.taken_permissions and (present := location.read()):
                location.set_permissions(_with_permissions(present, _permissions_of(history.taken_permissions)))
                self._store.update_history(path, taken_permissions=None)
            taken, left = history.release or ("", "")
            if taken and self._identify(path, location.read()) == left:
                try:
                    saved = self._store.find_copy(path, taken)
                except Failed:
                    raise ResourceStays(f"the copy of the removed {path} is gone") from None
                self._owe_reload(path)
                location.replace(saved)
                self._store.record_release(path, None)

    def _remove(self, path: str, location: Location, is_release: bool) -> None:
        if (old := location.read()) is None:
            return
        if old.kind == "special file":
            raise Failed(f"{path} is a special file, which covey does not remove")
        if old.kind == "directory" and any(Path(path).iterdir()):  # The history must not record a removal then.
            raise Failed(f"the directory {path} is not empty")
        if old.kind == "directory":  # Its copy is empty, and only keeps the owner and the mode.
            self._store.record_change(path, old := msgspec.structs.replace(old, data=b""))
        else:
            self._record_replacement(path, old)
        if is_release or self._store.history(path).original == "":
            self._store.record_release(path, (self._identify(path, old) if is_release else "", ""))
        else:
            self._store.update_history(path, is_left_absent=True)
        location.remove()

    @contextmanager
    def _changing(self, path: str) -> Iterator[Location]:
        try:
            with locate(path, self._store.directory.parent) as location:
                self._undo_replacement(path, location)
                self._undo_permissions(path, location)
                yield location
        except CoveyError:
            with suppress(OSError, CoveyError):  # A failed reload is retried, and must not hide the first error.
                self._reload_units()
            raise
        if is_unit(path):
            self._reload_units()

    def _identify(self, path: str, found: Snapshot | None) -> str:
        return "" if found is None else self._store.identify(path, found.kind, found.data)

    def _record_replacement(self, path: str, old: Snapshot | None, new_id: str = "", reported_id: str = "") -> None:
        if old is not None and old.kind not in ("file", "link"):
            raise Failed(f"{path} is a {old.kind}, which covey does not replace", "move it away")
        if copy := self._store.record_change(path, old, new_id, reported_id):
            log.info("saved %s as %s", path, copy)
        self._owe_reload(path)

    def _owe_reload(self, path: str) -> None:
        if is_unit(path) and SYSTEMD_MARKER.is_dir():
            self._unfinished.reload = True
            self._store.dump(_OWED, self._unfinished)

    def _set_permissions_and_validate(
        self, spec: Spec, location: Location, old: Snapshot, siblings: Sequence[Command]
    ) -> None:
        """Set the declared owner and mode, and set the `old` ones again if a command in `siblings` rejects them."""
        permissions = spec.permissions(old.mode)
        old = msgspec.structs.replace(old, data=None)  # The record must not hold the content, which may be secret.
        new = _with_permissions(old, permissions)
        if new != old:
            self._store.record_permissions(spec.path, old)
        try:
            if new != old and siblings:
                self._unfinished.undo_permissions[spec.path] = old, new
                self._store.dump(_OWED, self._unfinished)
            _change_permissions(spec.path, location, old, permissions)
            self._validate_siblings(spec, siblings)
        except BaseException:
            self._undo_permissions(spec.path, location)
            raise
        if self._unfinished.undo_permissions.pop(spec.path, None):
            self._store.dump(_OWED, self._unfinished)

    def _undo_permissions(self, path: str, location: Location) -> None:
        if path not in self._unfinished.undo_permissions:
            return
        old, new = self._unfinished.undo_permissions[path]
        found = location.read(with_content=False)
        if found and _shows_change(found, old, new):  # Otherwise it has not begun, or someone has repaired the path.
            location.set_permissions(old)
        del self._unfinished.undo_permissions[path]
        self._store.dump(_OWED, self._unfinished)

    def _replace_and_validate(
        self, spec: Spec, location: Location, old: Snapshot | None, new: Snapshot, siblings: Sequence[Command]
    ) -> None:
        self._unfinished.undo[spec.path] = self._identify(spec.path, old), self._identify(spec.path, new)
        try:
            self._store.dump(_OWED, self._unfinished)
            location.replace(new)
            if spec.in_place_command:
                self._validate(spec, spec.path)
            self._validate_siblings(spec, siblings)
        except BaseException:
            self._undo_replacement(spec.path, location)
            raise
        del self._unfinished.undo[spec.path]
        self._store.dump(_OWED, self._unfinished)

    def _undo_replacement(self, path: str, location: Location) -> None:
        if path not in self._unfinished.undo:
            return
        old_id, new_id = self._unfinished.undo[path]
        if self._identify(path, location.read()) == new_id:  # Otherwise someone has already repaired the file.
            if old_id:
                location.replace(self._store.find_copy(path, old_id))
            else:
                location.remove()
        del self._unfinished.undo[path]
        self._store.dump(_OWED, self._unfinished)

    def _validate_copy(self, spec: Spec, new: Snapshot) -> None:
        """The copy has the file's name, by which some programs tell its format."""
        directory = self._store.directory / "trial"
        shutil.rmtree(directory, ignore_errors=True)
        try:
            self._store.write(directory / "new", new.data or b"", sync=False)
            self._validate(spec, str((directory / "new").rename(directory / Path(spec.path).name)))
        finally:
            shutil.rmtree(directory, ignore_errors=True)

    def _validate(self, spec: Spec, path: str) -> None:
        from covey.controllers.commands.subprocesses import CommandResult

        command = [word.replace(PATH_PLACEHOLDER, path) for word in spec.validate]
        result = self._run(command)
        if result.code == 0:
            return
        output_file = self._store.copies_directory(spec.path) / "validate.log"
        self._store.write(output_file, (result.output + result.errors).encode(), sync=False)
        shown = "" if spec.secret_files() else result.errors or result.output  # It may quote a part of a secret.
        reason = CommandResult(result.code, "", shown).reason
        raise Failed(f"{command[0]} rejected the new {spec.path}: {reason}", f"its output is in {output_file}")

    def _validate_siblings(self, spec: Spec, commands: Sequence[Command]) -> None:
        for command in commands:
            result = self._run(command)
            if result.code != 0:  # The output may quote a secret of any file, so only the node has it.
                output_file = self._store.copies_directory(spec.path) / "validate.log"
                self._store.write(output_file, (result.output + result.errors).encode(), sync=False)
                raise Failed(
                    f"{command[0]}, which validates another file, passed earlier but fails with the new {spec.path}",
                    f"change files that are only valid together at once; its output is in {output_file}",
                )

    def _run(self, command: Sequence[str]) -> CommandResult:
        from covey.controllers.commands.subprocesses import run_command

        return run_command(command, env=self.environment(), timeout=COMMAND_TIMEOUT_SECONDS, max_output=1 << 20)

    def _reload_units(self) -> None:
        if not self._unfinished.reload:
            return
        from covey.controllers.commands.systemctl import run_systemctl

        run_systemctl("daemon-reload", env=self.environment(), timeout=COMMAND_TIMEOUT_SECONDS)
        self._unfinished.reload = False
        with suppress(OSError):  # At worst, the next start reloads once more.
            self._store.dump(_OWED, self._unfinished)

    def environment(self) -> dict[str, str]:
        """Return the environment of the commands that the controller runs."""
        inherited = {name: os.environ[name] for name in ("PATH", "HOME", "TMPDIR") if name in os.environ}
        return inherited | {"LC_ALL": "C.UTF-8", "COVEY_STATE": self._node.state, "COVEY_NODE_NAME": self._node.name}


def find_id(attribute: str, name: str) -> int:
    """Return the number of an `Owner` or a `Group`. Raises Failed."""
    if name.isascii() and name.isdigit() and int(name) < 2**32 - 1:
        return int(name)
    try:
        return pwd.getpwnam(name).pw_uid if attribute == "Owner" else grp.getgrnam(name).gr_gid
    except KeyError:
        raise Failed(f"{attribute}: this host has no {'user' if attribute == 'Owner' else 'group'} {name!r}") from None


def is_unit(path: str) -> bool:
    """Return whether a path is in one of systemd's directories of units."""
    return f"{os.path.realpath(path.rpartition('/')[0] or '/')}/".startswith(UNIT_DIRECTORIES)


def _permissions_of(found: Snapshot) -> dict[str, str]:
    return {"Owner": str(found.uid), "Group": str(found.gid), "Mode": f"{found.mode:o}"}


def _with_permissions(base: Snapshot, values: Mapping[str, Any]) -> Snapshot:
    uid = find_id("Owner", values["Owner"]) if "Owner" in values else base.uid
    gid = find_id("Group", values["Group"]) if "Group" in values else base.gid
    mode = base.mode
    if "Mode" in values:
        mode = int(values["Mode"], 8)
    elif base.kind == "file" and (uid, gid) != (base.uid, base.gid):
        mode &= ~(stat.S_ISUID | stat.S_ISGID)  # As with chown, the program must not gain the new owner's rights.
    return msgspec.structs.replace(base, uid=uid, gid=gid, mode=mode)


def _shows_change(found: Snapshot, old: Snapshot, new: Snapshot) -> bool:
    """Return whether `found` is the result of a change from the `old` to the `new` permissions, finished or not."""
    if found.kind != old.kind or _permissions_of(found) == _permissions_of(old):
        return False
    # `Location.set_permissions` first keeps only the rights that both modes have. It then sets the owner and the mode.
    narrowed = old.mode & new.mode
    steps = [(old.uid, old.gid, narrowed), (new.uid, new.gid, narrowed), (new.uid, new.gid, new.mode)]
    return (found.uid, found.gid, found.mode) in steps


def _change_permissions(path: str, location: Location, old: Snapshot, values: Mapping[str, Any]) -> None:
    if old.kind == "link" and "Mode" in values:
        raise Failed(f"{path} is a link, which has no mode", "declare the path that it points to")
    new = _with_permissions(old, values)
    if new == old:
        return
    if old.kind == "special file":
        raise Failed(f"{path} is a special file, which covey does not change")
    location.set_permissions(new)


def _build_replacement(spec: Spec, old: Snapshot | None, data: bytes | None) -> Snapshot:
    base = old if old is not None and old.kind == spec.kind else Snapshot(spec.kind, DEFAULT_MODES[spec.kind])
    if spec.kind == "file":
        data = data or b""
    return _with_permissions(msgspec.structs.replace(base, data=data), spec.permissions(base.mode, data))
