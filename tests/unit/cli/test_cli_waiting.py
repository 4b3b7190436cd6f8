"""A wait survives a restart of the local daemon, but fails if the daemon stays down."""

from typing import Any

from covey.errors import ConnectionLost, NoQuorum
from support.status import cluster_status


def fail_first(times: int, error: Exception) -> Any:
    """Return a handler that fails `times` times and then succeeds."""
    errors = [error] * times
    return lambda: errors.pop() if errors else cluster_status()


def test_wait_survives_a_daemon_restart(covey, bus, monkeypatch) -> None:
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.001)
    bus.responses["dcm", "cluster_status"] = fail_first(3, ConnectionLost("the broker went away"))
    assert covey("cluster", "wait-for", "quorate").exit_code == 0


def test_wait_fails_if_the_daemon_stays_down(covey, bus, monkeypatch) -> None:
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr("covey.components.operations.waiting.MAX_DISCONNECTED_SECONDS", 0.01)
    bus.responses["dcm", "cluster_status"] = ConnectionLost("the broker went away")
    result = covey("cluster", "wait-for", "quorate", "--timeout", "1m")
    assert (result.exit_code, "lost the connection to the daemon while waiting for" in result.stderr) == (9, True)


def test_other_transient_errors_are_retried_until_the_timeout(covey, bus, monkeypatch) -> None:
    monkeypatch.setattr("covey.components.operations.waiting.POLL_INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr("covey.components.operations.waiting.MAX_DISCONNECTED_SECONDS", 0.0)
    bus.responses["dcm", "cluster_status"] = NoQuorum("a majority of the servers is away or damaged")
    assert covey("cluster", "wait-for", "quorate", "--timeout", "50ms").exit_code == 7
