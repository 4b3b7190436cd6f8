"""The `File` controller: declared files, directories and symbolic links.

An attribute is reported as it is declared while the host matches. `Variables` and `Validate` always are, so a change of
them writes nothing unless the output changes too. Other content is reported as `found:ID-WANTED`, where both parts are
keyed digests: of what is on the host, by which `set` finds its saved copy, and of what should be.
"""

import grp
import logging
import os
import pwd
import re
import stat
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from covey.controllers.api.abilities import Preview, Previewable, Proposal, Restorable, SavePoint
from covey.controllers.api.base import Controller, Failed, Found, Resource, Retry, action
from covey.controllers.api.progress import cancelled
from covey.controllers.api.reporter import Reporter
from covey.controllers.runtime.lifecycle import discovery_deadline, setup, task, validator
from covey.controllers.schema.content import (
    EXPOSED_PREFIX,
    FOUND_PREFIX,
    OUTDATED_PREFIX,
    content_reference,
    is_content_reference,
)
from covey.errors import Cancelled, CoveyError, ResourceStays

from .changes import Changer, find_id
from .copy_space import NO_SPACE, find_unkept
from .diff import format_diff
from .host_checks import find_change_warnings, find_removal_warnings
from .location import Signature, Snapshot, locate, read_signature
from .siblings import SiblingChecks
from .spec import BODY_ATTRIBUTES, Spec, parse_spec
from .store import Store
from .templates import Rendering, Templates

log = logging.getLogger(__name__)

SWEEP_SECONDS = 1.0
SWEPT_FILES_PER_SECOND = 250
"""A sweep compares each declared path with the host. With more paths than this, sweeps become less frequent."""

SECRET_POLL_SECONDS = 0.2
"""How often a change that waits for its secrets reads them."""

TIMESTAMP_RESOLUTION_NANOSECONDS = 2 * 10**9
"""A file that changed more recently may change again without a new timestamp, so it is read once more."""

MAX_RELEASED_PATHS = 2000
"""Paths that stay listed without a declaration, so that they can still be undefined."""

_PERMISSIONS = ("Owner", "Group", "Mode")
_TEMPLATE_INPUTS = ("Variables", "Syntax", "KeyOrder")
_TOKEN_PATTERN = re.compile(f"(?:{FOUND_PREFIX}|{OUTDATED_PREFIX})[0-9a-f]{{20}}-[0-9a-f]{{8}}")
_PATHS = "paths.json"


@dataclass
class _ListedPath:
    """A listed path. `reported` is None while it does not exist or cannot be examined; `define` then says why."""

    declared: Mapping[str, Any] = field(default_factory=dict)
    spec: Spec | None = None
    rendering: Rendering | None = None
    signature: Signature | None = None
    reported: dict[str, Any] | None = None
    is_left_absent: bool = False
    """Whether a former declaration has removed the path. It stays listed, so that this can be taken back."""
    has_had_declared_content: bool | None = None
    """A copy of the stored `History.is_managed`, or None until this run of the controller has recorded that field."""

    @property
    def differs(self) -> bool:
        """Whether the path is declared, and was last reported otherwise."""
        if not self.declared or self.spec is None:
            return False
        wanted = {name: value for name, value in self.spec.values.items() if name != "Path"}
        return self.reported is None or any(self.reported.get(name) != value for name, value in wanted.items())


