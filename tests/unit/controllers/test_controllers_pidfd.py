"""`pidfd_open` also works on Python builds that lack `os.pidfd_open`."""

from __future__ import annotations

import os
import select
import subprocess
import sys

import pytest
from covey.controllers.commands.pidfd import pidfd_open


@pytest.mark.parametrize("known", [True, False])
def test_pidfd_becomes_readable_when_the_process_exits(known: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not known:
        monkeypatch.delattr(os, "pidfd_open", raising=False)
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        found = pidfd_open(process.pid)
        assert not select.select([found], [], [], 0)[0]
        process.communicate(b"\n")
        assert select.select([found], [], [], 20)[0]
        os.close(found)
    with pytest.raises(ProcessLookupError):
        pidfd_open(process.pid)
