"""A state directory that the user may not enter is reported as such, with a hint."""

import socket
from pathlib import Path

import pytest
from covey import errors
from covey.bus.rpc.local_endpoint import find_endpoint


def test_an_inaccessible_directory_is_reported_with_a_hint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")  # It is simulated, because most test runs are as root.

    monkeypatch.setattr(socket.socket, "connect", refuse)
    with pytest.raises(errors.NoDaemon, match="is not accessible to this user") as refused:
        find_endpoint(tmp_path)
    assert "chmod o+x" in refused.value.hint
