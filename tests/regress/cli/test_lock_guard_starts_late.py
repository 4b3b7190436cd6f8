"""The guard of `covey lock` heeds the renewals that were sent while it was starting."""

import socket
import subprocess
import sys

import pytest
from covey.cli.locks import guard


@pytest.mark.parametrize(
    ("waiting", "outcome"),
    [
        ("deadline {past}\ndeadline {future}\n", "exited 42"),
        ("", "expired 0"),
        ("deadline {past}\n", "expired 0"),
        ("deadline {future}", "expired 0"),
        ("deadline {future}\nstop 0\n", "expired 0"),
    ],
    ids=["renewed", "not renewed", "renewed too late", "incomplete line", "lost"],
)
def test_a_command_runs_after_its_first_deadline_only_if_the_lock_was_renewed(waiting: str, outcome: str) -> None:
    past = guard.now() - 1
    ours, theirs = socket.socketpair()
    with ours, ours.makefile() as reports:
        ours.sendall(waiting.format(past=past, future=past + 600).encode())
        with theirs:
            arguments = [str(theirs.fileno()), "1", repr(past), "sh", "-c", "exit 42"]
            subprocess.run([sys.executable, "-IS", guard.__file__, *arguments], pass_fds=[theirs.fileno()], check=True)
        report = reports.readline()
        if outcome.startswith("exited"):
            assert report.startswith("started ")
            report = reports.readline()
    assert report == f"{outcome}\n"
