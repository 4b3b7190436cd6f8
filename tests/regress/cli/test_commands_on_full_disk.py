"""A full disk is reported as an ordinary error, and `node init` leaves no partial file behind."""

import errno
import logging
from pathlib import Path
from typing import Any

import pytest
from covey import errors
from covey.bus import codec
from covey.bus.messages import Envelope, Kind, Role
from covey.bus.rpc.services.request_dispatch import RequestDispatcher
from covey.bus.rpc.services.service import Service
from covey.cli.node import config_template


@pytest.mark.parametrize(
    ("error", "code"), [(OSError(errno.ENOSPC, "full"), "core.error"), (OSError("bug"), "core.internal")]
)
async def test_only_os_errors_without_errno_are_internal_errors(
    error: OSError, code: str, caplog: pytest.LogCaptureFixture
) -> None:
    def write() -> None:
        raise error

    replies: list[errors.CoveyError] = []

    class FakeOutbox:
        def add(
            self, kind: Kind, destination: str, topic: str, item: bytes, number: int, cause: str, mark: str = ""
        ) -> None:
            replies.append(codec.decode_error(item))

    dispatcher = RequestDispatcher(FakeOutbox())  # type: ignore[arg-type]
    dispatcher.services["store"] = Service("store", {"write": write})
    with caplog.at_level(logging.ERROR):
        dispatcher.dispatch(Envelope(Kind.REQUEST, (1,), "a@1", "store", "store.write", role=Role.OPERATOR), b"\x80")
        await dispatcher.close()
    assert [reply.code for reply in replies] == [code]
    assert bool(caplog.records[0].exc_info) is (code == "core.internal")


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="no /dev/full")
def test_init_on_a_full_disk_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_open: Any = Path.open

    def open_on_full_disk(path: Path, *arguments: Any, **options: Any) -> Any:
        real_open(path, *arguments, **options).close()
        return real_open(Path("/dev/full"), "w")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", open_on_full_disk)
        with pytest.raises(errors.CoveyError, match=r"cannot write .*node.yaml: No space left"):
            config_template.write(tmp_path, name="n1", adapters=[], port=7400, state=None, curve=False)
    assert not list(tmp_path.iterdir())
    config_template.write(tmp_path, name="n1", adapters=[], port=7400, state=None, curve=False)
