"""The `exec` controller: resource classes backed by external commands. Its parsers are imported on demand."""

import hashlib
import json
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from covey.config.fields.field_types import ExistingFile, is_file_reference, read_secret_file, resolve_path
from covey.config.loading.findings import Finding, Problem
from covey.controllers.api.base import MAX_DEADLINE_SECONDS, Controller, Failed, Found, Resource, requested_pause
from covey.controllers.api.partial_discovery import Undiscovered
from covey.controllers.api.progress import cancelled
from covey.controllers.builtin.filesystem.listed_names import ListedNames
from covey.controllers.commands.command_options import CommandOptions
from covey.controllers.runtime.lifecycle import class_revision, discovery_deadline, removable, untrusted_arguments
from covey.controllers.schema.conformance import check_key, check_reported
from covey.controllers.schema.values import format_value, normalize
from covey.errors import BadAttribute, PluginError, ResourceExists, Retry, Unsupported
from pydantic import Field, PrivateAttr

if TYPE_CHECKING:
    from covey.controllers.commands.subprocesses import CommandResult

    from .description import LoadedFile

REPLY_MARGIN_SECONDS = 0.2
"""How long before an action's deadline its command is killed, which leaves time to report the error."""

UNRUNNABLE_EXIT_CODES = (126, 127)
"""A shell exits with these if a program is not executable or does not exist."""

DEADLINE_MARGIN_SECONDS = 2.0
"""The time by which the deadline of a read or a discovery exceeds the timeout of its commands."""

FIRST_SETTLE_PAUSE_SECONDS = 0.5
"""The first pause between the looks for a change that has not appeared. Each further one is twice as long."""

GET_SECONDS = 300.0
"""What a class with `get` adds to the deadline of a discovery, which runs that command for each resource."""


class ExecOptions(CommandOptions):
    """Options of the `exec` controller."""

    files: tuple[ExistingFile, ...] = Field(
        default=(),
        description="Description files with an `exec` section in each class, relative to this file. Default: none.",
        examples=[["raid.yaml"]],
    )
    classes: dict[str, Any] = Field(
        default={},
        description="Classes by name, as under `classes` in a description file of format 6. Their commands run in the "
        "node file's directory. Default: none.",
    )
    _directory: Path = PrivateAttr(default_factory=Path.cwd)

    def model_post_init(self, context: Any) -> None:
        """Record the directory in which the commands of `classes` run."""
        self._directory = (context or {}).get("folder", self._directory)

    @classmethod
    def cross_field_checks(cls, options: Mapping[str, Any]) -> Iterator[Any]:
        """Yield the checks of `classes`."""
        if options.get("classes") and isinstance(options["classes"], dict):
            from .description import check_inline_classes

            yield from check_inline_classes(options)

    @classmethod
    def literal_secrets(cls, options: Mapping[str, Any]) -> Iterator[tuple[str | int, ...]]:
        """Yield the paths of the sensitive values in `classes` that are not read from a file."""
        from .description import literal_secrets

        return literal_secrets(options.get("classes"))

    def findings(self) -> list[Finding]:
        """Validate the listed files, for `covey config check`."""
        from .description import read_exec_file

        return [finding for path in self.files for finding in read_exec_file(path)[1]]

    def read_sources(self) -> Iterator[tuple[str, LoadedFile | None, list[Finding]]]:
        """Yield the name, content and findings of each file, and of `classes`."""
        from .description import read_exec_file, read_inline_classes

        for path in self.files:
            yield str(path), *read_exec_file(path)
        if self.classes:
            yield "options", *read_inline_classes(self.classes, self._directory)


