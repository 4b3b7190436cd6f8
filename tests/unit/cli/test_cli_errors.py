"""A failed command prints a code, a message and a hint, sets the exit code, and shows no traceback."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from covey import errors
from covey.bus.messages import NodeInfo
from covey.bus.rpc.local_endpoint import find_endpoint
from covey.cli.diagnostics.explain import _first_sentence
from support.status import cluster_status


@pytest.mark.parametrize(
    "error",
    [
        errors.ReadOnly("writes are closed", "wait"),
        errors.NotFound("no such thing"),
        errors.Denied("not yours"),
        errors.Timeout("too late"),
        errors.IdentityClone("two of you"),
        errors.NoDaemon("nobody there"),
        errors.InvalidFile("bad file"),
        errors.NotImplementedYet("later"),
    ],
)
def test_errors_keep_their_code_and_exit_code(error: errors.CoveyError, covey, bus) -> None:
    bus.responses["registry", "status"] = error
    text = covey("registry", "status")
    assert text.exit_code == error.exit_code
    assert text.stdout == ""
    assert text.stderr.startswith(f"error[{error.code}]: {error.message}")
    assert ("hint: wait" in text.stderr) is bool(error.hint)

    json_result = covey("registry", "status", "-o", "json")
    assert json_result.exit_code == error.exit_code
    assert json_result.stderr == ""
    assert json.loads(json_result.stdout) == {
        "schema": "covey/error/1",
        "error": {"code": error.code, "message": error.message, "hint": error.hint},
    }


def test_usage_errors_are_json_too(covey) -> None:
    for words in (["-o", "json", "nod"], ["registry", "get", "-o", "json"], ["tap", "--kind", "x", "--output=json"]):
        result = covey(*words)
        assert result.exit_code == 2
        assert json.loads(result.stdout)["error"]["code"] == "core.usage"


def test_mistyped_command_gets_a_suggestion(covey) -> None:
    assert "Did you mean registry?" in covey("regisry").stderr
    assert "Did you mean status" in covey("cluster", "statsu").stderr


def test_missing_command_prints_help(covey) -> None:
    for words in ([], ["registry"], ["network"]):
        result = covey(*words)
        assert (result.exit_code, result.stdout) == (2, "")
        assert result.stderr.startswith("Usage: covey")
        assert "error[" not in result.stderr
    assert json.loads(covey("registry", "-o", "json").stdout)["error"]["message"] == "Missing command."


def test_version_option_prints_the_version(covey) -> None:
    for option in ("--version", "-V"):
        result = covey(option)
        assert (result.exit_code, result.stdout.split()[0]) == (0, "covey")


def test_a_value_that_looks_like_an_option_is_explained(covey) -> None:
    assert "put `--` before" in covey("registry", "put", "/app/x", "-5").stderr
    assert "put `--` before" not in covey("registry", "put", "/app/x", "--nope").stderr


def test_os_error_names_the_file_and_omits_errno(covey, bus) -> None:
    bus.responses["registry", "status"] = lambda: (_ for _ in ()).throw(
        FileNotFoundError(2, "No such file", "/nowhere")
    )
    assert covey("registry", "status").stderr == "error[core.error]: /nowhere: No such file\n"


@pytest.mark.slow
def test_characters_that_the_terminal_cannot_show_are_escaped() -> None:
    def run(*words: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-P", "-m", "covey.cli", "explain", "gr\u00fcn\u2190", *words]
        environment = {**os.environ, "PYTHONUTF8": "1", "PYTHONIOENCODING": "ascii"}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    text = run()
    assert (text.returncode, "gr\\xfcn\\u2190" in text.stderr) == (4, True), text.stderr
    json_output = run("-o", "json").stdout
    assert json_output.isascii()
    assert "gr\u00fcn\u2190" in json.loads(json_output)["error"]["message"]


def test_code_list_shows_complete_first_sentences(covey) -> None:
    lines = covey("explain").stdout.splitlines()
    [summary] = [line for line in lines if line.startswith("dcm.token_needed ")]
    assert summary.endswith("defining a node requires a join token")
    assert _first_sentence("It spans\ntwo lines. Another follows.") == "It spans two lines"
    assert not [line for line in lines if line.endswith(".")]


def test_missing_daemon_exits_with_9(covey, tmp_path) -> None:
    result = covey("--state", str(tmp_path), "node", "ls")
    assert result.exit_code == 9
    assert "error[bus.no_daemon]" in result.stderr
    assert str(tmp_path) in result.stderr
    assert covey("--state", str(tmp_path), "tap").exit_code == 9
    assert covey("--state", str(tmp_path), "cluster", "wait-for", "online").exit_code == 9


def test_internal_error_shows_no_traceback(covey, bus) -> None:
    bus.responses["liveness", "status"] = lambda: 1 / 0
    result = covey("liveness", "status")
    assert result.exit_code == 1
    assert "error[core.internal]" in result.stderr
    assert "log" in result.stderr
    assert "Traceback" not in result.output


def test_internal_error_shows_traceback_with_covey_debug(covey, bus) -> None:
    bus.responses["liveness", "status"] = lambda: 1 / 0
    assert "Traceback" in covey("liveness", "status", env={"COVEY_DEBUG": "1"}).stderr


@pytest.mark.parametrize(("raised", "code"), [(KeyboardInterrupt(), 130), (BrokenPipeError(), 141)])
def test_interrupts_are_quiet(raised: BaseException, code: int, covey, bus) -> None:
    def fail(**arguments: object) -> None:
        raise raised

    bus.responses["registry", "status"] = fail
    result = covey("registry", "status")
    assert (result.exit_code, result.output) == (code, "")


@pytest.mark.slow
def test_closed_pipe_exits_quietly() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    command = [sys.executable, "-P", "-m", "covey.cli", "explain"]
    with os.fdopen(writing, "wb") as pipe:
        run = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, text=True, check=False)
    assert (run.returncode, run.stderr) == (141, "")


def test_every_error_class_has_a_docstring_and_an_exit_code() -> None:
    for code, error_class in errors.by_code.items():
        assert error_class.exit_code in errors.EXIT_CODES, code
        assert error_class.__doc__, code


def test_service_stopped_on_offline_node_is_reported_as_not_online(covey, bus) -> None:
    bus.responses |= {("registry", "get"): errors.NoService("none"), ("nosuch", "ping"): errors.NoService("none")}
    result = covey("registry", "get", "/app/a")
    assert (result.exit_code, "error[dcm.not_online]" in result.stderr) == (5, True)
    assert covey("ping", "nosuch").exit_code == 4


def test_a_starting_registry_is_not_reported_as_not_found_when_the_dcm_relays_the_error(covey, bus) -> None:
    bus.responses["dcm", "registry_quota"] = errors.NoService("no service 'registry' on node n3", service="registry")
    result = covey("registry", "quota", "1GiB")
    assert result.exit_code == 5
    assert "error[dcm.not_online]: no service 'registry' on node n3: the node is offline or still" in result.stderr


def test_a_command_warns_and_proceeds_if_it_cannot_learn_whether_a_fencing_waits(covey, bus) -> None:
    bus.responses["dcm", "cluster_status"] = cluster_status()
    bus.responses["registry", "ls"] = errors.Timeout("no response")
    bus.responses["failover", "unstandby"] = []
    result = covey("failover", "unstandby", "n2")
    assert result.exit_code == 0
    assert "it is unknown whether a fencing waits: no response" in result.stderr


def test_node_without_cluster_suggests_cluster_define(covey, bus) -> None:
    bus.node = NodeInfo()
    bus.responses["registry", "status"] = errors.NoService("none")
    result = covey("registry", "status")
    assert (result.exit_code, "covey cluster define NAME" in result.stderr) == (5, True)
    bus.responses["dcm", "cluster_status"] = cluster_status(quorate=False, node_state="undefined")
    result = covey("cluster", "status")
    assert (result.exit_code, "covey cluster define NAME" in result.stderr) == (3, True)
    assert "may be stale" not in result.stderr


def test_subcommand_without_group_suggests_the_full_command(covey) -> None:
    result = covey("wait-for", "online")
    assert (result.exit_code, "`covey cluster wait-for`" in result.stderr) == (2, True)
    result = covey("status")
    assert (result.exit_code, "`covey cluster status`" in result.stderr) == (2, True)


def test_parent_of_state_directory_suggests_the_child(tmp_path: Path) -> None:
    socket = tmp_path / "n1" / "run" / "bus.sock"
    socket.parent.mkdir(parents=True)
    socket.touch()
    with pytest.raises(errors.NoDaemon) as raised:
        find_endpoint(tmp_path)
    assert f"--state {tmp_path}/n1" in (raised.value.hint or "")
    with pytest.raises(errors.NoDaemon) as raised:
        find_endpoint(tmp_path / "n1")
    assert "covey node start" in (raised.value.hint or "")


def test_late_discovery_exits_with_timeout(covey, bus) -> None:
    bus.responses["resources", "refresh"] = [{"name": "disk", "state": "late", "reason": "not in time"}]
    assert covey("resource", "refresh").exit_code == 7


def test_duration_is_rejected_as_line_count(covey) -> None:
    result = covey("log", "show", "--last", "5m")
    assert (result.exit_code, "a number of lines such as 50, got '5m'" in result.stderr) == (2, True)


@pytest.mark.parametrize("may_have_run", [False, True])
def test_a_failed_call_says_whether_the_method_may_have_run(may_have_run: bool, covey, bus) -> None:
    bus.responses["shop", "order"] = errors.from_wire("bus.overloaded", "full", may_have_run=may_have_run)
    error = json.loads(covey("call", "shop", "order", "-o", "json").stdout)["error"]
    assert (error["call"], error["may_have_run"]) == ("shop.order", may_have_run)
