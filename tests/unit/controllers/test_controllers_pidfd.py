"""`pidfd_open` also works on Python builds that lack `os.pidfd_open`."""

import os
import select
import subprocess
import sys

import pytest
from covey.controllers.commands.pidfd import pidfd_open


@pytest.mark.parametrize("has_pidfd_open", [True, False])
def test_pidfd_becomes_readable_when_the_process_exits(has_pidfd_open: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_pidfd_open:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        pidfd = pidfd_open(process.pid)
        assert not select.select([pidfd], [], [], 0)[0]
        process.communicate(b"\n")
        assert select.select([pidfd], [], [], 20)[0]
        os.close(pidfd)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
