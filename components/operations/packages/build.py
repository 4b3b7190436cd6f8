"""Builds one package for one platform."""

import re
from collections.abc import Collection, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Protocol

import msgspec
from covey.bus.threads import run_detached
from covey.controllers.packages.manifest import Manifest, split_wheel
from covey.controllers.packages.platform import Platform, find_misfits, read_platform
from covey.controllers.schema.content import content_reference
from covey.errors import Failed
from msgspec.structs import astuple, replace
from packaging.utils import canonicalize_name

from .dumped import Built
from .lock import LOCK_FILE, read_lock
from .origins import Origin, Prebuilt, Published
from .project import Project
from .provided import PROVIDED, write_placeholders
from .selection import Selection, select_wheels
from .tool_choice import find_uv
from .tools import Pip, Request, Uv
from .wheels import WheelFile, check_size
from .workspace import ToolFailed, Workspace

USE_UV = "install uv, and give it your index settings if pip has some"


class Reporter(Protocol):
    """The part of an `Operation` that a build reports to."""

    def report_state(self, summary: str) -> None: ...
    def report_warning(self, text: str) -> None: ...


async def build_package(
    origin: Origin, platform: Platform, previous: Manifest | None, directory: Path, reporter: Reporter
) -> Built:
    """Build a package. Raises Failed.

    It keeps the libraries of `previous` if its requirements are the same. uv looks for its settings from a project's
    directory, and for other origins from `directory`.
    """
    if isinstance(origin, Project):
        directory = origin.directory
    try:
        uv = await run_detached(lambda: find_uv(directory), "build")
        with TemporaryDirectory(prefix="covey-build-") as scratch:
            workspace = Workspace(Path(scratch), reporter.report_state)
            tool = Uv(workspace, uv, directory, platform) if uv else Pip(workspace)
            return await _Build(origin, platform, tool).run(previous)
    except ToolFailed as error:
        # A problem of a cluster file has only one line.
        reporter.report_warning("\n    ".join([f"{error.name} has failed with this output:", *error.output]))
        raise Failed(error.summarize(), _describe_versions(error.summarize(), platform)) from None
    except OSError as error:
        raise Failed(f"cannot build the package: {error}") from None


