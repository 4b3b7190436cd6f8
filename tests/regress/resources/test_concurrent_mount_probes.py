"""Two looks at one mount at once: the second took the first one's question for a mount that does not answer.

A discovery that met a read then stored a size of null for a sound file system, until the next discovery.
"""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from covey.controllers.builtin.filesystem import usage


def test_both_looks_get_the_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    real, asked, go_on = os.statvfs, threading.Event(), threading.Event()
    calls = []

    def slow(point: bytes) -> os.statvfs_result:
        calls.append(point)
        asked.set()
        assert go_on.wait(30)
        return real(point)

    monkeypatch.setattr(os, "statvfs", slow)
    prober = usage.UsageProber(patience=30)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(prober.look, [b"/"])
        assert asked.wait(30)
        second = pool.submit(prober.look, [b"/", b"/nowhere-at-all"])
        go_on.set()
        assert isinstance(first.result()[b"/"], usage.Usage)
        answers = second.result()
    assert answers[b"/"] == first.result()[b"/"]
    assert isinstance(answers[b"/nowhere-at-all"], FileNotFoundError)
    assert 1 <= len(calls) <= 2
