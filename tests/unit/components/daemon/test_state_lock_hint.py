"""What a second daemon advises about the first."""

import pytest
from covey.components.dcm.storage import lock


@pytest.mark.parametrize(("content", "hint"), [("4242\n", "stop it first: kill 4242"), ("", "stop it first")])
def test_kill_is_suggested_only_for_a_known_process(tmp_path, monkeypatch, content, hint):
    monkeypatch.setattr(lock, "LOCK_TIMEOUT_SECONDS", 0)
    path = tmp_path / "lock"
    with lock.StateLock(path):
        path.write_text(content)
        with lock.StateLock(path) as second:
            assert second.stop_hint == hint
