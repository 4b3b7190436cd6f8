"""The timeouts are consistent with each other at every heartbeat interval."""

import pytest
from covey.components.liveness.settings import Settings


@pytest.mark.parametrize("interval", [0.1, 1.0, 5.0, 60.0])
def test_timeouts_scale_with_the_heartbeat_interval(interval: float) -> None:
    settings = Settings.for_interval(interval)
    assert settings.interval == interval
    assert settings.quorum_timeout > settings.silent_intervals * interval, (
        "a few lost acknowledgements must not cost a node its quorum"
    )
    assert settings.health_timeout > 2 * 3 * interval, "one late health check must not stop the heartbeats"
    assert settings.max_batch_delay >= min(interval, 60.0)
    assert (settings.fast_probes - 1) * settings.fast_probe_interval < settings.fast_probe_timeout


def test_the_default_finds_a_dead_node_within_five_seconds() -> None:
    defaults = Settings.for_interval(1.0)
    assert defaults == Settings()
    assert defaults.silent_intervals * defaults.interval + defaults.fast_probe_timeout + defaults.batch_window < 5
