"""A node that does not rejoin stops failover's guard."""

import signal
import socket
from pathlib import Path
from unittest.mock import Mock

from covey.components.dcm.lifecycle import guard_stop
from covey.components.dcm.lifecycle.stop_extensions import StopExtensions
from covey.components.records.guard_files import GUARD_DIRECTORY, GUARD_SOCKET


async def test_a_hung_guard_causes_a_warning_and_does_not_hold_up_the_node(tmp_path, monkeypatch, caplog) -> None:
    kill = Mock()
    monkeypatch.setattr(guard_stop, "os", Mock(kill=kill))
    monkeypatch.setattr(guard_stop, "read_guard_pid", lambda _: 4242)
    monkeypatch.setattr(guard_stop, "started_services", lambda _: ["web"])
    monkeypatch.setattr(guard_stop, "SILENCE_SECONDS", 0.001)
    monkeypatch.chdir(tmp_path)  # The path of a socket must be short.
    Path(GUARD_DIRECTORY).mkdir()
    extensions = StopExtensions()
    extensions.extend("failover", 60)
    with socket.socket(socket.AF_UNIX) as guard:
        guard.bind(f"{GUARD_DIRECTORY}/{GUARD_SOCKET}")
        guard.listen()
        await guard_stop.stop_guard(Path(), extensions)
    kill.assert_called_once_with(4242, signal.SIGTERM)
    (warning,) = [record.message for record in caplog.records if record.levelname == "WARNING"]
    assert "failover services may still run here" in warning
    assert not extensions.remaining()
