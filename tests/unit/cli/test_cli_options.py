"""Global options: their position, their precedence and the syntax of durations."""

import json
from pathlib import Path

import pytest
from covey.config.state_location import default_state_dir
from support.liveness.results import liveness_status

COMMAND_LINES = [
    ["-o", "json", "--state", "S", "liveness", "status"],
    ["liveness", "-o", "json", "--state", "S", "status"],
    ["liveness", "status", "-o", "json", "--state", "S"],
    ["--output=json", "liveness", "status", "--state=S"],
    ["-ojson", "liveness", "--state", "S", "status"],
]
VIEW = liveness_status()


@pytest.mark.parametrize("words", COMMAND_LINES)
def test_global_options_are_accepted_in_any_position(words: list[str], covey, bus) -> None:
    bus.responses["liveness", "status"] = VIEW
    result = covey(*words)
    assert result.exit_code == 0, result.stderr
    assert json.loads(result.stdout)["data"] == VIEW
    assert bus.state == Path("S")


def test_innermost_option_wins(covey, bus) -> None:
    bus.responses["liveness", "status"] = VIEW
    covey("--state", "outer", "liveness", "--state", "middle", "status", "--state", "inner")
    assert bus.state == Path("inner")
    covey("--state", "outer", "liveness", "status", env={"COVEY_STATE": "environment"})
    assert bus.state == Path("outer")


def test_state_directory_comes_from_environment_or_default(covey, bus) -> None:
    bus.responses["liveness", "status"] = VIEW
    covey("liveness", "status", env={"COVEY_STATE": "/some/where"})
    assert bus.state == Path("/some/where")
    covey("liveness", "status")
    assert bus.state == Path(default_state_dir()).expanduser()


@pytest.mark.parametrize(("typed", "seconds"), [("500ms", 0.5), ("3s", 3), ("1.5m", 90), ("1h", 3600)])
def test_timeout_accepts_units(typed: str, seconds: float, covey, bus) -> None:
    bus.responses["liveness", "status"] = VIEW
    assert covey("liveness", "status", "--timeout", typed).exit_code == 0
    assert bus.options[-1]["timeout"] == pytest.approx(seconds, abs=0.2)


@pytest.mark.parametrize(
    ("typed", "message"),
    [
        ("10", "use 10s"),
        ("soon", "not a duration"),
        ("5 moons", "not a duration"),
        ("9" * 300 + "s", "…' is not a duration"),
    ],
)
def test_invalid_timeout_is_rejected(typed: str, message: str, covey) -> None:
    result = covey("liveness", "status", "--timeout", typed)
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.parametrize("named", ["lab", "cluster-1"])
def test_cluster_option_accepts_name_or_id(named: str, covey, bus) -> None:
    bus.responses["liveness", "status"] = VIEW
    assert covey("liveness", "status", "--cluster", named).exit_code == 0
    assert bus.options[-1]["cluster"] == "cluster-1"


def test_wrong_cluster_is_refused_before_any_request(covey, bus) -> None:
    result = covey("liveness", "status", "--cluster", "other", "-o", "json")
    assert result.exit_code == 5
    assert json.loads(result.stdout)["error"]["code"] == "registry.wrong_cluster"
    assert bus.calls == []
