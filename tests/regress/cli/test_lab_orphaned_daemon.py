"""A lab command that died while its daemon was forked left a process that no other command knew of."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest
from covey.components.dcm.process.fork_server import ForkServer


def test_a_process_begins_when_it_is_written_down_and_not_before(tmp_path: Path) -> None:
    known: list[int] = []

    def dies(pid: int) -> None:
        known.append(pid)
        raise KeyboardInterrupt

    said = tmp_path / "said"
    words = ["covey", "version"]
    with closing(ForkServer("covey.cli:run", outlive=True)) as parent, said.open("wb") as output:
        with pytest.raises(KeyboardInterrupt):
            parent.start(words, os.environ, output, output, on_forked=dies)
        last = parent.start(words, os.environ, output, output, on_forked=known.append)
        assert last.wait(30) == 0
        assert last.pid == known[1]
    assert said.read_text().count("covey") == 1
    assert not Path(f"/proc/{known[0]}").exists()
