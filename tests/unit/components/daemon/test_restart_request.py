"""A daemon restarts on request only if it could start again, and never against a signal."""

import json
import signal
import subprocess
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest
from covey.components.daemon import restart
from covey.components.daemon.process.supervisor import Supervisor
from covey.errors import Refused

UNIT = {"Id": "n1.service", "LoadState": "loaded", "ActiveState": "active", "NeedDaemonReload": "no"}


@pytest.mark.parametrize("events", [["restart"], ["restart", "signal"], ["signal", "restart"]])
def test_a_signal_makes_the_shutdown_final_and_leaves_it_graceful(tmp_path, events) -> None:
    supervisor = Supervisor(SimpleNamespace(node=SimpleNamespace(state_dir=tmp_path)))
    supervisor._selector.close()
    supervisor._dcm_link = Mock()
    for event in events:
        if event == "restart":
            supervisor._handle_requests([{"restart": True}])
        else:
            supervisor._on_signal(Mock(recv=lambda _: bytes([signal.SIGTERM])))
    supervisor._dcm_link.sendall.assert_called_once()
    assert not supervisor._ended
    assert supervisor._is_restarting == ("signal" not in events)


async def test_a_unit_is_restarted_only_if_that_spares_its_services(monkeypatch) -> None:
    unit = UNIT | {"KillMode": "mixed", "ExecStart": "{ argv[]=covey node start /n1.yaml ; }"}
    systemctl = Mock()
    monkeypatch.setattr(restart, "show_own_unit", lambda *_: unit)
    monkeypatch.setattr(restart, "systemctl", systemctl)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    rpc = MagicMock()
    handlers = restart.RestartHandlers(rpc)
    with pytest.raises(Refused, match="KillMode=mixed"):
        await handlers.restart_check()
    unit["KillMode"] = "process"
    rpc.local_node.settings.config.file = "/old.yaml"
    with pytest.raises(Refused, match="does not name the running daemon's file"):
        await handlers.restart_check()
    rpc.local_node.settings.config.file = "/n1.yaml"
    await handlers.restart_begin(Mock())
    assert systemctl.call_args.args == ("restart", "--no-block", "--", "n1.service")


def test_a_node_file_that_would_not_start_the_same_node_is_refused(tmp_path, monkeypatch) -> None:
    file = tmp_path / "n1.yaml"
    with pytest.raises(Refused, match="missing"):
        restart._check_node_file(file, tmp_path)
    file.touch()
    for code, output, message in (
        (10, json.dumps({"error": {"message": "unknown key\nthe file's line"}}), "unknown key"),
        (1, "", "exited with code 1"),
        (0, json.dumps({"data": {"node": {"state_dir": str(tmp_path / "other")}}}), "without its state"),
    ):
        monkeypatch.setattr(subprocess, "run", Mock(return_value=Mock(returncode=code, stdout=output)))
        with pytest.raises(Refused, match=message):
            restart._check_node_file(file, tmp_path)
