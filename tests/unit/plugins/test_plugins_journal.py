"""Priorities for systemd's journal."""

import logging
import os

from covey.plugins import journal


def test_text_cannot_choose_its_own_priority():
    assert journal.with_priority("a\n<0>b\0<0>c", logging.WARNING) == "<4>a\n<4><0>b\n<4><0>c"


def test_custom_levels_get_the_priority_of_the_next_lower_one():
    assert [journal.with_priority("", level) for level in (5, 25, 45, 60)] == ["<7>", "<6>", "<3>", "<2>"]


def test_an_inherited_variable_does_not_count_after_a_redirection(monkeypatch):
    status = os.fstat(2)
    monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino}")
    assert journal.is_connected()
    monkeypatch.setenv("JOURNAL_STREAM", f"{status.st_dev}:{status.st_ino + 1}")
    assert not journal.is_connected()
