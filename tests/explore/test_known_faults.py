"""`make long-test SUITE=known-faults`: each known fault is a strict expected failure, and no fixed one comes back."""

from functools import cache
from pathlib import Path

import pytest

from explore.known import KNOWN_FAULTS, REPRODUCTIONS
from explore.run import run_isolated
from explore.steps import parse_steps

pytestmark = pytest.mark.long


@cache
def violations_of(name: str, directory: Path) -> dict[str, str]:
    steps, _, site = REPRODUCTIONS[name]
    return {each.kind: each.detail for each in run_isolated(site, parse_steps(steps), directory / name)}


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        pytest.param(
            name,
            kind,
            marks=[pytest.mark.xfail(strict=True, raises=AssertionError, reason=text), pytest.mark.xdist_group(name)],
        )
        for name, reproduction in REPRODUCTIONS.items()
        for kind, text in reproduction.faults.items()
    ],
)
def test_the_promise_holds(name: str, kind: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    assert kind not in violations_of(name, tmp_path_factory.getbasetemp())


@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.xdist_group(name)) for name in REPRODUCTIONS])
def test_the_steps_break_no_other_promise(name: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    violations = violations_of(name, tmp_path_factory.getbasetemp())
    assert {kind: detail for kind, detail in violations.items() if kind not in KNOWN_FAULTS} == {}


def test_an_interruption_without_its_alert_is_noticed(tmp_path: Path) -> None:
    steps = parse_steps(
        "turn_off_condition name=service-recovered\ncrash_unit unit=app\nwait seconds=1\nwait seconds=50"
    )
    violations = run_isolated("inline", steps, tmp_path / "logs", {"interruption-without-alert"})
    assert [violation.kind for violation in violations] == ["interruption-without-alert"]


@pytest.mark.parametrize(
    ("kind", "command", "option", "steps"),
    [
        (
            "success-costs-quorum",
            "node offline",
            "--allow-outage",
            "maintenance_command on=n4 line='node offline n1'\nmaintenance_command on=n4 line='node offline n2'",
        ),
        (
            "success-loses-data",
            "cluster apply",
            "--allow-irreversible",
            "edit_declarations edit=remove-limits undefine=true",
        ),
        ("success-leaves-failure/declaration", "cluster apply", "--no-wait", "fail_reload failing='[\"n1\"]'"),
        ("success-leaves-failure/service", "cluster apply", "--no-wait", "edit_services edit=append-broken"),
        ("changed-while-held", "registry restore", "--no-hold", "restore_directory node=n1"),
    ],
)
def test_an_unsafe_default_is_noticed(kind: str, command: str, option: str, steps: str, tmp_path: Path) -> None:
    planted = parse_steps(f"turn_default_around command='{command}' option={option}\n{steps}")
    assert kind in [violation.kind for violation in run_isolated("inline", planted, tmp_path / "logs", {kind})]
