"""Starts child processes in each usual way, and ends them with SIGTERM."""

import multiprocessing
import os
import signal
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor

LIFETIME_SECONDS = 20
"""A child that survives its signal exits with 0 after this time."""

ALL_TERMINATED = [-signal.SIGTERM] * 3


def terminate_children() -> list[int]:
    """Return the exit code of each child. The first ones get the signal at once, when they may not have run yet."""
    context = multiprocessing.get_context("fork")
    process = context.Process(target=time.sleep, args=(LIFETIME_SECONDS,))
    process.start()
    process.terminate()
    process.join()

    pid = os.fork()
    if not pid:
        time.sleep(LIFETIME_SECONDS)
        os._exit(0)
    os.kill(pid, signal.SIGTERM)
    forked = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

    command = subprocess.Popen(["sleep", str(LIFETIME_SECONDS)], preexec_fn=os.setsid)  # noqa: PLW1509
    command.terminate()

    with context.Pool(1) as pool:
        assert pool.apply(signal.getsignal, (signal.SIGTERM,)) is signal.SIG_DFL
    with ProcessPoolExecutor(1, context) as executor:
        assert executor.submit(signal.getsignal, signal.SIGINT).result() is signal.default_int_handler
        assert not executor.submit(signal.pthread_sigmask, signal.SIG_BLOCK, ()).result()
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, ())
    return [process.exitcode, forked, command.wait()]