class Exec(Controller):
    """Resources backed by external commands."""

    options: ExecOptions

    def __init__(self) -> None:
        self._files: dict[str, LoadedFile] = {}
        """The file that defines each class."""
        self._classes: dict[str, Any] = {}
        self._file_errors: list[str] = []
        """The errors in the files that were skipped."""
        self._file_warnings: list[str] = []
        self._listed: dict[str, ListedNames] = {}
        """The keys, as JSON, that `get` has found. They stay listed without a declaration, and can be undefined."""
        self._listed_lock = threading.Lock()
        self._awaited: dict[tuple[str, str], float] = {}
        """The classes and keys whose last change had not appeared by its deadline, and when its `settle` ends."""

    def describe(self) -> Any:
        """Return the classes of the valid files. Raises PluginError if there are only invalid ones."""
        if not self.options.files and not self.options.classes:
            return {}
        from covey.controllers.schema.description import parse_generated_description

        documents = []
        for path, file, findings in self.options.read_sources():
            messages = _format_findings(findings, "error")
            if path != "options":  # The file that contains the inline classes reports their warnings itself.
                self._file_warnings += _format_findings(findings, "warning")
            for name in file.classes if file is not None else ():
                if name in self._files:
                    messages.append(f"{path}: the class {name} is already defined in another file")
            self._file_errors += messages
            if file is not None and not messages:
                self._files |= dict.fromkeys(file.classes, file)
                documents.append({"covey": file.format, "classes": file.classes})
                parsed, _ = parse_generated_description("exec", file.classes, file.format)
                self._classes |= {cls.name: cls for cls in parsed.classes} if parsed is not None else {}
        if not documents:
            hint = "correct the files listed in `controllers: {exec: {options: …}}`"
            raise PluginError("; ".join(self._file_errors), hint)
        return documents

    def option_problems(self) -> Iterator[Problem]:
        """After `describe`, yield what keeps a class from working. Paths start at the options."""
        for message in self._file_errors:
            yield Problem(("files",), "bad_value", message)
        for message in self._file_warnings:
            yield Problem(("files",), "bad_value", message, severity="warning")
        for name in self._files:
            try:
                self._static_resources(name)
            except Failed as error:
                yield Problem(("classes", name), "bad_value", f"{name}: {error.message}", severity="warning")

    def configured_keys(self) -> dict[str, list[dict[str, Any]]]:
        """After `describe`, return the keys of the resources of each class that lists them."""
        return {
            name: [{part: resource[part] for part in self._classes[name].key} for resource in resources]
            for name, file in self._files.items()
            if (resources := file.sections[name].resources) and not file.sections[name].get
        }

    @class_revision
    def _class_revision(self, name: str) -> str:
        """A class does not depend on the others, even in the same file.

        Unused keys of format 4 are left out, so that an upgrade does not outdate a running failover service.
        """
        from .description import MANAGING_KEYS

        if (file := self._files.get(name)) is None:
            return ""
        section = file.sections[name].model_dump()
        commands = {key: value for key, value in section.items() if value or key not in MANAGING_KEYS}
        rules = min(file.format, 4)  # Later formats only add keys, so they change no class that does not use them.
        parts = str(file.directory), rules, file.classes[name], commands
        return hashlib.blake2b(repr(parts).encode(), digest_size=16).hexdigest()

    @removable
    def _has_undefine_command(self, name: str) -> bool:
        return name in self._files and self._files[name].sections[name].undefine is not None

    @discovery_deadline
    def _discovery_deadline(self) -> float:
        sections = [file.sections[name] for name, file in self._files.items()]
        seconds = sum(section.timeout for section in sections if section.discover)
        seconds += sum(section.timeout + GET_SECONDS for section in sections if section.get)
        return min(seconds + 5 * DEADLINE_MARGIN_SECONDS, MAX_DEADLINE_SECONDS)

    def discover(self) -> Iterator[Found | Undiscovered]:
        """Yield the resources listed in the files or printed by their commands. Each class fails separately."""
        if self._file_errors:
            yield Undiscovered("", "; ".join(self._file_errors))
        for name, file in self._files.items():
            section, keys = file.sections[name], self._classes[name].key
            if self._classes[name].cluster_scoped and not self.node.is_actor:
                continue
            began_at = time.monotonic()
            try:
                resources = self._get_resources(name) if section.get else self._list_resources(name)
            except (Failed, Retry) as error:
                yield Undiscovered(name, f"discover: {name}: {error.message}", after=requested_pause(error))
                continue
            self._forget_settled(name, began_at)
            for resource in resources:
                key = {part: value for part, value in resource.items() if part in keys}
                found = Found(name, key=key, **{part: value for part, value in resource.items() if part not in keys})
                yield found.with_deadlines(read=section.timeout + DEADLINE_MARGIN_SECONDS)

    def read(self, resource: Resource) -> dict[str, Any]:
        """Run the class's command and parse its output."""
        from . import output

        name = resource.class_name
        section = self._files[name].sections[name]
        if section.command is None:
            return {}
        resource = self._normalize_key(resource)
        result = self._run_command(name, section.command, section.timeout, resource)
        return output.parse_attributes(section, self._classes[name], resource.key, result)

    @untrusted_arguments
    def _refuse_free_text(self, resource: Resource, action: str, arguments: dict[str, Any]) -> None:
        """An argument that equals its default was written by the class's author, so it is trusted."""
        from .description import is_free_text
        from .placeholders import refuse_free_text

        name = resource.class_name
        free_text = [
            field.name
            for field in self._classes[name].action(action).arguments
            if is_free_text(field.type, field.enum) and arguments.get(field.name) not in (None, field.default)
        ]
        command = self._files[name].sections[name].actions[action]
        refuse_free_text(command, self._normalize_key(resource).key, arguments, free_text)

    def run(self, resource: Resource, action: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Run the action's command and parse the declared result."""
        from . import output

        name = resource.class_name
        declared = self._classes[name].action(action)
        command = self._files[name].sections[name].actions[action]
        timeout = max(declared.deadline - REPLY_MARGIN_SECONDS, declared.deadline / 2)
        result = self._run_command(
            name, command, timeout, self._normalize_key(resource), _normalize_values(arguments, declared.argument)
        )
        if result.code in UNRUNNABLE_EXIT_CODES:
            raise Failed(f"{command[0]}: {result.reason}", unrunnable=True)
        if result.code != 0:
            raise Failed(f"{command[0]}: {result.reason}")
        return output.parse_result(declared, result, command[0])

    def define(self, resource: Resource, values: dict[str, Any]) -> dict[str, Any] | None:
        """Run the class's `define` or else its `set`, and verify the result. Return the key if it is another."""
        return self._change("define", resource, values)

    def set(self, resource: Resource, values: dict[str, Any]) -> None:
        """Run the class's `set` with the new values and the unchanged ones, and verify the result."""
        self._change("set", resource, values)

    def undefine(self, resource: Resource) -> None:
        """Run the class's `undefine`, and verify that the resource is gone."""
        self._change("undefine", resource, {})

    def _change(self, method: str, resource: Resource, values: dict[str, Any]) -> dict[str, Any] | None:
        from .output import parse_other_key
        from .placeholders import format_argument, refuse_options

        name, started_at = resource.class_name, time.monotonic()
        cls, section = self._classes[name], self._files[name].sections[name]
        command = {"define": section.define or section.set, "set": section.set, "undefine": section.undefine}[method]
        if command is None:
            hint = "add one, or list the resource under `exec.resources`" if method == "define" else "add one"
            raise Unsupported(f"the class {name} has no `{method}` command under `exec`", hint)
        resource = self._normalize_key(resource)
        before = self._find(resource)
        if before is None and method == "undefine" and not self._is_awaited(resource):
            return None
        if before is not None and method == "define":
            raise ResourceExists(f"this {name} already exists on the host", "it is listed after the next discovery")
        values = _normalize_values(values, cls.attribute)
        stored = _normalize_values(resource.attributes, cls.attribute)
        merged = stored | (before or {}) | values
        if self._is_awaited(resource):  # The host may still show the values from before the last change.
            merged = (before or {}) | stored | values
        refuse_options(command, resource.key, merged)
        env = {f"COVEY_VALUE_{part}": format_argument(value) for part, value in merged.items() if value is not None}
        env["COVEY_CHANGED"] = " ".join(values)
        remaining = cls.change_deadline - (time.monotonic() - started_at)
        timeout = round(max(remaining - REPLY_MARGIN_SECONDS, remaining / 2), 2)
        result = self._run_command(name, command, timeout, resource, merged, env)
        if result.code != 0:
            raise Failed(f"{command[0]}: {result.reason}")
        other_key = parse_other_key(cls, resource.key, result) if method == "define" else None
        if other_key and self._is_real_key(resource, other_key):
            return other_key
        ends_at = started_at + cls.change_deadline
        self._verify_until_settled(command[0], resource, None if method == "undefine" else values, ends_at)
        return None

    def _is_real_key(self, resource: Resource, printed: dict[str, Any]) -> bool:
        """Return whether a key that `define` has printed is that of the new resource, and not unrelated output.

        A backend that ignores case finds the resource under both keys.
        """
        return self._find(resource) is None or self._find(replace(resource, key=printed)) is not None

    def _verify_until_settled(
        self, program: str, resource: Resource, wanted: Mapping[str, Any] | None, ends_at: float
    ) -> None:
        """Repeat `_verify` for the class's `settle`. If the change `ends_at` an earlier time, discoveries take over."""
        name = resource.class_name
        settled_at = time.monotonic() + (self._classes[name].settle or 0)
        last_look_at = ends_at - self._files[name].sections[name].timeout - REPLY_MARGIN_SECONDS
        pause = FIRST_SETTLE_PAUSE_SECONDS
        self._awaited.pop(_identify(resource), None)
        while (now := time.monotonic()) < settled_at:
            try:
                self._verify(program, resource, wanted)
                return
            except Failed:
                pause = min(pause, settled_at - now)
            except Retry as error:
                pause = requested_pause(error)
            if time.monotonic() + pause > last_look_at or cancelled(wait=pause):
                self._awaited[_identify(resource)] = settled_at
                return
            pause *= 2
        self._verify(program, resource, wanted)

    def _forget_settled(self, name: str, discovery_began_at: float) -> None:
        """Stop waiting for each change of the class `name` whose `settle` time had ended when a discovery began.

        A change may take that long to become visible. `_awaited` has the end of that time for each changed resource.
        """
        for (class_name, key), settled_at in self._awaited.copy().items():
            if class_name == name and settled_at <= discovery_began_at:
                self._awaited.pop((class_name, key), None)

    def _is_awaited(self, resource: Resource) -> bool:
        return _identify(resource) in self._awaited

    def _verify(self, program: str, resource: Resource, wanted: Mapping[str, Any] | None) -> None:
        """Raise Failed unless the host has these values or, for None, lacks the resource."""
        found = self._find(resource)
        if (found is None) != (wanted is None):
            state = "does not exist" if found is None else "still exists"
            raise Failed(f"{program} succeeded, but the resource {state}", "check the commands of its class")
        for name, value in (found or {}).items():
            is_secret = self._classes[resource.class_name].attribute(name).has_secrets
            if wanted and not is_secret and wanted.get(name, value) != value:
                message = f"{program} succeeded, but {name} is {format_value(value)}, not {format_value(wanted[name])}"
                raise Failed(message, "write the value as the host shows it, or check the commands of its class")

    def _find(self, resource: Resource) -> dict[str, Any] | None:
        """Return the valid attributes that the host has for a resource now, or None if it does not exist."""
        name, cls = resource.class_name, self._classes[resource.class_name]
        if not self._files[name].sections[name].get:
            listed = (check_reported(cls, each)[0] for each in self._list_resources(name))
            return next((each for each in listed if resource.key.items() <= each.items()), None)
        found = self._get(name, resource.key)
        return None if found is None else check_reported(cls, found)[0]

    def _list_resources(self, name: str) -> list[dict[str, Any]]:
        """Return the resources that a class lists or that its `discover` prints. Raises Failed."""
        from . import output

        section = self._files[name].sections[name]
        if section.discover is None:
            return self._static_resources(name)
        result = self._run_command(name, section.discover, section.timeout)
        return output.parse_discovery(self._classes[name], section, result)

    def _get_resources(self, name: str) -> list[dict[str, Any]]:
        """Return what `get` finds of the resources that are listed, declared or known. Raises Failed."""
        cls = self._classes[name]
        with self._listed_lock:
            candidates = [json.loads(key) for key in sorted(self._listed_keys(name).names)]
        candidates += [json.loads(key) for class_name, key in self._awaited.copy() if class_name == name]
        with suppress(Retry):  # The known keys suffice for failover, and until the declarations arrive.
            candidates += [dict(resource.key) for resource in self.node.declared(name)]
        if cls.cluster_scoped and self.node.reader:  # Another node may have found or defined further ones.
            candidates += [dict(resource.key) for resource in self.node.resources(name)]
        by_key = {}
        for candidate in [*candidates, *self._list_resources(name)]:
            if key := check_key(cls, {part: candidate.get(part) for part in cls.key})[0]:
                by_key[json.dumps(key, sort_keys=True)] = candidate
        resources = []
        for text, candidate in by_key.items():
            with suppress(BadAttribute):  # `define` reports a key that cannot be passed.
                if (found := self._get(name, json.loads(text))) is not None:
                    resources.append(candidate | found | json.loads(text))
        return resources

    def _get(self, name: str, key: Mapping[str, Any]) -> dict[str, Any] | None:
        """Run `get`, and remember whether the resource exists. Raises Failed or BadAttribute."""
        from . import output
        from .placeholders import refuse_options

        section = self._files[name].sections[name]
        assert section.get is not None
        refuse_options(section.get, key, {})
        result = self._run_command(name, section.get, section.timeout, Resource(name, key, ""))
        found = output.parse_persistent(self._classes[name], result, section.get[0])
        with self._listed_lock:
            listed, own = self._listed_keys(name), {json.dumps(key, sort_keys=True)}
            listed.update(listed.names - own if found is None else listed.names | own)
        return found

    def _listed_keys(self, name: str) -> ListedNames:
        if name not in self._listed:
            state = self.node.state
            file = Path(state, "controllers", f"exec.{name}.json") if state else None
            self._listed[name] = ListedNames(file, logging.getLogger(__name__))
        return self._listed[name]

    def _static_resources(self, name: str) -> list[dict[str, Any]]:
        """Return the listed resources, with their sensitive values read from files. Raises Failed."""
        file = self._files[name]
        sensitive = {attribute.name for attribute in self._classes[name].attributes if attribute.sensitive}

        def resolve(attribute: str, value: Any) -> Any:
            if attribute not in sensitive or not is_file_reference(value):
                return value
            try:
                return read_secret_file(resolve_path(str(value["file"]), file.directory))
            except ValueError as error:
                raise Failed(f"{attribute}: {error}") from None

        return [{part: resolve(part, value) for part, value in each.items()} for each in file.sections[name].resources]

    def _normalize_key(self, resource: Resource) -> Resource:
        return replace(resource, key=_normalize_values(resource.key, self._classes[resource.class_name].attribute))

    def _require_fencing_token(self) -> int:
        """A call may run several commands, and none may begin after this node has lost the lock. Raises Failed."""
        if token := self.node.fencing_token:
            return token
        raise Failed("this node is no longer the actor")

    def _run_command(
        self,
        name: str,
        command: tuple[str, ...],
        timeout: float,
        resource: Resource | None = None,
        arguments: Mapping[str, Any] | None = None,
        variables: Mapping[str, str] = {},
    ) -> CommandResult:
        from covey.controllers.commands import subprocesses

        from .output import raise_requested_pause
        from .placeholders import substitute

        words = [substitute(word, resource.key if resource is not None else {}, arguments) for word in command]
        env = {**subprocesses.environment(self.node, resource), **variables}
        if self._classes[name].cluster_scoped:
            env["COVEY_FENCING_TOKEN"] = str(self._require_fencing_token())
        directory = self._files[name].directory
        result = subprocesses.run_command(
            words, env=env, timeout=timeout, directory=directory, max_output=self.options.max_output
        )
        raise_requested_pause(result, command[0])
        subprocesses.raise_if_fork_refused(result, command[0])
        return result


def _identify(resource: Resource) -> tuple[str, str]:
    return resource.class_name, json.dumps(resource.key, sort_keys=True)


def _format_findings(findings: list[Finding], severity: str) -> list[str]:
    return [f"{each.file}:{each.line}:{each.column}: {each.message}" for each in findings if each.severity == severity]


def _normalize_values(values: Mapping[str, Any], field_of: Callable[[str], Any]) -> dict[str, Any]:
    """Format 2 passes objects such as `timedelta`. A command gets the same text in both formats."""
    return {name: None if value is None else normalize(value, field_of(name)) for name, value in values.items()}
