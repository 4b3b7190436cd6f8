"""The `covey` command-line client: calls services on the local node's bus and prints the results.

Commands import heavy libraries lazily, so `--help` and shell completion load only click.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from covey.components.system.operating_system import unsupported_system

from .core.imports import permanent_imports


def main(arguments: Sequence[str] | None = None) -> None:
    """Run `covey ARGUMENTS` (default: `sys.argv`) and exit with the command's exit code."""
    if reason := unsupported_system():
        raise SystemExit(reason)
    if os.getpid() == 1:  # The kernel discards a signal to a container's first process unless that handles it.
        import signal

        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    if sys.stdin is None:  # The caller closed standard input, so treat it as empty.
        sys.stdin = Path(os.devnull).open(encoding="utf-8")  # noqa: SIM115 (it stays open)
    try:
        with permanent_imports():
            from .root import root
    except KeyboardInterrupt:
        raise SystemExit(130) from None

    root.main(args=arguments, prog_name="covey")


run = main
"""The entry point of the `covey` script."""
