"""Finding the user behind a loopback TCP connection."""

import os
import socket
import subprocess
import sys

import pytest
from covey.bus.transport.loopback import peer_uid, refusal_reason


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_the_kernel_knows_who_connected(family: socket.AddressFamily, host: str) -> None:
    with socket.create_server((host, 0), family=family) as server:
        caller = socket.create_connection(server.getsockname()[:2])
        accepted, _ = server.accept()
        assert (peer_uid(accepted), refusal_reason(accepted)) == (os.getuid(), "")
        caller.close()
        assert (peer_uid(accepted), refusal_reason(accepted)) == (None, "hung_up")
        accepted.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be somebody else")
def test_another_user_is_refused() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        # The child changes user after its imports: the other user may be unable to read this Python installation.
        script = f"import os, socket; os.setuid(65534); s = socket.socket(); s.connect({server.getsockname()})"
        server.settimeout(60)
        with subprocess.Popen([sys.executable, "-I", "-c", f"{script}; s.recv(1)"]) as other:
            accepted, _ = server.accept()
            assert (peer_uid(accepted), refusal_reason(accepted)) == (65534, "user")
            accepted.close()
        assert other.returncode == 0
