"""A lab command that dies while forking a daemon must not leave an unrecorded process behind."""

import os
from contextlib import closing
from pathlib import Path

import pytest
from covey.components.daemon.process.fork_server import ForkServer


@pytest.mark.slow
def test_forked_process_runs_only_after_its_pid_is_recorded(tmp_path: Path) -> None:
    recorded_pids: list[int] = []

    def record_and_die(pid: int) -> None:
        recorded_pids.append(pid)
        raise KeyboardInterrupt

    output_file = tmp_path / "output"
    words = ["covey", "version"]
    with closing(ForkServer("covey.cli:run", outlive=True)) as parent, output_file.open("wb") as output:
        with pytest.raises(KeyboardInterrupt):
            parent.start(words, os.environ, output, output, on_forked=record_and_die)
        last = parent.start(words, os.environ, output, output, on_forked=recorded_pids.append)
        assert last.wait(30) == 0
        assert last.pid == recorded_pids[1]
    assert output_file.read_text().count("covey") == 1
    assert not Path(f"/proc/{recorded_pids[0]}").exists()
