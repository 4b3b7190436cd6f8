"""Text scenarios: commands, a line of dashes, and their expected output.

The first line of a file names its stage: `stage: liveness` is the class `Stage` in `tests/support/liveness/stage.py`.
Each file starts with a new stage. Outside the expected output, a line that starts with `#` is a comment. After an
intended change of behaviour, run pytest with `--rewrite` and review the diff.
"""

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Protocol

import pytest

SCENARIOS = sorted(Path(__file__).parent.glob("*.txt"))


class Stage(Protocol):
    """Executes one command at a time and returns its output."""

    def do(self, command: str) -> list[str]: ...


def run_scenario(text: str) -> Iterator[str]:
    """Yield the lines of a scenario, with the actual output in place of the expected."""
    first, *lines = text.splitlines()
    name = first.removeprefix("stage:").strip()
    assert first.startswith("stage:"), "the first line names the stage, like 'stage: liveness'"
    stage: Stage = import_module(f"support.{name}.stage").Stage()
    yield first
    commands: list[str] = []
    in_output = False
    for line in lines:
        if not line.strip():
            in_output = False
            yield line
        elif in_output:
            continue  # Skip the expected output; the actual output was yielded already.
        elif line.startswith("#"):
            yield line
        elif set(line.strip()) == {"-"}:
            yield line
            for command in commands:
                yield from stage.do(command)
            commands, in_output = [], True
        else:
            commands.append(line.strip())
            yield line
    assert not commands, f"{commands} is never executed: a line of dashes is missing"


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_a_scenario_produces_its_expected_output(path: Path, request: pytest.FixtureRequest) -> None:
    expected = path.read_text()
    actual = "\n".join(run_scenario(expected)) + "\n"
    if request.config.getoption("--rewrite"):
        path.write_text(actual)
    else:
        assert actual == expected, f"{path.name}: the output differs; --rewrite updates the file"


def test_scenarios_are_found() -> None:
    assert SCENARIOS


def test_unexpected_output_is_detected() -> None:
    text = SCENARIOS[0].read_text()
    command = next(i for i, line in enumerate(text.splitlines()) if line.strip() == "----")
    lines = text.splitlines()
    lines.insert(command + 1, "something else")
    assert "something else" not in list(run_scenario("\n".join(lines)))
