"""The caller and the worker of jobs.py, on Celery. Its broker is the node at the option `state`, or else the `url`.

Celery keeps its defaults: a pool of processes, an acknowledgement before the task runs, and no stored result.
"""

import os
import signal
import threading
import warnings
from typing import Any

from celery import Celery, signals
from celery.exceptions import SecurityWarning
from lib.bus_common import run_worker
from lib.job_common import CONCURRENCY, StartLog, run_caller, wait_for_exit_sync


def make_task(options: dict[str, Any]) -> Any:
    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        del os.environ[name]  # These would take precedence over the URL.
    if "state" in options:
        app = Celery("bench", broker=f"covey://{options['state']}")
        app.conf.broker_transport = "covey:CeleryTransport"
    else:
        app = Celery("bench", broker=options["url"])
    app.conf.worker_redirect_stdouts = False  # Standard output carries the control protocol.
    starts = StartLog(options["starts"])

    @app.task(name="handle")
    def handle(text: str) -> None:
        starts.record()

    return handle


def caller(options: dict[str, Any]) -> None:
    run_caller(make_task(options).delay, options)


def worker(options: dict[str, Any]) -> None:
    def stop_at_end_of_input() -> None:
        wait_for_exit_sync()
        os.kill(os.getpid(), signal.SIGTERM)

    @signals.worker_ready.connect
    def on_ready(**_: object) -> None:
        threading.Thread(target=stop_at_end_of_input, daemon=True).start()

    warnings.simplefilter("ignore", SecurityWarning)  # Some benchmarks need root, so all may be run as root.
    alone = ["--without-gossip", "--without-mingle", "--without-heartbeat"]
    make_task(options).app.worker_main(["--quiet", "worker", f"--concurrency={CONCURRENCY}", *alone])


if __name__ == "__main__":
    run_worker({"caller": caller, "worker": worker})
