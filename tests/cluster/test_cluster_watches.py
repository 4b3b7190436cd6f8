"""Watches and deletion by prefix against real daemons that run each component in its own process."""

import os
import signal
from collections.abc import Callable

import covey
import pytest
from covey.testing import Cluster

pytestmark = pytest.mark.cluster


def test_a_watch_has_no_gap_or_duplicate_when_its_broker_is_killed(reusable: Callable[[int, str], Cluster]) -> None:
    pair = reusable(2, "process")
    with covey.connect_sync(pair[1].state) as writer, covey.connect_sync(pair[2].state) as reader:
        written = [writer.registry.put(f"/app/watched/{name}", 0) for name in "ab"]
        with reader.registry.watch("/app/watched/", retry=covey.RetryDelay(0.002, 0.002)) as watch:
            seen = [watch.get(60).revision for _ in written]
            with pytest.raises(covey.Timeout):
                watch.get(0)  # Its poll continues, and is retried while the broker restarts.
            (broker,) = [pid for pid, name in pair[2].processes().items() if name == "covey:broker"]
            os.kill(broker, signal.SIGKILL)
            written += [writer.registry.put("/app/watched/a", value) for value in range(20)]
            while seen[-1] < written[-1]:
                seen.append(watch.get(60).revision)
        assert seen == written
    pair.wait_ready()
    result = pair[2].covey("-o", "json", "registry", "delete", "--prefix", "/app/watched/", "--yes").data
    assert (result["deleted"], result["newer"]) == (2, 0)
