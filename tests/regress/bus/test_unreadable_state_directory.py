"""A state folder that a user may not enter was told as a daemon that does not run, or as an error without a hint."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from covey import errors
from covey.bus.rpc.client import find_endpoint


def test_it_is_named_and_what_would_help(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(13, "Permission denied")  # root, who runs most tests, is never refused

    monkeypatch.setattr(socket.socket, "connect", refuse)
    with pytest.raises(errors.NoDaemon, match="is not accessible to this user") as refused:
        find_endpoint(tmp_path)
    assert "chmod o+x" in refused.value.hint