class _Build:
    def __init__(self, origin: Origin, platform: Platform, tool: Pip | Uv) -> None:
        self._origin = origin
        self._platform = platform
        self._tool = tool
        self._workspace = tool.workspace
        self._placeholders = write_placeholders(self._workspace.directory / "nodes", platform)
        self._locked = self._read_lock()

    async def run(self, previous: Manifest | None) -> Built:
        if isinstance(self._origin, Published):
            requirement = self._origin.requirement
            _refuse_provided(requirement.name)
            collected = await self._collect(str(requirement))
            return self._assemble(requirement.name, requirement.extras, collected)
        project, target = await self._build_project(self._origin)
        _refuse_provided(project.name)
        if previous and previous.requirements_digest == self._digest_requirements(project):
            return self._replace_project(previous, project)
        if self._locked:
            self._locked.pop(project.name, None)
        collected = await self._collect(target) if project.requires else {}
        return self._assemble(project.name, (), collected | {project.name: project})

    def _read_lock(self) -> dict[str, str] | None:
        """Return the constraints of the project's lock by name, or None if it has no lock."""
        if not isinstance(self._origin, Project) or (data := self._origin.find(LOCK_FILE)) is None:
            return None
        if isinstance(self._tool, Pip):
            raise Failed(f"the project has a {LOCK_FILE}, which pip cannot follow", USE_UV)
        return read_lock(data, self._origin.directory, self._platform)

    async def _build_project(self, origin: Project | Prebuilt) -> tuple[WheelFile, str]:
        """Return the project's own wheel, and the path from which the tool learns its requirements."""
        if isinstance(origin, Prebuilt):
            wheel = origin.wheel
        else:
            copy = await self._workspace.write(lambda: origin.copy_into(self._workspace.directory / "source"))
            [wheel] = await self._tool.collect(Request(str(copy), self._placeholders, with_libraries=False))
            if isinstance(self._tool, Uv):
                return wheel, str(copy)  # Only the directory says from which index a library must come.
        path = self._workspace.directory / wheel.filename
        path.write_bytes(wheel.data)
        return wheel, str(path)

    async def _collect(self, target: str) -> dict[str, WheelFile]:
        constraints = (self._locked or {}) | self._placeholders
        wheels = await self._tool.collect(Request(target, constraints, with_libraries=True))
        return {wheel.name: wheel for wheel in wheels}

    def _digest_requirements(self, project: WheelFile) -> str:
        """Return a digest of everything in the origin that decides which libraries it gets."""
        inputs = [project.name, str(project.requires_python), sorted(map(str, project.requires))]
        if isinstance(self._origin, Project):
            lock = self._origin.find(LOCK_FILE)
            inputs += [repr(lock), repr(self._origin.settings.get("tool", {}).get("uv"))]
        return content_reference(msgspec.json.encode(inputs))

    def _replace_project(self, previous: Manifest, project: WheelFile) -> Built:
        wheel, chunks = split_wheel(project.filename, project.data)
        wheels = (wheel, *previous.wheels[1:])
        check_size({each.filename: each.size for each in wheels})
        manifest = replace(previous, version=project.version, source_digest=self._origin.digest, wheels=wheels)
        self._check_fit(manifest, ())
        return Built(manifest, chunks)

    def _assemble(self, name: str, extras: Collection[str], collected: Mapping[str, WheelFile]) -> Built:
        if name not in collected:
            raise Failed(f"the build made no wheel of {name}")
        project = collected[name]
        selection = select_wheels(project, extras, collected, self._platform.markers)
        self._check_locked(selection, name)
        files = [project, *(wheel for other, wheel in sorted(selection.wheels.items()) if other != name)]
        parts = [split_wheel(file.filename, file.data) for file in files]
        manifest = Manifest(
            name=name,
            version=project.version,
            source_digest=self._origin.digest,
            requirements_digest="" if extras else self._digest_requirements(project),
            wheels=tuple(wheel for wheel, _ in parts),
            needs=tuple(sorted(selection.needs, key=astuple)),
        )
        self._check_fit(manifest, selection.unmet)
        return Built(manifest, {reference: data for _, chunks in parts for reference, data in chunks.items()})

    def _check_locked(self, selection: Selection, name: str) -> None:
        if self._locked is not None and (unlocked := selection.wheels.keys() - {name, *self._locked}):
            raise Failed(f"{LOCK_FILE} lacks {', '.join(sorted(unlocked))}", "write the lock again")

    def _check_fit(self, manifest: Manifest, unmet: Collection[str]) -> None:
        problems = [*find_misfits(manifest, self._platform)]
        problems += [f"{each}, which was not collected for the nodes" for each in sorted(set(unmet))]
        if not problems:
            return
        hint = ""
        if self._platform.tags != read_platform().tags:
            hint = "apply the file on a machine like the nodes"
            if isinstance(self._tool, Pip):
                hint = f"pip collects wheels only for this machine; {hint}, or {USE_UV}"
        raise Failed("; ".join(problems), hint)


def _describe_versions(causes: str, platform: Platform) -> str:
    """Return the nodes' versions of those libraries that the causes of a failure name."""
    words = {canonicalize_name(word) for word in re.findall(r"[\w-]+", causes)}.intersection(PROVIDED)
    versions = [f"{name} {version}" for name, version in platform.versions.items() if name in words]
    return f"a plugin uses the nodes' own {', '.join(versions)}" if versions else ""


def _refuse_provided(name: str) -> None:
    if name in PROVIDED:
        raise Failed(f"{name} cannot be shipped, since each node has its own", "name the package of a plugin")
