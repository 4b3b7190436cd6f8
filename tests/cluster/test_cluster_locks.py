"""`covey lock`, `covey lease` and the election example on real daemons, with stopped and killed processes."""

import os
import pty
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pytest
from covey.testing import PATIENCE, Cluster, Node
from support.waiting import block_until

pytestmark = pytest.mark.cluster

ELECTION = str(Path(__file__).resolve().parents[2] / "examples" / "leader_election.py")
LOCK = ("-m", "covey.cli", "lock")
IGNORES_SIGTERM = ("--", "sh", "-c", "trap '' TERM; sleep 600 & echo $$ $COVEY_FENCING_TOKEN; wait")
"""A command that prints its process group and fencing token. Only SIGKILL ends it and its child."""

SHORT_TTL_SECONDS = 6
"""The shortest time to live with which a holder survives a stall of 3 s."""

Start = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def start() -> Iterator[Start]:
    """`start(node, *argv)` runs Python with the node's environment until the test ends."""
    with ExitStack() as stack:

        def run(node: Node, *argv: str) -> subprocess.Popen[str]:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            process = subprocess.Popen([sys.executable, *argv], env=node.environment, text=True, **pipes)  # type: ignore[call-overload]
            stack.enter_context(process)
            stack.callback(process.kill)
            return process  # type: ignore[no-any-return]

        yield run


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


def read_group_and_token(holder: subprocess.Popen[str]) -> list[str]:
    line = read_line(holder)
    assert line, holder.communicate(timeout=PATIENCE)[1]
    return line.split()


def check_successor(node: Node, name: str, group: str, token: str) -> None:
    """Acquire the lock, and check from under it that the process group is gone and the token has increased."""
    script = f"! kill -0 -{group} 2>/dev/null && test $COVEY_FENCING_TOKEN -gt {token}"
    assert node.covey("lock", name, "--", "sh", "-c", script).code == 0


def test_the_exit_code_is_returned_and_leftover_processes_are_ended(shared: Cluster) -> None:
    node = shared[2]
    result = node.covey("lock", "codes", "--", "sh", "-c", "sleep 600 & echo $$ $COVEY_FENCING_TOKEN; exit 42")
    assert result.code == 42
    check_successor(shared[1], "codes", *result.out.split())
    missing = node.covey("lock", "codes", "--", "/nonexistent/program")
    assert missing.code == 127 and "cannot run" in missing.err
    assert node.covey("lock", "codes", "--ttl", "100ms", "--", "true").code == 2
    assert node.covey("lock", "codes", "--grace", "9s", "--", "true").code == 2
    assert node.covey("registry", "locks", "codes", "-o", "json").data == []


@pytest.mark.smoke
def test_signals_are_forwarded_and_contenders_are_refused(shared: Cluster, start: Start) -> None:
    holder = start(
        shared[1], *LOCK, "busy", "--ttl", "5m", "--", "sh", "-c", "echo $COVEY_FENCING_TOKEN; exec sleep 600"
    )
    token = int(read_line(holder))
    [listed] = shared[2].covey("registry", "locks", "busy", "-o", "json").data
    assert (listed["token"], listed["node"], listed["pid"]) == (token, "n1", holder.pid)
    refused = shared[2].covey("lock", "busy", "--no-wait", "--", "echo", "ran")
    assert (refused.code, refused.out) == (5, "") and f"process {holder.pid} on node n1" in refused.err
    assert shared[2].covey("lock", "busy", "--timeout", "100ms", "--", "true").code == 7
    holder.send_signal(signal.SIGTERM)
    assert holder.wait(PATIENCE) == 128 + signal.SIGTERM
    assert shared[2].covey("registry", "locks", "busy", "-o", "json").data == []


CRON_OPTIONS = ("--no-wait", "--conflict-exit-code", "0", "--hold", "10m")


