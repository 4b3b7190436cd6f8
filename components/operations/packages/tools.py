"""Has pip or uv build and collect wheels, with the user's own settings."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp

from covey.bus.threads import run_detached
from covey.controllers.packages.platform import Platform, read_platform
from covey.errors import Failed

from .tool_choice import has_pip_build_isolation
from .wheels import WheelFile, pack_installed, read_wheels
from .workspace import Workspace

UV_GLIBC_MINORS = (*range(40, 30, -1), 28, 17)
"""The versions 2.N of glibc that uv can resolve for, newest first."""


@dataclass(frozen=True)
class Request:
    """What to collect. `target` is a path or a requirement, and `constraints` are lines by name."""

    target: str
    constraints: Mapping[str, str]
    with_libraries: bool


@dataclass(frozen=True)
class Pip:
    """pip collects for this machine only."""

    workspace: Workspace

    async def collect(self, request: Request) -> list[WheelFile]:
        """Return the wheels of a request. Raises ToolFailed or Failed."""
        output = Path(mkdtemp(dir=self.workspace.directory))
        command = [sys.executable, "-P", "-m", "pip", "wheel", f"--wheel-dir={output}", "--no-input"]
        if await run_detached(has_pip_build_isolation, "build"):
            command.append(_constrain_builds(self.workspace, request))
        else:  # pip then installs nothing for a build, and refuses constraints for it.
            command.append("--no-build-isolation")
        command += ["--disable-pip-version-check", "--progress-bar=off", *_list_arguments(self.workspace, request)]
        await self.workspace.run("pip", command)
        return await run_detached(lambda: read_wheels(sorted(output.iterdir())), "wheels")


@dataclass(frozen=True)
class Uv:
    """uv collects for `platform`, with the settings that it finds from `directory`."""

    workspace: Workspace
    program: str
    directory: Path
    platform: Platform

    async def collect(self, request: Request) -> list[WheelFile]:
        """Return the wheels of a request. Raises ToolFailed or Failed."""
        output = Path(mkdtemp(dir=self.workspace.directory))
        command = [self.program, "pip", "install", f"--target={output}", f"--python={sys.executable}"]
        command += ["--no-editable", "--no-compile-bytecode", "--link-mode=copy", *_describe_target(self.platform)]
        # A source in the project's settings would take precedence over the constraint.
        command += [f"--no-sources-package={name}" for name in request.constraints]
        command.append(_constrain_builds(self.workspace, request))
        await self.workspace.run("uv", [*command, *_list_arguments(self.workspace, request)], self.directory)
        return await run_detached(lambda: pack_installed(output), "wheels")


def _constrain_builds(workspace: Workspace, request: Request) -> str:
    """Return the option that keeps a build from looking for covey. It may use any version of covey's libraries."""
    constraints = workspace.write_lines("build-constraints.txt", [request.constraints["covey"]])
    return f"--build-constraint={constraints}"


def _list_arguments(workspace: Workspace, request: Request) -> list[str]:
    """Return the arguments that both tools take."""
    constraints = workspace.write_lines("constraints.txt", list(request.constraints.values()))
    arguments = [f"--constraint={constraints}"]
    if not request.with_libraries:
        arguments.append("--no-deps")
    return [*arguments, "--", request.target]


def _describe_target(platform: Platform) -> list[str]:
    """Return uv's options for a node's platform."""
    options = [f"--python-version={platform.versions['python']}"]
    if platform.tags == read_platform().tags:
        return options
    machine = platform.markers["platform_machine"]
    systems = {tag.rpartition("-")[2] for tag in platform.tags}
    if any(system.startswith("musllinux") for system in systems):
        return [*options, f"--python-platform={machine}-unknown-linux-musl"]
    if machine not in ("x86_64", "aarch64"):
        return [*options, f"--python-platform={machine}-unknown-linux"]
    for minor in UV_GLIBC_MINORS:
        if f"manylinux_2_{minor}_{machine}" in systems:
            return [*options, f"--python-platform={machine}-manylinux_2_{minor}"]
    raise Failed(f"uv cannot resolve for {platform.tags[0]}", "apply the file on one of those nodes")
