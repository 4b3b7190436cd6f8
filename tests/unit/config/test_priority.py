"""Only a raised priority is dropped, and a kernel that refuses is no error."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from covey.config import priority


@pytest.mark.parametrize(("before", "after"), [(-10, 0), (0, 0), (5, 5)])
def test_only_negative_values_are_reset(before: int, after: int, tmp_path, monkeypatch) -> None:
    nice_values = [before]
    monkeypatch.setattr(os, "getpriority", lambda *_: before)
    monkeypatch.setattr(os, "setpriority", lambda _kind, _pid, value: nice_values.append(value))
    monkeypatch.setattr(priority, "PROCESSES", tmp_path)
    score_file = tmp_path / "self/oom_score_adj"
    score_file.parent.mkdir()
    score_file.write_text(f"{before}\n")
    priority.drop_priority()
    assert nice_values[-1] == int(score_file.read_text()) == after


def test_each_refusal_is_ignored(monkeypatch) -> None:
    write_text = Mock(side_effect=PermissionError)
    monkeypatch.setattr(os, "getpriority", lambda *_: -10)
    monkeypatch.setattr(os, "setpriority", Mock(side_effect=PermissionError))
    monkeypatch.setattr(Path, "read_text", lambda _: "-900\n")
    monkeypatch.setattr(Path, "write_text", write_text)
    priority.drop_priority()
    write_text.assert_called_once_with("0")
