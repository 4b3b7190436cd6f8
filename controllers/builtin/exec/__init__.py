"""The `exec` controller: resource classes backed by external commands. Its parsers are imported on demand."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pydantic import Field

from ....config.fields.field_types import ExistingFile
from ....errors import PluginError
from ...api.base import MAX_DEADLINE_SECONDS, Controller, Failed, Found, Resource
from ...api.partial_discovery import Undiscovered
from ...commands.command_options import CommandOptions
from ...runtime.lifecycle import discovery_deadline
from ...schema.values import normal

if TYPE_CHECKING:
    from ....config.loading.findings import Finding
    from ...commands.subprocesses import CommandResult
    from .description import LoadedFile

REPLY = 0.2
"""Seconds before an action's deadline at which the command is killed, leaving time to report the error."""

MARGIN = 2.0
"""Seconds by which the deadline of a read or a discovery exceeds the timeout of its commands."""


class ExecOptions(CommandOptions):
    """Options of the `exec` controller."""

    files: tuple[ExistingFile, ...] = Field(
        default=(),
        description="Description files with an `exec` section in each class, relative to this file. Default: none.",
        examples=[["raid.yaml"]],
    )

    def findings(self) -> list[Finding]:
        """Validate the listed files, for `covey config check`."""
        from .description import read_file

        return [one for path in self.files for one in read_file(path)[1]]


class Exec(Controller):
    """Resources backed by external commands."""

    options: ExecOptions

    def __init__(self) -> None:
        self._files: dict[str, LoadedFile] = {}
        """The file that defines each class."""
        self._described: dict[str, Any] = {}
        self._mistakes: list[str] = []
        """The errors in the files that were skipped."""

    def describe(self) -> Any:
        """Return the classes of the valid files. Raises PluginError if there are only invalid ones."""
        if not self.options.files:
            return {}
        from ...schema.description import made_description
        from .description import read_file

        documents = []
        for path in self.options.files:
            found, findings = read_file(path)
            errors = [one for one in findings if one.severity == "error"]
            wrong = [f"{one.file}:{one.line}:{one.column}: {one.message}" for one in errors]
            for name in found.classes if found is not None else ():
                if name in self._files:
                    wrong.append(f"{path}: the class {name} is already defined in another file")
            self._mistakes += wrong
            if found is not None and not wrong:
                self._files |= dict.fromkeys(found.classes, found)
                documents.append({"covey": found.format, "classes": found.classes})
                made, _ = made_description("exec", found.classes, found.format)
                self._described |= {one.name: one for one in made.classes} if made is not None else {}
        if not documents:
            hint = "correct the files listed in `controllers: {exec: {options: …}}`"
            raise PluginError("; ".join(self._mistakes), hint)
        return documents

    @discovery_deadline
    def _discovery_deadline(self) -> float:
        sections = [file.sections[name] for name, file in self._files.items()]
        return min(sum(one.timeout for one in sections if one.discover is not None) + 5 * MARGIN, MAX_DEADLINE_SECONDS)

    def discover(self) -> Iterator[Found | Undiscovered]:
        """Yield the resources listed in the files or printed by their commands. Each class fails separately."""
        if self._mistakes:
            yield Undiscovered("", "; ".join(self._mistakes))
        for name, file in self._files.items():
            section, keys = file.sections[name], self._described[name].key
            resources = section.resources
            if section.discover is not None:
                try:
                    resources = self._listed(name, self._run(name, section.discover, section.timeout))
                except Failed as error:
                    yield Undiscovered(name, f"discover: {name}: {error.message}")
            for one in resources:
                key = {part: value for part, value in one.items() if part in keys}
                found = Found(name, key=key, **{part: value for part, value in one.items() if part not in keys})
                yield found.with_deadlines(read=section.timeout + MARGIN)

    def read(self, resource: Resource) -> dict[str, Any]:
        """Run the class's command and parse its output."""
        from . import output

        name = resource.class_name
        section = self._files[name].sections[name]
        if section.command is None:
            return {}
        resource = self._normalized(resource)
        done = self._run(name, section.command, section.timeout, resource)
        return output.attributes(section, self._described[name], resource.key, done)

    def run(self, resource: Resource, action: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Run the action's command and parse the declared result."""
        from . import output

        name = resource.class_name
        declared = self._described[name].action(action)
        command = self._files[name].sections[name].actions[action]
        timeout = max(declared.deadline - REPLY, declared.deadline / 2)
        done = self._run(name, command, timeout, self._normalized(resource), _normalized(arguments, declared.argument))
        if done.code != 0:
            raise Failed(f"{command[0]}: {done.reason}")
        return output.result(declared, done, command[0])

    def _normalized(self, resource: Resource) -> Resource:
        return replace(resource, key=_normalized(resource.key, self._described[resource.class_name].attribute))

    def _listed(self, name: str, done: CommandResult) -> list[dict[str, Any]]:
        from . import output

        return output.listed(self._described[name], self._files[name].sections[name], done)

    def _run(
        self,
        name: str,
        command: tuple[str, ...],
        timeout: float,
        resource: Resource | None = None,
        arguments: Mapping[str, Any] | None = None,
    ) -> CommandResult:
        from ...commands import subprocesses
        from .placeholders import filled

        words = [filled(word, resource.key if resource is not None else {}, arguments) for word in command]
        env = subprocesses.environment(self.node, resource)
        folder = self._files[name].folder
        return subprocesses.run_command(
            words, env=env, timeout=timeout, directory=folder, max_output=self.options.max_output
        )


def _normalized(values: Mapping[str, Any], field_of: Callable[[str], Any]) -> dict[str, Any]:
    """Format 2 passes objects such as `timedelta`. A command gets the same text in both formats."""
    return {name: None if value is None else normal(value, field_of(name)) for name, value in values.items()}
