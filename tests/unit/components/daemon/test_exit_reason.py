"""The reason that a failing process sends explains its exit."""

import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from covey.components.daemon.process.child import flatten_exceptions, summarize_failure
from covey.components.daemon.process.supervisor import Supervisor
from covey.errors import CoveyError, DiskFailed


def fail(*errors: Exception) -> Callable[[], None]:
    def work() -> None:
        raise errors[0] if len(errors) == 1 else ExceptionGroup("a task group", errors)

    return work


@pytest.fixture
def run_child(tmp_path: Path) -> Callable[[Callable[[], None]], dict[str, Any]]:
    """Return a function that forks a component to run some work, and returns the report of its exit."""

    def fork(work: Callable[[], None]) -> dict[str, Any]:
        config = SimpleNamespace(node=SimpleNamespace(state_dir=tmp_path))
        # The child must not return into pytest.
        supervisor = Supervisor(config, os._exit)
        supervisor._fork("registry", work)
        while supervisor._pids:
            supervisor._run_once()
        assert not supervisor._channels
        # There is no DCM yet, so the report is queued.
        return supervisor._unreported_crashes[0]

    return fork


def test_a_covey_error_becomes_the_exit_reason(run_child: Any) -> None:
    full = DiskFailed("cannot write /x at byte 3", "see to the disk")
    assert run_child(fail(full)) == {
        "exited": "registry",
        "status": 1,
        "reason": "exit code 1: error[registry.disk_failed]: cannot write /x at byte 3 (see to the disk)",
    }


def test_an_unexpected_exception_is_reported_with_its_location(run_child: Any) -> None:
    reason = run_child(fail(ValueError("two\nlines")))["reason"]
    assert reason.startswith("exit code 1: ValueError: two lines (at ") and f"{__file__}:" in reason


def test_a_long_reason_is_truncated_and_an_unencodable_one_is_replaced(run_child: Any) -> None:
    assert len(run_child(fail(ValueError("x" * 100_000)))["reason"]) < 2100
    assert "ValueError: ?" in run_child(fail(ValueError("\udcff")))["reason"]


def test_a_process_without_a_reason_reports_its_exit_code_or_signal(run_child: Any) -> None:
    assert run_child(lambda: os._exit(3))["reason"] == "exit code 3"
    assert run_child(lambda: os.kill(os.getpid(), 9))["reason"] == "killed by SIGKILL"


def test_exception_groups_are_summarized_in_one_line() -> None:
    inner = ExceptionGroup("inner", [CoveyError("one"), CoveyError("one")])
    error = ExceptionGroup("outer", [inner, OSError("two")])
    assert [str(cause) for cause in flatten_exceptions(error)] == ["one", "one", "two"]
    assert summarize_failure(error) == "error[core.error]: one; OSError: two"
