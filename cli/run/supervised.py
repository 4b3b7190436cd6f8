"""`covey run` as a node starts it for an `App`. Its arguments are MODULE:NAME, the package's directory and the parent.

The app's own libraries come first on the path, so this must not import the command line's, such as click.
"""

import os
import site
import sys
from contextlib import suppress
from io import TextIOWrapper

from covey.components.daemon.process import console
from covey.components.system.prctl import die_with_parent
from covey.config.secrets.secret_variables import remember_secret_variables
from covey.plugins import log_handlers

from .runner import run_app


def main(target: str, package: str, parent: str) -> int:
    """Run an app, and return the exit code."""
    if not die_with_parent(int(parent)):  # The change of user has cleared what the parent could have set.
        return 1
    remember_secret_variables()
    with suppress(OSError):  # A system user often has no home, and then stays in the root directory.
        os.chdir(os.environ["HOME"])
    site.addsitedir(package)  # It is on the path already, but its .pth files have not been read.
    assert isinstance(sys.stdout, TextIOWrapper)
    sys.stdout.reconfigure(line_buffering=True)
    # With a descriptor of its own, the log is JSON. It needs no relay, because the node also accepts plain lines.
    console.descriptor = os.dup(console.STDERR_DESCRIPTOR)
    log_handlers.log_thread_exceptions()
    log_handlers.install(console.ConsoleLog(target.partition(":")[0]))
    return run_app(target, None, is_json=True, hint="check `Run`, and that the package contains the module")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
