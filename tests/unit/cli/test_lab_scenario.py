"""`covey lab run` validates its scenario file and checks the outcome of each step."""

from pathlib import Path

import pytest
from covey.cli.lab.layout import Lab
from covey.cli.lab.scenario import load_scenario, run_scenario
from covey.errors import InvalidFile, LabFailed


def write_scenario(directory: Path, steps: str) -> Path:
    path = directory / "s.yaml"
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
def test_errors_are_reported_with_their_position(tmp_path: Path, steps: str, code: str) -> None:
    with pytest.raises(InvalidFile, match=r"s\.yaml:3") as raised:
        load_scenario(write_scenario(tmp_path, steps))
    assert code in str(raised.value)


@pytest.mark.slow
def test_steps_are_checked_by_exit_code_and_output_until_their_deadline(tmp_path: Path) -> None:
    lab, reports = Lab(tmp_path, 2, 7400), list[str]()
    passing = "[covey version, {do: covey version, shows: covey}, {do: covey registry get /x, on: 2, code: 9}]"
    assert len(run_scenario(lab, load_scenario(write_scenario(tmp_path, passing)), reports.append)) == len(reports) == 3
    for steps, message in (
        ("[{do: covey version, shows: nothing like it, within: 300ms}]", "not found in output"),
        ("[covey version, covey registry get /x]", "step 2, `covey registry get /x`: exit code 9, expected 0"),
    ):
        with pytest.raises(LabFailed, match=message):
            run_scenario(lab, load_scenario(write_scenario(tmp_path, steps)), reports.append)
