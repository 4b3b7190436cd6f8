"""The supervisor does not read the DCM's socket after closing it, if both become ready in one round of its loop."""

import os
import select
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from covey.components.daemon.process import child
from covey.components.daemon.process.supervisor import Supervisor


def test_the_socket_of_a_dcm_that_has_exited_is_not_read(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    # This DCM exits at once with status 0.
    monkeypatch.setattr(child, "dcm_main", lambda *_: None)
    supervisor = Supervisor(SimpleNamespace(node=SimpleNamespace(state_dir=tmp_path)), os._exit)
    supervisor._start_dcm()
    monkeypatch.undo()
    pid = supervisor._pids["dcm"]
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    assert supervisor._dcm_link is not None
    assert select.select([supervisor._dcm_link], [], [], 30)[0]

    ready = supervisor._selector.select

    def process_first(timeout: float | None = None) -> list[Any]:
        return sorted(ready(timeout), key=lambda event: not isinstance(event[0].fileobj, int))

    monkeypatch.setattr(supervisor._selector, "select", process_first)
    supervisor._run_once()
    supervisor._selector.close()
    assert supervisor._ended
    assert supervisor._exit_code == 0