def test_hold_keeps_the_lock_after_the_command_so_that_other_nodes_skip_the_job(shared: Cluster, start: Start) -> None:
    holder = start(shared[1], *LOCK, "cron", "--ttl", "5m", *CRON_OPTIONS, "sh", "-c", "echo ran; exit 3")
    assert read_line(holder) == "ran"
    block_until(lambda: not psutil.Process(holder.pid).children(), "the command to end")
    holder.send_signal(signal.SIGUSR1)
    skipped = shared[2].covey("lock", "cron", *CRON_OPTIONS, "echo", "ran")
    assert (skipped.code, skipped.out, skipped.err) == (0, "", "")
    timed_out = shared[2].covey("lock", "cron", "--timeout", "100ms", "--conflict-exit-code", "75", "ls", "-o", "json")
    assert (timed_out.code, timed_out.out) == (75, "") and "is held by" in timed_out.err
    holder.send_signal(signal.SIGTERM)
    assert holder.wait(PATIENCE) == 3
    assert shared[2].covey("registry", "locks", "cron", "-o", "json").data == []


def test_hold_ends_after_its_time_or_when_the_command_cannot_start(shared: Cluster) -> None:
    started_at = time.monotonic()
    assert shared[1].covey("lock", "short-hold", "--hold", "2s", "true").code == 0
    assert time.monotonic() - started_at >= 2
    assert shared[1].covey("lock", "short-hold", *CRON_OPTIONS, "/nonexistent/program").code == 127
    assert shared[1].covey("registry", "locks", "short-hold", "-o", "json").data == []


def test_losing_the_lock_during_the_hold_warns_and_keeps_the_exit_code(shared: Cluster, start: Start) -> None:
    holder = start(shared[1], *LOCK, "lost-hold", "--ttl", "5m", *CRON_OPTIONS, "echo", "ran")
    assert read_line(holder) == "ran"
    block_until(lambda: not psutil.Process(holder.pid).children(), "the command to end")
    [held] = shared[2].covey("registry", "locks", "lost-hold", "-o", "json").data
    shared[2].call("registry", "lease_revoke", lease=held["lease"])
    assert "before --hold was over" in holder.communicate(timeout=PATIENCE)[1]
    assert holder.returncode == 0


RUN_AS_NOBODY_PROGRAM = """
import contextlib, os, sys
from covey.cli.root import root
with contextlib.suppress(SystemExit):  # This imports the modules, which the other user may be unable to read.
    root.main(["lock", "warm-up", "true"])
os.setgroups([]), os.setgid(65534), os.setuid(65534)
root.main(sys.argv[1:])
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")
def test_the_cron_line_fails_for_a_user_without_a_role(shared: Cluster, start: Start) -> None:
    shared.folder.chmod(0o711)
    denied = start(shared[1], "-c", RUN_AS_NOBODY_PROGRAM, "lock", "denied", *CRON_OPTIONS, "echo", "ran")
    output, errors = denied.communicate(timeout=PATIENCE)
    assert (denied.returncode, output) == (5, "") and "bus.denied" in errors


@pytest.mark.parametrize("fault", ["kill", "stop", "kill the guard"])
def test_the_command_ends_before_the_next_holder_starts(shared: Cluster, start: Start, fault: str) -> None:
    holder = start(shared[2], *LOCK, fault, "--ttl", f"{SHORT_TTL_SECONDS}s", *IGNORES_SIGTERM)
    group, token = read_group_and_token(holder)
    if fault == "kill the guard":
        [guard] = psutil.Process(holder.pid).children()
        members = guard.children(recursive=True)
        guard.kill()
        assert holder.wait(PATIENCE) == 6
        for member in members:  # They are orphans, which init may be slow to reap.
            with suppress(psutil.NoSuchProcess):
                while member.status() != psutil.STATUS_ZOMBIE:
                    with suppress(psutil.TimeoutExpired):
                        member.wait(0.05)
        return
    holder.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
    check_successor(shared[3], fault, group, token)
    holder.send_signal(signal.SIGCONT)
    assert holder.wait(PATIENCE) == (-signal.SIGKILL if fault == "kill" else 6)


BLOCKING_CLIENT_PROGRAM = f"""
import time, covey
with covey.connect_sync() as bus:
    try:
        with bus.lock("sync", ttl={SHORT_TTL_SECONDS}):
            print("held", flush=True)
            time.sleep(600)
    except covey.LockLost:
        print("lost", flush=True)
