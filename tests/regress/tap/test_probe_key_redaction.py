"""Taps never show probe keys, which would allow forging a node's liveness probes."""

from collections.abc import Callable

import pytest
from covey.bus import codec
from covey.bus.capture.redaction import REDACTED
from covey.testing import HostedCluster, clock, cluster

__all__ = ["clock", "cluster"]


@pytest.mark.slow
def test_probe_keys_are_redacted_in_a_tap(cluster: Callable[..., HostedCluster]) -> None:
    node = cluster(2)[1]
    options = {"filter": 'topic == "liveness.message.probekey"', "payload": True, "last": 600.0}
    tap = node.call("bus", "tap_attach", **options)["tap"]
    records = node.call("bus", "tap_next", tap=tap, wait=0.0)["records"]
    assert {codec.decode_body(record["body"], record["compressed"]) for record in records} == {REDACTED}
