"""Only a raised priority is dropped, and a kernel that refuses is no error."""

import os
from unittest.mock import Mock

import pytest
from covey.config import priority


@pytest.mark.parametrize(("before", "after"), [(-10, 0), (0, 0), (5, 5)])
def test_only_negative_values_are_reset(before: int, after: int, tmp_path, monkeypatch) -> None:
    nice_values = [before]
    monkeypatch.setattr(os, "getpriority", lambda *_: before)
    monkeypatch.setattr(os, "setpriority", lambda _kind, _pid, value: nice_values.append(value))
    monkeypatch.setattr(priority, "OOM_SCORE_FILE", tmp_path / "score")
    priority.OOM_SCORE_FILE.write_text(f"{before}\n")
    priority.drop_priority()
    assert nice_values[-1] == int(priority.OOM_SCORE_FILE.read_text()) == after


def test_each_refusal_is_ignored(monkeypatch) -> None:
    score_file = Mock(read_text=lambda: "-900\n", write_text=Mock(side_effect=PermissionError))
    monkeypatch.setattr(os, "getpriority", lambda *_: -10)
    monkeypatch.setattr(os, "setpriority", Mock(side_effect=PermissionError))
    monkeypatch.setattr(priority, "OOM_SCORE_FILE", score_file)
    priority.drop_priority()
    score_file.write_text.assert_called_once_with("0")
