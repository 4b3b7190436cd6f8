"""Who is at the other end of a connection over loopback."""

from __future__ import annotations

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
        here, _ = server.accept()
        assert (peer_uid(here), refusal_reason(here)) == (os.getuid(), "")
        caller.close()
        assert (peer_uid(here), refusal_reason(here)) == (None, "hung_up")
        here.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be somebody else")
def test_another_user_is_not_let_in() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        # The child changes user after its imports: the other user may be unable to read this Python installation.
        script = f"import os, socket; os.setuid(65534); s = socket.socket(); s.connect({server.getsockname()})"
        server.settimeout(60)
        with subprocess.Popen([sys.executable, "-I", "-c", f"{script}; s.recv(1)"]) as other:
            here, _ = server.accept()
            assert (peer_uid(here), refusal_reason(here)) == (65534, "user")
            here.close()
        assert other.returncode == 0