class File(Controller, Restorable, Previewable):
    """Files, directories and links, as declared in the cluster file."""

    description = "file.yaml"

    def __init__(self) -> None:
        self._state = Path(self.node.state).resolve()
        self._store = Store(self._state / "files")
        self._changer = Changer(self.node, self._store)
        self._siblings = SiblingChecks(self._changer.passes)
        self._templates = Templates(self.node)
        self._change_lock = threading.Lock()
        self._lock = threading.Lock()  # Guards the templates and what follows. It is never held during a change.
        self._entries: dict[str, _ListedPath] = {}
        self._has_held_secret = self._store.load(_PATHS, dict[str, bool], {})
        """Whether each listed path has ever been declared with a secret."""
        self._stored_paths = dict(self._has_held_secret)
        self._changing_path = ""
        self._lacks_declarations = False
        self._unkept: tuple[Proposal, set[str]] = Proposal(), set()
        """The last proposal, which a plan passes with each of its paths, and those whose copies would not be kept."""

    @discovery_deadline
    def first_rendering_timeout(self) -> float:
        """Allow for the first discovery, which renders all templates."""
        return 120.0

    @setup
    def recover(self) -> None:
        """Clean up after a crash."""
        for path in self._has_held_secret:
            self._entries[path] = _ListedPath(spec=parse_spec(path, {}))
            with suppress(Failed), locate(path, self._state) as location:
                location.remove_temporary()
        self._changer.recover()

    def discover(self) -> list[Found]:
        """Return the declared paths that exist, and those that were declared or defined before."""
        with self._lock:
            self._load_declarations()
            if self._templates.inputs.adopt_own_labels():
                self._forget_renderings()
            self._examine(self._entries)
            return [_found(path, entry.reported) for path, entry in self._entries.items() if entry.reported]

    @task
    def watch(self, reporter: Reporter) -> None:
        """Report edits and new renderings."""
        interval = SWEEP_SECONDS
        while not cancelled(wait=interval):
            with suppress(Retry):
                self.sweep(reporter, time.monotonic())
            with self._lock:
                count = sum(bool(entry.declared) for entry in self._entries.values())
                is_urgent = self._templates.inputs.is_settling
            interval = SWEEP_SECONDS if is_urgent else max(SWEEP_SECONDS, count / SWEPT_FILES_PER_SECOND)

    def sweep(self, reporter: Reporter, now: float) -> None:
        """Report what has changed since it was last reported. Raises Retry if an input is not available."""
        with self._lock:
            if self._lacks_declarations:
                self._load_declarations()
            if self._templates.inputs.poll(now):
                self._forget_renderings()
            for path in self._examine([path for path, entry in self._entries.items() if entry.declared]):
                if reported := self._entries[path].reported:
                    reporter.found(_found(path, reported))
                else:
                    reporter.gone("File", {"Path": path})
            # A series can also end without a write, as when a rejected declaration is taken back.
            may_end_series = self._siblings.is_in_series and not self._changing_path
            if may_end_series and not any(entry.differs for entry in self._entries.values()):
                self._siblings.end_series()

    @validator
    def check_declarations(self, resources: list[Resource]) -> list[str]:
        """Find contradicting values, and errors in templates."""
        messages, specs = {}, {}
        for index, resource in enumerate(resources):
            try:
                specs[index] = parse_spec(resource.key["Path"], resource.attributes)
            except Failed as error:
                messages[index] = "; ".join(filter(None, (error.message, error.hint)))
        messages |= self._templates.check({index: spec for index, spec in specs.items() if spec.body == "Template"})
        return [messages.get(index, "") for index in range(len(resources))]

    def preview(self, resource: Resource, proposal: Proposal) -> Preview:
        """Compare a path with the values that a plan would declare."""
        spec = parse_spec(resource.key["Path"], resource.attributes)
        attributes = self._preview_attributes(spec) if proposal.wants_attributes else {}
        diffs = {}
        if proposal.wants_diffs and spec.body == "Template":
            lines = self.diff(resource)["Diff"].removesuffix("\n").split("\n")
            diffs["Template"] = lines[2:] or lines  # The first two name the file, unless there is only a note.
        if proposal.wants_attributes or proposal.wants_diffs:
            return Preview(attributes=attributes, diffs=diffs)
        loss = self._preview_loss(spec.path, proposal)
        if proposal.is_removal:
            return replace(self._preview_removal(spec, proposal), loss=loss)
        if spec.kind == "absent":
            return Preview(warnings=list(find_removal_warnings(spec.path, self._changer.environment())), loss=loss)
        return Preview(warnings=list(find_change_warnings(spec, proposal.declared)), loss=loss)

    def _preview_loss(self, path: str, proposal: Proposal) -> str:
        """Return why the present content of a path would be lost, or "". The store then need not keep it."""
        known, unkept = self._unkept
        if known is not proposal:
            with self._lock:
                before = {each: entry.declared for each, entry in self._entries.items()}
            after = {each.key["Path"]: each.attributes for each in proposal.declared}
            unkept = find_unkept(self._store, before, after)
            self._unkept = proposal, unkept
        if path in unkept:
            self._store.expendable.add(path)
            return NO_SPACE
        self._store.expendable.discard(path)
        return ""

    def _preview_removal(self, spec: Spec, proposal: Proposal) -> Preview:
        """Predict the removal of a path: its warnings, any reason why the path stays, and whether covey created it."""
        with self._lock:
            # `proposal.declared` has the resources that would still be declared after the planned change.
            removed_paths = self._entries.keys() - {each.key["Path"] for each in proposal.declared}
        reason_to_stay = ""
        with suppress(Failed, OSError), locate(spec.path, self._state) as location:
            found = location.read()
            reason_to_stay = self._changer.find_objection(
                spec.path, found, is_declared_absent=spec.kind == "absent", leaving=removed_paths
            )
            with self._lock:
                if spec.path != self._changing_path:
                    self._store.record_known(spec.path, found)
        is_created = self._store.history(spec.path).is_created_by_covey
        warnings = list(find_removal_warnings(spec.path, self._changer.environment()))
        return Preview(warnings=warnings, stays=reason_to_stay, is_created=is_created)

    def _preview_attributes(self, spec: Spec) -> dict[str, Any] | None:
        rendering = None
        if spec.body == "Template" and os.path.lexists(spec.path):
            try:
                rendering = self._wanted_data(spec)
            except CoveyError:  # A new template reaches this node only with the request for diffs.
                return {}
        return self._describe(spec.path, _ListedPath(spec=spec, rendering=rendering))

    def define(self, resource: Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Create a file, a directory or a link."""
        return self._apply(resource, values, is_new=True)

    def set(self, resource: Resource, values: dict[str, Any]) -> dict[str, Any]:
        """Change the given attributes. A value `found:…` restores the saved copy that it names."""
        return self._apply(resource, values, is_new=False)

    def undefine(self, resource: Resource) -> None:
        """Remove a file, a link or an empty directory after saving it, if it is covey's to remove."""
        path = resource.key["Path"]
        with self._changing(path) as entry:
            self._refuse_alias(path, ResourceStays)
            if entry.declared.get("Type") != "absent" and entry.declared:
                self._store.expendable.discard(path)  # This removal is by hand, and not the one that a plan has shown.
            self._changer.release(path, is_declared_absent=entry.declared.get("Type") == "absent")
            entry.reported = None

    def save(self, resource: Resource, point: SavePoint) -> None:
        """Adopt a path that an earlier declaration has written and released, so that a rollback returns to that.

        The node asks for an original only if it has none, so no discovery needs to have seen the release.
        Nothing is copied in advance, because each change saves what it replaces. That also covers a last edit.
        """
        path = resource.key["Path"]
        if point != "original":
            return
        history = self._store.history(path)
        if history.is_left_absent and not os.path.lexists(path):
            return
        if history.has_original and not history.is_inherited:
            with self._changing(path):
                self._store.record_adoption(path)

    def restore(self, resource: Resource, point: SavePoint) -> dict[str, Any] | None:
        """Give a path back as covey has found it, or undo its removal."""
        path = resource.key["Path"]
        with self._changing(path) as entry:
            if point == "original":
                self._changer.give_back(path)
            else:
                self._changer.undo_release(path)
            with self._lock:
                entry.reported = self._describe(path, entry)
                return entry.reported

    @action("File", "Diff")
    def diff(self, resource: Resource) -> dict[str, str]:
        """Compare the host's content with the declared one. A plan passes its own values, with a real `Template`."""
        path, is_given = resource.key["Path"], is_content_reference(resource.attributes.get("Template"))
        with self._lock:
            spec = parse_spec(path, resource.attributes) if is_given else self._entries.get(path, _ListedPath()).spec
        if spec is None or not spec.body:
            hint = "a node keeps the previous declarations until its turn succeeds; see `covey cluster rollout status`"
            raise Failed(f"this node enforces no Content, Template or Target for {path} at present", hint)
        wanted = self._wanted_data(spec)
        found = public = None
        if os.path.lexists(path):
            with locate(path, self._state) as location:
                found = location.read()
        if spec.secret_files():
            with self._lock:
                rendering = self._templates.render_without_secrets(spec)
            public = b"" if isinstance(rendering, Failed) else rendering
        elif self._has_held_secret.get(path) or (is_given and found and self._is_private_and_foreign(path, found)):
            public = wanted
        return {"Diff": format_diff(path, found, wanted, public), "Saved": str(self._store.copies_directory(path))}

    def _is_private_and_foreign(self, path: str, found: Snapshot) -> bool:
        """Such a file may have a secret that covey does not know of, which a plan must not print unasked."""
        is_own = self._store.was_written(path, self._store.identify(path, found.kind, found.data))
        return not (is_own or found.mode & stat.S_IROTH)

    def _apply(self, resource: Resource, values: dict[str, Any], is_new: bool) -> dict[str, Any]:
        path = resource.key["Path"]
        bodies = {name: values[name] for name in BODY_ATTRIBUTES if values.get(name) is not None}
        with self._changing(path) as entry:
            was_absent = entry.declared.get("Type") == "absent" and not os.path.lexists(path)
            found_id = _parse_found_id(bodies)
            if values.get("Type") == "absent":
                if os.path.lexists(parse_spec(path, values).path):
                    self._refuse_alias(path)
                    self._changer.remove(path)
            elif found_id or (not bodies and self._brings_back(path, values, was_absent)):
                permissions = {name: values[name] for name in _PERMISSIONS if values.get(name) is not None}
                is_exposed = str(values.get("Template")).startswith(EXPOSED_PREFIX)
                self._changer.restore(path, found_id, parse_spec(path, permissions).values, is_exposed)
            else:
                replaced = dict.fromkeys(BODY_ATTRIBUTES) if bodies else {}
                spec = parse_spec(path, {**entry.declared, **replaced, **values})
                self._refuse_alias(path)
                self._record_path(spec)
                writes_body = spec.body and (is_new or bodies or not values.keys().isdisjoint(_TEMPLATE_INPUTS))
                if not (writes_body or is_new or was_absent or os.path.lexists(path)):
                    raise Failed(f"{path} no longer exists")
                if writes_body:
                    self._wait_for_secrets(spec)
                data = self._wanted_data(spec) if writes_body else None
                is_repair = is_new and self._was_found_as_declared(path, entry)
                self._write(spec, data, _parse_found_id(resource.attributes))
                if is_repair:  # That the path was missing is not its original state, or a rollback would delete it.
                    self._store.update_history(path, original=None, written=[])
            # The change has succeeded, so its values are reported. The next sweep finds an edit that came after it.
            with self._lock:
                entry.reported = (self._describe(path, entry) or {}) | values
                return entry.reported

    def _was_found_as_declared(self, path: str, entry: _ListedPath) -> bool:
        """Return whether a path has had its declared content without covey ever changing it."""
        history = self._store.history(path)
        if not entry.has_had_declared_content:
            return False
        # covey records an `original` when it first writes a path. `is_given_up` also shows an earlier change,
        # such as covey's removal of the path.
        return history.original is None and not history.is_given_up

    def _write(self, spec: Spec, data: bytes | None, reported_id: str) -> None:
        """Make a path match, unless that breaks the `Validate` of another file. The caller has the change lock."""
        with self._lock:
            others = [each for path, each in self._entries.items() if each.declared and path != spec.path]
            declared = [each.spec for each in others if each.spec]
            has_commands = any(each.in_place_command for each in declared)
            differing = [each.spec for each in others if has_commands and each.spec and each.differs]
        commands = self._siblings.commands_for(spec, declared, differing) if has_commands else []
        try:
            self._changer.write(spec, data, reported_id, commands)
        except Failed:
            if commands:
                self._siblings.note_rejected(spec.path)
            raise
        if not differing:
            self._siblings.end_series()

    def _brings_back(self, path: str, values: Mapping[str, Any], was_absent: bool) -> bool:
        """Return whether values without a content undo `Type: absent`, instead of creating something empty."""
        if was_absent and values.get("Type"):
            return True
        return self._changer.can_bring_back(path, values.get("Type") or "file")

    @contextmanager
    def _changing(self, path: str) -> Iterator[_ListedPath]:
        """Wait for the other changes, and keep discoveries and sweeps from seeing the path meanwhile."""
        undeclared = _ListedPath(spec=parse_spec(path, {}))
        with self._change_lock:
            if cancelled():
                raise Cancelled(f"the change of {path} did not start in time")
            with self._lock:
                self._changing_path = path
                entry = self._entries.setdefault(path, undeclared)
            try:
                yield entry
            finally:
                with self._lock:
                    self._changing_path = ""
                    entry.signature = None

    def _wait_for_secrets(self, spec: Spec) -> None:
        """Wait until the changes of a template's secrets have settled, so that replaced ones are not written."""
        while paths := spec.secret_files():
            with self._lock:
                if self._templates.inputs.poll(time.monotonic()):
                    self._forget_renderings()
                if not self._templates.inputs.has_pending_change(paths):
                    return
            if cancelled(wait=SECRET_POLL_SECONDS):
                raise Cancelled(f"the change of {spec.path} was cancelled while its secrets were changing")

    def _wanted_data(self, spec: Spec) -> bytes:
        if spec.body == "Target":
            return os.fsencode(spec.values["Target"])
        if spec.body == "Content":
            return self.node.content(spec.values["Content"])
        with self._lock:
            [rendering] = self._templates.render([spec])
        if isinstance(rendering, Failed):
            raise Failed(rendering.message, rendering.hint)
        return rendering

    def _refuse_alias(self, path: str, error: type[CoveyError] = Failed) -> None:
        """Raise `error` if another declaration reaches the same file through a linked directory, and wants it to exist.

        The two would undo each other for ever, or one would remove the other's file.
        """
        directory, name = os.path.split(path)
        with self._lock:
            namesakes = {other: entry.declared for other, entry in self._entries.items() if other.endswith(f"/{name}")}
        for other, declared in namesakes.items():
            is_wanted = bool(declared) and declared.get("Type") != "absent"
            if other != path and is_wanted and os.path.realpath(Path(other).parent) == os.path.realpath(directory):
                raise error(f"{path} is the same file as {other}, which is also declared", "declare it once")

    def _record_path(self, spec: Spec) -> None:
        """Record a path before it is written, so that the next start finds its temporary file."""
        with self._lock:
            self._note_path(spec)
            try:
                self._store_paths()
            except OSError as error:
                raise Failed(f"cannot write to {self._store.directory}: {error.strerror}") from None

    def _note_path(self, spec: Spec) -> None:
        self._has_held_secret[spec.path] = self._has_held_secret.get(spec.path, False) or bool(spec.secret_files())

    def _store_paths(self) -> None:
        if self._has_held_secret != self._stored_paths:
            self._store.dump(_PATHS, self._has_held_secret)
            self._stored_paths = dict(self._has_held_secret)

    def _load_declarations(self) -> None:
        try:
            declared = {resource.key["Path"]: resource.attributes for resource in self.node.declared("File")}
        except Retry:
            if self._entries:
                raise
            self._lacks_declarations = True  # A node that has never had files must not show a failed controller.
            return
        self._lacks_declarations = False
        for path in dict.fromkeys([*self._entries, *declared]):
            entry, values = self._entries.setdefault(path, _ListedPath()), declared.get(path, {})
            if entry.spec is not None and repr(values) == repr(entry.declared):  # For Python, True equals 1.
                continue
            if bool(values) != bool(entry.declared) and path != self._changing_path:
                self._record_declaration(path, bool(values))
            entry.declared, entry.spec, entry.rendering, entry.signature = values, None, None, None
            with suppress(Failed):
                entry.spec = parse_spec(path, values)
                self._note_path(entry.spec)
        self._drop_released(declared)
        specs = [entry.spec for entry in self._entries.values()]
        self._templates.retain([spec for spec in specs if spec and spec.body == "Template"])
        with suppress(OSError):  # On a full disk, differences are still reported, and each change says why it fails.
            self._store_paths()

    def _drop_released(self, declared: Collection[str]) -> None:
        """Stop listing the undeclared paths that are gone, and the oldest ones beyond the limit."""
        for path, entry in self._entries.items():
            is_missing = not entry.declared and not os.path.lexists(path)
            entry.is_left_absent = is_missing and self._store.history(path).is_left_absent
        released = [path for path in self._entries if path not in declared and path != self._changing_path]
        dropped = set(released[:-MAX_RELEASED_PATHS])
        for path in released:
            entry = self._entries[path]
            if entry.spec is None or not (entry.is_left_absent or os.path.lexists(path)):
                dropped.add(path)
        for path in dropped:
            del self._entries[path]
            self._has_held_secret.pop(path, None)
        if dropped:
            try:
                self._store.prune_histories(self._entries)
            except OSError as error:
                log.warning("cannot delete the saved copies of removed files: %s", error)

    def _note_management(self, path: str, entry: _ListedPath) -> None:
        """Record whether covey manages the content of a declared path, which decides whether it may remove it."""
        if not entry.declared or entry.spec is None or entry.reported is None:
            return
        body = entry.spec.body
        if body and entry.reported.get(body) != entry.spec.values[body]:
            return  # The content is still somebody else's, or has been edited.
        if entry.has_had_declared_content is not bool(body):
            with suppress(OSError):  # On a full disk, the file then counts as not managed, and is kept.
                self._store.update_history(path, is_managed=bool(body))
                entry.has_had_declared_content = bool(body)
        if body or entry.reported["Type"] == "absent":
            with suppress(Failed, OSError), locate(path, self._state) as location:
                self._store.record_known(path, location.read())

    def _record_declaration(self, path: str, is_declared: bool) -> None:
        def read() -> Snapshot | None:
            with locate(path, self._state) as location:
                return location.read()

        try:
            self._store.record_declaration(path, is_declared, read)
        except (OSError, Failed) as error:
            log.warning("a rollback may give back an outdated original of %s: %s", path, error)

    def _forget_renderings(self) -> None:
        for entry in self._entries.values():
            entry.rendering = None

    def _examine(self, paths: Collection[str]) -> list[str]:
        """Bring the entries up to date, and return the paths whose reports have changed."""
        specs = [entry.spec for entry in self._entries.values() if entry.rendering is None]
        unrendered = [spec for spec in specs if spec and spec.body == "Template"]
        for spec, rendering in zip(unrendered, self._templates.render(unrendered), strict=True):
            self._entries[spec.path].rendering = rendering
            self._entries[spec.path].signature = None
        changed = []
        for path in paths:
            entry, signature = self._entries[path], read_signature(path)
            if signature == entry.signature or path == self._changing_path:
                continue
            reported = self._describe(path, entry)
            is_recent = abs(time.time_ns() - signature[-1]) < TIMESTAMP_RESOLUTION_NANOSECONDS
            entry.signature = None if is_recent or reported is None else signature
            if reported != entry.reported:
                changed.append(path)
            entry.reported = reported
            self._note_management(path, entry)
        return changed

    def _describe(self, path: str, entry: _ListedPath) -> dict[str, Any] | None:
        if (spec := entry.spec) is None:
            return None
        if (spec.kind == "absent" or entry.is_left_absent) and not os.path.lexists(path):
            # An attribute that is not reported would keep its last value.
            return dict.fromkeys((*BODY_ATTRIBUTES, *_TEMPLATE_INPUTS, *_PERMISSIONS, "Validate")) | {"Type": "absent"}
        try:
            with locate(path, self._state) as location:
                if (found := location.read(with_content=bool(spec.body))) is None:
                    return None
                body = self._describe_body(spec, found, entry.rendering)
        except Failed:
            return None
        mode = f"{found.mode:04o}"
        if int(spec.values.get("Mode", mode), 8) == found.mode:
            mode = spec.values.get("Mode", mode)
        return body | {
            "Type": None if found.kind == "special file" else found.kind,
            "Owner": _format_owner("Owner", found.uid, spec, lambda number: pwd.getpwuid(number).pw_name),
            "Group": _format_owner("Group", found.gid, spec, lambda number: grp.getgrgid(number).gr_name),
            "Mode": None if found.kind == "link" else mode,
            **{name: spec.values.get(name) for name in (*_TEMPLATE_INPUTS, "Validate")},
        }

    def _describe_body(self, spec: Spec, found: Snapshot, rendering: Rendering | None) -> dict[str, Any]:
        body: dict[str, Any] = dict.fromkeys(BODY_ATTRIBUTES)
        if not spec.body:
            return body
        declared = spec.values[spec.body]
        if spec.body == "Content":
            wanted = declared.encode()
            matches = found.data is not None and declared == content_reference(found.data)
        elif spec.body == "Target":
            wanted = os.fsencode(declared)
            matches = found.data == wanted
        else:
            wanted = rendering if isinstance(rendering, bytes) else str(rendering).encode()
            matches = found.data == rendering
        is_exposed = spec.permissions(found.mode) != spec.values
        if matches and not is_exposed and found.kind == spec.kind and not self._changer.is_unvalidated(spec.path):
            return body | {spec.body: declared}
        found_id = self._store.identify(spec.path, found.kind, found.data)
        wanted_id = self._store.identify(spec.path, "wanted", wanted)[:8]
        prefix = FOUND_PREFIX
        if spec.body == "Template" and self._store.was_written(spec.path, found_id):
            prefix = EXPOSED_PREFIX if is_exposed else OUTDATED_PREFIX
        return body | {spec.body: f"{prefix}{found_id}-{wanted_id}"}


def _found(path: str, attributes: Mapping[str, Any]) -> Found:
    return Found("File", key={"Path": path}, **attributes)


def _parse_found_id(values: Mapping[str, Any]) -> str:
    """Return the id of the found content that some values name, or "". A link may point to a name like `found:a`."""
    for name in BODY_ATTRIBUTES:
        value = str(values.get(name))
        if _TOKEN_PATTERN.fullmatch(value) if name == "Target" else value.startswith(FOUND_PREFIX):
            return value.rpartition(":")[2].partition("-")[0] or value
    return ""


def _format_owner(attribute: str, number: int, spec: Spec, find_name: Callable[[int], str]) -> str:
    """Return an owner or a group as it is declared, or else by its name, or else by its number."""
    with suppress(Failed):
        if attribute in spec.values and find_id(attribute, spec.values[attribute]) == number:
            return str(spec.values[attribute])
    try:
        return find_name(number)
    except KeyError:
        return str(number)
