"""`covey lab run`: the scenario file format and its runner."""

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from covey.bus.polling import Poll
from covey.config.fields.quantities import Duration
from covey.config.fields.strict_model import StrictModel
from covey.config.loading.findings import Problem
from covey.config.loading.loader import load
from covey.errors import LabFailed
from pydantic import Field, model_validator

from .layout import MAX_NODES, Lab

RETRY_INTERVAL_SECONDS = 0.2
"""Seconds between retries of a step."""

COMMAND_TIMEOUT_SECONDS = 120.0
"""Timeout in seconds for one command."""


class Step(StrictModel):
    """A command and its expected result."""

    do: str = Field(description="The covey command to run. `covey lab` commands apply to the scenario's lab.")
    on: Annotated[int, Field(ge=1, le=MAX_NODES)] = Field(default=1, description="Node to run the command on.")
    code: int = Field(default=0, description="Expected exit code. Default: 0.")
    shows: str = Field(default="", description="String that the output must contain.")
    within: Duration = Field(default=0.0, description="How long to retry until the step passes.")

    @model_validator(mode="before")
    @classmethod
    def _accept_bare_command(cls, entry: Any) -> Any:
        return {"do": entry} if isinstance(entry, str) else entry


class Scenario(StrictModel):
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
    return load(path, Scenario, env={}, prefix="scenario.", check=_check_steps)


def run_scenario(lab: Lab, scenario: Scenario, report: Callable[[str], None]) -> list[dict[str, Any]]:
    """Run the steps and return `{do, seconds}` for each; raises LabFailed at the first failure."""
    results = []
    for number, step in enumerate(scenario.steps, 1):
        start = time.monotonic()
        for _ in Poll(RETRY_INTERVAL_SECONDS, timeout=step.within):
            if not (failure := _try_step(lab, step)):
                break
        else:
            raise LabFailed(f"step {number}, `{step.do}`: {failure}", f"node logs are in {lab.directory}")
        seconds = round(time.monotonic() - start, 3)
        results.append({"do": step.do, "seconds": seconds})
        report(f"{seconds:5.1f} s  {step.do}")
    return results


def _try_step(lab: Lab, step: Step) -> str:
    """Run a step once; return the failure message, or an empty string on success."""
    words = shlex.split(step.do)[1:]
    if words[:1] == ["lab"]:
        words += ["--dir", str(lab.directory)]
    environment = {**os.environ, "COVEY_STATE": str(lab.node(str(step.on)).state)}
    command = [sys.executable, "-P", "-m", "covey.cli", *words]
    try:
        completed = subprocess.run(
            command,
            env=environment,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
            cwd=Path.cwd(),
        )
    except subprocess.TimeoutExpired:
        return f"timed out after {COMMAND_TIMEOUT_SECONDS:g} s"
    output = (completed.stdout + completed.stderr).strip()
    if completed.returncode != step.code:
        return f"exit code {completed.returncode}, expected {step.code}:\n{output}"
    return f"{step.shows!r} not found in output:\n{output}" if step.shows not in output else ""


def _check_steps(data: Any, _: Mapping[str, Any]) -> Iterator[Problem]:
    steps, nodes = (data.get("steps"), data.get("nodes", 3)) if isinstance(data, Mapping) else (None, 3)
    for index, entry in enumerate(steps if isinstance(steps, list) else ()):
        path = ("steps", index) if isinstance(entry, str) else ("steps", index, "do")
        command = entry if isinstance(entry, str) else entry.get("do") if isinstance(entry, Mapping) else None
        if isinstance(command, str):
            try:
                words = shlex.split(command)
            except ValueError as error:
                yield Problem(path, "scenario.command", f"invalid command: {error}", "close the quotes")
                continue
            if words[:1] != ["covey"] or len(words) < 2:
                yield Problem(path, "scenario.command", "expected a covey command", "for example: covey lab kill 1")
        on = entry.get("on") if isinstance(entry, Mapping) else None
        if isinstance(on, int) and isinstance(nodes, int) and on > nodes:
            yield Problem(("steps", index, "on"), "scenario.node", f"there is no node {on}: the lab has {nodes}")
