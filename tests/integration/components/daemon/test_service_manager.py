"""A node reports readiness, watchdog pings and shutdown to its service manager."""

import socket
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from covey.components.dcm.storage.layout import Layout
from covey.testing import Cluster

pytestmark = pytest.mark.system


def receive_until_stopping(manager: socket.socket) -> None:
    while manager.recv(100) != b"STOPPING=1":
        pass


@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_systemd_receives_ready_watchdog_and_stopping(isolation: str, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, ThreadPoolExecutor(1) as reader:
        manager.bind(str(tmp_path / "s"))
        manager.settimeout(20)
        environment = {"NOTIFY_SOCKET": str(tmp_path / "s"), "WATCHDOG_USEC": "1000000"}
        lab = Cluster(1, isolation=isolation, environment=environment)
        try:
            lab[1].start()
            received = [manager.recv(100).decode() for _ in range(4)]
            assert received == ["READY=1", *["WATCHDOG=1"] * 3]
            # Keep reading, as systemd does. The socket's queue may hold only ten pings, and then the node blocks.
            stopping = reader.submit(receive_until_stopping, manager)
            stopping.add_done_callback(lambda _: manager.close())  # The pings go on during the shutdown.
            lab[1].wait_up()
            assert lab[1].stop() == 0
            stopping.result()
        finally:
            lab.close()


@pytest.mark.logs_traceback("FileExistsError")
@pytest.mark.parametrize("isolation", ["inline", "process"])
@pytest.mark.parametrize("obstacle", ["port", "state"])
def test_a_start_that_fails_does_not_report_readiness(isolation: str, obstacle: str, tmp_path: Path) -> None:
    """A port in use stops the broker, and an unusable state directory stops the DCM after the broker has started."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, socket.socket() as occupant:
        manager.bind(str(tmp_path / "s"))
        manager.setblocking(False)
        lab = Cluster(1, isolation=isolation, environment={"NOTIFY_SOCKET": str(tmp_path / "s")})
        try:
            node = lab[1]
            if obstacle == "port":
                occupant.bind((node.address.partition(":")[0], node.port))
                occupant.listen()
            else:
                Layout(node.state).dcm.mkdir(parents=True)
                Layout(node.state).configuration.write_text("a file instead of a directory")
            node.start()
            assert node.wait_end(60) == 1
            with pytest.raises(BlockingIOError):
                manager.recv(100)
        finally:
            lab.close()
