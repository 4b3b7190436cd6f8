"""`covey lab run`: the scenario file format and its runner."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, model_validator

from ...config.fields.quantities import Duration
from ...config.loading.error_locator import Problem
from ...config.loading.loader import load
from ...errors import LabFailed
from .layout import MAX_NODES, Lab

PAUSE = 0.2
"""Seconds between retries of a step."""

LONGEST = 120.0
"""Timeout in seconds for one command."""


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class Step(_Section):
    """A command and its expected result."""

    do: str = Field(description="The covey command to run. `covey lab` commands apply to the scenario's lab.")
    on: Annotated[int, Field(ge=1, le=MAX_NODES)] = Field(default=1, description="Node to run the command on.")
    code: int = Field(default=0, description="Expected exit code. Default: 0.")
    shows: str = Field(default="", description="String that the output must contain.")
    within: Duration = Field(default=0.0, description="How long to retry until the step passes.")

    @model_validator(mode="before")
    @classmethod
    def _a_command_alone(cls, written: Any) -> Any:
        return {"do": written} if isinstance(written, str) else written


class Scenario(_Section):
    """A scenario file."""

    covey: Literal[1] = Field(description="Version of this format.")
    nodes: Annotated[int, Field(ge=1, le=MAX_NODES)] = Field(default=3, description="Number of nodes.")
    servers: int | None = Field(default=None, description="Number of registry servers. Default: as in `covey lab up`.")
    isolation: Literal["process", "inline"] = Field(default="inline", description="Isolation mode of the nodes.")
    steps: Annotated[tuple[Step, ...], Field(min_length=1)] = Field(
        description="Commands to run in order, optionally with expected results."
    )


def load_scenario(path: str | os.PathLike[str]) -> Scenario:
    """Load a scenario; raises InvalidFile with all findings."""
    return load(path, Scenario, env={}, prefix="scenario.", check=_check)


def play(lab: Lab, scenario: Scenario, report: Callable[[str], None]) -> list[dict[str, Any]]:
    """Run the steps and return `{do, seconds}` for each; raises LabFailed at the first failure."""
    done = []
    for number, step in enumerate(scenario.steps, 1):
        began = time.monotonic()
        while wrong := _wrong(lab, step):
            if time.monotonic() - began >= step.within:
                raise LabFailed(f"step {number}, `{step.do}`: {wrong}", f"node logs are in {lab.folder}")
            time.sleep(PAUSE)
        seconds = round(time.monotonic() - began, 3)
        done.append({"do": step.do, "seconds": seconds})
        report(f"{seconds:5.1f} s  {step.do}")
    return done


def _wrong(lab: Lab, step: Step) -> str:
    """Run a step once; return the failure message, or an empty string on success."""
    words = shlex.split(step.do)[1:]
    if words[:1] == ["lab"]:
        words += ["--dir", str(lab.folder)]
    environment = {**os.environ, "COVEY_STATE": str(lab.node(str(step.on)).state)}
    command = [sys.executable, "-P", "-m", "covey.cli", *words]
    try:
        ended = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=LONGEST, check=False, cwd=Path.cwd()
        )
    except subprocess.TimeoutExpired:
        return f"timed out after {LONGEST:g} s"
    said = (ended.stdout + ended.stderr).strip()
    if ended.returncode != step.code:
        return f"exit code {ended.returncode}, expected {step.code}:\n{said}"
    return f"{step.shows!r} not found in output:\n{said}" if step.shows not in said else ""


def _check(data: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
    steps, nodes = (data.get("steps"), data.get("nodes", 3)) if isinstance(data, Mapping) else (None, 3)
    for position, written in enumerate(steps if isinstance(steps, list) else ()):
        at = ("steps", position) if isinstance(written, str) else ("steps", position, "do")
        command = written if isinstance(written, str) else written.get("do") if isinstance(written, Mapping) else None
        if isinstance(command, str):
            try:
                words = shlex.split(command)
            except ValueError as why:
                yield Problem(at, "scenario.command", f"invalid command: {why}", "close the quotes")
                continue
            if words[:1] != ["covey"] or len(words) < 2:
                yield Problem(at, "scenario.command", "expected a covey command", "for example: covey lab kill 1")
        on = written.get("on") if isinstance(written, Mapping) else None
        if isinstance(on, int) and isinstance(nodes, int) and on > nodes:
            yield Problem(("steps", position, "on"), "scenario.node", f"there is no node {on}: the lab has {nodes}")