"""


def test_holders_lose_the_lock_while_their_daemon_hangs(reusable: Callable[[int, str], Cluster], start: Start) -> None:
    cluster = reusable(2, "inline")
    blocking = start(cluster[2], "-c", BLOCKING_CLIENT_PROGRAM)
    holder = start(cluster[2], *LOCK, "hang", "--ttl", f"{SHORT_TTL_SECONDS}s", *IGNORES_SIGTERM)
    group, token = read_group_and_token(holder)
    assert read_line(blocking) == "held"
    os.kill(cluster[2].pid, signal.SIGSTOP)
    try:
        check_successor(cluster[1], "hang", group, token)
        assert holder.wait(PATIENCE) == 6 and "registry.lock_lost" in holder.communicate()[1]
        assert read_line(blocking) == "lost"
    finally:
        os.kill(cluster[2].pid, signal.SIGCONT)
    cluster.wait_online()


def test_the_command_can_read_the_terminal(shared: Cluster) -> None:
    terminal, child_terminal = pty.openpty()
    argv = ["setsid", "--ctty", "--wait", sys.executable, *LOCK, "tty", "--", "sh", "-c", 'read code; exit "$code"']
    with subprocess.Popen(argv, env=shared[1].environment, stdin=child_terminal) as process:
        try:
            os.write(terminal, b"17\n")
            assert process.wait(PATIENCE) == 17
        finally:
            process.kill()
            os.close(terminal)
            os.close(child_terminal)


def test_lease_commands_manage_keys_that_an_export_omits(shared: Cluster) -> None:
    covey = shared[2].covey
    lease = covey("lease", "grant", "10m", "-o", "json").data["lease"]
    assert covey("registry", "put", "/app/leased/a", "1", "--lease", lease).code == 0
    implicit_lease = covey("registry", "put", "/app/leased/b", "2", "--ttl", "10m", "-o", "json").data["lease"]
    shared[2].call("registry", "put", key="/app/leased/c", value=3)
    assert covey("registry", "export", "--prefix", "/app/leased/", "-o", "json").data["keys"] == {"/app/leased/c": 3}
    assert covey("lease", "renew", lease, "-o", "json").data == {"lease": lease, "ttl": 600}
    assert covey("lease", "show", lease, "-o", "json").data["keys"] == ["/app/leased/a"]
    assert {lease, implicit_lease} <= {row["lease"] for row in covey("lease", "ls", "-o", "json").data}
    assert covey("lease", "revoke", lease, "-o", "json").code == 0
    assert covey("registry", "get", "/app/leased/a").code == covey("lease", "renew", lease).code == 4


def test_the_election_example_hands_over_on_exit_and_on_revocation(shared: Cluster, start: Start) -> None:
    first = start(shared[1], "-W", "error", ELECTION, "test.leader")
    assert read_line(first) == "I lead"
    second = start(shared[2], "-W", "error", ELECTION, "test.leader")
    assert read_line(second) == f"leader is {first.pid}@n1"
    first.send_signal(signal.SIGINT)
    assert re.fullmatch(r"stopped leading \(token \d+\)", read_line(first)) and first.wait(PATIENCE) == 0
    assert read_line(second) == "I lead"
    [held] = shared[3].call("registry", "ls", prefix="/app/locks/test.leader/")["items"]
    shared[3].call("registry", "lease_revoke", lease=held["lease"])
    assert (read_line(second), read_line(second)) == (f"stopped leading (token {held['mod_revision']})", "I lead")
