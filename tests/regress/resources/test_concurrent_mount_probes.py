"""A probe of a mount that is already being probed shares the result, and does not report the mount as hung."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from covey.controllers.builtin.filesystem import usage
from support.waiting import block_until


def test_concurrent_probes_of_one_mount_both_get_its_usage(monkeypatch: pytest.MonkeyPatch) -> None:
    real_statvfs, probe_started, may_finish = os.statvfs, threading.Event(), threading.Event()
    calls = []

    def slow_statvfs(point: bytes) -> os.statvfs_result:
        calls.append(point)
        probe_started.set()
        assert may_finish.wait(30)
        return real_statvfs(point)

    monkeypatch.setattr(os, "statvfs", slow_statvfs)
    prober = usage.UsageProber(timeout=30)
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(prober.probe, [b"/"])
        assert probe_started.wait(30)
        second = pool.submit(prober.probe, [b"/", b"/nowhere-at-all"])
        block_until(lambda: b"/nowhere-at-all" in calls, "the second call to join the first probe")
        may_finish.set()
        assert isinstance(first.result()[b"/"], usage.Usage)
        results = second.result()
    assert results[b"/"] == first.result()[b"/"]
    assert isinstance(results[b"/nowhere-at-all"], FileNotFoundError)
    assert calls == [b"/", b"/nowhere-at-all"]
