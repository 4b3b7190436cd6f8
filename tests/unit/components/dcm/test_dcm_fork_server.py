"""A process that the fork server starts ends as a new interpreter would."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest
from covey.components.dcm.process.fork_server import ForkServer

PROGRAM = """\
import atexit, sys, threading

atexit.register(print, "hook")

def main():
    threading.Timer(0.01, print, ["thread"]).start()
    if "plugin" in sys.argv:
        import covey.plugins.manager, plugin
    sys.exit(7)
"""


@pytest.mark.slow
def test_threads_and_exit_hooks_finish_and_a_plugins_file_is_flushed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "plugin.py").write_text("unclosed = open('unclosed', 'w')\nunclosed.write('text')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with closing(ForkServer("program:main", nodes=False)) as server:
        for kind in ("command", "plugin"):
            with (tmp_path / kind).open("wb") as output:
                assert server.start([kind], os.environ, output, output, tmp_path).wait(90) == 7
            assert (tmp_path / kind).read_text() == "thread\nhook\n"
    assert (tmp_path / "unclosed").read_text() == "text"
