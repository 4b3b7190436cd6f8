"""The file of `covey lab run`: read strictly, and its steps judged."""

from __future__ import annotations

from pathlib import Path

import pytest
from covey.cli.lab.layout import Lab
from covey.cli.lab.scenario import load_scenario, run_scenario
from covey.errors import InvalidFile, LabFailed


def write(folder: Path, steps: str) -> Path:
    path = folder / "s.yaml"
    path.write_text(f"covey: 1\nnodes: 2\nsteps: {steps}\n")
    return path


@pytest.mark.parametrize(
    ("steps", "code"),
    [
        ("[]", "scenario."),
        ("[rm -rf x]", "scenario.command"),
        ("[covey]", "scenario.command"),
        ('["covey get \'x"]', "scenario.command"),
        ("[{do: covey version, on: 3}]", "scenario.node"),
        ("[{do: covey version, whitin: 3s}]", "did you mean 'within'"),
    ],
)
def test_mistakes_are_told_with_their_place(tmp_path: Path, steps: str, code: str) -> None:
    with pytest.raises(InvalidFile, match=r"s\.yaml:3") as told:
        load_scenario(write(tmp_path, steps))
    assert code in str(told.value)


def test_steps_are_judged_by_code_and_text_until_their_time_is_over(tmp_path: Path) -> None:
    lab, said = Lab(tmp_path, 2, 7400), list[str]()
    fine = "[covey version, {do: covey version, shows: covey}, {do: covey registry get /x, on: 2, code: 9}]"
    assert len(run_scenario(lab, load_scenario(write(tmp_path, fine)), said.append)) == len(said) == 3
    for steps, why in (
        ("[{do: covey version, shows: nothing like it, within: 300ms}]", "not found in output"),
        ("[covey version, covey registry get /x]", "step 2, `covey registry get /x`: exit code 9, expected 0"),
    ):
        with pytest.raises(LabFailed, match=why):
            run_scenario(lab, load_scenario(write(tmp_path, steps)), said.append)
